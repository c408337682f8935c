"""Downloads and checks the snapshots of an open round, until it can be merged."""

import asyncio
import math
from collections.abc import Collection, Coroutine
from dataclasses import replace

from gradientmail_core.algorithms.merge_memory import Spool
from gradientmail_core.events import REFUSAL_EXPLANATIONS
from gradientmail_core.mailbox.base import Body, list_all
from gradientmail_core.mailbox.prices import S3
from gradientmail_core.mailbox.urls import MAX_CONCURRENCY
from gradientmail_core.node.aggregator.commit_builder import (
    collect_job_steps,
)
from gradientmail_core.node.aggregator.failures import judge_failures
from gradientmail_core.node.aggregator.rejected_updates import (
    UNVERIFIABLE_REASONS,
    WARMUP_VERSIONS,
    check_snapshot,
    select_for_quorum,
    without_outliers,
)
from gradientmail_core.node.aggregator.suspects import refuse_unusual
from gradientmail_core.node.learner.learner import WARMUP_STEPS
from gradientmail_core.node.ledger.collected_snapshots import (
    AcceptedSnapshot,
    CollectedSnapshots,
    with_accepted,
    with_quorum,
    with_refused,
)
from gradientmail_core.node.ledger.job_ledger import read_merged_steps
from gradientmail_core.node.ledger.keeping_in_step import can_keep_in_step
from gradientmail_core.node.notices import Notices
from gradientmail_core.node.rounds.early_uploads import PublishPrompter
from gradientmail_core.node.rounds.estimates import median_step_seconds
from gradientmail_core.node.rounds.fragment_state import FragmentState
from gradientmail_core.node.rounds.lone_training import is_postponed
from gradientmail_core.node.rounds.round_polling import PollSchedule, snapshots_due_at
from gradientmail_core.node.rounds.snapshots import max_snapshot_bytes
from gradientmail_core.node.rounds.straggler_grace import MIN_GRACE_SECONDS, compute_merge_time
from gradientmail_core.node.rounds.takeover_timeout import overdue_after
from gradientmail_core.protocol.commit_log import CommittedRound, read_round
from gradientmail_core.protocol.create_once import get_payload
from gradientmail_core.protocol.keys import LIVE, SnapshotKey, parse_live_key
from gradientmail_core.protocol.records import Refusal
from gradientmail_core.tensors.kernels import dot
from gradientmail_core.utils.clock import consume_exception
from gradientmail_core.utils.polling import PAID

LISTING = "/"  # names the listing among the requests; no node has this name
LISTING_MIN_MISSING = int(S3.write / S3.read)  # a listing costs about as much as this many reads


