"""Decides how many nodes can train a job without harm to its model, and which ones train if there are more.

A node trains each step without knowing the last ones of the others: ``delay`` steps of each. The model stays close to
one machine's while these unknown steps are a small share of the job, and the nodes' deltas overlap little. So further
nodes *rest*, and a node *waits* if its merges take far longer than that share allows. docs/job-rules.md has the
formulas.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from gradientmail_core.algorithms.agreement import Agreement
from gradientmail_core.algorithms.job_rules import RULES, JobRules
from gradientmail_core.protocol.job_records import Holder
from gradientmail_core.protocol.records import JobMeasures

MIN_TRAINING: Final = 2
"""Only merges of several nodes measure the delay, so no measurement makes the second node rest. It waits instead."""
QUICK_MERGE_SECONDS: Final = 3.0
"""With quicker merges, a job that has too few of them ends within a minute. It tries out a setup, so it is shared."""
ASSUMED_STEP_SECONDS: Final = 1.0
"""The time of a step until a node has made one. Few steps of a fine-tune on a GPU are much quicker."""
LATER_GROWTH: Final = 2.0
"""The overlap falls to about half after a job's first third, so nodes that rest because of it may train again."""
CLEARLY_FASTER: Final = 1.5
"""A node that is faster by this factor takes another one's place. Less isn't worth a start with a cold optimizer."""


def count_carried_nodes(
    steps: int, delay: float, progress: float = 1.0, measured: float = math.inf, rules: JobRules = RULES
) -> float:
    """Return how many nodes can train a job at once without harm to its model. The number may be a fraction.

    It is the ``measured`` number, clipped to a range that grows with the job's length and shrinks with the delay.

    Args:
        steps: The length of the job.
        delay: How many of each other node's latest steps a node's weights lack.
        progress: The fraction of the job that is trained. The range is lower at the start.
        measured: The number of nodes that the overlap of their updates allows.
    """
    ramp = rules.find_ramp(progress)
    lower, upper = (1 + ramp * share * steps / max(delay, 1.0) for share in (rules.safe_share, rules.unknown_share))
    return min(max(measured, lower), upper if rules.limits_unknown else steps)


def count_paying_nodes(carried: float, rules: JobRules = RULES) -> int:
    """Return how many machines are worth having, if ``carried`` nodes can train at once without harm to the model.

    A second machine that would wait for most of the time isn't worth it.
    """
    return max(int(carried), MIN_TRAINING) if carried >= 1 + rules.unknown_share / rules.unmerged_share else 1


def has_too_few_merges(seconds_alone: float, merge_seconds: float, rules: JobRules = RULES) -> bool:
    """Return whether two nodes would finish a job after too few merges for a good model, so that one has to train it.

    Args:
        seconds_alone: How long the job takes one node.
        merge_seconds: The time from one merge of two nodes to the next.
    """
    return merge_seconds >= QUICK_MERGE_SECONDS and seconds_alone / 2 < rules.min_merges * merge_seconds


def compute_unmerged_limit(steps: int, others: int, rules: JobRules = RULES) -> float:
    """Return the number of trained but unmerged steps at which a node has to wait for a merge.

    Args:
        steps: The length of the job.
        others: How many other nodes train.
    """
    return max(rules.unmerged_share * steps / max(others, 1), rules.min_unmerged)


def count_busy_nodes(steps: int, nodes: int, unmerged: float, rules: JobRules = RULES) -> float:
    """Return how many of the training ``nodes`` are busy on average, instead of waiting for merges.

    Args:
        steps: The length of the job.
        unmerged: How many trained steps of the first node, which never waits, are usually unmerged.
    """
    return 1 + (nodes - 1) * min(compute_unmerged_limit(steps, nodes - 1, rules) / max(unmerged, 1.0), 1.0)


def is_ahead(holder: Holder, other: Holder) -> bool:
    """Return whether ``holder`` has priority over ``other`` to train when there are too many nodes.

    A clearly faster node wins. Otherwise the node wins that has trained for longer, and names break ties.
    """
    faster, slower = sorted((holder.step_seconds, other.step_seconds))
    if 0 < CLEARLY_FASTER * faster < slower:
        return holder.step_seconds == faster
    return (holder.is_resting, holder.since or 0, holder.node) < (other.is_resting, other.since or 0, other.node)


