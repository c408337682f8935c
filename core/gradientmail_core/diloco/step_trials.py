"""Finds the step that gives NaN among those of a refused update, and decides what becomes of it.

A node copies its model before such a step, and looks at it afterwards. Other steps cost nothing.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from typing import Final

from gradientmail_core.errors import SessionFailed
from gradientmail_core.protocol.step_sets import NO_STEPS, StepSet
from gradientmail_core.protocol.update_checks import MAX_SKIPPED, UpdateChecks

LONE_TRIALS: Final = 2
"""With the refused update, the step has then failed three times, which is no accident."""
MOST_TRIALS: Final = 10
"""Between its trials, a node offers the step to the others. If none has taken it by now, none will."""


class StepTrials:
    """The trials of one ``node``. ``list_checks`` returns those of each fragment's latest commit."""

    def __init__(self, node: str, list_checks: Callable[[], Sequence[UpdateChecks]]) -> None:
        self._node = node
        self._list_checks = list_checks
        self._failed: Counter[int] = Counter()
        self._skipped = NO_STEPS

    @property
    def skipped(self) -> StepSet:
        """The steps that any node has skipped."""
        for checks in self._list_checks():
            self._skipped |= checks.skipped_steps
        return self._skipped

    def is_doubtful(self, step: int) -> bool:
        """Return whether this node has to look at the step's result."""
        return bool(self.skipped & StepSet.of([step]) or self._find_failed_nodes(step))

    def should_skip(self, step: int, *, is_alone: bool) -> bool:
        """Return whether a step that has given NaN is skipped, instead of being trained again.

        Raises :class:`SessionFailed` if neither helps.
        """
        skipped = self.skipped
        if skipped & StepSet.of([step]):
            return True
        if self._find_failed_nodes(step) - {self._node}:
            if len(skipped) >= MAX_SKIPPED:
                raise SessionFailed(
                    f"Step {step + 1:,} gives NaN or infinity on two machines, and the job has already skipped "
                    f"{describe_steps(skipped)} for that.",
                    "Check the samples of these steps, the learning rate and the precision.",
                )
            self._skipped |= StepSet.of([step])
            return True
        self._failed[step] += 1
        if self._failed[step] >= (LONE_TRIALS if is_alone else MOST_TRIALS):
            raise SessionFailed(
                f"Step {step + 1:,} gives NaN or infinity each time, and no other machine has tried it.",
                "Check its samples, the learning rate, the precision and this GPU. Or add a machine: if "
                f"step {step + 1:,} fails there too, the job skips it.",
            )
        return False

    def _find_failed_nodes(self, step: int) -> set[str]:
        """Return the nodes on which the step may have failed; none if this node is too faulty to judge that."""
        every = self._list_checks()
        if any(one.node == self._node and one.is_faulty for checks in every for one in checks.suspects):
            return set()
        # A failure vouches for one skip. Otherwise a second faulty machine would skip all of its steps.
        unexplained = (one for checks in every for one in checks.failures if not one.steps & self._skipped)
        return {one.node for one in unexplained if one.steps & StepSet.of([step])}


def describe_steps(steps: StepSet) -> str:
    """Name steps as a trainer counts them, from 1."""
    numbers = ", ".join(str(step + 1) for step in steps)
    return f"step {numbers}" if len(steps) == 1 else f"steps {numbers}"