class SnapshotCollector:
    """Downloads and checks the nodes' snapshots for one round, until the round can be merged.

    The :class:`Aggregator` creates one for each round, calls :meth:`collect`, and then :meth:`judge`. It runs on the
    engine thread, and checks snapshots on the compute thread. The results go into the round's ``collected``. Snapshots
    are downloaded in parallel, so that a slow one doesn't delay the others.
    """

    def __init__(self, state: FragmentState, prompter: PublishPrompter, poll_schedule: PollSchedule) -> None:
        self._state = state
        self._prompter = prompter
        self._host = state.host
        self._run = state.run
        self._run_view = state.run_view
        self._round = state.round
        self._poll_schedule = poll_schedule
        self._requests = SnapshotRequests()
        self._notices = Notices(self._host.notifier, state.waker)
        self._spool = Spool(self._run.settings.merge_memory)
        # Only the first versions are compared with it, before the usual norm of a delta is known.
        is_warmup = state.latest.version < WARMUP_VERSIONS
        self.parameter_norm = math.sqrt(dot(state.parameters, state.parameters)) if is_warmup else math.inf
        self._commit_checks = 0
        self._learners_at_start = set(self._run_view.nodes.live_learners())
        self._has_sought_newcomers = False
        self._opened_at = self._host.clock.now()
        self._commit_checked_at = self._opened_at

    async def collect(self) -> CommittedRound | None:
        """Download and check snapshots until the round can be merged, and then return None.

        If another node commits the round first, return that commit instead.
        """
        clock = self._host.clock
        heartbeat_interval = self._host.timeouts.heartbeat_interval
        try:
            while True:
                now = clock.now()
                self._prompter.break_deadlock(now)

                # Is it time to merge?
                self._update_quorum(now)
                merge_at = self._merge_at()
                if now >= merge_at:
                    if await self._find_newcomers(now):
                        continue
                    await self._fetch_last_snapshots()
                    return None

                self._add_own_snapshot()
                if self._run.has_job_rhythm and self._round.own_snapshot and not self._has_sought_newcomers:
                    await self._find_newcomers(now)  # while the other snapshots travel, so that the merge needn't wait
                    self._has_sought_newcomers = True
                    continue

                # Has another node committed the round?
                check_at = self._next_commit_check_at()
                if now >= check_at:
                    self._commit_checks += 1
                    self._commit_checked_at = now
                    commit = await read_round(self._host.mailbox, self._run.id, self._round.number)
                    if isinstance(commit, CommittedRound):
                        return commit

                # Ask for missing snapshots, or sleep until something is due.
                fetch_at = self._next_fetch_at(merge_at)
                if self._notices.take() or now >= fetch_at:
                    self._fetch_missing()
                    self._poll_schedule = replace(self._poll_schedule, asked_at=now)
                    continue
                self._expect_missing()
                prompt_at = self._prompt_own_snapshot(now)
                wake_at = min(fetch_at, check_at, prompt_at, merge_at, now + heartbeat_interval)
                if self._round.collected.accepted and self._early_quorum_at() > now:
                    wake_at = min(wake_at, self._early_quorum_at())
                await self._state.waker.wait(clock, wake_at - now)
        finally:
            self._notices.close()
            self._requests.cancel_all()

    async def collect_late_snapshots(self) -> None:
        """Add the snapshots that have arrived while the round waited for other merges of this node."""
        try:
            await self._fetch_last_snapshots()
        finally:
            self._requests.cancel_all()

    def judge(self) -> CollectedSnapshots:
        """Return the round's snapshots, with those refused that are too large to be merged.

        In a shared job, the result also has the new checks for faulty machines and for steps that give NaN.
        """
        collected = self._round.collected
        latest = self._state.latest
        nodes = self._run_view.nodes
        if not self._run.splits_work:
            return without_outliers(collected, latest.version + 1, latest.estimates, self.parameter_norm)
        joining = (node for node in nodes.present_nodes() if nodes.known.heartbeats[node].state == "j")
        trainers = {*nodes.live_trainers(), *joining}
        # A resting node may never confirm an update.
        witnesses = trainers - self._run_view.resting_nodes.keys() - self._run_view.unused_nodes
        records = [snapshot.record for snapshot in collected.accepted]
        if any(is_postponed(latest, record.run_step - record.lag_steps) for record in records):
            witnesses = set()  # those steps were trained before the others came
        collected = refuse_unusual(collected, latest.checks, self._state.layout, witnesses, latest.version + 1)
        return judge_failures(collected, read_merged_steps(latest), trainers)

    def _update_quorum(self, now: float) -> None:
        """Note in the round's ``collected`` if there are now enough snapshots to merge. Outliers don't count."""
        collected = self._round.collected
        latest = self._state.latest
        if collected.quorum_at is None and collected.accepted:
            counting = select_for_quorum(collected, latest.version + 1, latest.estimates, self.parameter_norm)
            self._round.collected = with_quorum(
                collected, self._state.quorum_needed(), now, self._early_quorum_at(), counting
            )

    def _early_quorum_at(self) -> float:
        """Return the time from which snapshots make a quorum even if all were taken before their due step.

        That is when the round is expected, but ``inf`` while this node's own snapshot is still to come.
        """
        node = self._host.node
        will_report = node in self._run_view.nodes.live_learners() and not self._has_nothing_to_add
        if will_report and node not in self._round.collected.reported:
            return math.inf
        return self._state.latest.next_expected_at

    @property
    def _has_nothing_to_add(self) -> bool:
        """Whether this node has neither a step of the job to train nor a snapshot for this round."""
        return self._run_view.resting_since is not None and not self._round.snapshot_taken

    def _merge_at(self) -> float:
        """Return when to merge the round if no more snapshots arrive: ``-inf`` for now, ``inf`` for not yet."""
        latest = self._state.latest
        wanted_steps = self._run_view.job_steps
        collected = self._round.collected
        if wanted_steps is not None and collected.accepted and not wanted_steps - collect_job_steps(latest, collected):
            return -math.inf  # no node has anything to add
        if self._round.snapshot_taken and self._host.node not in collected.reported:
            return math.inf  # it is being encoded, on the thread that would also merge

        # A node that leaves publishes its last steps as soon as it has loaded the commit before.
        will_report = bool(self._run_view.leaving) and self._run_view.has_unpublished_steps(latest.fragment)
        this_node = [self._host.node] if self._round.snapshot_taken or will_report else []
        return compute_merge_time(
            collected,
            {*self._find_expected_nodes(), *this_node},
            self._state.settings,
            latest.estimates,
            is_first=latest.version == 0 or self._is_step_time_unknown,
            usual=self._state.find_grace(median_step_seconds(collected, latest.estimates)),
        )

    def _find_expected_nodes(self) -> set[str]:
        """Return the nodes whose snapshots the round waits for.

        If the nodes keep in step, one that began to train after the round opened is left out. It has only begun its
        step, and would put the others out of step.
        """
        latest = self._state.latest
        expected = self._state.find_expected_nodes()
        is_in_step = can_keep_in_step(latest, latest.estimates.step_seconds)
        return expected & self._learners_at_start if is_in_step else expected

    @property
    def _is_step_time_unknown(self) -> bool:
        """Whether the run is so young that no step time is measured yet, from which a grace period could follow."""
        latest = self._state.latest
        return latest.newest_step < WARMUP_STEPS and median_step_seconds(self._round.collected, latest.estimates) <= 0

    async def _find_newcomers(self, now: float) -> bool:
        """List the nodes in the store, unless that was done recently; return whether new learners have appeared.

        Heartbeats are otherwise listed so rarely that a new node would be left out of many rounds. Other nodes are most
        likely to join shortly after this one.
        """
        round_seconds = self._state.latest.expected_interval or 0.0
        since_joined = now - self._state.joined_at
        interval = min(
            max(round_seconds, PAID.pause(since_joined, ceiling=1.0)), self._host.timeouts.heartbeat_interval
        )
        listed_at = max(self._run_view.nodes.listed_at, self._run_view.sought_nodes_at)
        if self._run_view.leaving or self._has_sought_newcomers or now - listed_at < interval:
            return False

        if self._run.has_job_rhythm and not self._run_view.nodes.is_alone:  # its fragments are due together
            self._run_view.sought_nodes_at = now
        known_learners = set(self._run_view.nodes.live_learners())
        keys = [parse_live_key(entry.key) for entry in await list_all(self._host.mailbox, LIVE)]
        self._run_view.update_from_listing([key for key in keys if key is not None])
        return not known_learners.issuperset(self._run_view.nodes.live_learners())

    def _prompt_own_snapshot(self, now: float) -> float:
        """Ask this node's learner to publish early if it would miss the round; return when to check again."""
        if self._run_view.nodes.is_alone and not self._state.has_leaving_participant:
            return math.inf
        return self._prompter.prompt_if_due(now, has_quorum=self._round.collected.quorum_at is not None)

    def _next_commit_check_at(self) -> float:
        """Return when to check whether another node has committed the round.

        That is at once if there are signs of it. Otherwise this node checks when it should have committed the round
        long ago, and then less and less often.
        """
        latest = self._state.latest
        checked_at = self._commit_checked_at
        checks = self._commit_checks
        lease = self._host.timeouts.lease
        if self._run_view.has_moved_on(latest.fragment, self._round.number):
            return checked_at + (PAID.pause(checked_at - self._opened_at, lease) if checks else 0.0)
        due_at = checked_at if checks else max(checked_at, latest.next_expected_at)
        return min(due_at + overdue_after(latest, lease) * 2.0 ** min(checks, 20), checked_at + lease)

    # -- downloads -----------------------------------------------------------------------------------------

    @property
    def _waiting_since(self) -> float:
        """When the other nodes' snapshots became due: with this node's own, or else by the usual timings."""
        since = self._state.waiting_since
        return snapshots_due_at(self._state.latest, self._host.timeouts.heartbeat_interval) if since is None else since

    def _next_fetch_at(self, merge_at: float) -> float:
        """Return when to ask the store for the missing snapshots next; ``-inf`` for at once.

        Args:
            merge_at: When the grace period ends. Requests are frequent enough that several fall into it.
        """
        if self._poll_schedule.asked_at == -math.inf and self._run_view.snapshot_nodes.get(self._round.number):
            return -math.inf
        polling, ceiling = self._state.choose_polling()
        quorum_at = self._round.collected.quorum_at
        if quorum_at is not None and merge_at > quorum_at:
            ceiling = min(ceiling, max((merge_at - quorum_at) / 4, polling.floor))
        return self._poll_schedule.next_request_at(self._waiting_since, polling, ceiling)

    def plan_next_polling(self) -> PollSchedule:
        """Return the polling schedule for the next round's snapshots, adapted to how long this round's took."""
        return self._poll_schedule.for_next_round(self._waiting_since, self._host.timeouts.heartbeat_interval)

    def _add_own_snapshot(self) -> None:
        """Start to check this node's own snapshot from memory, if it is encoded and not yet part of the round."""
        node = self._host.node
        round = self._round
        if self._requests.is_idle(node) and node not in round.collected.reported and round.own_snapshot is not None:
            self._requests.start(node, self._fetch_snapshot(node))

    def _expect_missing(self) -> None:
        """If this node waits for the round, ask for a notice of each snapshot that it lacks."""
        if self._state.waiting_since is not None:
            missing = {*self._run_view.nodes.live_learners()} - self._round.collected.reported - {self._host.node}
            self._notices.expect(SnapshotKey(self._round.number, node).path for node in sorted(missing))

    def _fetch_missing(self) -> None:
        """Start downloads for the snapshots that the round still lacks: of live learners, and any that were listed.

        If many are missing, this lists the round's snapshots instead of asking for each.
        """
        listed = self._run_view.snapshot_nodes.get(self._round.number, set())
        missing = {*self._run_view.nodes.live_learners(), *listed} - self._round.collected.reported - {self._host.node}
        nodes, should_list = choose_requests(missing, listed)
        if self._must_merge_earlier_process(listed):
            nodes.append(self._host.node)
        self._fetch_snapshots(nodes)
        if should_list and self._requests.is_idle(LISTING):
            self._requests.start(LISTING, self._list_and_fetch())

    def _must_merge_earlier_process(self, listed: Collection[str]) -> bool:
        """Return whether to download a snapshot that this node uploaded before its restart, because others wait for it.

        Args:
            listed: The nodes that have a snapshot for the round in the store.
        """
        node = self._host.node
        is_left_behind = node in listed and node not in self._round.collected.reported
        return is_left_behind and self._has_nothing_to_add and bool({*self._run_view.nodes.live_aggregators()} - {node})

    async def _list_and_fetch(self) -> None:
        """List the round's snapshots in the store, and start to download the other nodes' that aren't checked yet."""
        await self._state.list_snapshots()
        listed = self._run_view.snapshot_nodes.get(self._round.number, set())
        if not listed.issuperset({*self._run_view.nodes.live_learners()} - {self._host.node}):
            self._poll_schedule = replace(self._poll_schedule, missed_at=self._poll_schedule.asked_at)
        self._fetch_snapshots(sorted(listed - self._round.collected.reported - {self._host.node}))

    def _fetch_snapshots(self, nodes: Collection[str]) -> None:
        """Start a background download of each of these nodes' snapshots, unless one is running already."""
        for node in nodes:
            if self._requests.is_idle(node):
                self._requests.start(node, self._fetch_snapshot(node))

    async def _fetch_last_snapshots(self) -> None:
        """Ask once more for the missing snapshots, and wait a limited time for the downloads.

        So each snapshot is merged that was in the store when the grace period ended.
        """
        self._fetch_missing()
        estimates = self._state.latest.estimates
        if running := self._requests.running():
            await self._wait_for_tasks(running.values(), max(estimates.commit_seconds, MIN_GRACE_SECONDS))
        # A snapshot that was listed does exist: its download may take three times as long as a round usually does.
        listed = self._run_view.snapshot_nodes.get(self._round.number, set())
        if downloads := [task for node, task in self._requests.running().items() if node in listed]:
            await self._wait_for_tasks(downloads, 3 * (estimates.quorum_seconds + estimates.commit_seconds))

    async def _wait_for_tasks(self, tasks: Collection[asyncio.Task[None]], seconds: float) -> None:
        """Wait until all tasks have ended, but at most ``seconds``. Tasks that take longer keep running."""
        timer = asyncio.ensure_future(self._host.clock.sleep(seconds))
        all_done = asyncio.ensure_future(asyncio.wait(tasks))
        try:
            await asyncio.wait({timer, all_done}, return_when=asyncio.FIRST_COMPLETED)
        finally:
            timer.cancel()
            all_done.cancel()

    async def _fetch_snapshot(self, node: str) -> None:
        """Download and check one node's snapshot, and add it to the round as accepted or refused.

        If it isn't there yet, only the miss is noted. A snapshot that may be forged is reported and ignored.
        """
        async with self._requests.slots:
            asked_at = self._host.clock.now()
            body = await self._read_snapshot(node)
        if body is None:
            self._poll_schedule = replace(self._poll_schedule, missed_at=max(asked_at, self._poll_schedule.missed_at))
            return

        latest = self._state.latest
        spool = None if node == self._host.node else self._spool
        run = self._run
        signer = self._host.signer
        is_own = self._round.own_snapshot is not None and body is self._round.own_snapshot.body
        checked = await self._host.clock.compute(
            lambda: check_snapshot(body, node, latest, run, spool, signer, is_own=is_own)
        )
        if node in self._round.collected.reported:
            return

        may_be_forged = signer is not None and node != self._host.node
        if may_be_forged and isinstance(checked, Refusal) and checked.reason in UNVERIFIABLE_REASONS:
            # Its node didn't write this, and uploads its snapshot again if the round waits for it.
            key = SnapshotKey(self._round.number, node).path
            self._run_view.report_ignored(key, REFUSAL_EXPLANATIONS[checked.reason])
        elif isinstance(checked, AcceptedSnapshot):
            self._run_view.add_snapshots(self._round.number, [node])
            self._round.collected = with_accepted(self._round.collected, checked, self._host.clock.now())
        else:
            self._round.collected = with_refused(self._round.collected, checked)
        self._state.waker.wake()

    async def _read_snapshot(self, node: str) -> Body | None:
        """Return the bytes of a node's snapshot, from the store or for this node from memory; None if there is none."""
        if node == self._host.node and self._round.own_snapshot is not None:
            return self._round.own_snapshot.body
        limit = max_snapshot_bytes(self._state.layout, self._run.settings)
        return await get_payload(self._host.mailbox, SnapshotKey(self._round.number, node).path, limit)


