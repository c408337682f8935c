"""The addresses of six projects' example scripts, and their settings for 200 steps on a CPU."""

from typing import Final

from benchmarks.commands.case import Case

_HOST: Final = "https://raw.githubusercontent.com/huggingface"
_TRANSFORMERS: Final = f"{_HOST}/transformers/d6a6c82680cba9c51decdacac6dd6315ea4a766a/examples/pytorch"
_PEFT: Final = f"{_HOST}/peft/5d602fdbff04c33c1c4de55cda9d4ae1d7cb7e40/examples"
_SENTENCES: Final = f"{_HOST}/sentence-transformers/cad211983f36ce458e9b3360f3e11b29fc54cbd8/examples"
_DIFFUSERS: Final = f"{_HOST}/diffusers/58eb52c0803ea9af3abec60841c2a093bdf1f951/examples"
_KOHYA: Final = "https://github.com/kohya-ss/sd-scripts/archive/48d368fa557731ad0488c07304dfeba8c07910eb.tar.gz"

_FILES: Final = "--train_file $inputs/intents/train.json --validation_file $inputs/intents/test.json"
_TRAINER: Final = (
    "--do_train --do_eval --eval_strategy steps --eval_steps 100 --save_strategy no --max_steps 200 --seed $seed "
    "--output_dir out --report_to none --use_cpu"
)
_TRL: Final = (
    f"{_TRAINER} --model_name_or_path $inputs/pythia --use_peft --learning_rate 2e-4 --bf16 false "
    "--gradient_checkpointing false"
)
_LOOP: Final = "python script.py --checkpointing_steps 25 --seed $seed --output_dir out"
_INSTANCES: Final = "--instance_data_dir $inputs/captioned/images --instance_prompt digit"
_METRICS: Final = {"^import evaluate": "import held_out as evaluate"}
_SEED: Final = {r"\A": "import held_out, transformers\ntransformers.set_seed($seed)\n"}
_PAUSE: Final = {r"^( +)optimizer\.step\(\)": r"\1held_out.pause()\n\g<0>"}
_JOIN: Final = {
    r"^( *)for epoch in": (
        r"\1from gradientmail_core import Session\n"
        r"\1session = Session(model, mailbox=os.environ['GRADIENTMAIL_MAILBOX']).attach(optimizer)\n"
        r"\1train_dataloader = session.split(train_dataloader, epochs=1, steps=$steps)\n\g<0>"
    ),
    r"^( *)held_out\.finish_loop": r"\1session.close()\n\g<0>",
}


def _script(
    url: str,
    arguments: str,
    edits: dict[str, str],
    joining: dict[str, str] | None = None,
    *,
    unjudged: str = "",
) -> Case:
    name = url.rpartition("/")[2]
    return Case(name, "trl", f"python script.py {arguments}", {}, f"{url}.py", edits, joining or {}, unjudged)


def _diffusion(path: str, pipeline: str, arguments: str) -> Case:
    command = (
        f"{_LOOP} --pretrained_model_name_or_path $inputs/{pipeline} --resolution 8 --train_batch_size 1 "
        f"--max_train_steps $steps --lr_scheduler cosine --lr_warmup_steps 5 {arguments}"
    )
    return Case(path.rpartition("/")[2], "diffusers", command, url=f"{_DIFFUSERS}/{path}.py", is_scored=False)


def _kohya(name: str, arguments: str, unjudged: str = "") -> Case:
    command = (
        "python source/train_network.py --pretrained_model_name_or_path $inputs/kohya/sd --resolution 8 --seed $seed "
        "--tokenizer_cache_dir $inputs/kohya --network_module networks.lora --learning_rate 1e-3 --output_dir out "
        f"--max_train_steps $steps --lr_scheduler cosine --lr_warmup_steps 5 {arguments}"
    )
    return Case(name, "kohya", command, unjudged=unjudged, is_scored=False, archive=_KOHYA)


