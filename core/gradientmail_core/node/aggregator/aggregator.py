"""Aggregates a fragment's open round: collects snapshots, merges them, and commits the result.

The order of writes keeps a crash harmless: first the payloads, whose keys contain their digests, then the record, which
is created only once. If the aggregator crashes before it writes the record, the round is still open and another node
aggregates it from the same snapshots. If another node commits first, that commit counts and this node deletes its own
payloads.
"""

from collections.abc import Collection
from dataclasses import dataclass, replace

import numpy as np

from gradientmail_core.algorithms.default_codec import count_bytes
from gradientmail_core.algorithms.diloco import AUTOMATIC
from gradientmail_core.algorithms.job.rhythm import estimate_request_seconds
from gradientmail_core.algorithms.merge_interval import (
    choose_joining_interval,
    choose_lone_interval,
    choose_resting_interval,
    count_busy_seconds,
)
from gradientmail_core.events import CommitRaceLost, RoundCommitted
from gradientmail_core.membership.aggregator_election import choose_next_aggregator, choose_single_aggregator
from gradientmail_core.membership.lost_objects import read_until_lost
from gradientmail_core.node.aggregator.collector import SnapshotCollector
from gradientmail_core.node.aggregator.commit_builder import (
    AggregationResult,
    make_outer_layout,
    make_round_record,
    merge_snapshots,
    write_sections,
)
from gradientmail_core.node.aggregator.full_copy_upload import FullCopies
from gradientmail_core.node.aggregator.rejected_updates import refuse_all
from gradientmail_core.node.ledger.collected_snapshots import CollectedSnapshots
from gradientmail_core.node.ledger.job_ledger import read_merged_steps
from gradientmail_core.node.rounds.early_uploads import PublishPrompter
from gradientmail_core.node.rounds.estimates import estimate_newest_step, median_step_seconds, update_estimates
from gradientmail_core.node.rounds.fragment_state import FragmentState, OuterState
from gradientmail_core.node.rounds.merge_cost import Pace
from gradientmail_core.node.rounds.round_polling import PollSchedule
from gradientmail_core.protocol.commit_log import CommittedRound, commit_round, read_round
from gradientmail_core.protocol.committed_payloads import get_section, store_participants
from gradientmail_core.protocol.keys import parse_blob_round
from gradientmail_core.protocol.records import RoundRecord, Section
from gradientmail_core.protocol.step_sets import NO_STEPS, StepSet
from gradientmail_core.protocol.strict_json import Rejected
from gradientmail_core.tensors.model import FlatArray
from gradientmail_core.tensors.schema import FragmentLayout


def without_repeats(collected: CollectedSnapshots, merged: StepSet) -> CollectedSnapshots:
    """Return the collection without the snapshots that would merge a step of the job a second time.

    These are snapshots with a step that is ``merged`` already, or that a larger snapshot has too. They need no refusal:
    their nodes find these steps in the commit, and drop what they have trained.
    """
    largest_first = sorted(
        collected.accepted, key=lambda snapshot: (-len(snapshot.record.job_steps or ()), snapshot.record.node)
    )
    kept = set()
    for snapshot in largest_first:
        steps = snapshot.record.job_steps or NO_STEPS
        if not steps & merged:
            merged |= steps
            kept.add(snapshot.digest)
    return replace(collected, accepted=tuple(snapshot for snapshot in collected.accepted if snapshot.digest in kept))


@dataclass(frozen=True, slots=True)
class RoundOutcome:
    """The commit that ended a round, with its results if this node has them in memory.

    Attributes:
        committed_at: When the commit was probably made, in seconds on this node's clock.
        parameters: The new parameters if this node made the commit; None if they have to be downloaded.
        outer_state: The outer optimizer's new state, likewise.
        is_own_training: Whether the parameters are those that this node has trained to, perhaps rounded.
    """

    commit: CommittedRound
    committed_at: float
    parameters: FlatArray | None = None
    outer_state: OuterState | None = None
    is_own_training: bool = False


