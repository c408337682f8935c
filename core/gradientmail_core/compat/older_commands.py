"""Reads the commands in the training records of format 11, which left out options by the words in their names.

The word lists only say what such a record can't show. They decide nothing about a newer one.
"""

import hashlib
import itertools
import os
import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from typing import Final

from gradientmail_core.protocol.training_records import ANY, CONTENT_OF, IN_FILE, POSITIONAL, SCRIPT, Command, Content

_MACHINE_WORDS: Final = (
    "gpu gpus ngpu ngpus cpu cpus cuda mps tpu device devices workers worker threads proc nproc processes nnodes "
    "hostname host port ddp fsdp deepspeed distributed accelerator backend vllm offload liger xformers compile "
    "fp16 bf16 tf32 dtype checkpointing dataloader prefetch cache resume overwrite "
    "wandb mlflow comet swanlab trackio tensorboard tracker logger logging tqdm verbose hub"
)
_MACHINE_NAMES: Final = (
    "local_rank global_rank node_rank machine_rank world_size node num_nodes node_name machine master_addr dist_url "
    "n_jobs num_jobs amp use_amp no_amp precision mixed_precision pin_memory pin_mem max_memory fused foreach "
    "attn_implementation flash_attention flash_attn sdp_attention grad_checkpoint trainer_strategy "
    "name run_name run_id job_name job_id exp_name experiment experiment_name project project_name tag tags notes "
    "date today timestamp start_time max_time time_limit timeout mailbox min_nodes token hf_token api_key secret "
    "quiet report_to with_tracking log_level log_level_replica log_on_each_node log_every log_every_n_steps "
    "log_freq log_steps print_freq print_every steps_per_report enable_progress_bar skip_memory_metrics "
    "ckpt_path checkpoint ckpt from_checkpoint load_checkpoint continue restore start_epoch start_step "
    "checkpoint_every checkpoint_interval checkpoint_steps checkpoints_total_limit do_train do_eval do_predict "
    "steps_per_generation capturable log_interval"
)
_OUTPUT_WORDS: Final = "o out output outputs outdir log logs logdir workdir result results"
_PATH_WORDS: Final = "dir directory folder path root file files url home datadir"
_BATCH_WORDS: Final = "bs bsz mbs batchsize accum accumulate accumulation"
_FILE_BYTES: Final = 1 << 20
_FOLDER_FILES: Final = 200
_OTHER_FILE: Final = Content("other", is_file=True)


def was_machine_option(label: str) -> bool:
    """Return whether machines of format 11 could differ in the option ``label``, such as ``--my_gpu``."""
    name = label.removesuffix(IN_FILE)
    words = _split_name(name)
    leaf = _split_name(name.rpartition(".")[2])
    is_output = leaf[0] in _OUTPUT_WORDS.split() and (len(leaf) == 1 or leaf[-1] in (*_PATH_WORDS.split(), "name"))
    names = {"_".join(words)} if leaf == ["name"] else {"_".join(words), "_".join(leaf)}
    is_listed = not (names.isdisjoint(_MACHINE_NAMES.split()) and set(words).isdisjoint(_MACHINE_WORDS.split()))
    return is_listed or is_output or leaf[0] == "save" or name.startswith("_")


def _was_left_out(label: str) -> bool:
    """Return whether a record of format 11 may lack the option ``label``, although its command had it."""
    words = _split_name(label.removesuffix(IN_FILE))
    is_batch = "batch_size" in "_".join(words) or not set(words).isdisjoint(_BATCH_WORDS.split())
    is_path = words[-1] in _PATH_WORDS.split() or label.startswith(POSITIONAL)
    return is_batch or words[-1] == "batch" or is_path or was_machine_option(label)


def _split_name(name: str) -> list[str]:
    """Return the lowercase words of an option's name. The list is never empty."""
    return re.findall(r"[a-z0-9]+", name.lower()) or [""]


def complete_command(stored: Command, own: Command, is_unchanged: bool) -> tuple[Command, list[str]]:
    """Return a stored command of format 11 as it would be stored today, with the values of ``own`` where it has none.

    Args:
        stored: The command in the record.
        own: This machine's command.
        is_unchanged: Whether the digests of the whole command lines are equal.

    Returns:
        The command, and the options whose stored values are unknown. A newer command is returned unchanged.
    """
    if stored.has_all_options:
        return stored, []
    options = {
        label: value
        for label, value in stored.options.items()
        if value != ANY and label not in own.machine_options and not is_unchanged
    }
    paths = dict(own.paths)
    unknown = []
    for label, value in own.options.items():
        content = stored.inputs.get(CONTENT_OF + label)
        if is_unchanged or content is not None:
            options[label] = value
        elif label in stored.inputs and stored.inputs[label] != ANY:
            options[label] = stored.inputs[label]
        elif label not in options and (label in stored.options or _was_left_out(label)):
            options[label] = value
            unknown.append(label)
        elif options.get(label) != value:
            paths.pop(label, None)
        if content is not None and own.inputs.get(CONTENT_OF + label, content) != content:
            paths[label] = _OTHER_FILE

    # A script in a folder such as gradientmail_demo was stored by its name.
    code = {name: digest for name, digest in stored.code.items() if name != SCRIPT or not is_unchanged}
    batch = own.batch if is_unchanged else stored.batch
    return replace(own, options=options, code=code, batch=batch, paths=paths), unknown


def describe_older_input(label: str, path: str) -> dict[str, str]:
    """Return the entry by which format 11 knew the file at ``path``, or the largest file in that folder, if any."""
    with suppress(OSError, ValueError):  # max() finds no file
        files = [path] if os.path.isfile(path) else itertools.islice(_list_files(path), _FOLDER_FILES)
        largest = max(files, key=os.path.getsize)
        with open(largest, "rb") as file:
            content = file.read(_FILE_BYTES) + str(os.path.getsize(largest)).encode()
        return {CONTENT_OF + label: hashlib.sha256(content).hexdigest()[:12]}
    return {}


def _list_files(folder: str) -> Iterator[str]:
    """Yield the paths of the files below ``folder`` in a fixed order, without hidden files, checkpoints and caches."""

    def select(names: list[str]) -> list[str]:
        return sorted(name for name in names if not name.startswith((".", "checkpoint")) and "cache" not in name)

    for parent, folders, files in os.walk(folder):
        folders[:] = select(folders)
        yield from filter(os.path.isfile, (os.path.join(parent, name) for name in select(files)))
