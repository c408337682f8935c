"""When a slow node stops before its own last step, because faster ones have finished the run (``follow_run``)."""

from dataclasses import dataclass
from typing import Final

END_CHECK_STEPS: Final = 8
"""Between merges, a node looks for the run's end only every so many steps: its processes have to communicate for it."""
LAST_STEPS_SECONDS: Final = 2.0
"""A node that needs no longer than this for its remaining steps makes them, although the run has reached its end."""


@dataclass(frozen=True, slots=True)
class StepPlan:
    """A node's own ``steps``, the run's step after them, and when it began."""

    steps: int
    last_step: int
    started_at: float

    def is_overtaken(self, trained: int, run_step: int, now: float) -> bool:
        """Whether the run has reached the last step long before the node, which has ``trained`` so many steps."""
        seconds_left = (self.steps - trained) * (now - self.started_at) / trained
        return run_step >= self.last_step and seconds_left > LAST_STEPS_SECONDS


def describe_overtaken(trained: int, last: int) -> str:
    """Tell the user why a training ends before its last step."""
    return f"faster nodes have taken the run to step {last:,}, so this one ends at its step {trained:,}."