class Aggregator:
    """Turns the nodes' snapshots of one fragment into commits, one round after the other.

    Each :class:`Fragment` has one. Its task calls :meth:`aggregate` on the engine thread when the last commit names
    this node, and its :class:`Follower` does so in a takeover. A :class:`SnapshotCollector` downloads the snapshots,
    and :func:`merge_snapshots` merges them on the compute thread.

    Attributes:
        copies: Uploads full copies of the parameters in the background.
    """

    def __init__(self, state: FragmentState, prompter: PublishPrompter) -> None:
        self._state = state
        self._prompter = prompter
        self._host = state.host
        self._run = state.run
        self._run_view = state.run_view
        self._poll_schedule = PollSchedule()
        self.copies = FullCopies(state)

    async def aggregate(self) -> RoundOutcome:
        """Wait for the open round's snapshots, merge them, and commit the result to the store.

        Returns the round's commit, which is another node's if that was first.
        """
        collector = SnapshotCollector(self._state, self._prompter, self._poll_schedule)
        commit = await collector.collect()
        if commit is not None:
            return RoundOutcome(commit, self._host.clock.now())
        self._poll_schedule = collector.plan_next_polling()

        must_wait = self._state.merges.slots.locked()
        async with self._state.merges.slots:
            if must_wait:  # another node may have taken over meanwhile
                other_commit = await read_round(self._host.mailbox, self._run.id, self._state.round.number)
                if isinstance(other_commit, CommittedRound):
                    return RoundOutcome(other_commit, self._host.clock.now())
                await collector.collect_late_snapshots()
            self._state.round.is_merging = True
            return await self._merge_and_commit(collector)

    async def _merge_and_commit(self, collector: SnapshotCollector) -> RoundOutcome:
        """Merge the collected snapshots, upload the result, and create the commit record.

        Returns the round's commit, which is another node's if that was first.
        """
        clock = self._host.clock
        state = self._state
        latest = state.latest
        started_at = clock.now()
        replacing = await self._find_replacing_commit()
        if replacing is not None:
            return RoundOutcome(replacing, clock.now())

        # Merge.
        collected = collector.judge()
        if self._run.splits_work:
            collected = without_repeats(collected, read_merged_steps(latest))
        result = await self._merge(collected)
        if isinstance(result, CommittedRound):
            return RoundOutcome(result, clock.now())

        # Upload the payloads.
        if result is None:  # then the record names the payloads of the version before
            collected = refuse_all(collected)
            sections = tuple(section for section in latest.sections if section.name != "participants")
        else:
            full = state.needs_full_version or not await self.copies.make_room(result.change)
            written = await write_sections(self._host, self._run, latest, result, full=full)
            sections = self.copies.add_to(written)

        # Create the record, which decides the round.
        step_seconds = median_step_seconds(collected, latest.estimates)
        grace = state.find_grace(step_seconds)
        least_seconds, busy_seconds = self._find_least_intervals(collected)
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
            aggregator=self._choose_next_aggregator({*self._run_view.nodes.live_trainers()} - collected.reported),
            skipped_version=state.skipped_version,
            live_learners=self._run_view.nodes.live_learners(),
            list_evaluations=self._run_view.list_evaluations,
            total_steps=len(self._run_view.job_steps or ()),
            least_seconds=least_seconds,
            busy_seconds=busy_seconds,
            last_step=self._run_view.last_step if self._run.splits_work else None,
        )
        stored_record = await store_participants(self._host.mailbox, record)
        writing_at = clock.now()
        commit = await commit_round(self._host.mailbox, clock, stored_record)
        self._host.uploader.record_latency(clock.now() - writing_at)
        if commit.record != stored_record:
            self._host.emit(CommitRaceLost(latest.fragment, record.round, commit.record.node))
            new_sections = [
                section for section in stored_record.sections if parse_blob_round(section.key) == record.round
            ]
            await self._delete_unused_payloads(new_sections, commit.record)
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
        """Read the latest commit's record again, and return the commit that has overwritten it; otherwise None.

        Only a store without atomic creates allows that, so no other is asked.
        """
        latest = self._state.latest
        if self._run.manifest.create_guarantee != "racy" or latest.record is None:
            return None
        commit = await read_round(self._host.mailbox, self._run.id, latest.round)
        return commit if isinstance(commit, CommittedRound) and commit.digest != latest.digest else None

    async def _merge(self, collected: CollectedSnapshots) -> AggregationResult | CommittedRound | None:
        """Merge the accepted snapshots on the compute thread, and return the fragment's next version.

        Returns None if there are no snapshots, or if the result is not finite. Returns the round's commit if another
        node makes it while this one reads the outer optimizer's state.
        """
        if not collected.accepted:
            return None
        outer_state = await self._load_outer_state()
        if isinstance(outer_state, CommittedRound):
            return outer_state

        latest = self._state.latest
        parameters = self._state.parameters
        own_snapshot = self._state.round.own_snapshot
        is_only_own = own_snapshot is not None and [own_snapshot.digest] == [
            snapshot.digest for snapshot in collected.accepted
        ]
        trained = own_snapshot.trained if own_snapshot is not None and is_only_own else None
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

        result: OuterState | CommittedRound | Rejected
        if self._run.settings.commit_codec == AUTOMATIC and self._state.latest.section("parameters") is None:
            result = await read()  # an old state isn't worth holding up a commit
        else:
            result = await read_until_lost(self._host, read, self._host.timeouts.heartbeat_interval)
        if isinstance(result, Rejected):
            size = self._state.layout.size
            names = self._run.settings.outer.state_names()
            return OuterState(tuple(np.zeros(size, np.float32) for _ in names))
        return result

    async def read_outer_state(self) -> OuterState | Rejected:
        """Download the outer optimizer's state that the latest commit names; zeros if it names none.

        Returns :class:`Rejected` if a payload can't be read.
        """
        latest = self._state.latest
        layout = self._state.layout
        names = self._run.settings.outer.state_names()
        section = latest.section("outer_state")
        residual_section = latest.section("residual")
        # The zeros are only read, so the system needn't supply their memory.
        flat: FlatArray | Rejected = np.zeros(layout.size * len(names), np.float32)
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
        """Download and decode a committed payload. If it can't be read, report that and return the reason."""
        values = await get_section(self._host.mailbox, self._host.clock, section, layout)
        if isinstance(values, Rejected):
            self._run_view.report_ignored(section.key, values.reason)
        return values

    def _find_least_intervals(self, collected: CollectedSnapshots) -> tuple[float, float]:
        """Return two lower limits for the seconds until the next merge.

        Returns:
            The limit that the budget sets, and the limit that the load on connection and processor sets. A node that is
            the only one to train raises the second one, because only joining and resting nodes need its commits.
        """
        run_view = self._run_view
        learners = run_view.nodes.live_learners()
        pace = Pace(self._host, self._run, max(len(collected.accepted), len(learners)))  # absent ones download too
        codecs = [snapshot.record.codec for snapshot in collected.accepted] or [pace.choose_delta_codec(0.0)]
        codec = min(codecs, key=lambda name: count_bytes(name, 2**16))  # the coarsest

        link_seconds = pace.find_transfer_seconds(codec) * self._host.uploader.busy_share
        is_alone = run_view.nodes.is_alone and not self._state.reported_nodes - {self._host.node}
        work_seconds = self._state.merges.work_seconds
        if self._host.trains_on_cpu and self._run.has_job_rhythm:
            work_seconds += estimate_request_seconds(self._run.fragment_count, self._host.uploader.latency)
        busy_seconds = count_busy_seconds(
            link_seconds, work_seconds, spares_processor=is_alone or self._host.trains_on_cpu
        )
        busy_seconds = max(busy_seconds, choose_resting_interval(run_view.resting_transfer_seconds))
        if is_alone:
            busy_seconds = max(busy_seconds, choose_lone_interval(self._host.clock.now() - self._state.joined_at))
            busy_seconds = max(busy_seconds, choose_joining_interval(self._state.count_slow_join_seconds()))
        return pace.find_affordable_interval(codec), busy_seconds

    def _find_newest_step(self, collected: CollectedSnapshots) -> int:
        """Return the highest known step of the run: on this node, in earlier commits, or in the snapshots."""
        participant_step = max((snapshot.record.run_step for snapshot in collected.accepted), default=0)
        return max(self._run_view.newest_step, self._run_view.get_global_step(), participant_step)

    def _choose_next_aggregator(self, absent: Collection[str] = ()) -> str:
        """Return the name of the node that is to aggregate the fragment's next round. Usually it is this one again.

        If any node may aggregate, nodes that are suspected of a fault aren't candidates. Nor are resting ones, whose
        connections would hold up those that train.

        Args:
            absent: The nodes that have no part in this round. They may have crashed.
        """
        fragment = self._state.latest.fragment
        run_view = self._run_view
        if self._run.manifest.create_guarantee == "none":
            return self._run.manifest.aggregators[fragment]
        live = run_view.nodes.live_aggregators()
        leaving = run_view.leaving is not None
        if self._run.has_single_aggregator:
            return choose_single_aggregator(
                self._host.node, run=self._run.id, aggregators=run_view.aggregators, live=live, leaving=leaving
            )

        checks = self._state.latest.checks
        suspects = {suspect.node for suspect in checks.suspects if suspect.refusals}
        suspects |= {failure.node for failure in checks.failures}
        live = tuple(node for node in live if node not in suspects)
        if not leaving:
            live = tuple(node for node in live if node not in run_view.resting_nodes)
        return choose_next_aggregator(
            self._host.node,
            run=self._run.id,
            fragment=fragment,
            aggregators=run_view.aggregators,
            live=live,
            leaving=leaving,
            absent=absent,
        )

    async def _delete_unused_payloads(self, written: Collection[Section], winner: RoundRecord) -> None:
        """Delete the payloads that this node uploaded for a round that another node committed first.

        Payloads that the ``winner``'s record names too are kept.
        """
        used = {section.key for section in winner.sections}
        for section in written:
            if section.key not in used:
                await self._host.mailbox.delete(section.key)
