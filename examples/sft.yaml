# An ordinary configuration of TRL. It teaches a small model to rewrite dates, in a few minutes on a CPU.
# In the repository's folder: gradientmail run --on gpu-2 -- trl sft --config examples/sft.yaml
model_name_or_path: EleutherAI/pythia-14m
dtype: float32
use_peft: true
dataset_name: examples/dates  # random dates, in train.txt and test.txt

max_steps: 600
per_device_train_batch_size: 4
learning_rate: 1.0e-3
warmup_steps: 60
bf16: false
gradient_checkpointing: false
use_cpu: true  # remove this if you have a GPU

eval_strategy: steps
eval_steps: 100
save_steps: 100
save_total_limit: 2
load_best_model_at_end: true
logging_steps: 50
output_dir: out
report_to: none
