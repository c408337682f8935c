"""Adds the command, the weights, the data and the kind of machine to a training's description.

These are the facts by which two trainings are compared, besides the trainer's settings:

* The model: its layers, its configuration and frozen weights, and some of its initial weights.
* The data: its size, and up to 2,048 samples without their random augmentation.
* The options: those of the command, the trainer and the optimizer, and the entries of a YAML, TOML or JSON
  configuration that the command names.
* The files that the options name. ``file_contents.py`` says how much of them is read.
* The code: the script, and the modules of its project that it has imported.
"""

import platform
import sys
from collections.abc import Collection
from dataclasses import replace
from typing import Final

from gradientmail_core.adapters.description.data_probes import probe_data
from gradientmail_core.adapters.description.initial_weights import describe_weights
from gradientmail_core.protocol.records import digest
from gradientmail_core.protocol.training_records import Evidence, Identity
from gradientmail_core.session.runtime.notebook_reruns import find_module
from gradientmail_core.session.trainings.command_history import find_command_start
from gradientmail_core.session.trainings.command_line import (
    describe_command,
    digest_command,
    find_addresses,
    read_command,
)

_LIBRARIES: Final = ("torch", "transformers", "trl", "peft", "diffusers", "lightning", "pytorch_lightning", "mlx_lm")
_commands: dict[tuple[str, ...], Identity] = {}
"""This process's command by its words, once it is described. Later edits of its files don't reach the process."""


def add_command(own: Identity, outputs: Collection[object] = (), known: Collection[str] = ()) -> Identity:
    """Return a training's description with this process's command.

    A plugin calls this before :func:`add_evidence` to say what its trainer knows.

    Args:
        own: The description so far.
        outputs: The folders in which the trainer saves, or None for those that it lacks.
        known: Names of further options that are the machine's.
    """
    words = tuple(read_command())
    if words not in _commands:
        command = describe_command(words, find_command_start(), [str(folder) for folder in outputs if folder], known)
        _commands[words] = Identity(command=digest_command(words), evidence=Evidence(command))
    return replace(own, command=_commands[words].command, evidence=_commands[words].evidence)


def add_evidence(own: Identity, model: object, *, trusts_seed: bool = True) -> Identity:
    """Return a training's description with this process's command, some initial weights, and the kind of machine.

    Args:
        own: The description so far.
        model: The adapter of the model.
        trusts_seed: Whether PyTorch's current seed is the one with which the model was initialized.
    """
    own = add_command(own)
    adapter = getattr(model, "mirrored", model)
    weights = describe_weights(adapter, find_module(adapter), trusts_seed=trusts_seed)
    return replace(own, evidence=replace(own.evidence or Evidence(), weights=weights, machine=_describe_machine()))


def add_addresses(own: Identity, mailbox: str, node: str | None) -> Identity:
    """Return a training's description with the options that have only named the ``mailbox`` or the ``node``."""
    evidence = own.evidence or Evidence()
    command = replace(evidence.command, addresses=find_addresses(mailbox, node))
    return replace(own, evidence=replace(evidence, command=command))


def add_data(own: Identity, data: object) -> Identity:
    """Return a training's description with digests of the samples in ``data``, which is a loader or a list."""
    return replace(own, evidence=replace(own.evidence or Evidence(), data=probe_data(data)))


def _describe_machine() -> str:
    """Return a digest of this machine's architecture, its GPUs, and the versions of its training libraries."""
    parts = [platform.machine(), *(getattr(sys.modules.get(name), "__version__", "") for name in _LIBRARIES)]
    torch = sys.modules.get("torch")
    if torch is not None and torch.cuda.is_initialized():
        parts += [torch.cuda.get_device_name(), str(torch.cuda.device_count())]
    return digest(repr(parts))[:12]
