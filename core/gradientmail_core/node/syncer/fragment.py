"""One fragment of the model, as a node of a run sees it.

The fragment's task continues from the latest commit: it either aggregates the next round or waits for another node to
do that, loads the new commit, and gives it to the learner. Snapshots of the learner are published meanwhile. Each
fragment has a task of its own, so that a slow payload of one doesn't delay the others.
"""

import asyncio
import contextlib
import math
from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from typing import Final

from gradientmail_core.algorithms.alignment import Carry
from gradientmail_core.algorithms.default_codec import EXACT
from gradientmail_core.events import CommitSkipped, SnapshotPublished, SnapshotRefused
from gradientmail_core.membership.lost_objects import MIN_FAILED_READS
from gradientmail_core.membership.run import Host, Run
from gradientmail_core.membership.run_view import RunView
from gradientmail_core.membership.token_accounting import UNKNOWN_PARTICIPANTS, count_round
from gradientmail_core.node.aggregator.aggregator import Aggregator, RoundOutcome
from gradientmail_core.node.aggregator.failures import has_new_evidence
from gradientmail_core.node.learner.counters import is_refused_for_values
from gradientmail_core.node.learner.messages import LearnerLink, LoadedCommit, Snapshot
from gradientmail_core.node.learner.pullback import Pullback, compute_pullback, find_excess
from gradientmail_core.node.ledger.job_measures import count_nodes
from gradientmail_core.node.ledger.latest_commit import LatestCommit
from gradientmail_core.node.rounds.commit_reader import HeldVersion, load_commit
from gradientmail_core.node.rounds.early_uploads import PublishPrompter
from gradientmail_core.node.rounds.fragment_state import FragmentState, RoundState
from gradientmail_core.node.rounds.merge_cost import Pace
from gradientmail_core.node.rounds.merge_queue import MergeQueue
from gradientmail_core.node.rounds.snapshots import EncodedSnapshot, FragmentFeedback, encode_snapshot
from gradientmail_core.node.rounds.takeover_timeout import own_upload_delay
from gradientmail_core.node.syncer.follower import Follower
from gradientmail_core.node.syncer.lost_payload_repair import PayloadRepairer
from gradientmail_core.node.syncer.old_version_cleanup import GarbageCollector
from gradientmail_core.protocol.commit_log import CommittedRound, read_round
from gradientmail_core.protocol.committed_payloads import load_participants
from gradientmail_core.protocol.create_once import Created, bounded_get, create_once
from gradientmail_core.protocol.kept_records import FORK_NODE
from gradientmail_core.protocol.keys import ClaimKey, SnapshotKey, commit_key
from gradientmail_core.protocol.records import MAX_RECORD_BYTES, Claim, RoundRecord, parse_claim
from gradientmail_core.protocol.strict_json import Rejected
from gradientmail_core.tensors.codec_buffers import wire_codec
from gradientmail_core.tensors.model import FlatArray
from gradientmail_core.utils.clock import DeadlineExceeded, smooth
from gradientmail_core.utils.polling import PAUSED

CLAIM_SECONDS, CLAIM_LATENCIES = 2.0, 8
"""A node has ``CLAIM_SECONDS`` plus the time of ``CLAIM_LATENCIES`` requests to claim its first round.

A node that waits for others to join notices them this late.
"""
READ_LATENCIES: Final = 2
"""A claim takes one request, so it is usually there after two."""


def must_claim_first_round(state: FragmentState) -> bool:
    """Return whether the nodes have to claim this fragment's first round, instead of following the manifest.

    That holds at version 0 of a shared job whose fragments several nodes can aggregate, or that was forked.
    """
    run = state.run
    can_be_shared = run.fragment_count > 1 and not run.has_single_aggregator
    has_no_creator = run.manifest.node == FORK_NODE
    return state.latest.version == 0 and run.splits_work and (can_be_shared or has_no_creator)


