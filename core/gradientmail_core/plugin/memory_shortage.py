"""Tells the launcher that a trainer has run out of memory, and reads how much smaller its batches must be.

The launcher then starts the script again: see ``hosts/agent/node.py``. Only hosts and the further cards of
a machine are started again, so all other scripts keep their batches.
"""

import os
from typing import Final, Literal, TypeAlias

from gradientmail_core.script_hosts.reports import FAILED_ALLOCATION, report
from gradientmail_core.utils.arithmetic import ceil_div

Work: TypeAlias = Literal["training", "evaluation"]

HALVINGS: Final = "_GRADIENTMAIL_HALVINGS"
"""The variable with one word for each time that the script has run out of memory: the kind of work that it did."""
_REPORTED: Final = "gradientmail_is_reported"


def is_out_of_memory(error: BaseException) -> bool:
    """Return whether ``error``, or an error that it was raised from, is a failed allocation."""
    causes: list[BaseException] = []
    cause: BaseException | None = error
    while cause is not None and cause not in causes:
        causes.append(cause)
        cause = cause.__cause__
    has_class = any(cls.__name__ == "OutOfMemoryError" for cause in causes for cls in type(cause).__mro__)
    messages = [str(cause) for cause in causes if isinstance(cause, RuntimeError)]
    return has_class or any(map(FAILED_ALLOCATION.search, messages))


def report_shortage(error: BaseException, work: Work, batch: int, *, holds_outputs: bool = False) -> None:
    """If ``error`` is a lack of memory, tell the launcher. Only the first call for an error has an effect.

    Args:
        error: The exception that ends the work.
        work: What the trainer was doing.
        batch: The most samples that a device has got at once; 0 if the plugin can't make that less.
        holds_outputs: Whether the device has kept the outputs of all batches, which it won't after a new start.
    """
    if is_out_of_memory(error) and _REPORTED not in vars(error):
        vars(error)[_REPORTED] = True
        report(shortage={"work": work, "batch": batch} | ({"holds_outputs": True} if holds_outputs else {}))


def count_halvings(work: Work) -> int:
    """Return how often the launcher wants the batches of this kind of work halved."""
    return os.environ.get(HALVINGS, "").split().count(work)


def shrink_batch(batch: int, halvings: int) -> int:
    """Halve a batch size this often, each time rounded down to a size that divides ``batch``. 1 stays 1."""
    size = batch
    for _ in range(halvings):
        size = max((smaller for smaller in range(1, ceil_div(size, 2) + 1) if batch % smaller == 0), default=size)
    return size
