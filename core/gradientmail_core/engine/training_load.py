"""Measures whether the training of a model on the processor keeps that busy."""

from collections import deque
from statistics import median_high

STEPS_KEPT = 8  # their median ignores an evaluation or a checkpoint
IDLE_SHARE = 0.25
"""A thread that runs for less of its steps mostly waits, as for its data. One that shares a core with the merging and
another process still gets a third of it."""


class TrainingLoad:
    """The training thread notes its steps, and any thread may ask for the result."""

    def __init__(self) -> None:
        self._shares = deque([1.0] * STEPS_KEPT, maxlen=STEPS_KEPT)
        self._last: tuple[float, float] | None = None

    def add_step(self, now: float, thread_seconds: float) -> None:
        """Note that a step ends ``now``, when the thread has run for so many seconds in all."""
        if self._last is not None and now > self._last[0]:
            self._shares.append((thread_seconds - self._last[1]) / (now - self._last[0]))
        self._last = now, thread_seconds

    @property
    def is_idle(self) -> bool:
        """Whether most of the last steps have left the processor to other work."""
        return median_high(self._shares.copy()) < IDLE_SHARE
