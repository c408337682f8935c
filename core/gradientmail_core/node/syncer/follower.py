"""Waits for the commit of a fragment's open round, and aggregates the round if its aggregator doesn't.

Another node takes over if the aggregator has left or shows no sign of life, or if the round is long overdue although a
quorum of snapshots exists. The candidates wait for each other in a fixed order, and a claim keeps them from doing the
same work twice. But a claim decides nothing: the first commit counts. So taking over from an aggregator that is merely
slow does no harm.
"""

import math
from contextlib import closing
from dataclasses import replace

from gradientmail_core.events import RoundTakenOver
from gradientmail_core.node.aggregator.aggregator import Aggregator, RoundOutcome
from gradientmail_core.node.notices import Notices
from gradientmail_core.node.rounds.early_uploads import PublishPrompter
from gradientmail_core.node.rounds.fragment_state import FragmentState
from gradientmail_core.node.rounds.round_polling import PollSchedule, estimate_commit_time, snapshots_due_at
from gradientmail_core.node.rounds.takeover_timeout import (
    MAX_TRANSFER_SECONDS,
    estimate_transfer_seconds,
    overdue_after,
)
from gradientmail_core.protocol.commit_log import CommittedRound, read_round
from gradientmail_core.protocol.create_once import Created, create_once
from gradientmail_core.protocol.keys import MAX_CLAIMS, ClaimKey, commit_key
from gradientmail_core.protocol.records import Claim, parse_claim
from gradientmail_core.protocol.strict_json import Rejected
from gradientmail_core.utils.polling import PAID


