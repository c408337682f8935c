"""Finds the step that gives NaN among those of a refused update, and decides whether to skip or repeat it.

A *trial* is the training of such a step: the node copies its model before, and checks it for NaN afterwards. Other
steps cost nothing.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from typing import Final

from gradientmail_core.errors import SessionFailed
from gradientmail_core.protocol.step_sets import NO_STEPS, StepSet
from gradientmail_core.protocol.update_checks import MAX_SKIPPED, UpdateChecks

LONE_TRIALS: Final = 2
"""Failed trials after which a node that is alone gives up. With the refused update, three failures are no accident."""
MOST_TRIALS: Final = 10
"""Failed trials after which a node gives up although there are others.

Between its trials, it offers the step to them. If none has taken it by now, none will.
"""


class StepTrials:
    """Decides which steps a node has to check for NaN, and whether a step that fails is skipped or trained again.

    Args:
        node: This node's name.
        list_checks: Returns the recorded failures and skipped steps of each fragment's latest commit.
    """

    def __init__(self, node: str, list_checks: Callable[[], Sequence[UpdateChecks]]) -> None:
        self._node = node
        self._list_checks = list_checks
        self._failure_counts: Counter[int] = Counter()
        self._skipped = NO_STEPS

    @property
    def skipped(self) -> StepSet:
        """The steps that any node has skipped because they give NaN."""
        for checks in self._list_checks():
            self._skipped |= checks.skipped_steps
        return self._skipped

    def is_doubtful(self, step: int) -> bool:
        """Return whether a step may give NaN, because it was skipped before or was in an update that wasn't finite."""
        return bool(self.skipped & StepSet.of([step]) or self._find_failed_nodes(step))

    def should_skip(self, step: int, *, is_alone: bool) -> bool:
        """Decide about a step that has just given NaN: return True to skip it, and False to train it again.

        A step is skipped if it has failed on another node too, or was skipped before. The skip or failure is recorded.

        Args:
            is_alone: Whether no other node trains. Then this one gives up sooner.

        Raises:
            SessionFailed: Too many steps were skipped already, or the step keeps failing and no other node tries it.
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
        self._failure_counts[step] += 1
        if self._failure_counts[step] >= (LONE_TRIALS if is_alone else MOST_TRIALS):
            raise SessionFailed(
                f"Step {step + 1:,} gives NaN or infinity each time, and no other machine has tried it.",
                "Check its samples, the learning rate, the precision and this GPU. Or add a machine: if "
                f"step {step + 1:,} fails there too, the job skips it.",
            )
        return False

    def _find_failed_nodes(self, step: int) -> set[str]:
        """Return the nodes on which the step may have given NaN; none if this node is too faulty to judge that."""
        all_checks = self._list_checks()
        suspects = (suspect for checks in all_checks for suspect in checks.suspects)
        if any(suspect.node == self._node and suspect.is_faulty for suspect in suspects):
            return set()
        failures = (failure for checks in all_checks for failure in checks.failures)
        # A failure vouches for one skip. Otherwise a second faulty machine would skip all of its steps.
        unexplained = (failure for failure in failures if not failure.steps & self._skipped)
        return {failure.node for failure in unexplained if failure.steps & StepSet.of([step])}


def describe_steps(steps: StepSet) -> str:
    """Return a text such as ``"steps 3, 8"``. It counts from 1, as a trainer does."""
    numbers = ", ".join(str(step + 1) for step in steps)
    return f"step {numbers}" if len(steps) == 1 else f"steps {numbers}"
