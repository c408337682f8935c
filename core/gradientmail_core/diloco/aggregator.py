"""Aggregates a fragment's open round: collects snapshots, merges them, and commits the result.

The order of writes keeps a crash harmless: first the payloads, whose keys contain their digests, then the record, which
is created only once. If the aggregator crashes before it writes the record, the round is still open and another node
aggregates it from the same snapshots. If another node commits first, that commit counts and this node deletes its own
payloads.
"""

import asyncio
import math
from collections.abc import Collection, Coroutine
from dataclasses import dataclass, replace

from gradientmail_core import large_arrays
from gradientmail_core.algorithms.spool import Spool
from gradientmail_core.diloco.budget import find_affordable_interval
from gradientmail_core.diloco.fragment_state import FragmentState, PublishPrompter
from gradientmail_core.diloco.merging import (
    AggregationResult,
    OuterState,
    collect_job_steps,
    make_outer_layout,
    make_round_record,
    merge_snapshots,
    write_sections,
)
from gradientmail_core.diloco.quorum import (
    WARMUP_VERSIONS,
    AcceptedSnapshot,
    CollectedSnapshots,
    compute_grace,
    compute_merge_time,
    estimate_newest_step,
    median_step_seconds,
    refuse_all,
    select_for_quorum,
    update_estimates,
    with_accepted,
    with_quorum,
    with_refused,
    without_outliers,
)
from gradientmail_core.diloco.snapshots import UNVERIFIABLE_REASONS, check_snapshot
from gradientmail_core.diloco.timing import (
    LONGEST_POLL_INTERVALS,
    free_poll_delay,
    lone_interval,
    overdue_after,
    paused_poll_delay,
    snapshot_poll_delay,
    snapshots_due_at,
    snapshots_expected_at,
    update_lag,
)
from gradientmail_core.engine.aggregator_election import choose_next_aggregator, choose_single_aggregator
from gradientmail_core.engine.lost_objects import read_until_lost
from gradientmail_core.events import REFUSAL_EXPLANATIONS, CommitRaceLost, RoundCommitted
from gradientmail_core.mailbox.base import Body, list_all
from gradientmail_core.mapped_files import count_faults
from gradientmail_core.protocol.commit_log import CommittedRound, commit_round, read_round
from gradientmail_core.protocol.committed_payloads import get_section, store_participants
from gradientmail_core.protocol.create_once import get_payload
from gradientmail_core.protocol.keys import LIVE, SnapshotKey, parse_live_key
from gradientmail_core.protocol.records import Refusal, RoundRecord, Section
from gradientmail_core.protocol.strict_json import Rejected
from gradientmail_core.tensors.codec_buffers import wire_codec
from gradientmail_core.tensors.kernels import sum_of_squares
from gradientmail_core.tensors.model import FlatArray
from gradientmail_core.tensors.payload import max_payload_bytes
from gradientmail_core.tensors.schema import FragmentLayout

LISTING = "/"  # names the listing among the requests; no node has this name
LISTING_MIN_MISSING = 12  # a listing costs about as much as this many reads
MAX_PARALLEL_DOWNLOADS = 16
FINAL_FETCH_SECONDS = 0.25
FINAL_FETCH_FACTOR = 3
COMMIT_RECHECK_SECONDS = 1.0
MIN_LISTING_SECONDS = 0.1
MAX_LISTING_SECONDS = 1.0
MERGING_SHARE = 0.2  # of a job's time at most; a machine that trains on its CPU loses about as much
NEVER = float("inf")


@dataclass(frozen=True, slots=True)
class RoundOutcome:
    """The commit that ended a round, and when it was probably made (seconds, this node's clock).

    If this node made the commit, its new ``parameters`` and ``outer_state`` are given, and need not be loaded.
    ``is_own_training`` is True if they are those that this node has trained to, perhaps rounded.
    """

    commit: CommittedRound
    committed_at: float
    parameters: FlatArray | None = None
    outer_state: OuterState | None = None
    is_own_training: bool = False


