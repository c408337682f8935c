"""The options that are known to belong to a machine. All others are part of the training.

A name counts only as a whole, and only with a value of the expected kind: ``--output 10`` is no folder.
"""

import os
import re
import socket
from collections.abc import Iterator, Mapping
from datetime import datetime, timedelta
from enum import Enum
from typing import Final

from gradientmail_core.protocol.records import digest
from gradientmail_core.protocol.training_records import ANY, HASHED

MAX_OPTIONS: Final = 512
"""The most options that are stored one by one. Large trainers have about 300, and records are limited."""
_MAX_DEPTH: Final = 5
"""How deep sections are followed. LightningCLI's options are four deep. A configuration may refer to itself."""
_NUMBER: Final = r"[-+]?(\d+\.?\d*|\.\d+)(e[-+]?\d+)?"
_PATH: Final = rf"(?!({_NUMBER}|true|false)$).*"

BATCH_FACTORS: Final = (
    "batch_size batchsize train_batch_size micro_batch_size batch_size_per_gpu per_device_train_batch_size "
    "gradient_accumulation_steps grad_accumulation_steps accumulate_grad_batches accumulation_steps grad_accum "
    "grad_accum_steps accum_iter"
)
"""Machines may differ in these. Only the samples in a step belong to the training."""
_NAMES_BY_VALUE: Final = {
    # Numbers, lists of numbers, and switches
    r"[-\d.,\[\] ]*|true|false|none|auto": (
        f"{BATCH_FACTORS} eval_batch_size val_batch_size workers num_workers preprocessing_num_workers num_proc "
        "num_threads pin_memory persistent_workers prefetch_factor gpu gpus num_gpus gpu_id gpu_ids cuda no_cuda cpu "
        "local_rank node_rank world_size master_port min_nodes use_amp compile log_interval log_every print_freq "
        "save_interval save_freq checkpointing_steps checkpoints_total_limit with_tracking use_wandb verbose "
        # PyTorch's optimizers
        "fused foreach capturable "
        # transformers and TRL
        "per_device_eval_batch_size eval_accumulation_steps auto_find_batch_size precompute_ref_batch_size use_cpu "
        "bf16 fp16 tf32 bf16_full_eval fp16_full_eval gradient_checkpointing activation_checkpointing torch_compile "
        "activation_offloading use_liger_kernel use_cache torch_empty_cache_steps average_tokens_across_devices "
        "dataloader_num_workers dataloader_pin_memory dataloader_persistent_workers dataloader_prefetch_factor "
        "dataset_num_proc ddp_find_unused_parameters ddp_bucket_cap_mb ddp_broadcast_buffers ddp_static_graph "
        "ddp_timeout logging_steps logging_first_step logging_nan_inf_filter log_on_each_node disable_tqdm "
        "skip_memory_metrics save_steps save_total_limit save_only_model save_on_each_node save_safetensors "
        "overwrite_output_dir overwrite_cache push_to_hub hub_private_repo hub_always_push do_train do_eval do_predict "
        "use_vllm vllm_server_port vllm_group_port vllm_server_timeout vllm_gpu_memory_utilization "
        "vllm_tensor_parallel_size vllm_enable_sleep_mode ds3_gather_for_generation "
        # Lightning and mlx-lm
        "devices num_nodes log_every_n_steps enable_progress_bar enable_model_summary "
        "grad_checkpoint steps_per_report save_every clear_cache_threshold"
    ),
    r"true|false|none|auto|0|1": "amp",  # another number is an amplitude
    _PATH: (
        "output_dir out_dir outdir output_path save_dir save_path log_dir logdir log_file cache_dir "
        "logging_dir default_root_dir dirpath project"
    ),
    r".*": (
        "resume resume_from resume_from_checkpoint ckpt_path resume_adapter_file "  # these count by what they load
        "device node mailbox master_addr dist_url dist_backend run_name project_name wandb_project "
        "wandb_entity wandb_run_name hf_token report_to log_level log_level_replica logging_strategy save_strategy "
        "hub_token hub_model_id hub_strategy hub_revision trackio_space_id trackio_bucket_id trackio_static_space_id "
        "ddp_backend fsdp torch_compile_backend torch_compile_mode dataloader_multiprocessing_context "
        "attn_implementation vllm_mode vllm_server_host vllm_server_base_url accelerator max_time"
    ),
    r"(torch\.)?(bf|fp|b?float)?(16|32)(-mixed|-true)?|auto|no|none": "precision mixed_precision dtype torch_dtype",
    r"auto|fsdp|ddp(_spawn|_find_unused_parameters_(true|false))?|deepspeed(_stage_\d)?": "strategy",
}
"""The machine's options, by the pattern of their values."""
_VALUES: Final = {name: pattern for pattern, names in _NAMES_BY_VALUE.items() for name in names.split()}
_TOP_LEVEL_VALUES: Final = dict.fromkeys(("out", "output"), r".*(/|\.[a-z]).*")
"""These say too little in a section, or with a bare word: think of ``model.output`` and ``--output sigmoid``."""
_SECTIONS: Final = (
    "logger wandb hydra deepspeed fsdp_config device_map max_memory liger_kernel_config trainer.strategy "
    "gradient_checkpointing_kwargs activation_checkpointing_kwargs"
)
"""All entries of these sections are the machine's."""


