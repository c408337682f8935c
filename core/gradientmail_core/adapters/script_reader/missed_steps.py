"""Lets a script's tests, such as ``global_step == 100``, see steps that other nodes have trained.

This is for the places where no hook shows these steps: inside the training step, and before the node has joined.
"""

from collections.abc import Callable, Sequence
from typing import Final, TypeAlias

from gradientmail_core.adapters.script_reader.effects import Effect
from gradientmail_core.adapters.script_reader.step_condition import StepCondition

MAX_REPEATS: Final = 32
"""How many periods of a known callback a late node repeats. The older terms of an average with TRL's weight of 0.6 are
then far below rounding."""
Report: TypeAlias = Callable[[StepCondition, str], None]
"""Takes a condition that misses steps on this machine, and sentences that say so."""


def find_switches(conditions: Sequence[StepCondition], missed: range, report: Report) -> list[int]:
    """Return the ``missed`` steps for which a late node can safely call a script's hook again, in order.

    These are the steps at which the hook only sets something, such as a flag or ``requires_grad``. Periodic conditions
    add no steps.

    Args:
        conditions: The hook's tests of the step counter.
        missed: The steps from before the node has joined.
        report: It is called for each condition that may have held, but whose code doesn't run again.
    """
    if not missed:
        return []
    unsafe = [
        condition
        for condition in conditions
        if condition.effect not in (Effect.NONE, Effect.SWITCH) and not condition.counts_batches
    ]

    steps = set[int]()
    for condition in conditions:
        if condition.is_periodic or condition.counts_batches or not condition.effect:
            continue
        due = list(filter(condition.holds, missed))
        # The whole hook runs again, so no unsafe condition may hold at the same step.
        safe = [step for step in due if not any(other.test is None or other.holds(step) for other in unsafe)]
        steps.update(safe)
        if safe != due or condition.test is None:
            report(
                condition,
                f"{condition.text} may have held before this machine joined, and its code isn't safe to run again. If "
                "it sets something that later steps need, test with >= instead.",
            )
    return sorted(steps)


def find_last_periodic_steps(conditions: Sequence[StepCondition], missed: range) -> list[int]:
    """Return the ``missed`` steps at which any of the conditions holds, but only the last ``MAX_REPEATS``.

    A late node repeats a periodic callback for these steps, if that callback is known to be safe.
    """
    return [step for step in missed if any(condition.holds(step) for condition in conditions)][-MAX_REPEATS:]


class MissedSteps:
    """Chooses the step number that a script's training step sees, so that tests like ``global_step == 100`` fire.

    In a shared job, the counter jumps over the steps of other nodes. Code inside the training step needs a batch, so it
    can't run for those steps. Instead, this node's next steps show the awaited values in place of their own. A
    trainer's plugin calls :meth:`begin_step` before each step, on the training thread.

    Args:
        conditions: The tests of the counter inside the training step.
        report: Takes each condition that can miss steps.
        step: The counter's current value.
        increment: By how much each step raises the counter.
    """

    def __init__(self, conditions: Sequence[StepCondition], report: Report, step: int, increment: int = 1) -> None:
        self._conditions = conditions
        self._report = report
        self._next_step = step
        self._increment = increment
        # For each condition, the counter values at which it holds, and which the script hasn't seen yet.
        self._unseen: dict[StepCondition, list[int]] = {
            condition: [] for condition in conditions if not condition.alternates
        }
        self._has_begun = False

    def find_obstacle(self) -> str:
        """If the training depends on a test that no machine could follow, return why one must train."""
        hopeless = (condition for condition in self._conditions if condition.test is None or condition.alternates)
        return next((_describe_missing(condition) for condition in hopeless if condition.may_train), "")

    def begin_step(self, step: int) -> int:
        """Note that the node trains with the counter at ``step``, and return the value to show to the script.

        That is the oldest value that a condition waits for and hasn't seen, or else ``step``. Reports the conditions
        that can still miss steps.
        """
        missed = range(self._next_step, step, self._increment)
        # Of the steps from before the node has joined, only those are shown that are safe to repeat.
        candidates = missed if self._has_begun else find_switches(self._conditions, missed, self._report)
        self._next_step = max(self._next_step, step + self._increment)
        self._has_begun = True
        if not (missed or any(self._unseen.values())):
            return step
        if missed:
            for condition in self._conditions:
                if condition.test is None or condition.alternates:
                    self._report(condition, _describe_missing(condition))

        for condition, unseen in self._unseen.items():
            unseen += filter(condition.holds, (*candidates, step))
            if condition.is_periodic and len(unseen) > 2:  # the node makes fewer steps than the script needs
                del unseen[:-1]
                if not condition.holds(unseen[0] + self._increment):
                    self._report(condition, _describe_missing(condition))

        shown = min((unseen[0] for unseen in self._unseen.values() if unseen), default=step)
        self._unseen = {
            condition: [value for value in unseen if value != shown] for condition, unseen in self._unseen.items()
        }
        return shown

    def is_awaited(self, position: int) -> bool:
        """Return whether one of the script's conditions picks out the job's step that ends at ``position``.

        A periodic condition that also holds in the next step doesn't count.
        """
        step = (position - 1) * self._increment
        return any(
            condition.holds(step) and not (condition.is_periodic and condition.holds(step + self._increment))
            for condition in self._unseen
        )


def _describe_missing(condition: StepCondition) -> str:
    """Return the sentences for a condition that can miss steps, because the counter jumps over other machines'."""
    remedy = "If the training depends on it, test global_step in a callback, where no step is missed."
    if condition.alternates or condition.effect is Effect.UPDATE:
        remedy = (
            "To alternate between kinds of steps, count them in an attribute of your own. To accumulate gradients, use "
            "your trainer's setting."
        )
    return f"{condition.text} can miss steps, because a machine's counter jumps over those of the others. {remedy}"
