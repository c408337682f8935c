"""Lets a slow node without ``split_work`` end when faster ones have taken the run to its last step."""

from dataclasses import dataclass
from typing import Final

END_CHECK_STEPS: Final = 8
"""Between merges, a node checks for the run's end once in this many steps, because its processes must communicate."""
LAST_STEPS_SECONDS: Final = 2.0
"""A node that needs no longer than this for its remaining steps makes them, although the run has reached its end."""


@dataclass(frozen=True, slots=True)
class StepPlan:
    """The steps that a node without ``split_work`` plans to train, to notice when faster nodes end the run first.

    Attributes:
        steps: The number of steps that the node would train.
        last_step: The run's step at which the training is complete.
        started_at: When the node began these steps, by ``time.monotonic``.
    """

    steps: int
    last_step: int
    started_at: float

    def is_overtaken(self, trained: int, run_step: int, now: float) -> bool:
        """Return whether the run has reached its last step, while this node would still need more than a moment.

        Args:
            trained: The planned steps that the node has made, at least 1.
            run_step: The run's current step.
            now: The time, by ``time.monotonic``.
        """
        seconds_left = (self.steps - trained) * (now - self.started_at) / trained
        return run_step >= self.last_step and seconds_left > LAST_STEPS_SECONDS


def describe_overtaken(trained: int, last: int) -> str:
    """Return the message for a node that stops after ``trained`` steps, because the run has reached step ``last``."""
    return f"Faster nodes have taken the run to step {last:,}, so this one ends at its step {trained:,}."
