"""Decides how many nodes can train a job without harm to its model, and which ones train if there are more.

A node trains each step without knowing the last ones of the others. The model stays as good as one machine's if each
node has enough steps and merges to make up for that. So further nodes *rest*, and a node *waits* if its merges take far
longer than expected. docs/job-rules.md has the rule.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from gradientmail_core.algorithms.job.rules import RULES, JobRules
from gradientmail_core.protocol.job_records import Holder
from gradientmail_core.protocol.records import JobMeasures

MIN_TRAINING: Final = 2
"""Two nodes share even a short job, unless it has too few merges. Nearly all of these end as well as on one."""
QUICK_MERGE_SECONDS: Final = 3.0
"""With quicker merges, a job that has too few of them ends within a minute. It tries out a setup, so it is shared."""
ASSUMED_STEP_SECONDS: Final = 1.0
"""The time of a step until a node has made one. Few steps of a fine-tune on a GPU are much quicker."""
CLEARLY_FASTER: Final = 1.5
"""A node that is faster by this factor takes another one's place. Less isn't worth a start with a cold optimizer."""


def count_steps_per_node(merge_steps: float, rules: JobRules = RULES, *, has_frozen_base: bool) -> float:
    """Return how many steps a job needs for each of its nodes, so that more than two may train.

    Args:
        merge_steps: The fewest steps of a node between two merges that link, processor and budget allow.
        has_frozen_base: Whether most of the model isn't trained, as with LoRA.
    """
    return max(rules.adapter_steps if has_frozen_base else rules.whole_steps, rules.many_merges * merge_steps)


def count_first_steps(rules: JobRules = RULES, *, has_frozen_base: bool) -> int:
    """Return how many steps at the start of a job are trained by two nodes at most."""
    return 0 if has_frozen_base else rules.first_steps


def would_mostly_wait(steps: int, delay: float, rules: JobRules = RULES) -> bool:
    """Return whether a second node would wait for merges for most of a job's time, so that it isn't worth having."""
    return rules.min_merges * max(delay, 1.0) > steps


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
    return max(steps / max(rules.min_merges * max(others, 1), 1), rules.min_unmerged)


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
        affordable_seconds: The least time between two merges that the budget allows.
        has_frozen_base: Whether most of the model isn't trained, as with LoRA.
    """

    steps: int
    free: int
    measures: JobMeasures
    own: Holder
    others: Sequence[Holder]
    rules: JobRules = RULES
    merge_seconds: float = 0.0
    least_step_seconds: float = 0.0
    affordable_seconds: float = 0.0
    has_frozen_base: bool = False

    @property
    def progress(self) -> float:
        """The fraction of the job's steps that is known to be trained."""
        held_untrained = sum(min(holder.untrained, len(holder.steps)) for holder in (self.own, *self.others))
        return max(1 - (self.free + held_untrained) / max(self.steps, 1), 0.0)

    @property
    def is_game(self) -> bool:
        """Whether the script's optimizers follow different losses, as those of a GAN do."""
        return self.rules.knows_games and self.measures.is_game

    @property
    def training(self) -> list[Holder]:
        """The other nodes that don't rest."""
        return [holder for holder in self.others if not holder.is_resting]

    @property
    def step_seconds(self) -> float:
        """The time of a step on the fastest node, among this one and those that train; 0 if none has made a step."""
        return min((holder.step_seconds for holder in (self.own, *self.training) if holder.step_seconds), default=0.0)

    @property
    def _assumed_step_seconds(self) -> float:
        return self.step_seconds or max(self.least_step_seconds, ASSUMED_STEP_SECONDS)

    @property
    def is_for_one_node(self) -> bool:
        """Whether the job is too short for this node's merges, so that it can't train beside another one.

        The harm is done before any merge has measured the delay, so this goes by an estimate.
        """
        seconds_alone = self.steps * self._assumed_step_seconds
        tolerance = 1.0 if self.own.is_resting else self.rules.tolerance
        return has_too_few_merges(tolerance * seconds_alone, self.merge_seconds, self.rules)

    @property
    def has_place(self) -> bool:
        """Whether this node ranks among the nodes that may train. If not, it should rest."""
        if self.is_for_one_node:
            return not any(is_ahead(other, self.own) for other in self.training)
        if len(self.training) < MIN_TRAINING:
            return True
        rivals = self.others if self.own.is_resting else self.training
        places = self.count_places(1.0 if self.own.is_resting else self.rules.tolerance)
        is_beginning = self.progress * self.steps < count_first_steps(self.rules, has_frozen_base=self.has_frozen_base)
        return sum(is_ahead(rival, self.own) for rival in rivals) < (MIN_TRAINING if is_beginning else places)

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

    def count_places(self, tolerance: float = 1.0) -> int:
        """Return how many nodes the job is long enough for, if its merges may be too slow by ``tolerance``."""
        if self.is_game:  # its whole speed-up is in the learning rate, and more than twice the rate isn't safe
            return MIN_TRAINING
        estimated = max(self.merge_seconds, self.affordable_seconds) / self._assumed_step_seconds
        # The delay is the mean of the interval and of the steps until a merge arrives. Only the latter are forced.
        measured = 2 * self.measures.delay - self.measures.interval
        merge_steps = max(estimated, measured) / tolerance
        per_node = count_steps_per_node(merge_steps, self.rules, has_frozen_base=self.has_frozen_base)
        return max(int(self.steps / per_node), MIN_TRAINING)

    def find_trial_step(self) -> float:
        """Return the job's step from which this node times its own steps, because it may be faster than the others.

        It is infinite unless the node is spare. A fresh optimizer makes little of its samples, so the trials of spare
        nodes are as many steps apart as one node would need.
        """
        if self.is_for_one_node or not self.rules.tries_spares:  # even a few steps harm such a short job
            return math.inf
        spare = self.find_spare_nodes() if self.measures.delay else ()
        return spare.index(self.own.node) * self.rules.adapter_steps if self.own.node in spare else math.inf

    def find_spare_nodes(self) -> tuple[str, ...]:
        """Return the sorted names of the nodes with the lowest priority, which the job doesn't need."""
        holders = [self.own, *self.others]
        ranked = sorted(holders, key=lambda holder: sum(is_ahead(other, holder) for other in holders))
        tolerated = min(sum(not holder.is_resting for holder in holders), self.count_places(self.rules.tolerance))
        is_for_one = self.is_for_one_node or would_mostly_wait(self.steps, self.measures.delay, self.rules)
        needed = 1 if is_for_one else max(self.count_places(), tolerated)
        return tuple(sorted(holder.node for holder in ranked[needed:]))
