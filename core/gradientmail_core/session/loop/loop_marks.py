"""Finds a loop's *marks*: the steps at which it validates or saves.

The job's position may jump over a mark, because other machines train too. The loop must still see it.
"""

import weakref
from collections.abc import Callable
from functools import partial
from typing import Any

from gradientmail_core.adapters.script_reader.script_loop import ScriptLoop
from gradientmail_core.job.position import AwaitedSteps
from gradientmail_core.session.loop.loop_variables import LoopCounter, LoopNames


class LoopMarks:
    """The steps that a hand-written loop must not skip, although other machines may train them.

    They are the multiples of ``split(every=...)``, and the steps at which a condition in the loop's source, such as
    ``step % 1000 == 0``, is true.

    Attributes:
        script: What was read from the loop's source. It is empty until :meth:`read`.
        awaited: The steps of each condition. With a counter, each condition has two entries, one step apart.
    """

    def __init__(self, names: LoopNames, counter: LoopCounter) -> None:
        self._every = names.every
        self._counter = counter
        # A loop may test its counter before or after it counts the step.
        self._lags = (0, 1) if names.counter else (0,)
        self.script = ScriptLoop()
        self._conditions = self.script.awaited
        self.awaited: list[AwaitedSteps] = []

    def read(self, script: ScriptLoop) -> None:
        """Take the step conditions from the analysis of the loop's source, and build ``awaited`` from them.

        Each condition gets its own marks. Otherwise the marks of frequent logging would hide those of a checkpoint.
        """
        self.script = script
        self._conditions = script.awaited
        self.awaited = [
            AwaitedSteps(is_awaited=partial(wrap_weakly(self._is_condition_true), index, lag))
            for index in range(len(self._conditions))
            for lag in self._lags
        ]

    def is_awaited(self, step: int) -> bool:
        """Return whether a condition in the loop's source, such as ``step % 1000 == 0``, is true at ``step``."""
        return any(marks.is_awaited(step) for marks in self.awaited)

    def find_validation(self, validated: int, until: int) -> int | None:
        """Return the next multiple of ``every`` after the step ``validated``.

        Returns None if that step comes after ``until``, or if the loop has no ``every``.
        """
        if self._every is None:
            return None
        step = (validated // self._every + 1) * self._every
        return step if step <= until else None

    def choose_step(self, passed: int, validated: int, position: int) -> int:
        """Return the step number that the loop sees next: the job's position, or an earlier mark that it has missed.

        The loop sees every validation. Of each condition's missed marks it sees only the last, because frequent logging
        would otherwise keep it behind forever.

        Args:
            passed: The last step that the loop has seen.
            validated: The last step that the loop has validated.
            position: The steps that all machines together have trained.
        """
        step = self.find_validation(validated, position) or position
        if step <= passed + 1:
            return step
        last_marks = (marks.last_until(step) for marks in self.awaited)
        return min((mark for mark in last_marks if mark > passed), default=step)

    def _is_condition_true(self, index: int, lag: int, step: int) -> bool:
        """Return whether the loop's condition number ``index`` is true at the job's ``step``.

        ``lag`` is 1 for a loop that tests its counter before it counts the step, and 0 otherwise.
        """
        return self._conditions[index].holds(step + self._counter.offset - lag)


def wrap_weakly(method: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a bound method so that it doesn't keep its object alive. The wrapper returns False once that is gone.

    The session stays open after a ``break``, and mustn't keep the script's variables and optimizer alive.
    """
    reference = weakref.WeakMethod(method)

    def ask(*arguments: object) -> Any:
        live_method = reference()
        return live_method is not None and live_method(*arguments)

    return ask