OFFICIAL_SCRIPTS: Final = (
    _diffusion("dreambooth/train_dreambooth_lora", "sd", f"{_INSTANCES} --gradient_accumulation_steps 2"),
    _diffusion(
        "dreambooth/train_dreambooth_lora_flux", "flux", f"{_INSTANCES} --cache_latents --max_sequence_length 8"
    ),
    _diffusion("text_to_image/train_text_to_image_lora", "sd", "--train_data_dir $inputs/captioned"),
    _diffusion("text_to_image/train_text_to_image", "sd", "--train_data_dir $inputs/captioned --use_ema"),
    # Its dataset reshuffles itself after an epoch has begun, so even the stock run repeats and omits images.
    _kohya("train_network", "--train_data_dir $inputs/kohya/images --save_every_n_epochs 1", unjudged="gradients"),
    _kohya(
        "train_network_singles",  # a dataset of one image has only one order
        "--dataset_config $inputs/kohya/singles.json --cache_latents --gradient_checkpointing "
        "--gradient_accumulation_steps 2 --save_every_n_steps 25 --save_state",
    ),
    Case(
        "run_clm_no_trainer",
        "trl",
        f"{_LOOP} --model_name_or_path $inputs/pythia --dataset_name $inputs/texts --block_size 32",
        url=f"{_TRANSFORMERS}/language-modeling/run_clm_no_trainer.py",
        edits={r"DistributedType\.TPU": "DistributedType.XLA"},  # Accelerate has dropped that name
        is_scored=False,
    ),
    _script(
        f"{_TRANSFORMERS}/text-classification/run_classification",
        f"{_TRAINER} {_FILES} --model_name_or_path $inputs/bert --max_seq_length 24 --learning_rate 1e-4",
        _METRICS,
    ),
    _script(
        f"{_TRANSFORMERS}/text-classification/run_glue_no_trainer",
        f"{_FILES} --model_name_or_path $inputs/bert --learning_rate 1e-4 --max_train_steps $steps --seed $seed "
        "--output_dir out",
        {
            **_METRICS,
            **_SEED,
            **_PAUSE,
            r"^    if args.output_dir .*\n.*wait_for": r"    held_out.finish_loop(model, eval_dataloader)\n\g<0>",
        },
        _JOIN,
    ),
    _script(
        f"{_TRANSFORMERS}/summarization/run_summarization",
        f"{_TRAINER} {_FILES} --model_name_or_path $inputs/t5 --per_device_train_batch_size 4",
        _METRICS | {"^import nltk.*": "", r"nltk\.data\.find.*": "pass"},
    ),
    _script(
        f"{_TRANSFORMERS}/image-classification/run_image_classification",
        f"{_TRAINER} --model_name_or_path $inputs/resnet --dataset_name $inputs/digits --learning_rate 1e-4 "
        "--remove_unused_columns false",
        _METRICS,
    ),
    _script(
        f"{_TRANSFORMERS}/speech-recognition/run_speech_recognition_seq2seq",
        f"{_TRAINER} --model_name_or_path $inputs/whisper --dataset_name $inputs/tones --language english "
        "--per_device_train_batch_size 2 --learning_rate 1e-5 --freeze_feature_encoder false",
        _METRICS | {"(dataset_sampling_rate =) .*": r"\1 16000"},
    ),
    Case(
        "sft", "trl", f"python -m trl.scripts.sft {_TRL} --dataset_name $inputs/answers --per_device_train_batch_size 4"
    ),
    Case(
        "dpo", "trl", f"python -m trl.scripts.dpo {_TRL} --dataset_name $inputs/choices --per_device_train_batch_size 2"
    ),
    _script(
        f"{_PEFT}/dora_finetuning/dora_finetuning",
        "--base_model $inputs/pythia --data_path $inputs/texts --output_dir out --use_dora --device cpu --batch_size 4 "
        "--num_epochs 2 --cutoff_len 32 --lora_target_modules query_key_value,dense",
        _SEED | {"fp16=True": "seed=$seed", "(logging_dir|gradient_accumulation_steps)=.*": ""},
    ),
    _script(
        f"{_PEFT}/conditional_generation/peft_adalora_seq2seq",
        "",
        {
            **_SEED,
            **_PAUSE,
            "^device = .*": "device = 'cpu'",
            "facebook/bart-base": "$inputs/t5",
            r"(?s)^text_column.*(?=# creating model)": (
                "text_column, label_column, max_length = 'sentence', 'label', 24\n"
                "lr, num_epochs, batch_size = 1e-3, 1, 4\n"
                "dataset = load_dataset('$inputs/intents')\n"
                "dataset['train'], dataset['validation'] = dataset['train'].take(4 * $steps), dataset.pop('test')\n"
            ),
            r"tinit=\d+,\s+tfinal=\d+": "tinit=$steps // 10, tfinal=$steps // 5",
            r"(?s)^# print accuracy.*": "held_out.finish_loop(model, eval_dataloader)\nmodel.save_pretrained('out')\n",
        },
        _JOIN | {r"global_step \+= 1": "global_step = train_dataloader.position"},
        unjudged="best and saved weights",  # each node prunes by itself
    ),
    _script(
        f"{_SENTENCES}/sentence_transformer/training/nli/training_nli_v2",
        "$inputs/bert",
        {
            "(train_batch_size =) 128": r"\1 4",
            r"^output_dir = \(\n.*\n\)": "output_dir = 'out'",
            "^(train_dataset =) .*": r"\1 load_dataset('$inputs/triples', split='train')",
            "^(eval_dataset =) .*": r"\1 load_dataset('$inputs/triples', split='test')",
            r"(?s)^# 4\..*(?=# 5\.)": "dev_evaluator = None\n",
            r"(?s)^# 7\..*(?=# 8\.)|^# 9\..*": "",
            "fp16=True": "seed=$seed",
            "_steps=10,": "_steps=100,",
        },
    ),
)
