"""How many nodes a job can carry without harm to its model, and which ones train if there are more.

A node trains each step without knowing the last ones of the others: ``delay`` steps of each. The model stays close to
one machine's while these unknown steps are a small share of the job. So further nodes *rest*, and a node *waits* if its
merges take far longer than that share allows.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from gradientmail_core.algorithms.job_rate import USUAL_MOMENTUM, Scaling, compute_noise_cosine
from gradientmail_core.protocol.job_records import Holder
from gradientmail_core.protocol.records import JobMeasures

UNKNOWN_SHARE: Final = 0.035
"""Most fine-tunes are as good as on one machine with this share of their steps unknown. A whole causal model isn't."""
FIRST_SHARE, RAMP_SHARE = 0.01, 0.18
"""The model changes fastest at first, and all nodes learn the same. So the share grows during this part of the job."""
ROOT_SHARE: Final = 0.5
"""Even without a delay, a larger batch stops helping. 32 nodes were too many for 1,000 and 2,000 steps, and eight were
fine for 300. So the other nodes are at most this share of the root of the steps."""
FULL_TREND, TREND_WEIGHT, MIN_TREND_FACTOR = 0.08, 5.0, 0.4
"""Below this trend, the nodes' rates stay too low to keep up with the schedule. So they become fewer: at a job's best
rate, whose trend is about -0.07, less than half as many."""
WARM_UP_SHARE, WARM_UP_TREND = 0.15, 0.15
"""While a rate warms up, the trend reaches this value even if the full rate is too high. Recipes warm up for a tenth of
the job at most, and the trend lags. So only its excess counts during this share, and all of it after as much again."""
ASSUMED_DELAY: Final = 4.0
"""Until merges were measured: that of a whole model on a good link."""
MIN_TRAINING: Final = 2
"""Only merges of several nodes measure the delay. If two are too many, the second one waits for a part of the time."""
TOLERANCE: Final = 1.15
"""The delay varies, and grows with the nodes. One that trains continues until they are too many by this factor."""
CLEARLY_FASTER: Final = 1.5
"""A node that is so much faster takes another one's place. Less isn't worth a start with a cold optimizer."""
UNMERGED_SHARE, MIN_UNMERGED = 0.1, 8
"""Steps stay unmerged for up to twice the delay, so nodes within the capacity don't reach this share of the job, or so
many steps each. If they do, they wait."""
TRIAL_STEPS, TRIAL_SPACING = 3, 0.02
"""A spare node trains so many steps, because it may be the fastest. Such nodes do so this share of the job apart.

A fresh optimizer makes little of their samples: five trials in 300 steps cost a whole causal model as much as leaving
out a tenth of the job. So in a short job, they are far enough apart to stay within the unknown share."""


def count_carried_nodes(steps: int, delay: float, progress: float = 1.0, trend: float | None = None) -> float:
    """Return how many nodes a job of so many ``steps`` carries, when the share ``progress`` of it is trained."""
    share = FIRST_SHARE + (UNKNOWN_SHARE - FIRST_SHARE) * min(progress / RAMP_SHARE, 1.0)
    factor = 1.0 if trend is None else min(max(1 + TREND_WEIGHT * (trend - FULL_TREND), MIN_TREND_FACTOR), 1.0)
    return 1 + min(min(share, factor * UNKNOWN_SHARE) * steps / max(delay, 1.0), factor * ROOT_SHARE * math.sqrt(steps))


def count_paying_nodes(carried: float) -> int:
    """Return how many machines are worth having. A second one that waits for most of the time is not."""
    return max(int(carried), MIN_TRAINING) if carried >= 1 + UNKNOWN_SHARE / UNMERGED_SHARE else 1


def count_most_unmerged(steps: int, others: int) -> float:
    """Return at how many unmerged steps a node waits, if so many ``others`` train."""
    return max(UNMERGED_SHARE * steps / max(others, 1), MIN_UNMERGED)


def count_busy_nodes(steps: int, nodes: int, unmerged: float) -> float:
    """Return how many of the ``nodes`` don't wait, on average, if the first one has so many ``unmerged`` steps."""
    return 1 + (nodes - 1) * min(count_most_unmerged(steps, nodes - 1) / max(unmerged, 1.0), 1.0)