def is_among(name: str, names: str) -> bool:
    """Return whether an option's name, without its sections, is one of ``names``, which are separated by spaces."""
    return name.lower().rpartition(".")[2] in names.split()


def is_machine_option(name: str, text: str) -> bool:
    """Return whether the option ``name``, such as ``trainer.devices``, with the value ``text`` is the machine's."""
    name = name.lower()
    pattern = _TOP_LEVEL_VALUES.get(name) or _VALUES.get(name.rpartition(".")[2])
    is_in_section = any(f".{section}." in f".{name}." for section in _SECTIONS.split())
    return is_in_section or (pattern is not None and re.fullmatch(pattern, text.lower()) is not None)


def is_number(text: str) -> bool:
    """Return whether ``text`` is a number. It is then never a path, even if a file has that name."""
    return re.fullmatch(_NUMBER, text.lower()) is not None


def is_location(text: str) -> bool:
    """Return whether ``text`` says where or when, whether or not anything exists there.

    That is a path whose spelling or existing parent shows that it is one, or a name with this host or today's date.
    """
    if text.startswith(("/", "./", "../", "~/")) or os.path.isdir(os.path.dirname(text)):
        return True
    now = datetime.now()
    days = [(now + timedelta(shift)).strftime("%Y[-_.]?%m[-_.]?%d") for shift in (-1, 0, 1)]  # in any time zone
    host = rf"(?<![a-zA-Z0-9]){re.escape(socket.gethostname().partition('.')[0])}(?![a-zA-Z0-9])"
    return not is_number(text) and re.search("|".join([host, *days]), text) is not None


def flatten(values: Mapping[str, object], prefix: str = "") -> Iterator[tuple[str, object]]:
    """Yield the name and value of each option in a nested configuration, with dotted names such as ``optimizer.lr``."""
    for name, value in values.items():
        section = vars(value) if type(value).__name__.endswith("Namespace") else value
        if isinstance(value, list) and any(isinstance(item, dict) for item in value):
            section = dict(enumerate(value))
        if isinstance(section, dict) and prefix.count(".") < _MAX_DEPTH:
            yield from flatten(section, f"{prefix}{name}.")
        else:
            yield f"{prefix}{name}", value


def select_values(values: Mapping[str, object]) -> dict[str, str]:
    """Return the attributes of a trainer or an optimizer that define the training, flattened and encoded.

    Left out are private attributes, the machine's options, and all values other than numbers, texts, None and lists of
    these. A path becomes :data:`ANY`: its content counts where the command names it.
    """
    selected: dict[str, str] = {}
    for name, raw_value in flatten(values):
        value = raw_value.value if isinstance(raw_value, Enum) else raw_value
        parts = value if isinstance(value, list | tuple) else [value]
        is_plain = all(isinstance(part, int | float | str | None) for part in parts) and not name.startswith("_")
        if is_plain and not is_machine_option(name, str(value)) and len(selected) < MAX_OPTIONS:
            has_location = any(isinstance(part, str) and is_location(part) for part in parts)
            selected[name] = ANY if has_location else encode_value(value)
    return selected


def encode_value(value: object) -> str:
    """Return the text that stands for an option's value in a record.

    A number, a truth value and None are readable. Any other value is a digest that begins with ``#``, or with ``##`` if
    it may be a random name.
    """
    if isinstance(value, bool | None):
        return str(value)
    if isinstance(value, int | float):
        return str(value) if isinstance(value, int) else f"{value:.12g}"
    text = str(list(value) if isinstance(value, tuple) else value)
    if is_number(text):
        return text
    is_generated = not text.startswith("[") and sum(map(str.isdigit, text)) >= 3  # hardly any method has three digits
    return (2 * HASHED if is_generated else HASHED) + digest(ascii(text))[:12]
