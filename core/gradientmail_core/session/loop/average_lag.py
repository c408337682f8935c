"""Notices a handed-over moving average that the loop updates only in this machine's steps."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from gradientmail_core.session.loop.loop_objects import LoopObjects

WATCHED_STEPS: Final = 12
"""The steps of other machines that are watched. An average that moves in every tenth step has moved by then."""


class AverageLag:
    """Looks whether the copies of the weights in ``split(state=...)`` also move in the steps of other machines.

    If they don't, two machines give an average half of its updates, and it stays too close to the untrained model. The
    watch ends after the first steps in company, because each look waits for the GPU.
    """

    def __init__(self, objects: LoopObjects) -> None:
        self._objects = objects
        self._watched_steps = 0
        """The steps of other machines since an object was seen to move in one of this machine."""
        self._chances = 0
        """The steps of this machine that have followed a step of another one."""
        self._before: dict[str, object] = {}
        self._moved_in_own: set[str] = set()
        self._moved_in_others: set[str] = set()
        self._is_over = not objects

    def begin_own_step(self, other_steps: int) -> None:
        """Look at the objects before a step of this machine, if ``other_steps`` have come since its last one."""
        is_due = bool(other_steps) and not self._is_over
        self._chances += is_due
        # An average may begin to move late, or never. Looking in every 2nd, 4th, 8th ... step then costs nothing.
        is_due &= self._chances <= WATCHED_STEPS or self._chances.bit_count() == 1
        self._before = self._objects.probe_weights() if is_due else {}

    def finish_own_step(self) -> None:
        """Look at the objects again, before anything is done for the steps of others."""
        self._moved_in_own |= self._find_moved(self._before)

    @contextmanager
    def other_steps(self, count: int) -> Iterator[None]:
        """Enclose what the loop, or the library, does for steps of other machines. Each is in one ``count`` only."""
        self._watched_steps += count if self._moved_in_own else 0
        is_in_doubt = not self._is_over and self._moved_in_own - self._moved_in_others
        before = self._objects.probe_weights() if is_in_doubt else {}
        yield
        self._moved_in_others |= self._find_moved(before)

    def judge(self) -> str:
        """Once enough steps were watched, return what to do about a lagging average. Otherwise return an empty text."""
        if not self._is_over and self._watched_steps >= WATCHED_STEPS:
            self._is_over = True
            if names := sorted(self._moved_in_own - self._moved_in_others):
                return (
                    f"{names[0]} changes only in this machine's steps, so a moving average in it would lag behind. To "
                    "share the job, put the forward and backward pass under `if loader.is_mine:`, and update the "
                    "average outside of that."
                )
        return ""

    def _find_moved(self, before: dict[str, object]) -> set[str]:
        now = self._objects.probe_weights() if before else {}
        return {name for name in before if now[name] != before[name]}