def is_ahead(one: Holder, other: Holder) -> bool:
    """Return whether ``one`` has the better claim to train: it is clearly faster, or else has trained for longer."""
    faster, slower = sorted((one.step_seconds, other.step_seconds))
    if 0 < CLEARLY_FASTER * faster < slower:
        return one.step_seconds == faster
    return (one.is_resting, one.since or 0, one.node) < (other.is_resting, other.since or 0, other.node)


@dataclass(frozen=True, slots=True)
class Capacity:
    """A job of so many ``steps``, of which so many are ``free``, as the holder ``own`` sees it among the ``others``."""

    steps: int
    free: int
    measures: JobMeasures
    own: Holder
    others: Sequence[Holder]
    is_like_adam: bool = True

    @property
    def progress(self) -> float:
        """The share of the job that is known to be trained."""
        held = sum(min(one.untrained, len(one.steps)) for one in (self.own, *self.others))
        return max(1 - (self.free + held) / max(self.steps, 1), 0.0)

    @property
    def delay(self) -> float:
        """The measured delay. Before that, it is at least the steps that wait for their merge."""
        waiting = (len(one.steps) - one.untrained for one in (self.own, *self.others))
        return self.measures.delay or max(ASSUMED_DELAY, *waiting)

    def find_trusted_trend(self, caution: float = 1.0) -> float | None:
        """Return the trend as far as it may raise the rates."""
        if (trend := self.measures.trend) is None:
            return None
        doubt = caution * WARM_UP_TREND * min(max(2 - self.progress / WARM_UP_SHARE, 0.0), 1.0)
        return min(trend, max(trend - doubt, 0.0))

    @property
    def training(self) -> list[Holder]:
        """The other nodes that don't rest."""
        return [one for one in self.others if not one.is_resting]

    @property
    def has_place(self) -> bool:
        """Whether this node belongs to those that train."""
        carried = self._count_carried(self.progress)
        rivals = self.others if self.own.is_resting else self.training
        places = max(carried * (1 if self.own.is_resting else TOLERANCE), MIN_TRAINING)
        return len(self.training) < MIN_TRAINING or sum(is_ahead(one, self.own) for one in rivals) + 1 <= places

    @property
    def is_ending(self) -> bool:
        """Whether the others train all free steps during one of this node. It then trains what it holds."""
        seconds = self.own.step_seconds
        return self.free <= sum(seconds / one.step_seconds for one in self.training if one.step_seconds > 0)

    @property
    def calls_for_change(self) -> bool:
        """Whether this node should begin to rest, or to train."""
        return self.has_place == self.own.is_resting and not self.is_ending

    @property
    def must_wait(self) -> bool:
        """Whether this node and one ahead of it both have too many unmerged steps. The first node never waits."""
        most = count_most_unmerged(self.steps, len(self.training))
        has_too_many = len(self.own.steps) - self.own.untrained >= most
        ahead = (one for one in self.training if is_ahead(one, self.own))
        return has_too_many and any(len(one.steps) - one.prefetched >= most for one in ahead)

    def _count_carried(self, progress: float) -> float:
        trend = self.measures.trend if self.progress > WARM_UP_SHARE else None
        if trend is not None and not self.is_like_adam:
            # The trend expects Adam's momentum. Without one, mere noise would look like merges that undo each other.
            momentum = Scaling(len(self.training) + 1).fade_momentum(USUAL_MOMENTUM)
            trend += compute_noise_cosine(momentum, max(self.measures.interval, 1.0))
        return count_carried_nodes(self.steps, self.delay, progress, trend)

    def needs_trial(self, trained: int) -> bool:
        """Return whether a resting node that has ``trained`` so many steps makes another one, to learn its speed."""
        spare = self.find_spare_nodes() if trained < TRIAL_STEPS and self.measures.delay else ()
        spacing = max(TRIAL_SPACING, TRIAL_STEPS / (UNKNOWN_SHARE * self.steps))
        return self.own.node in spare and self.progress >= TRIAL_SPACING + spare.index(self.own.node) * spacing

    def find_spare_nodes(self) -> tuple[str, ...]:
        """Return the nodes that the job won't need."""
        holders = [self.own, *self.others]
        ranked = sorted(holders, key=lambda holder: sum(is_ahead(one, holder) for one in holders))
        carried = self._count_carried(1.0)
        tolerated = min(sum(not one.is_resting for one in holders), int(TOLERANCE * carried))
        paying = max(count_paying_nodes(carried), tolerated)
        return tuple(sorted(one.node for one in ranked[paying:]))