async def find_first_aggregator(state: FragmentState) -> str:
    """Return the name of the node that aggregates a fragment's first round, and claim the round if need be.

    This node claims it if it is its turn, or if no other node has done so in time.

    The manifest names the run's creator for all fragments, which would have to download every delta. So the nodes
    divide the fragments. They may not all know each other yet, so each claims its own, and the first claim counts.
    """
    host = state.host
    latest = state.latest
    nodes = sorted(state.run_view.nodes.live_aggregators())
    key = ClaimKey(latest.next_round, 0).path
    started_at = host.clock.now()
    is_own_turn = not nodes or nodes[latest.fragment % len(nodes)] == host.node
    patience = 0.0 if is_own_turn else CLAIM_SECONDS + CLAIM_LATENCIES * host.uploader.latency

    body: bytes | None = None
    while body is None:
        waited = host.clock.now() - started_at
        if waited >= patience:
            break
        await host.clock.sleep(max(PAUSED.pause(waited), READ_LATENCIES * host.uploader.latency))
        body = await bounded_get(host.mailbox, key, MAX_RECORD_BYTES)
    if body is None and host.node in nodes:
        own_claim = Claim(state.run.id, host.node, host.incarnation, host.new_nonce()).encode()
        created = await create_once(host.mailbox, host.clock, key, own_claim)
        body = own_claim if isinstance(created, Created) else created.body
        state.run_view.claims[latest.next_round].add(0)
    claim = parse_claim(body or b"", state.run.id)
    return claim.node if isinstance(claim, Claim) else latest.next_aggregator