class Follower:
    """Waits for another node to commit a fragment's open round, and takes over if that node fails to.

    The fragment's task calls :meth:`follow` on the engine thread, for each round that this node doesn't aggregate.
    """

    def __init__(self, state: FragmentState, prompter: PublishPrompter, aggregator: Aggregator) -> None:
        self._state = state
        self._prompter = prompter
        self._aggregator = aggregator
        self._host = state.host
        self._run = state.run
        self._run_view = state.run_view
        self._poll_schedule = PollSchedule()
        self._may_be_behind = False

    async def follow(self) -> RoundOutcome:
        """Poll the store until the fragment's open round is committed, and return that commit.

        If the aggregator is gone or the round is overdue, this node may aggregate the round itself. While it waits, it
        prompts its learner for an early snapshot if the round needs one.
        """
        with closing(Notices(self._host.notifier, self._state.waker)) as notices:
            return await self._follow(notices)

    async def _follow(self, notices: Notices) -> RoundOutcome:
        """Do the work of :meth:`follow`. It also asks for the commit when the ``notices`` say that it has arrived."""
        clock = self._host.clock
        state = self._state
        listed_at = -math.inf
        self._poll_schedule = PollSchedule(self._poll_schedule.usual)
        while True:
            now = clock.now()
            self._prompter.break_deadlock(now)

            if state.waiting_since is not None:
                notices.expect([commit_key(state.round.number, 0)])  # later slots only follow a damaged record
            poll_at = self._next_poll_at()
            if notices.take() or now >= poll_at:
                commit = await read_round(self._host.mailbox, self._run.id, state.round.number)
                if isinstance(commit, CommittedRound):
                    return RoundOutcome(commit, self._note_commit(now))
                self._poll_schedule = replace(self._poll_schedule, asked_at=now, missed_at=now)
                continue

            take_over_at, reason = self._plan_takeover(now)
            if now >= take_over_at:
                if (outcome := await self._take_over(reason)) is not None:
                    return outcome
                continue

            prompt_at = self._prompter.prompt_if_due(now)
            list_at = self._next_listing_at(listed_at)
            if now >= list_at:
                await state.list_snapshots()
                listed_at = now
                continue
            wake_at = min(poll_at, take_over_at, prompt_at, list_at, now + self._host.timeouts.heartbeat_interval)
            await state.waker.wait(clock, wake_at - now)

    def _next_poll_at(self) -> float:
        """Return the time at which to ask the store for the open round's commit next; ``-inf`` for at once."""
        state = self._state
        run_view = self._run_view
        latest = state.latest
        number = state.round.number
        interval = self._host.timeouts.heartbeat_interval
        is_first_request = self._poll_schedule.asked_at == -math.inf
        if is_first_request and (
            self._may_be_behind
            or run_view.hinted_rounds.get(latest.fragment, 0) >= number
            or run_view.has_later_snapshot(number)
        ):
            return -math.inf  # the commit may be there already
        if state.waiting_since is not None and run_view.nodes.lost_at > state.waiting_since:
            # The round may have waited for that node, and end now.
            return replace(self._poll_schedule, usual=0.0).next_request_at(
                run_view.nodes.lost_at, *state.choose_polling()
            )
        if state.waiting_since is not None:
            return self._poll_schedule.next_request_at(state.waiting_since, *state.choose_polling())
        expected_at = latest.committed_at + (interval if latest.poll_after is None else latest.poll_after)
        return replace(self._poll_schedule, usual=0.0).next_request_at(expected_at, *state.choose_polling())

    def _note_commit(self, now: float) -> float:
        """Adapt the polling of the next round to a commit that was found ``now``. Return when it was probably made."""
        poll_schedule = self._poll_schedule
        state = self._state
        record = state.latest.record
        node = self._host.node
        # A node that the last commit had to do without, and that hasn't waited for this one, may be rounds behind.
        was_merged = record is not None and any(participant.node == node for participant in record.participants)
        self._may_be_behind = not was_merged and poll_schedule.missed_at <= (state.waiting_since or -math.inf)
        if state.waiting_since is not None:
            self._poll_schedule = poll_schedule.for_next_round(
                state.waiting_since, self._host.timeouts.heartbeat_interval
            )
        return estimate_commit_time(now, poll_schedule.missed_at, state.latest.expected_interval)

    def _next_listing_at(self, listed_at: float) -> float:
        """Return when to list the round's snapshots next, after a listing at ``listed_at``; ``inf`` for never.

        Only a node that waits for a number of others to publish first (``follow=n``) lists them.
        """
        latest = self._state.latest
        interval = self._host.timeouts.heartbeat_interval
        if latest.expected_interval is None or not self._prompter.is_following():
            return math.inf
        return PollSchedule(asked_at=listed_at).next_request_at(snapshots_due_at(latest, interval), PAID, interval)

    # -- taking over ---------------------------------------------------------------------------------------

    def _plan_takeover(self, now: float) -> tuple[float, str]:
        """Return when this node should aggregate the open round in the aggregator's place, and the reason as text.

        The time is ``inf`` if this node may not take over, or has no cause yet. The round's ``quorum_known_at`` is
        updated along the way.
        """
        latest = self._state.latest
        round = self._state.round
        # A node that only trains merges its own last steps if all aggregators have left.
        has_finished = self._run_view.leaving or self._run_view.resting_since is not None
        is_last = has_finished and not self._run_view.nodes.live_aggregators()
        can_aggregate = self._run_view.can_aggregate or (is_last and self._host.can_commit(self._host.node))
        may_aggregate = self._run.manifest.create_guarantee != "none" and can_aggregate
        if not may_aggregate or (self._run_view.leaving and round.own_snapshot is None):
            return math.inf, ""

        seen_since = max(latest.committed_at, self._state.joined_at)
        reason = self._run_view.nodes.unavailable_reason(latest.next_aggregator, seen_since)
        if reason is not None:
            round.quorum_known_at = round.quorum_known_at or now
            take_over_at = round.quorum_known_at
        else:
            take_over_at = math.inf if self._run.has_single_aggregator else self._overdue_at(now)
        if now < take_over_at:
            return take_over_at, reason or "the round is overdue"
        return take_over_at + self._seconds_before_turn(), reason or "the round is overdue"

    def _overdue_at(self, now: float) -> float:
        """Return when the open round counts as overdue; ``inf`` while it lacks a quorum of snapshots.

        The time runs from when this node first saw a quorum, which this method notes in the round's
        ``quorum_known_at``.
        """
        latest = self._state.latest
        round = self._state.round
        nodes = set(self._run_view.snapshot_nodes.get(round.number, ()))
        if round.own_snapshot is not None:
            nodes.add(self._host.node)
        if now < latest.next_expected_at:  # a leaving node publishes its last snapshots early
            nodes -= self._run_view.leaving_nodes()
        if len(nodes) < self._state.quorum_needed():
            round.quorum_known_at = None
            return math.inf
        if round.quorum_known_at is None:
            round.quorum_known_at = now

        seconds = overdue_after(latest, self._host.timeouts.lease)
        overdue_at = self._state.merges.overdue_at(latest.next_aggregator, round.quorum_known_at, seconds)
        # Taking over a large fragment repeats its transfers. So an aggregator that is busy with them gets their time.
        learners = len(self._run_view.nodes.live_learners())
        if transfer_seconds := estimate_transfer_seconds(latest.estimates, learners, latest.fragment_count):
            until_due = max(latest.next_expected_at - round.quorum_known_at, 0.0)
            return overdue_at + min(until_due, MAX_TRANSFER_SECONDS) + 2 * transfer_seconds
        return overdue_at

    def _seconds_before_turn(self) -> float:
        """Return how many seconds this node waits before a takeover, so that earlier candidates can go first."""
        latest = self._state.latest
        candidates = self._run_view.nodes.aggregator_candidates(self._run, latest.fragment)
        if self._host.node in candidates:
            turn = candidates.index(self._host.node)
        else:
            turn = len([node for node in candidates if node != latest.next_aggregator])
        return turn * self._turn_seconds

    @property
    def _turn_seconds(self) -> float:
        """The time that each candidate gets for its takeover, before the next one tries."""
        return max(self._state.latest.estimates.commit_seconds, 1.0)  # a claim takes a few requests

    async def _take_over(self, reason: str) -> RoundOutcome | None:
        """Claim the open round in the store and aggregate it; return its commit, which may be another node's.

        Returns None if a valid claim exists already. That postpones this node's next attempt.
        """
        clock = self._host.clock
        latest = self._state.latest
        round = self._state.round
        claim = Claim(self._run.id, self._host.node, self._host.incarnation, self._host.new_nonce())
        for number in range(MAX_CLAIMS):
            key = ClaimKey(round.number, number).path
            created = await create_once(self._host.mailbox, clock, key, claim.encode())
            if isinstance(created, Created):
                self._run_view.claims[round.number].add(number)
                break
            other_claim = parse_claim(created.body, self._run.id)
            if isinstance(other_claim, Rejected):
                self._run_view.report_ignored(key, other_claim.reason)
            elif not self._is_expired(other_claim):
                round.quorum_known_at = clock.now() + self._turn_seconds
                return None

        commit = await read_round(self._host.mailbox, self._run.id, round.number)
        if isinstance(commit, CommittedRound):
            return RoundOutcome(commit, clock.now())
        self._host.emit(RoundTakenOver(latest.fragment, round.number, latest.next_aggregator, reason))
        return await self._aggregator.aggregate()

    def _is_expired(self, claim: Claim) -> bool:
        """Return whether an existing claim on the round can be ignored, because its process is gone or is overdue."""
        if self._state.latest.version == 0 and claim.node == self._state.latest.next_aggregator:
            return True  # this claim made it the aggregator that is now overdue
        if claim.node == self._host.node:
            return claim.incarnation != self._host.incarnation
        return self._run_view.nodes.unavailable_reason(claim.node, self._state.joined_at) is not None
