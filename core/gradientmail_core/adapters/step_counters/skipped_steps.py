"""Lets a script see the steps that it waits for, although other nodes have trained them."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Final

from gradientmail_core.adapters.step_counters.step_condition import StepCondition

MAX_REPEATS: Final = 32
"""A late node repeats a periodic hook at most so often, because it may be slow. The older terms of an average with
TRL's weight of 0.6 are then far below rounding."""


@dataclass(frozen=True, slots=True)
class Hook:
    """A ``method`` that a trainer calls once in each step, with its ``conditions``."""

    method: Callable[..., object]
    conditions: Sequence[StepCondition]

    def find_first_due(self, skipped: range) -> int | None:
        """Return the first of these values for which the hook must be called. In doubt, it is called for each."""
        due: list[int] = []
        for condition in self.conditions:
            if condition.test is None:
                due += () if condition.counts_batches else skipped[:1]
            elif condition.is_periodic:
                due += islice(filter(condition.holds, reversed(skipped)), MAX_REPEATS)
            else:
                due += islice(filter(condition.holds, skipped), 1)
        return min(due, default=None)


class SkippedSteps:
    """Follows a trainer's counter from ``step`` on. One step raises it by ``increment``.

    Hooks run ``before`` or ``after`` that, and are called again for skipped values. Conditions ``inside`` the training
    step need a batch, so the node's next steps see the skipped values instead of their own.
    """

    def __init__(
        self,
        before: Sequence[Hook],
        inside: Sequence[StepCondition],
        after: Sequence[Hook],
        tell: Callable[[str], None],
        step: int,
        increment: int = 1,
    ) -> None:
        self._before, self._after = ([hook for hook in hooks if hook.conditions] for hooks in (before, after))
        self._inside = [one for one in inside if not one.alternates]
        self._tell, self._increment = tell, increment
        self._next_before, self._next_after = step, step + increment
        self._unseen: dict[StepCondition, list[int]] = {one: [] for one in self._inside}
        self._told: set[str] = set()
        self._doubtful = [one for one in inside if one.test is None or one.alternates]
        self._doubtful += [one for hook in (*before, *after) for one in hook.conditions if one.counts_batches]
        self.shown = step
        """The value that the code inside the current step sees."""
        self.has_jumped = False

    def begin_step(self, step: int) -> Iterator[tuple[int, Hook]]:
        """Note that a step begins with the counter at ``step``. Return the calls that have to come first."""
        skipped = range(self._next_before, step, self._increment)
        self._next_before = max(self._next_before, step + self._increment)
        for condition in self._doubtful if skipped else ():
            self._warn(condition)
        for condition, unseen in self._unseen.items():
            unseen += filter(condition.holds, (*skipped, step))
            if condition.is_periodic and len(unseen) > 2:  # the node makes fewer steps than the script needs
                del unseen[:-1]
                if not condition.holds(unseen[0] + self._increment):
                    self._warn(condition)
        self.has_jumped |= bool(skipped)
        self.shown = min((unseen[0] for unseen in self._unseen.values() if unseen), default=step)
        self._unseen = {one: [value for value in unseen if value != self.shown] for one, unseen in self._unseen.items()}
        return _order_calls(self._before, skipped)

    def end_step(self, step: int) -> Iterator[tuple[int, Hook]]:
        """Note that a step has ended with the counter at ``step``. Return the calls that have to come first."""
        skipped = range(self._next_after, step, self._increment)
        self._next_after = max(self._next_after, step + self._increment)
        return _order_calls(self._after, skipped)

    def is_awaited(self, position: int) -> bool:
        """Return whether the script does something special in the step that ends at ``position``."""
        end = position * self._increment
        early = [*self._inside, *(one for hook in self._before for one in hook.conditions)]
        late = [one for hook in self._after for one in hook.conditions]
        return any(
            one.holds(step) and not (one.is_periodic and one.holds(step + self._increment))
            for conditions, step in ((early, end - self._increment), (late, end))
            for one in conditions
        )

    def _warn(self, condition: StepCondition) -> None:
        if condition.text not in self._told:
            self._told.add(condition.text)
            self._tell(
                f"{condition.text} can miss steps on this machine, because the counter jumps over those of the others. "
                "If more than a log depends on it, test global_step in a callback, where no step is missed. To "
                "alternate between kinds of steps, count this machine's own."
            )


def _order_calls(hooks: Sequence[Hook], skipped: range) -> Iterator[tuple[int, Hook]]:
    """Yield the calls step by step. Each one may change when the next is due."""
    while due := [(step, hook) for hook in hooks if (step := hook.find_first_due(skipped)) is not None]:
        first = min(step for step, _ in due)
        yield from (call for call in due if call[0] == first)
        skipped = range(first + skipped.step, skipped.stop, skipped.step)
