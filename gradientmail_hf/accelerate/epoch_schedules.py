"""Keeps the schedulers that a script steps once an epoch at the job's epoch, also on a machine that joins late."""

import warnings
from collections.abc import Sequence
from typing import Any

from accelerate import Accelerator


def skip_calls(scheduler: Any, calls: int, accelerator: Accelerator) -> None:
    """Advance a ``scheduler`` that Accelerate has prepared as far as ``calls`` calls of its ``step()`` would."""
    inner = scheduler.scheduler
    for _ in range(calls * _count_steps_per_call(scheduler, accelerator)):
        if inner.last_epoch != getattr(inner, "total_steps", None):  # OneCycleLR would raise
            inner.step()


def _count_steps_per_call(scheduler: Any, accelerator: Accelerator) -> int:
    """Return how often Accelerate steps the inner scheduler for one call: once for each process, or just once."""
    return accelerator.num_processes if scheduler.step_with_optimizer and not scheduler.split_batches else 1


class EpochSchedules:
    """Keeps the schedulers that a script steps once an epoch at the job's epoch, also after a late join.

    The ``schedulers`` are in Accelerate's wrappers, and begin at 0. The script itself steps them in each epoch that
    this machine sees.
    """

    def __init__(self, schedulers: Sequence[Any], accelerator: Accelerator) -> None:
        self._schedulers = schedulers
        self._accelerator = accelerator

    def begin_epoch(self, number: int) -> None:
        """Step each scheduler until it has been stepped for ``number`` finished epochs.

        Steps are missing after a late join. Accelerate also omits one after an overflow.
        """
        for prepared in self._schedulers:
            calls = prepared.scheduler.last_epoch // _count_steps_per_call(prepared, self._accelerator)
            with warnings.catch_warnings(action="ignore"):  # PyTorch expects an optimizer step before each of these
                skip_calls(prepared, number - calls, self._accelerator)

    def count_steps(self) -> list[int]:
        return [prepared.scheduler.last_epoch for prepared in self._schedulers]