class Aggregator:
    """Aggregates the rounds of one fragment, one after the other."""

    def __init__(self, state: FragmentState, prompter: PublishPrompter) -> None:
        self._state = state
        self._prompter = prompter
        self._host, self._run, self._run_view = state.host, state.run, state.run_view
        self._usual_lag = 0.0

    async def aggregate(self) -> RoundOutcome:
        """Aggregate the open round; return its commit, which may be another node's."""
        while (outcome := await self._try_to_aggregate()) is None:
            round = self._state.round
            round.collected, round.is_merging = CollectedSnapshots(), False
            if round.own_snapshot is not None:
                round.own_snapshot = replace(round.own_snapshot, trained=None)
        return outcome

    async def _try_to_aggregate(self) -> RoundOutcome | None:
        """Return the round's commit; None if a failing disk may have spoiled what was collected or merged."""
        faults = count_faults()
        await self._state.restore_lost_memory()
        collector = SnapshotCollector(self._state, self._prompter, self._usual_lag)
        commit = await collector.collect()
        if commit is not None:
            return RoundOutcome(commit, self._host.clock.now())
        self._usual_lag, must_wait = collector.measure_lag(), self._state.merges.slots.locked()
        async with self._state.merges.slots:
            if must_wait:  # another node may have taken over meanwhile
                found = await read_round(self._host.mailbox, self._run.id, self._state.round.number)
                if isinstance(found, CommittedRound):
                    return RoundOutcome(found, self._host.clock.now())
            self._state.round.is_merging = True
            return await self._merge_and_commit(collector.parameter_norm, faults)

    async def _merge_and_commit(self, parameter_norm: float, faults: int) -> RoundOutcome | None:
        clock, state, latest = self._host.clock, self._state, self._state.latest
        started_at = clock.now()
        if (replacing := await self._find_replacing_commit()) is not None:
            return RoundOutcome(replacing, clock.now())
        collected = without_outliers(state.round.collected, latest.version + 1, latest.estimates, parameter_norm)
        result = await self._merge(collected)
        merge_seconds = clock.now() - started_at
        if isinstance(result, CommittedRound):
            return RoundOutcome(result, clock.now())
        if result is None:  # then the record names the payloads of the version before
            collected = refuse_all(collected)
            sections = tuple(section for section in latest.sections if section.name != "participants")
        else:
            sections = await write_sections(self._host, self._run, latest, result, full=state.needs_full_version)
        if count_faults() != faults:
            return None
        step_seconds = median_step_seconds(collected, latest.estimates)
        grace = compute_grace(state.settings, latest.estimates, step_seconds, splits_work=self._run.splits_work)
        record = make_round_record(
            self._host,
            self._run,
            latest,
            collected=collected,
            sections=sections,
            estimates=update_estimates(latest.estimates, collected, grace=grace, sync=clock.now() - started_at),
            cosine=result.cosine if result is not None else None,
            newest_step=self._find_newest_step(collected),
            expected_step=estimate_newest_step(collected, state.settings, latest.estimates, clock.now()),
            aggregator=self._choose_next_aggregator(),
            skipped_version=state.skipped_version,
            live_learners=self._run_view.nodes.live_learners(),
            least_seconds=max(self._find_least_interval(collected), self._find_least_job_interval(merge_seconds)),
            last_step=self._run_view.last_step,
        )
        stored = await store_participants(self._host.mailbox, record)
        commit = await commit_round(self._host.mailbox, clock, stored)
        if commit.record != stored:
            self._host.emit(CommitRaceLost(latest.fragment, record.round, commit.record.node))
            written = [section for section in stored.sections if section not in latest.sections]
            await self._delete_unused_payloads(written, commit.record)
            return RoundOutcome(commit, clock.now())
        self._host.emit(
            RoundCommitted(
                fragment=latest.fragment,
                round=record.round,
                participants=tuple(participant.node for participant in record.participants),
                refused=tuple(f"{refusal.node}: {refusal.reason}" for refusal in record.refusals),
                cosine=record.cosine,
                seconds=clock.now() - started_at,
            )
        )
        if result is None:
            return RoundOutcome(commit, clock.now(), state.parameters, state.outer_state)
        return RoundOutcome(commit, clock.now(), result.parameters, result.outer_state, result.is_own_training)

    async def _find_replacing_commit(self) -> CommittedRound | None:
        """Return the commit that has replaced the latest one, which only stores without atomic creates allow."""
        latest = self._state.latest
        if self._run.manifest.create_guarantee != "racy" or latest.record is None:
            return None
        state = await read_round(self._host.mailbox, self._run.id, latest.round)
        return state if isinstance(state, CommittedRound) and state.digest != latest.digest else None

    async def _merge(self, collected: CollectedSnapshots) -> AggregationResult | CommittedRound | None:
        """Merge the accepted snapshots; None if there are none, or if the result is not finite.

        Returns the round's commit if another node makes it while this one reads the outer state.
        """
        if not collected.accepted:
            return None
        await self._state.restore_lost_memory()
        outer_state = await self._load_outer_state()
        if isinstance(outer_state, CommittedRound):
            return outer_state
        latest, parameters, own = self._state.latest, self._state.parameters, self._state.round.own_snapshot
        is_own = own is not None and [own.digest] == [snapshot.digest for snapshot in collected.accepted]
        trained = own.trained if own is not None and is_own else None
        last_step = self._run_view.last_step
        return await self._host.clock.compute(
            lambda: merge_snapshots(self._run, latest, parameters, outer_state, collected.accepted, trained, last_step)
        )

    async def _load_outer_state(self) -> OuterState | CommittedRound:
        """Return the outer optimizer's state at the latest commit, or zeros if the store has lost it.

        Returns the open round's commit if another node makes it meanwhile: then the state may be deleted already.
        """
        if self._state.outer_state is not None:
            return self._state.outer_state

        async def read() -> OuterState | CommittedRound | Rejected:
            outer_state = await self.read_outer_state()
            if isinstance(outer_state, Rejected):
                round_state = await read_round(self._host.mailbox, self._run.id, self._state.round.number)
                return round_state if isinstance(round_state, CommittedRound) else outer_state
            return outer_state

        retry_seconds = self._host.timeouts.heartbeat_interval
        found: OuterState | CommittedRound | Rejected = await read_until_lost(self._host, read, retry_seconds)
        if isinstance(found, Rejected):
            size, names = self._state.layout.size, self._run.settings.outer.state_names()
            return OuterState(tuple(large_arrays.zeros(size) for _ in names))
        return found

    async def read_outer_state(self) -> OuterState | Rejected:
        """Read the outer optimizer's state that the latest commit names; zeros if it names none."""
        latest, layout, names = self._state.latest, self._state.layout, self._run.settings.outer.state_names()
        section, residual_section = latest.section("outer_state"), latest.section("residual")
        flat: FlatArray | Rejected = large_arrays.zeros(layout.size * len(names))
        if section is not None and names:
            flat = await self._read_section(section, make_outer_layout(layout, names))
        if isinstance(flat, Rejected):
            return flat
        arrays = tuple(flat[i * layout.size : (i + 1) * layout.size] for i in range(len(names)))
        if residual_section is None or not self._run.settings.keeps_residual:
            return OuterState(arrays)
        residual = await self._read_section(residual_section, layout)
        return residual if isinstance(residual, Rejected) else OuterState(arrays, residual)

    async def _read_section(self, section: Section, layout: FragmentLayout) -> FlatArray | Rejected:
        values = await get_section(self._host.mailbox, self._host.clock, section, layout)
        if isinstance(values, Rejected):
            self._run_view.report_ignored(section.key, values.reason)
        return values

    def _find_least_interval(self, collected: CollectedSnapshots) -> float:
        """Return how many seconds must pass until the next merge, because of its price or because nobody needs it."""
        nodes = max(len(collected.accepted), len(self._run_view.nodes.live_learners()))  # absent ones download too
        affordable = find_affordable_interval(self._run, nodes, self._host.prices, self._host.timeouts)
        is_alone = {self._host.node}.issuperset(self._run_view.nodes.live_learners() or self._state.reported_nodes)
        if self._run.settings.sync_every or not is_alone:
            return affordable
        return max(affordable, lone_interval(self._host.clock.now() - self._state.joined_at))

    def _find_least_job_interval(self, merge_seconds: float) -> float:
        """Return how many seconds must pass until a job's next merge, so that merging leaves the CPU to training."""
        if not self._run.splits_work or self._run.settings.sync_every:
            return 0.0
        return merge_seconds * self._state.latest.fragment_count / MERGING_SHARE

    def _find_newest_step(self, collected: CollectedSnapshots) -> int:
        """Return the furthest step of the run's clock: on this node, in the records, or on a participant."""
        participants = max((snapshot.record.run_step for snapshot in collected.accepted), default=0)
        return max(self._run_view.newest_step, self._run_view.get_global_step(), participants)

    def _choose_next_aggregator(self) -> str:
        fragment, run_view = self._state.latest.fragment, self._run_view
        if self._run.manifest.create_guarantee == "none":
            return self._run.manifest.aggregators[fragment]
        live, leaving = run_view.nodes.live_aggregators(), run_view.leaving
        if self._run.has_single_aggregator:
            return choose_single_aggregator(
                self._host.node, run=self._run.id, aggregators=run_view.aggregators, live=live, leaving=leaving
            )
        return choose_next_aggregator(
            self._host.node,
            run=self._run.id,
            fragment=fragment,
            aggregators=run_view.aggregators,
            live=live,
            leaving=leaving,
        )

    async def _delete_unused_payloads(self, written: Collection[Section], winner: RoundRecord) -> None:
        """Delete payloads of a commit that came too late, unless the winner names the same bytes."""
        used = {section.key for section in winner.sections}
        for section in written:
            if section.key not in used:
                await self._host.mailbox.delete(section.key)


