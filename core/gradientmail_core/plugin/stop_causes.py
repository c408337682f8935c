"""Tells early stopping, which ends a job, from a time limit, which ends one machine."""

import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, Final

OWN_STOP: Final = (
    "{} has stopped the trainer, and has read the clock or no metric. So only this machine ends, as for a time limit. "
    "To end the job, decide by the logged metrics, in a hook that doesn't read the clock."
)
_CLOCKS: Final = ("time", "monotonic", "perf_counter")


class WatchedMetrics(dict[str, Any]):
    """Metrics that note whether one ``is_read``."""

    is_read = False

    def __getitem__(self, name: str) -> Any:
        self.is_read = True
        return super().__getitem__(name)

    def __iter__(self) -> Iterator[str]:
        return super().__iter__()  # a copy then goes through __getitem__

    def get(self, name: str, default: Any = None) -> Any:
        self.is_read |= name in self
        return super().get(name, default)

    def items(self) -> Any:
        self.is_read = True
        return super().items()

    def values(self) -> Any:
        self.is_read = True
        return super().values()


@contextmanager
def watching_clock(owner: object) -> Iterator[Callable[[], bool]]:
    """Gives a function that returns whether the file that defines the class of ``owner`` has read the time."""
    readers = set()
    own = (threading.get_ident(), type(owner).__module__)

    def read(stock: Callable[[], float]) -> float:
        readers.add((threading.get_ident(), sys._getframe(1).f_globals.get("__name__")))
        return stock()

    clocks = {name: getattr(time, name) for name in _CLOCKS}
    vars(time).update({name: partial(read, stock) for name, stock in clocks.items()})
    try:
        yield lambda: own in readers
    finally:
        vars(time).update(clocks)  # in one step, because other threads use them
