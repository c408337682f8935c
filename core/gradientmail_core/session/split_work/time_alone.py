"""Measures a node's steps, and what the run takes from them, to tell how long the node would have trained alone."""

import time
from array import array
from collections.abc import Callable, Iterable
from typing import TypeVar

from gradientmail_core.algorithms.speed_up_estimate import estimate_alone_seconds
from gradientmail_core.session.notebook_reruns import find_module

T = TypeVar("T")


def is_on_processor(adapter: object) -> bool:
    """Return False if an adapter's model computes on another device, or may do so, as those of MLX."""
    module = find_module(getattr(adapter, "mirrored", adapter))
    parameters: Iterable[object] = getattr(module, "parameters", tuple)()
    return module is None or all(getattr(getattr(one, "device", None), "type", None) == "cpu" for one in parameters)


class StepTimes:
    """The times of the steps since :meth:`start`. Only the training thread uses it.

    ``background`` is always a reading of for how long the node's other threads have worked. Copies are only timed
    ``on_processor``: one from a GPU first waits for the rest of the step, which can't be told apart from it.
    """

    def __init__(self, *, on_processor: bool) -> None:
        self._on_processor = on_processor
        self._seconds = array("f")
        self._copy_seconds = self._thread_seconds = self._thread_time = 0.0
        self._first_background = self._last_background = 0.0

    def start(self, background: float) -> None:
        """Note that the first step begins."""
        self._thread_time, self._first_background, self._last_background = time.thread_time(), background, background

    def time_copies(self, copy: Callable[[], T]) -> T:
        """Call a function that copies parameters out of the model or into it. Its time isn't part of the step."""
        if not self._on_processor:
            return copy()
        started_at, thread_time = time.monotonic(), time.thread_time()
        result = copy()
        self._thread_seconds -= time.thread_time() - thread_time
        self._copy_seconds += time.monotonic() - started_at
        return result

    def add(self, seconds: float, background: float) -> None:
        """Note that a step has ended after so many seconds, with its copies."""
        self._seconds.append(max(seconds - self._copy_seconds, 0.0))
        before, self._thread_time = self._thread_time, time.thread_time()
        self._thread_seconds += self._thread_time - before
        self._copy_seconds, self._last_background = 0.0, background

    def estimate_alone(self, steps: int) -> float:
        """Return the seconds for so many steps without a run."""
        background_seconds = self._last_background - self._first_background
        return estimate_alone_seconds(self._seconds, steps, self._thread_seconds, background_seconds)
