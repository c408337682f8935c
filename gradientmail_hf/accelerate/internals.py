"""Everything that the loop uses of Accelerate and PyTorch beyond their public interfaces."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

from accelerate import Accelerator

from gradientmail_core.plugin import check_internals
from gradientmail_core.plugin.torch import do_nothing, replacing


class Prepared(NamedTuple):
    """The models, optimizers, schedulers and loaders that ``accelerator.prepare()`` has returned so far."""

    models: list[Any]
    optimizers: list[Any]
    schedulers: list[Any]
    loaders: list[Any]


def list_prepared(accelerator: Accelerator) -> Prepared:
    """Return the accelerator's own lists of all that it has prepared.

    Raises :class:`ConfigurationError` if this version of Accelerate lacks them.
    """
    names = ["_models", "_optimizers", "_schedulers", "_dataloaders"]
    check_internals(accelerator, [*names, "_do_sync"], "accelerate", "1.0")
    return Prepared(*(getattr(accelerator, name) for name in names))


def has_ended(scheduler: Any) -> bool:
    """Return whether Accelerate no longer steps a scheduler, as it does with OneCycleLR after its last step."""
    return hasattr(scheduler, "total_steps") and scheduler._step_count > scheduler.total_steps


def has_compiled() -> bool:
    """Return whether ``torch.compile`` has made a graph in this process."""
    counters = getattr(sys.modules.get("torch._dynamo.utils"), "counters", {})
    return bool(counters.get("stats", {}).get("unique_graphs"))


@contextmanager
def accumulating(accelerator: Accelerator, models: tuple[object, ...], *, is_last: bool) -> Iterator[None]:
    """Like ``accelerator.accumulate(*models)``, but ``is_last`` says whether this batch ends the optimizer step.

    Accelerate can't tell that by counting batches, because an epoch's short step may come anywhere in a shared job.
    """
    accelerator.sync_gradients = is_last
    with replacing(accelerator, _do_sync=do_nothing), accelerator.accumulate(*models):
        yield
