"""Steps that one node should train in a row, such as those in which GRPO uses the same completions."""

from collections.abc import Sequence
from dataclasses import dataclass

from gradientmail_core.protocol.step_sets import StepSet


@dataclass(frozen=True, slots=True)
class Blocks:
    """A block has ``size`` steps, and each epoch of ``epoch_steps`` begins a new one."""

    size: int = 1
    epoch_steps: int = 0

    def find_start(self, step: int) -> int:
        """Return the first step from ``step`` on that begins a block."""
        if not self.epoch_steps:
            return step + -step % self.size
        return step + min(-(step % self.epoch_steps) % self.size, -step % self.epoch_steps)

    def continues(self, steps: Sequence[int]) -> bool:
        """Return whether the second of the ``steps`` follows the first in its block."""
        return len(steps) > 1 and steps[0] + 1 == steps[1] < self.find_start(steps[1])

    def take(self, steps: StepSet, count: int) -> StepSet:
        """Return the first ``count`` of the ``steps``, and the others of their last block."""
        if count <= 0 or not steps:
            return StepSet()
        return steps & StepSet.between(0, self.find_start(steps.first(count).ranges[-1][1]))

    def drop_begun(self, steps: StepSet) -> StepSet:
        """Return the ``steps`` without those whose block begins before them."""
        ranges = ((self.find_start(start), stop) for start, stop in steps.ranges)
        return StepSet(tuple((start, stop) for start, stop in ranges if start < stop))
