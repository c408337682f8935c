"""When a node uploads its delta before it is due (``follow``): so as not to miss a round, or to end a deadlock."""

import math
from typing import Final

from gradientmail_core.algorithms.job.rhythm import choose_interval, find_wanted_interval
from gradientmail_core.algorithms.merge_interval import count_busy_seconds
from gradientmail_core.node.learner.messages import LearnerLink, PublishRequest, RoundOverdue
from gradientmail_core.node.ledger.job_ledger import read_merged_steps
from gradientmail_core.node.rounds.fragment_state import FragmentState
from gradientmail_core.node.rounds.merge_cost import Pace
from gradientmail_core.node.rounds.takeover_timeout import overdue_after

LONE_STRETCH: Final = 2
"""A lone node's interval is cut short if it is over this many times the one that several nodes need.

Fragments that take turns stretch it by less.
"""


class PublishPrompter:
    """Makes this node's learner publish a fragment before its due step, when the open round requires it."""

    def __init__(self, state: FragmentState, learner: LearnerLink) -> None:
        self._state = state
        self._learner = learner

    def prompt_if_due(self, now: float, *, has_quorum: bool = False) -> float:
        """Tell the learner to publish the fragment before its due step, if the time for that has come.

        Args:
            has_quorum: Whether the round has its quorum already. Then a planned early snapshot is requested at once.

        Returns:
            When to call this again; ``inf`` if nothing is planned, or if the learner has been told.
        """
        early_at = self._publish_early_at()
        if early_at < math.inf and (now >= early_at or has_quorum):
            self._learner.set_publish_early(self._state.latest.fragment, True)
            return math.inf
        return early_at

    def is_following(self) -> bool:
        """Return whether this node waits for a number of other nodes to publish first (``follow=n``)."""
        follow = self._state.run.settings.follow
        if follow is None or follow is False or self._state.round.own_snapshot is not None:
            return False
        return len(self._nodes_to_follow()) < follow

    def _publish_early_at(self) -> float:
        """Return when to publish ahead of the due step: ``-inf`` for now, and ``inf`` for not at all.

        By default, that is shortly before the round is probably merged. With ``follow=n``, it is once ``n`` others have
        published.
        """
        latest = self._state.latest
        settings = self._state.run.settings
        if self._state.round.own_snapshot is not None:
            return math.inf
        if self._state.has_leaving_participant:  # it would have to wait until the round is due
            return -math.inf
        if settings.follow is False:
            return math.inf
        if settings.follow is not None:
            return math.inf if self.is_following() else -math.inf
        if latest.expected_interval is None:
            return math.inf
        if settings.overlap_steps == 0:  # this node would pause at once, and the others would wait for it
            return math.inf
        return min(latest.next_expected_at - self._state.upload_seconds, self._end_lone_interval_at())

    def _end_lone_interval_at(self) -> float:
        """Return when to cut short the long interval that a job's lone node has chosen, now that others have joined.

        The result is ``inf`` if that doesn't apply.
        """
        state = self._state
        latest = state.latest
        if not latest.has_job_rhythm or latest.record is None or latest.record.participant_count != 1:
            return math.inf
        nodes = len(state.find_expected_nodes())
        if nodes < 2 or latest.estimates.step_seconds <= 0:
            return math.inf
        interval = self._choose_shared_interval(nodes)
        if latest.steps_until_due <= LONE_STRETCH * interval:
            return math.inf
        return latest.committed_at + (interval - 1) * latest.estimates.step_seconds  # the step under way ends first

    def _choose_shared_interval(self, nodes: int) -> int:
        """Estimate how many steps would lie between two merges of the job with this number of ``nodes``."""
        state = self._state
        host = state.host
        pace = Pace(host, state.run, nodes)
        codec = pace.choose_delta_codec(0.0)
        link_seconds = pace.find_transfer_seconds(codec) if host.uploader.measured_speed else 0.0
        busy_seconds = count_busy_seconds(link_seconds, state.merges.work_seconds, spares_processor=host.trains_on_cpu)
        total_steps = len(state.run_view.job_steps or ())
        wanted_steps = find_wanted_interval(len(read_merged_steps(state.latest)), nodes, total=total_steps)
        step_seconds = state.latest.estimates.step_seconds
        return choose_interval(wanted_steps, step_seconds, busy_seconds, pace.find_affordable_interval(codec))

    def _nodes_to_follow(self) -> set[str]:
        """Return the other nodes that have published and continue to train."""
        state = self._state
        run_view = state.run_view
        leaving = run_view.leaving_nodes()
        return {
            node
            for node in state.reported_nodes - {state.host.node}
            if node not in leaving and run_view.nodes.may_be_alive(node, state.joined_at)
        }

    def break_deadlock(self, now: float) -> None:
        """Keep nodes from waiting for each other's snapshots in different rounds, by sending the learner a message.

        Each node may have only a few snapshots outstanding (``in_flight``). If the round of one is overdue, it no
        longer counts. While a node has an overdue round, it publishes every fragment that another node has published,
        even if it has trained no step on it.
        """
        state = self._state
        fragment = state.latest.fragment
        own_snapshot = state.round.own_snapshot
        overdue = state.run_view.overdue_fragments
        max_wait = overdue_after(state.latest, state.host.timeouts.lease)
        if own_snapshot is not None and now >= own_snapshot.encoded_at + max_wait and fragment not in overdue:
            overdue.add(fragment)
            self._learner.deliver(RoundOverdue(fragment))

        may_request = own_snapshot is None and not state.round.publish_requested
        if overdue and may_request and state.reported_nodes - {state.host.node}:
            state.round.publish_requested = True
            self._learner.deliver(PublishRequest(fragment))
