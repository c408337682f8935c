"""LoRA fine-tunes with the tools' own commands: two epochs, with accumulation, evaluation and checkpoints."""

from pathlib import Path
from typing import Final

from benchmarks.commands.case import Case

_MODEL: Final = "$inputs/pythia"
_ALL: Final = {
    "output_dir": "out",
    "seed": "$seed",
    "learning_rate": 2e-4,
    "lora_alpha": 16,
    "gradient_accumulation_steps": 2,
    "gradient_checkpointing": False,
    "warmup_steps": 10,
    "eval_steps": 100,
    "save_steps": 100,
    "logging_steps": 20,
    "bf16": False,
    "fp16": False,
}
_TRAINER: Final = _ALL | {
    "num_train_epochs": 2,
    "per_device_train_batch_size": 2,
    "per_device_eval_batch_size": 8,
    "eval_strategy": "steps",
    "use_cpu": True,
    "report_to": "none",
}
_TRL: Final = {
    "model_name_or_path": _MODEL,
    "dataset_name": "$inputs/answers",
    "use_peft": True,
    "lora_r": 8,
    "lora_target_modules": "all-linear",
}
_LLAMA_FACTORY: Final = {
    "model_name_or_path": _MODEL,
    "stage": "sft",
    "do_train": True,
    "finetuning_type": "lora",
    "disable_gradient_checkpointing": True,
    "template": "empty",
    "dataset_dir": "$inputs",
    "dataset": "train",
    "eval_dataset": "test",
}
_AXOLOTL: Final = {
    "base_model": _MODEL,
    "datasets": [{"path": "$inputs/packed/train.jsonl", "type": "chat_template"}],
    "test_datasets": [{"path": "$inputs/packed/test.jsonl", "type": "chat_template", "split": "train"}],
    "dataset_num_proc": 1,
    "sample_packing": True,
    "eval_sample_packing": False,
    "sequence_len": 64,
    "adapter": "lora",
    "lora_r": 8,
    "lora_target_linear": True,
    **dict.fromkeys(["lora_mlp_kernel", "lora_qkv_kernel", "lora_o_kernel"], False),
    "attn_implementation": "sdpa",
    "micro_batch_size": 1,
    "eval_batch_size": 8,
    "num_epochs": 2,
}
_SWIFT: Final = {
    "model": _MODEL,
    "template": "dummy",
    "check_model": False,
    "torch_dtype": "float32",
    "dataset": "$inputs/chats/train.jsonl",
    "val_dataset": "$inputs/chats/test.jsonl",
    "data_seed": "$seed",
    "add_version": False,
}
FRONT_ENDS: Final = (
    Case("trl", "trl", "trl sft --config config.yaml", _TRAINER | _TRL),
    Case("llamafactory", "llamafactory", "llamafactory-cli train config.yaml", _TRAINER | _LLAMA_FACTORY),
    Case("axolotl", "axolotl", "axolotl train config.yaml", _ALL | _AXOLOTL),
    Case("swift", "swift", "swift sft config.yaml", _TRAINER | _SWIFT),
    Case("unsloth", "unsloth", f"python '{Path(__file__).with_name('unsloth_sft.py')}' $inputs", _TRAINER),
)