class Fragment:
    """The engine's side of one fragment: uploads this node's snapshots, and brings each commit to the learner.

    :meth:`Node.start` creates one for each fragment, and starts :meth:`run` as its task. For each round, that task
    calls the :class:`Aggregator` if it is this node's turn, and otherwise the :class:`Follower`. The node also starts
    :meth:`publish` for each snapshot of the learner, and calls :meth:`maintain` once per heartbeat interval. All of
    this runs on the engine thread, which passes work on large arrays to the compute thread.

    Attributes:
        state: The latest commit and the open round.
        feedback: The error feedback: what compression has left out of this node's deltas.
        copies: Uploads full copies of the parameters in the background.
        garbage_collector: Deletes the objects that committed rounds leave behind.
    """

    def __init__(
        self, host: Host, run: Run, run_view: RunView, commit: LoadedCommit, learner: LearnerLink, merges: MergeQueue
    ) -> None:
        self._host = host
        self._run = run
        self._run_view = run_view
        self._learner = learner
        state = FragmentState(host, run, run_view, commit, merges)
        self.state = state
        self.feedback = FragmentFeedback(run, run_view)
        prompter = PublishPrompter(state, learner)
        self._aggregator = Aggregator(state, prompter)
        self.copies = self._aggregator.copies
        self._follower = Follower(state, prompter, self._aggregator)
        self._repairer = PayloadRepairer(state)
        self.garbage_collector = GarbageCollector(host, run, run_view)
        self._is_finishing_round = False
        self._knows_aggregator = asyncio.Event()
        if not must_claim_first_round(state):
            self._knows_aggregator.set()

    # -- publishing ----------------------------------------------------------------------------------------

    async def publish(self, snapshot: Snapshot) -> None:
        """Encode the learner's snapshot as a delta, add it to the open round, and upload it.

        Nothing is uploaded if the round ends before. An aggregator merges its own snapshot from memory, so it first
        waits a while for that to happen.
        """
        started_at = self._host.clock.now()

        # Choose a format, and encode.
        feedback = self.feedback.current
        # What a node trains alone is committed without a change to its model, which trains as it would without the run.
        # But a node that joins over a slow connection only catches up with the small commits of a shared training.
        keep_trained = self._run_view.nodes.is_alone and self.state.is_aggregator
        joining_seconds = 0.0 if snapshot.final else self.state.count_slow_join_seconds()
        is_unwatched = keep_trained and not joining_seconds
        nodes = max(len(self._run_view.nodes.live_learners()), 2)
        joining_speed = self.state.layout.size / joining_seconds if joining_seconds else math.inf
        pace = Pace(self._host, self._run, nodes, min(self._run_view.slowest_speed, joining_speed))
        wanted_steps = pace.find_wanted_interval(self.state.latest, snapshot.clock)
        codec = pace.choose_delta_codec(wanted_steps * snapshot.step_seconds, is_alone=is_unwatched)
        if self._run.settings.error_feedback is None and (codec == EXACT or is_unwatched):
            feedback = None
            self.feedback.reset()
        encode = partial(encode_snapshot, keep_trained=keep_trained, delta_codec=codec)
        encoded = await self._host.clock.compute(partial(encode, self._host, self._run, snapshot, feedback))
        if not keep_trained:
            await self._send_pullback(snapshot)

        fragment = snapshot.fragment
        version = snapshot.version
        steps = snapshot.steps
        tokens = snapshot.tokens
        del snapshot  # the next one may use its memory
        if self.state.latest.version != version:
            return  # _check_own_snapshot has reported that it came too late

        # Add it to the round, and upload it.
        self.set_own_snapshot(encoded)
        round = self.state.round
        uploaded_bytes = 0
        if not await self._can_skip_upload(round):
            if self.state.is_aggregator:
                started_at = self._host.clock.now()
            uploaded_bytes = await self._upload(round, encoded)
            self._run_view.published_at = self._host.clock.now()
            upload_seconds = self._run_view.published_at - started_at
            self.state.upload_seconds = smooth(self.state.upload_seconds, upload_seconds)
        self._run_view.nodes.mark_active([self._host.node])
        seconds = self._host.clock.now() - started_at
        self._host.emit(SnapshotPublished(fragment, round.number, steps, tokens, uploaded_bytes, seconds))

    async def _send_pullback(self, snapshot: Snapshot) -> None:
        """Send the learner a pullback if merges are slow: a temporary correction by what the merge won't keep.

        This applies only to a shared job whose nodes train several steps during a merge. The correction assumes as many
        nodes as the last merge had.
        """
        run = self._run
        latest = self.state.latest
        is_slow = snapshot.lag_steps >= run.rules.slow_lag and not (snapshot.final or snapshot.preempted)
        if not (is_slow and run.scales_steps and isinstance(run.settings.alignment, Carry)):
            return
        if latest.version != snapshot.version or latest.record is None or len(latest.record.participants) < 2:
            return

        share = find_excess(count_nodes([participant.steps for participant in latest.record.participants]))
        arguments = (self.state.layout, self.state.parameters, snapshot.values, snapshot.rounded_spans, share)
        values = await self._host.clock.compute(partial(compute_pullback, *arguments))
        self._learner.deliver(Pullback(snapshot.fragment, snapshot.version, values))

    def set_own_snapshot(self, snapshot: EncodedSnapshot) -> None:
        """Make an encoded snapshot this node's contribution to the open round, and wake the fragment's task."""
        self.state.round.own_snapshot = snapshot
        self.feedback.add_snapshot(snapshot)
        self.state.waker.wake()

    async def _can_skip_upload(self, round: RoundState) -> bool:
        """Return whether this node's snapshot needn't be uploaded, because it aggregates the round and that has ended.

        An aggregator merges its own snapshot from memory, so this first waits a while for the round to end. Only a node
        that took over the round would need the object. A node that leaves always uploads.
        """
        if self.state.is_aggregator:
            await self._knows_aggregator.wait()
        seconds = own_upload_delay(self.state.latest, self._host.timeouts.lease)
        if not self.state.is_aggregator or self._run_view.leaving:
            return False
        with contextlib.suppress(DeadlineExceeded):
            await self._host.clock.within(seconds, round.ended.wait())
        if round.is_merging:  # the upload would only slow down that of the commit
            await round.ended.wait()
        return self.state.round is not round

    async def _upload(self, round: RoundState, snapshot: EncodedSnapshot) -> int:
        """Upload a snapshot, compressed if that pays; return its size in bytes."""
        body = snapshot.body
        codec = wire_codec(self.state.layout, snapshot.codec)
        round.is_uploaded = True
        uploader = self._host.uploader
        compression = self._run.settings.compression
        packed = await self._host.clock.compute(lambda: uploader.compress_body(body, codec, compression))
        await uploader.upload_in_turn(
            self._host.mailbox, self._host.clock, SnapshotKey(round.number, self._host.node).path, packed
        )
        return memoryview(packed).nbytes

    async def _upload_again(self) -> None:
        """Upload this node's snapshot for the open round again, because the stored one may have been altered."""
        round = self.state.round
        if round.own_snapshot is not None and not self.state.is_aggregator:
            await self._upload(round, round.own_snapshot)

    # -- commits -------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Until cancelled, aggregate each round or wait for its commit, and pass the commit to the learner."""
        if must_claim_first_round(self.state):
            self.state.latest = replace(self.state.latest, next_aggregator=await find_first_aggregator(self.state))
            self.state.update_run_view()
        self._knows_aggregator.set()
        while True:
            if self.state.is_aggregator:
                outcome = await self._aggregator.aggregate()
            else:
                outcome = await self._follower.follow()
            await self._adopt_commit(outcome)

    async def find_next_commit(self) -> CommittedRound | None:
        """Ask the store once for the commit of the open round; return None if there is none yet."""
        commit = await read_round(self._host.mailbox, self._run.id, self.state.round.number)
        return commit if isinstance(commit, CommittedRound) else None

    async def adopt_next_commit(self) -> bool:
        """Ask the store once for the next commit. If there is one, load it, pass it to the learner, and return True."""
        commit = await self.find_next_commit()
        if commit is None:
            return False
        await self._adopt_commit(RoundOutcome(commit, self._host.clock.now()))
        return True

    async def _adopt_commit(self, outcome: RoundOutcome) -> None:
        """Make a new commit the latest one: load its parameters, open the next round, and deliver it to the learner.

        If this node made the commit, the parameters are in memory already, and it also cleans up after the round.
        """
        state = self.state
        run_view = self._run_view
        round = state.round

        # Read the commit's participants and parameters.
        for slot in range(outcome.commit.slot):
            run_view.report_ignored(commit_key(outcome.commit.record.round, slot), "no record of this run")
        commit, has_participants = await self._read_participants(outcome.commit)
        record = commit.record
        is_own_commit = outcome.parameters is not None
        state.merges.record_commit(record.node, self._host.clock.now(), self._host.clock.busy_seconds)
        previous = state.latest
        latest = previous.advance(commit, outcome.committed_at)
        parameters = outcome.parameters
        skipped_version = None
        if parameters is None:
            state.downloading_since = started_at = self._host.clock.now()
            latest, parameters = await self._load_parameters(latest)
            state.download_seconds = self._host.clock.now() - started_at
            state.downloading_since = None
            if parameters is None:
                parameters = state.parameters
                skipped_version = latest.version

        # Open the next round.
        self._is_finishing_round = bool(round.collected.accepted)
        state.start_next_round(latest, parameters, outcome.outer_state, skipped_version)
        self.garbage_collector.remember_sections(latest)
        run_view.newest_step = max(run_view.newest_step, latest.newest_step)
        run_view.add_snapshots(record.round, [participant.node for participant in record.participants])
        run_view.nodes.mark_alive(record.node)
        run_view.node_totals = count_round(run_view.node_totals, record)

        # Find out what became of this node's snapshot.
        merged, refusal = self._check_own_snapshot(round, record, has_participants)
        is_own_training = outcome.is_own_training
        is_next = has_participants and latest.version == previous.version + 1
        if is_next and not is_own_training and not is_refused_for_values(refusal):
            self.feedback.resolve({participant.snapshot for participant in record.participants})
        else:
            self.feedback.reset()
        if round.own_snapshot is not None or is_own_commit:
            run_view.update_published_at(merged or is_own_commit)
        if is_refused_for_values(refusal):
            run_view.rollbacks += 1

        # Hand the commit to the learner.
        self._learner.set_publish_early(latest.fragment, False)
        own_tokens = next(
            (participant.tokens for participant in record.participants if participant.node == self._host.node), None
        )
        suspect = latest.checks.find_suspect(self._host.node) if is_refused_for_values(refusal) else None
        if suspect is not None and suspect.merges:  # an earlier refusal: this time, the merge itself wasn't finite
            suspect = None
        await self._deliver(
            LoadedCommit(
                latest,
                parameters,
                merged,
                refusal,
                own_tokens,
                is_own_training=is_own_training,
                suspect=suspect,
                is_undecided=refusal == "nonfinite" and has_new_evidence(previous.checks, latest.checks),
            )
        )

        # End the old round, and clean up.
        round.ended.set()
        run_view.overdue_fragments.discard(latest.fragment)
        if is_own_commit:
            self.copies.note_commit()
            await self.garbage_collector.collect_after_commit(
                latest, sorted(round.collected.reported), skips_own=bool(round.own_snapshot) and not round.is_uploaded
            )
        self._is_finishing_round = False

    async def _deliver(self, commit: LoadedCommit) -> None:
        """Prepare a commit for the learner on the compute thread, and hand it over.

        The prepared arrays are referenced only here, so they are freed as soon as the learner has used them.
        """
        if self._learner.prepare is not None:
            commit = await self._host.clock.compute(partial(self._learner.prepare, commit))
        self._learner.deliver(commit)

    async def _read_participants(self, commit: CommittedRound) -> tuple[CommittedRound, bool]:
        """Complete a commit's record with its list of participants, which is a separate object if it is long.

        Returns:
            The completed commit and True, or the unchanged commit and False if several reads have failed.
        """
        for _ in range(MIN_FAILED_READS):
            record = await load_participants(self._host.mailbox, commit.record)
            if not isinstance(record, Rejected):
                return replace(commit, record=record), True
            section = commit.record.participants_section
            self._run_view.report_ignored(section.key if section is not None else "", record.reason)
            await self._host.clock.sleep(self._host.add_jitter(1.0))
        return commit, False

    async def _load_parameters(self, latest: LatestCommit) -> tuple[LatestCommit, FlatArray | None]:
        """Download the parameters of a commit, or of a newer one if they are already deleted.

        Returns:
            The commit that was loaded, and its parameters. These are None if the store has lost them.
        """
        held = HeldVersion(self.state.latest.version, self.state.latest.sections, self.state.parameters)
        latest, parameters = await load_commit(self._host, self._run, self.state.source, latest, held)
        if not isinstance(parameters, Rejected):
            return latest, parameters
        self._host.emit(CommitSkipped(latest.fragment, latest.round, parameters.reason))
        return latest, None

    def _check_own_snapshot(
        self, round: RoundState, record: RoundRecord, has_participants: bool
    ) -> tuple[bool, str | None]:
        """Find out from a commit's record what became of this node's snapshot, and emit an event if it was left out.

        Args:
            has_participants: Whether the record's list of participants could be read.

        Returns:
            Whether the snapshot was merged, and the reason if the record refuses it. The reason is None for a snapshot
            that merely came too late, and ``UNKNOWN_PARTICIPANTS`` if the list couldn't be read.
        """
        own_snapshot = round.own_snapshot
        if own_snapshot is None:
            if round.snapshot_taken:  # it was still being encoded
                self._report_refusal(round, "stale")
            return False, None
        if not has_participants:
            return False, UNKNOWN_PARTICIPANTS
        if any(participant.snapshot == own_snapshot.digest for participant in record.participants):
            return True, None
        reasons: Mapping[str, str] = {refusal.snapshot: refusal.reason for refusal in record.refusals}
        self._report_refusal(round, reasons.get(own_snapshot.digest, "the round closed before it arrived"))
        return False, reasons.get(own_snapshot.digest)

    def _report_refusal(self, round: RoundState, reason: str) -> None:
        """Emit the event that this node's snapshot wasn't merged in the round."""
        self._host.emit(SnapshotRefused(self._host.node, self.state.latest.fragment, round.number, reason))

    # -- upkeep --------------------------------------------------------------------------------------------

    @property
    def is_aggregating(self) -> bool:
        """True while this node aggregates a round that has accepted snapshots, or cleans up after one."""
        return self.state.is_aggregator and (self._is_finishing_round or bool(self.state.round.collected.accepted))

    async def maintain(self) -> None:
        """Do the fragment's periodic upkeep: restore lost payloads, and delete what committed rounds have left.

        In a run with a secret, also upload this node's snapshot again if its round is overdue.
        """
        await self.repair()
        if self._host.signer is not None and self.state.latest.fragment in self._run_view.overdue_fragments:
            await self._upload_again()
        if self.state.is_aggregator:
            await self.garbage_collector.delete_closed_rounds(self.state.latest.fragment)
        else:
            await self.garbage_collector.delete_pending()

    async def repair(self) -> None:
        """Upload the latest commit's payloads again if another node has reported them missing."""
        await self._repairer.repair()

    async def write_hint(self) -> None:
        """If this node made the latest commit, write a hint to the store that helps joining nodes to find it."""
        record = self.state.latest.record
        if record is not None and record.node == self._host.node:
            await self.garbage_collector.write_hint(self.state.latest, force=True)
