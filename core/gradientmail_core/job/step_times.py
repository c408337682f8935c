"""Measures how long a node's steps and claims take."""

from collections.abc import Sequence
from itertools import takewhile
from statistics import median

from gradientmail_core.job import claim_sizes
from gradientmail_core.membership.learner_interface import STEP_TIMES_KEPT
from gradientmail_core.utils.clock import Clock

SLOWDOWN_FACTOR = 3.0
SLOWDOWN_SECONDS = 5.0
"""Several steps in a row are no accident if each is slower than usual by the factor, and they last this long."""


class StepTimes:
    """Tracks how long a node's recent steps and claims have taken. All times are on the node's clock.

    Attributes:
        claim_seconds: The usual time for making a claim; None before the first.
        asked_at: When training last asked for work, finished a step or waited for the run. Lateness counts from here.
        stepped_at: When the last step ended.
        assigned_at: When the node last got a newer assignment (the record of which node holds which steps).
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._recent: Sequence[float] = []
        self._since_assignment: list[float] = []
        self.claim_seconds: float | None = None
        self.asked_at = self.stepped_at = self.assigned_at = clock.now()

    def add_step(self, seconds: float, *, is_last: bool) -> None:
        """Record that a step has just ended after ``seconds``.

        Args:
            is_last: Whether the node has found no further step. This one then counts for the node's speed only if it
                was slower than usual.
        """
        self.asked_at = self.stepped_at = self._clock.now()
        # The assignment may have come during the step.
        self._since_assignment.append(min(seconds, self.stepped_at - self.assigned_at))
        # A quick last step mustn't bring more steps, for which the schedule is over.
        if not is_last or seconds > self.step_seconds > 0:
            self._recent = follow_slowdown([*self._recent, seconds][-STEP_TIMES_KEPT:])

    def add_claim(self, seconds: float) -> None:
        """Update the usual time for making a claim with one that took ``seconds``."""
        self.claim_seconds = claim_sizes.update_claim_seconds(self.claim_seconds, seconds)

    def note_assignment(self) -> None:
        """Record that a newer assignment has just arrived, and restart the count of steps since then."""
        self._since_assignment = []
        self.assigned_at = self._clock.now()

    def count_steps_since_assignment(self) -> float:
        """Return how many steps this node has finished since the newest assignment arrived.

        Steps that were quicker than usual, as after compiling, count as a fraction: the other nodes had less time.
        """
        step_seconds = self.step_seconds
        return sum(min(seconds / step_seconds, 1.0) if step_seconds else 1.0 for seconds in self._since_assignment)

    @property
    def step_seconds(self) -> float:
        """The median duration of the recent steps; 0 before the first."""
        return median(self._recent) if self._recent else 0.0

    @property
    def is_warming_up(self) -> bool:
        """Whether the step time can't be trusted yet: there are under two steps, or the last was much quicker."""
        return claim_sizes.is_warming_up(self._recent)

    @property
    def steps_ahead(self) -> int:
        """How many steps the node should still have in reserve when it starts a claim, so that it needn't wait."""
        return claim_sizes.count_steps_ahead(self.step_seconds, self.claim_seconds or 0.0)


def follow_slowdown(step_times: Sequence[float]) -> Sequence[float]:
    """Return only the last, slow step durations if the node has lastingly slowed down; otherwise all of them.

    The median of all durations would take many slow steps to follow.
    """
    limit = SLOWDOWN_FACTOR * median(step_times)
    slow = list(takewhile(lambda seconds: seconds > limit, reversed(step_times)))
    return slow[::-1] if len(slow) > 1 and sum(slow) - max(slow) >= SLOWDOWN_SECONDS else step_times