class SnapshotCollector:
    """Collects the snapshots of one round until they can be merged.

    Snapshots are downloaded in parallel, so that a slow one doesn't delay the others.
    """

    def __init__(self, state: FragmentState, prompter: PublishPrompter, usual_lag: float) -> None:
        self._state = state
        self._prompter = prompter
        self._host, self._run, self._run_view = state.host, state.run, state.run_view
        self._round = state.round
        self._usual_lag = usual_lag
        self._requests = SnapshotRequests()
        self._spool = Spool(self._run.settings.merge_memory)
        # Only the first versions are compared with it, before the usual norm of a delta is known.
        is_warmup = state.latest.version < WARMUP_VERSIONS
        self.parameter_norm = math.sqrt(sum_of_squares(state.parameters)) if is_warmup else math.inf
        self._fetches = 0
        self._fetched_at = self._fetched_before = -NEVER
        self._commit_checks = 0
        self._opened_at = self._commit_checked_at = self._host.clock.now()

    async def collect(self) -> CommittedRound | None:
        """Return once the round can be merged, or with its commit if another node makes that first."""
        clock, heartbeat_interval = self._host.clock, self._host.timeouts.heartbeat_interval
        try:
            while True:
                now = clock.now()
                self._prompter.break_deadlock(now)
                self._update_quorum(now)
                merge_at = self._merge_at()
                if now >= merge_at:
                    if await self._find_newcomers(now):
                        continue
                    await self._fetch_last_snapshots()
                    return None
                self._add_own_snapshot()
                check_at = self._next_commit_check_at()
                if now >= check_at:
                    self._commit_checks, self._commit_checked_at = self._commit_checks + 1, now
                    state = await read_round(self._host.mailbox, self._run.id, self._round.number)
                    if isinstance(state, CommittedRound):
                        return state
                fetch_at = self._next_fetch_at(merge_at)
                if now >= fetch_at:
                    self._fetch_missing()
                    self._fetches, self._fetched_before, self._fetched_at = self._fetches + 1, self._fetched_at, now
                    continue
                prompt_at = self._prompt_own_snapshot(now)
                wake_at = min(fetch_at, check_at, prompt_at, merge_at, now + heartbeat_interval)
                if self._round.collected.accepted and self._early_quorum_at() > now:
                    wake_at = min(wake_at, self._early_quorum_at())
                await self._state.waker.wait(clock, wake_at - now)
        finally:
            self._requests.cancel_all()

    def _update_quorum(self, now: float) -> None:
        collected, latest = self._round.collected, self._state.latest
        if collected.quorum_at is None and collected.accepted:
            counting = select_for_quorum(collected, latest.version + 1, latest.estimates, self.parameter_norm)
            self._round.collected = with_quorum(
                collected, self._state.quorum_needed(), now, self._early_quorum_at(), counting
            )

    def _early_quorum_at(self) -> float:
        """Return from when on early snapshots make a quorum: when the round is expected and this node has reported."""
        node = self._host.node
        if node in self._run_view.nodes.live_learners() and node not in self._round.collected.reported:
            return NEVER
        return self._state.latest.next_expected_at

    def _merge_at(self) -> float:
        wanted, collected = self._run_view.job_steps, self._round.collected
        if wanted is not None and collected.accepted and not wanted - collect_job_steps(self._state.latest, collected):
            return -NEVER  # no node has anything to add
        return compute_merge_time(
            self._round.collected,
            self._run_view.nodes.live_learners(),
            self._state.settings,
            self._state.latest.estimates,
            is_first=self._state.latest.version == 0,
            splits_work=self._run.splits_work,
        )

    async def _find_newcomers(self, now: float) -> bool:
        """List the nodes, at most once a cycle; return whether there are learners that this node didn't know.

        Heartbeats are otherwise listed so rarely that a new node would be left out of many rounds. Other nodes are most
        likely to join shortly after this one.
        """
        usual, since_joined = self._state.latest.expected_interval or 0.0, now - self._state.joined_at
        pause = min(max(since_joined / 4, MIN_LISTING_SECONDS), MAX_LISTING_SECONDS)
        interval = min(max(usual / 2, pause), self._host.timeouts.heartbeat_interval)
        if self._run_view.leaving or now - self._run_view.nodes.listed_at < interval:
            return False
        known = set(self._run_view.nodes.live_learners())
        keys = [parse_live_key(entry.key) for entry in await list_all(self._host.mailbox, LIVE)]
        self._run_view.update_from_listing([key for key in keys if key is not None])
        return not known.issuperset(self._run_view.nodes.live_learners())

    def _prompt_own_snapshot(self, now: float) -> float:
        """Let a slow learner of this node publish before the round is merged without it; return when to check again."""
        is_alone = all(node == self._host.node for node in self._run_view.nodes.live_learners())
        if is_alone and not self._state.has_leaving_participant:
            return NEVER
        return self._prompter.prompt_if_due(now, has_quorum=self._round.collected.quorum_at is not None)

    def _next_commit_check_at(self) -> float:
        """Return when to check whether another node has committed the round.

        That is at once if there are signs of it. Otherwise this node checks when it should have committed the round
        long ago, and then less and less often.
        """
        latest, checked_at, checks = self._state.latest, self._commit_checked_at, self._commit_checks
        interval = self._host.timeouts.heartbeat_interval
        if self._run_view.has_moved_on(latest.fragment, self._round.number):
            delay = max(COMMIT_RECHECK_SECONDS, (checked_at - self._opened_at) / 10) if checks else 0.0
            return checked_at + min(delay, LONGEST_POLL_INTERVALS * interval)
        late = overdue_after(latest, self._host.timeouts.lease) * 2.0 ** min(checks, 20)
        due_at = checked_at if checks else max(checked_at, latest.next_expected_at)
        return min(due_at + late, checked_at + LONGEST_POLL_INTERVALS * interval)

    # -- downloads -----------------------------------------------------------------------------------------

    def _next_fetch_at(self, merge_at: float) -> float:
        """Return when to ask for snapshots that are missing."""
        latest, own = self._state.latest, self._round.own_snapshot
        interval = self._host.timeouts.heartbeat_interval
        if self._host.has_free_requests and own is not None:
            delay = free_poll_delay(self._fetched_at - own.encoded_at, is_paused=self._state.paused_since is not None)
            return max(self._fetched_at + delay, own.encoded_at)
        if (paused_since := self._state.paused_since) is not None:
            delay = min(paused_poll_delay(max(self._fetched_at - paused_since, 0.0)), interval)
            return max(self._fetched_at, paused_since) + self._host.add_jitter(delay)
        if self._fetches:
            quorum_at = self._round.collected.quorum_at
            grace = merge_at - quorum_at if merge_at < NEVER and quorum_at else None
            waited = self._fetched_at - (own.encoded_at if own is not None else latest.committed_at)
            delay = snapshot_poll_delay(self._fetches - 1, latest.expected_interval, grace, waited)
            # Before this node has published, the others probably haven't either.
            longest = interval if own is not None or latest.expected_interval else LONGEST_POLL_INTERVALS * interval
            return self._fetched_at + self._host.add_jitter(min(delay, longest))
        some_listed = bool(self._run_view.snapshot_nodes.get(self._round.number))
        published_at = own.encoded_at if own is not None else None
        return snapshots_expected_at(latest, published_at, some_listed, interval, self._usual_lag)

    def measure_lag(self) -> float:
        """Return how many seconds after this node the others usually publish, as of this round."""
        latest, own = self._state.latest, self._round.own_snapshot
        if latest.expected_interval is None or not self._round.collected.reported - {self._host.node}:
            return self._usual_lag
        due_at = snapshots_due_at(latest, own.encoded_at if own is not None else None)
        return update_lag(self._usual_lag, self._fetches, self._fetched_at - due_at, self._fetched_before - due_at)

    def _add_own_snapshot(self) -> None:
        """Take this node's own snapshot from memory."""
        node = self._host.node
        if self._requests.is_idle(node) and node not in self._requests and self._round.own_snapshot is not None:
            self._requests.start(node, self._fetch_snapshot(node))

    def _fetch_missing(self) -> None:
        """Ask for the snapshots of live learners, and for others that were listed."""
        listed = self._run_view.snapshot_nodes.get(self._round.number, set())
        missing = {*self._run_view.nodes.live_learners(), *listed} - self._round.collected.reported - {self._host.node}
        nodes, listing = choose_requests(missing, listed)
        self._fetch_snapshots(nodes)
        if listing and self._requests.is_idle(LISTING):
            self._requests.start(LISTING, self._list_and_fetch())

    async def _list_and_fetch(self) -> None:
        await self._state.list_snapshots()
        listed = self._run_view.snapshot_nodes.get(self._round.number, set())
        self._fetch_snapshots(sorted(listed - self._round.collected.reported - {self._host.node}))

    def _fetch_snapshots(self, nodes: Collection[str]) -> None:
        for node in nodes:
            if self._requests.is_idle(node):
                self._requests.start(node, self._fetch_snapshot(node))

    async def _fetch_last_snapshots(self) -> None:
        """Ask once more for the missing snapshots, so that each one is merged that was there when the grace ended."""
        self._fetch_missing()
        usual = self._state.latest.estimates
        if running := self._requests.running():
            await self._wait_for_tasks(running.values(), max(usual.commit_seconds, FINAL_FETCH_SECONDS))
        # A snapshot that was listed does exist: its download gets more time than a mere question.
        listed = self._run_view.snapshot_nodes.get(self._round.number, set())
        if downloads := [task for node, task in self._requests.running().items() if node in listed]:
            await self._wait_for_tasks(downloads, FINAL_FETCH_FACTOR * (usual.quorum_seconds + usual.commit_seconds))

    async def _wait_for_tasks(self, tasks: Collection[asyncio.Task[None]], seconds: float) -> None:
        """Wait until all tasks have ended, at most so many seconds."""
        timer = asyncio.ensure_future(self._host.clock.sleep(seconds))
        all_done = asyncio.ensure_future(asyncio.wait(tasks))
        try:
            await asyncio.wait({timer, all_done}, return_when=asyncio.FIRST_COMPLETED)
        finally:
            timer.cancel()
            all_done.cancel()

    async def _fetch_snapshot(self, node: str) -> None:
        async with self._requests.slots:
            body = await self._read_snapshot(node)
        if body is None:
            return
        latest, spool = self._state.latest, None if node == self._host.node else self._spool
        run, signer = self._run, self._host.signer
        checked = await self._host.clock.compute(lambda: check_snapshot(body, node, latest, run, spool, signer))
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
        if node == self._host.node:
            return self._round.own_snapshot.body if self._round.own_snapshot is not None else None
        limit = max_payload_bytes(self._state.layout, wire_codec(self._state.layout, self._run.settings.delta_codec))
        return await get_payload(self._host.mailbox, SnapshotKey(self._round.number, node).path, limit)