@dataclass(frozen=True, slots=True)
class Capacity:
    """One node's momentary view of a job, from which it decides whether to train, rest or wait.

    Too many nodes harm the model, so only the fastest ones train and the others rest.

    Attributes:
        steps: The length of the job.
        free: How many steps can be claimed, including the overdue steps of stalled nodes.
        measures: The statistics of the last merges.
        own: This node's steps, speed and state.
        others: The same for the other working nodes, including resting ones.
        merge_seconds: The least time between two merges that this node's connection and processor allow.
        least_step_seconds: Before any node has timed a step, the time that one is known to exceed.
    """

    steps: int
    free: int
    measures: JobMeasures
    own: Holder
    others: Sequence[Holder]
    rules: JobRules = RULES
    merge_seconds: float = 0.0
    least_step_seconds: float = 0.0

    @property
    def progress(self) -> float:
        """The fraction of the job's steps that is known to be trained."""
        held_untrained = sum(min(holder.untrained, len(holder.steps)) for holder in (self.own, *self.others))
        return max(1 - (self.free + held_untrained) / max(self.steps, 1), 0.0)

    @property
    def delay(self) -> float:
        """The staleness: how many of each other node's latest steps a node's weights lack.

        Until merges have measured it, it is the most trained but unmerged steps of any node, or a default if higher.
        """
        unmerged = (len(holder.steps) - holder.untrained for holder in (self.own, *self.others))
        return self.measures.delay or max(self.rules.assumed_delay, *unmerged)

    def find_trusted_trend(self) -> float | None:
        """Return the trend (how much successive merges point the same way), reduced for use in the learning rate.

        Warm-up and stale weights cause a positive trend even if the rate is too high, so that part is subtracted. None
        until the trend is measured.
        """
        if (trend := self.measures.trend) is None:
            return None
        doubt = min(max(self.rules.find_early_doubt(self.progress), self.delay - 1), 1.0)
        return min(trend, max(trend - doubt * self.rules.ignored_trend, 0.0))

    @property
    def training(self) -> list[Holder]:
        """The other nodes that don't rest."""
        return [holder for holder in self.others if not holder.is_resting]

    @property
    def step_seconds(self) -> float:
        """The time of a step on the fastest node, among this one and those that train; 0 if none has made a step."""
        return min((holder.step_seconds for holder in (self.own, *self.training) if holder.step_seconds), default=0.0)

    @property
    def is_for_one_node(self) -> bool:
        """Whether the job is too short for this node's merges, so that it can't train beside another one.

        The harm is done before any merge has measured the delay, so this goes by an estimate.
        """
        seconds_alone = self.steps * (self.step_seconds or max(self.least_step_seconds, ASSUMED_STEP_SECONDS))
        tolerance = 1.0 if self.own.is_resting else self.rules.tolerance
        return has_too_few_merges(tolerance * seconds_alone, self.merge_seconds, self.rules)

    @property
    def has_place(self) -> bool:
        """Whether this node ranks among the nodes that may train. If not, it should rest."""
        if self.is_for_one_node:
            return not any(is_ahead(other, self.own) for other in self.training)
        carried = self._count_carried()
        if self.own.is_resting:
            rivals = self.others
            places = max(carried, MIN_TRAINING)
        else:  # the delay varies, so a node that trains continues until there are clearly too many
            rivals = self.training
            places = max(carried * self.rules.tolerance, MIN_TRAINING)
        if len(self.training) < MIN_TRAINING:
            return True
        rank = 1 + sum(is_ahead(rival, self.own) for rival in rivals)
        return rank <= places

    @property
    def is_ending(self) -> bool:
        """Whether the job is nearly over: the other nodes will train all free steps during one step of this node.

        This node then trains the steps that it holds, even if it was resting.
        """
        own_seconds = self.own.step_seconds
        return self.free <= sum(own_seconds / other.step_seconds for other in self.training if other.step_seconds > 0)

    @property
    def calls_for_change(self) -> bool:
        """Whether this node should switch from training to resting, or back. Near the job's end it never does."""
        return self.has_place == self.own.is_resting and not self.is_ending

    @property
    def must_wait(self) -> bool:
        """Whether this node must wait for a merge: it and a node with priority both have too many unmerged steps.

        So the node with the highest priority never waits.
        """
        limit = compute_unmerged_limit(self.steps, len(self.training), self.rules)
        has_too_many = len(self.own.steps) - self.own.untrained >= limit
        ahead = (other for other in self.training if is_ahead(other, self.own))
        return has_too_many and any(len(other.steps) - other.prefetched >= limit for other in ahead)

    def _count_carried(self) -> float:
        """Return how many nodes can train at once now without harm to the model, by the last merges' statistics."""
        agreement = Agreement(self.measures.trend or 0.0, self.measures.overlap or 0.0)
        lag = round(2 * self.measures.delay - self.measures.interval)  # the delay is the mean of both
        if lag >= self.rules.slow_lag:
            measured = agreement.count_nodes_with_slow_merges(self.delay, self.progress, self.rules)
        else:
            measured = agreement.count_nodes(self.delay, self.rules)
        return count_carried_nodes(self.steps, self.delay, self.progress, measured, self.rules)

    def needs_trial(self, trained: int) -> bool:
        """Return whether this resting node should train a step now, to learn whether it is faster than the others.

        Spare nodes make a few such steps, one node after the other.

        Args:
            trained: How many steps this node has trained so far.
        """
        if self.is_for_one_node:  # even a few steps harm such a short job
            return False
        rules = self.rules
        spare = self.find_spare_nodes() if trained < rules.trial_steps and self.measures.delay else ()
        spacing = max(rules.trial_spacing, rules.trial_steps / (rules.unknown_share * self.steps))
        return self.own.node in spare and self.progress >= rules.trial_spacing + spare.index(self.own.node) * spacing

    def find_spare_nodes(self) -> tuple[str, ...]:
        """Return the sorted names of the nodes with the lowest priority, which the job won't need even later on."""
        holders = [self.own, *self.others]
        ranked = sorted(holders, key=lambda holder: sum(is_ahead(other, holder) for other in holders))
        is_past_warm_up = self.progress > 2 * self.rules.warm_up_share
        measured_later = LATER_GROWTH * self._count_carried() if is_past_warm_up else math.inf
        carried = count_carried_nodes(self.steps, self.delay, 1.0, measured_later, self.rules)
        tolerated = min(sum(not holder.is_resting for holder in holders), int(self.rules.tolerance * carried))
        needed = 1 if self.is_for_one_node else max(count_paying_nodes(carried, self.rules), tolerated)
        return tuple(sorted(holder.node for holder in ranked[needed:]))