class SnapshotRequests:
    """Tracks the background downloads of one round: at most one for each node, and one listing (:data:`LISTING`).

    Attributes:
        slots: A semaphore that limits how many downloads run at once.
    """

    def __init__(self) -> None:
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self.slots = asyncio.Semaphore(MAX_CONCURRENCY)  # large snapshots have a lower limit

    def is_idle(self, name: str) -> bool:
        """Return whether no request of this name is running. Raises the error of the last one if it failed."""
        task = self._tasks.get(name)
        if task is not None and task.done():
            task.result()
        return task is None or task.done()

    def start(self, name: str, request: Coroutine[object, object, None]) -> None:
        """Run a request as a background task under this name. No other one of that name may be running."""
        self._tasks[name] = asyncio.ensure_future(request)

    def running(self) -> dict[str, asyncio.Task[None]]:
        """Return the requests that have not ended."""
        return {name: task for name, task in self._tasks.items() if not task.done()}

    def cancel_all(self) -> None:
        """Cancel all requests and ignore their errors."""
        for task in self._tasks.values():
            task.cancel()
            task.add_done_callback(consume_exception)
        self._tasks.clear()  # the result of a cancelled one would cancel the round's own task


def choose_requests(missing: Collection[str], listed: Collection[str]) -> tuple[list[str], bool]:
    """Decide how to fetch a round's missing snapshots: one by one, or with a listing of the store.

    If many are missing that were never listed, one listing is cheaper than asking for each. So the requests of a round
    grow with the number of snapshots, not with nodes times retries.

    Args:
        missing: The nodes whose snapshots the round lacks.
        listed: The nodes whose snapshots are known to exist.

    Returns:
        The nodes whose snapshots to request directly, and whether to list the round's snapshots too.
    """
    unseen = [node for node in missing if node not in listed]
    if len(unseen) < LISTING_MIN_MISSING:
        return sorted(missing), False
    return sorted(node for node in missing if node in listed), True
