"""Sets the pace of one node in a job: whether it trains now, and how its steps are scaled."""

import math
from collections.abc import Callable, Mapping
from typing import Final

from gradientmail_core.algorithms.job.rate import Scaling
from gradientmail_core.events import NodeUnneeded, TooManyNodes
from gradientmail_core.job.capacity import Capacity, count_busy_nodes
from gradientmail_core.job.claim_sizes import count_nodes
from gradientmail_core.job.claims import JobClaims
from gradientmail_core.job.other_holders import Merges
from gradientmail_core.membership.membership import Membership
from gradientmail_core.membership.run import Host, Run
from gradientmail_core.protocol.keys import HeartbeatKey
from gradientmail_core.utils.polling import PAID

MAX_UNSCALED_STRIDE: Final = 4
"""The limit of the stride in jobs with a custom outer optimizer, which only shorten the momentum and scale no rate."""
READS_PER_JOB: Final = 500
"""The most reads of the assignment by a resting node. It then begins to train, and ends, at most 0.2 % too late."""


class JobPace:
    """Decides whether a node of a job trains its next step now or rests, and how that step is scaled.

    It applies the rules of :class:`Capacity`, and tells the user about nodes that the job doesn't need. The node
    creates it with its ``claims``, and ``JobShare`` asks it before each step, on the engine thread.

    Args:
        is_outdated: Before the node's first step, returns whether it should wait for a commit that is about to come.
    """

    def __init__(
        self,
        run: Run,
        host: Host,
        claims: JobClaims,
        is_outdated: Callable[[], bool],
        merges: Merges,
        nodes: Membership,
    ) -> None:
        self._is_outdated = is_outdated
        self._run = run
        self._host = host
        self.claims = claims
        self._merges = merges
        self._nodes = nodes
        self._reported_spare: tuple[str, ...] = ()
        """The nodes that the last advice to the user called spare."""
        self._most_spare = 0
        """The largest number of spare nodes in any advice so far."""
        self._unneeded_at: float | None = None
        """When to report that this node may leave. None while it may be needed; infinity after the report."""
        self._awaited_heartbeats: tuple[float, Mapping[str, HeartbeatKey]] | None = None
        """While new advice waits for signs of life: when it became due, and the heartbeats at that time."""

    @property
    def is_slowing(self) -> bool:
        """Whether the node has to rest: it does already, or will once its loader has no more prefetched steps."""
        return self.claims.may_rest and not self.claims.find_capacity().has_place

    async def may_train(self, upcoming: int, epoch_end: float = math.inf) -> bool:
        """Return whether the node may train its next step now. This also begins or ends its rest if that is due.

        A resting node still trains to measure its speed. Once it has trained, it also does at the job's end and once in
        each epoch, because scripts expect that. A node with too many unmerged steps has to wait.

        Args:
            upcoming: How many steps were handed out to the node and aren't trained. It only begins or ends a rest with
                exactly one.
            epoch_end: The job's step at which the trainer's current epoch ends.
        """
        claims = self.claims
        if claims.is_alone:
            return True
        if claims.is_resting:
            await claims.refresh(self._choose_read_interval(claims.find_capacity()))
        capacity = claims.find_capacity()
        self._report_spare(capacity)
        if not claims.may_rest:
            return True
        self._report_unneeded(capacity)

        if upcoming == 1 and capacity.calls_for_change:
            was_resting = capacity.own.is_resting
            await claims.switch_rest_if_due()
            if was_resting and not claims.is_resting:  # begin in step with the other nodes
                await self._host.clock.sleep(self._merges.count_seconds_until_step())
            capacity = claims.find_capacity()

        if not claims.trained and capacity.training and (claims.is_resting or self._is_outdated()):
            if not claims.is_resting:
                return False
            if not claims.is_patient:
                return not capacity.is_ending and self._needs_trial(capacity)
        if capacity.is_ending:
            return True
        is_needed = not claims.is_resting or upcoming > 1 or self._needs_trial(capacity)
        if not is_needed:  # unless the job has passed the epoch's end
            is_needed = capacity.steps - claims.estimate_remaining().steps >= epoch_end
        return is_needed and not capacity.must_wait

    def choose_scaling(self, stride: int) -> Scaling:
        """Return how to adjust the learning rate and momentum of this node's next step to the nodes that train now.

        Args:
            stride: How many steps all nodes together train during that step.
        """
        if not self._run.scales_steps or self.claims.is_alone:
            return Scaling(min(stride, MAX_UNSCALED_STRIDE))
        capacity = self.claims.find_capacity()
        measures = capacity.measures
        rules = capacity.rules
        own = () if self.claims.is_resting else (capacity.own,)
        nodes = count_nodes([*capacity.training, *own])
        if self.claims.may_rest:  # nodes that wait for a part of the time count for less
            unmerged = max(2 * measures.delay, len(capacity.own.steps) - capacity.own.untrained)
            nodes = min(nodes, count_busy_nodes(capacity.steps, len(capacity.training) + 1, unmerged, rules))
        warm_up = rules.find_warm_up(capacity.progress, has_frozen_base=self._run.has_frozen_base)
        # A game's factor is the number of nodes, but no more than 2.
        exponent = 1 / math.log2(max(nodes, 2)) if capacity.is_game else warm_up / 2
        return Scaling(stride, nodes, exponent if rules.raises_rate else 0.0, rules.max_stride)

    def _needs_trial(self, capacity: Capacity) -> bool:
        """Return whether this resting node should train a step now, because its speed isn't known yet."""
        return self.claims.times.is_warming_up and capacity.progress * capacity.steps >= capacity.find_trial_step()

    def _choose_read_interval(self, capacity: Capacity) -> float:
        """Return the seconds between a resting node's reads of the assignment, from the speed of the training nodes."""
        steps_per_second = sum(1 / other.step_seconds for other in capacity.training if other.step_seconds > 0)
        seconds = max(capacity.steps / READS_PER_JOB, 1) / steps_per_second if steps_per_second else 0.0
        return min(max(seconds, PAID.floor), self._host.timeouts.heartbeat_interval)

    def _report_spare(self, capacity: Capacity) -> None:
        """Emit ``TooManyNodes`` if more nodes are spare than reported so far, or a reported one is needed again.

        The advice waits until the other nodes have shown that they are up.
        """
        delay = capacity.measures.delay
        if capacity.is_for_one_node and capacity.step_seconds:
            delay = capacity.merge_seconds / capacity.step_seconds
        if not delay or capacity.is_ending:
            return
        holders = (capacity.own, *capacity.others)
        spare = capacity.find_spare_nodes()
        nodes = {holder.node for holder in holders}
        needed = tuple(node for node in self._reported_spare if node in nodes and node not in spare)
        is_withdrawn = needed and self.claims.may_rest and len(spare) < len(self._reported_spare)
        # The first merges are slow, so a node that still trains often pays after all.
        spare = tuple(sorted(holder.node for holder in holders if holder.is_resting and holder.node in spare)) or spare
        if not is_withdrawn and len(spare) <= self._most_spare:
            self._awaited_heartbeats = None
        elif self._are_up(nodes - {self._host.node}):
            self._reported_spare = spare
            self._most_spare = max(len(spare), self._most_spare)
            self._awaited_heartbeats = None
            all_train = not self.claims.may_rest
            self._host.emit(TooManyNodes(len(nodes), spare, capacity.steps, delay, all_train, needed, capacity.is_game))

    def _report_unneeded(self, capacity: Capacity) -> None:
        """Emit ``NodeUnneeded`` once this node has been resting and spare for a whole lease, so that it may leave.

        Unlike the advice about spare nodes, this can't be withdrawn, so it must have held for long.
        """
        now = self._host.clock.now()
        if capacity.is_for_one_node:  # such a job has no trial steps
            is_known = capacity.step_seconds > 0
        else:
            awaits_trial = self.claims.times.is_warming_up and capacity.find_trial_step() < capacity.steps
            is_known = capacity.measures.delay > 0 and not awaits_trial
        if not (self.claims.is_resting and is_known and self._host.node in capacity.find_spare_nodes()):
            self._unneeded_at = None
        elif self._unneeded_at is None:
            self._unneeded_at = now + self._host.timeouts.lease  # by then, a crashed node has lost its place
        elif now >= self._unneeded_at:
            self._unneeded_at = math.inf
            self._host.emit(NodeUnneeded(self._host.node))

    def _are_up(self, nodes: set[str]) -> bool:
        """Return whether all ``nodes`` have sent a heartbeat since new advice became due, or a lease has passed.

        The first call starts that wait. It is needed because crashed nodes hold their steps for a while.
        """
        now = self._host.clock.now()
        heartbeats = self._nodes.known.heartbeats
        if self._awaited_heartbeats is None:
            self._awaited_heartbeats = now, heartbeats
        since, before = self._awaited_heartbeats
        # Without a pulse, snapshots replace the heartbeats, and only the lease shows a crash.
        return now - since > self._host.timeouts.lease or all(
            heartbeats.get(node) != before.get(node) for node in nodes
        )
