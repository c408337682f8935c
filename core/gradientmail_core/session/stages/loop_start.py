"""What identifies a plain loop. It joins before it shows its data, so it may have to take that join back."""

import os
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace

from gradientmail_core.errors import RunMismatch
from gradientmail_core.protocol.training_records import Identity
from gradientmail_core.session.stages.evidence import add_data, add_evidence
from gradientmail_core.session.stages.machine_options import select_values
from gradientmail_core.session.stages.same_training import BATCH, SIZE
from gradientmail_core.session.wiring import Parts
from gradientmail_core.tensors.model import Model, backup_parameters


def identify_loop(model: Model, optimizer: object, step: int | None, *, has_checkpoint: bool) -> Identity:
    """Return what is known of a loop when it joins."""
    defaults = dict(getattr(optimizer, "defaults", {}))
    settings = {"trainer": "loop", "model": model.schema.inside_model().digest[:16]}
    if isinstance(rate := defaults.pop("lr", None), int | float):
        settings["learning_rate"] = str(rate)
    is_resumed = has_checkpoint if step is None else step > 0
    if optimizer is not None:
        defaults["optimizer"] = type(getattr(optimizer, "optimizer", optimizer)).__name__
    if not is_resumed and (groups := getattr(optimizer, "param_groups", ())):
        defaults["learning rates"] = [group.get("initial_lr", group.get("lr")) for group in groups]
    processes = int(os.environ.get("WORLD_SIZE") or 1)
    own = Identity(settings, select_values(defaults), processes=processes, step=step or 0, is_resumed=is_resumed)
    return add_evidence(own, model)


def add_split(
    own: Identity, data: object, epochs: int | None, steps: int | None, accumulate: int, *, compares_data: bool
) -> Identity:
    """Return ``own`` with the arguments of ``split``."""
    settings = {**own.settings, "length": f"{epochs} epochs" if steps is None else f"{steps} steps"}
    circumstances = {}
    if isinstance(data, Sequence):
        with suppress(ArithmeticError, TypeError):  # split() says what is wrong with its numbers
            settings["length"] = f"{steps or -(-len(data) // accumulate) * (epochs or 1)} steps"
        data = {f"in {accumulate} parts": data}  # batches of another size can't be compared
    elif "torch" in sys.modules:  # the core has to work without PyTorch
        from gradientmail_core.adapters.data_loading.split_work_loader_order import count_dataset, describe_loader

        settings[SIZE] = str(count_dataset(data))
        with suppress(TypeError):
            if (shape := describe_loader(data, 0, accumulate, own.processes)).batch:
                circumstances[BATCH] = str(shape.size)
    own = replace(own, settings=settings, circumstances=circumstances)
    return add_data(own, data) if compares_data else own


def prepare_undo(parts: Parts, *, has_checkpoint: bool, has_remote_checkpoint: bool) -> Callable[[], None]:
    """Before a join, return a function that takes from the model and its optimizer what the run has given them."""
    layouts = parts.algorithm.partition.layouts(parts.model.schema, parts.algorithm.fragments)
    restore = backup_parameters(parts.model, layouts)

    def undo() -> None:
        if has_remote_checkpoint and parts.statistics.has_resumed:
            raise RunMismatch(
                "This loop has restored the remote checkpoint of a training with other data or another length.",
                "Use another mailbox for this training.",
            )
        restore()
        if not has_checkpoint:
            parts.model.reset_optimizer()

    return undo