class SnapshotRequests:
    """The requests of one round by node, or :data:`LISTING`: at most one of each at a time."""

    def __init__(self) -> None:
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self.slots = asyncio.Semaphore(MAX_PARALLEL_DOWNLOADS)

    def __contains__(self, name: str) -> bool:
        return name in self._tasks

    def is_idle(self, name: str) -> bool:
        """Return whether no such request is running; raise the error of the last one if it failed."""
        task = self._tasks.get(name)
        if task is not None and task.done():
            task.result()
        return task is None or task.done()

    def start(self, name: str, request: Coroutine[object, object, None]) -> None:
        """Start a request of that name, which must be idle."""
        self._tasks[name] = asyncio.ensure_future(request)

    def running(self) -> dict[str, asyncio.Task[None]]:
        """Return the requests that have not ended."""
        return {name: task for name, task in self._tasks.items() if not task.done()}

    def cancel_all(self) -> None:
        """Cancel all requests and ignore their errors."""
        for task in self._tasks.values():
            task.cancel()
            task.add_done_callback(_ignore_error)


def _ignore_error(task: asyncio.Task[None]) -> None:
    """Retrieve the error, so that asyncio doesn't log it."""
    if not task.cancelled():
        task.exception()


def choose_requests(missing: Collection[str], listed: Collection[str]) -> tuple[list[str], bool]:
    """Return which of the ``missing`` snapshots to ask for one by one, and whether to list the round's snapshots.

    If many are missing that were never ``listed``, one listing is cheaper than asking for each. So the requests of a
    round grow with the number of snapshots, not with nodes times retries.
    """
    unseen = [node for node in missing if node not in listed]
    if len(unseen) < LISTING_MIN_MISSING:
        return sorted(missing), False
    return sorted(node for node in missing if node in listed), True
