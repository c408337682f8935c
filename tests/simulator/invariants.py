"""The protocol's invariants, checked during a simulated run and at its end.

1. All nodes use the same content of each commit, and every commit follows its fragment's previous one.
2. The two latest versions of every fragment are complete at all times: with the initial model that every node has, and
   without it once a node has left normally.
3. Without faults, every fragment commits in time while a node is alive.
4. A snapshot is merged at most once, and only into the version after the one it was trained from. Its steps and tokens
   are counted once, or the node learns that they were lost (:mod:`~tests.simulator.accounting_checks`).
5. Without faults, the number of stored objects is limited, and objects of old rounds are deleted
   (:mod:`~tests.simulator.resource_checks`).
6. Without faults, the number of requests stays within a budget (same module).
7. A seed always gives the same commit log (:mod:`~tests.simulator.search` repeats some runs).
8. After the faults, all nodes follow the commit log, and their state equals the stored one byte for byte
   (:mod:`~tests.simulator.consistency_checks`). A node that leaves has the committed parameters.
9. The next round is due after every step that the aggregator knew of, so missed rounds aren't made up for.
10. No node fails, and no node is considered to have left while it is still there.
11. Payloads that a joining node may be loading aren't deleted (:mod:`~tests.simulator.deletion_checks`).
12. Every processed token is merged, in flight, carried over or dropped, and the commit log agrees.
13. A job loses no kept model, and deletes its other old versions (:mod:`~tests.simulator.kept_checks`).
"""

import copy
import hashlib
import json
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.algorithms.merge_interval import LONGEST_INTERVAL
from gradientmail_core.errors import SessionFailed
from gradientmail_core.events import Event, NodeGone, RoundTakenOver, SnapshotRefused
from gradientmail_core.mailbox.memory import MemoryMailbox
from gradientmail_core.membership.initial_model_transfer import BaseReader, list_held_parts
from gradientmail_core.node.learner.messages import LoadedCommit, Snapshot
from gradientmail_core.node.rounds.commit_reader import VersionSource, load_parameters
from gradientmail_core.protocol.fragment_plan import manifest_layouts
from gradientmail_core.protocol.keys import MANIFEST, SnapshotKey, commit_key, parse_live_key
from gradientmail_core.protocol.records import Participant, RoundRecord, Section, digest
from gradientmail_core.protocol.strict_json import Rejected
from tests.simulator.accounting_checks import (
    SnapshotWork,
    find_counting_errors,
    find_token_mismatches,
    find_unreported_losses,
)
from tests.simulator.cluster import SimulatedCluster
from tests.simulator.consistency_checks import (
    compare_with_store,
    find_diverged_nodes,
    find_lagging_nodes,
    fragments_of,
)
from tests.simulator.deletion_checks import DeletionChecker
from tests.simulator.kept_checks import KeptChecker
from tests.simulator.node import NodeProcess, SimulatedNode, ToyModel
from tests.simulator.resource_checks import (
    DELETION_RESUME_SECONDS,
    CalmPeriod,
    StoreContents,
    compute_request_budget,
    find_budget_overruns,
    find_excess_objects,
)
from tests.simulator.store import Traffic
from tests.simulator.stored_run import find_broken_links, read_commit_log, read_manifest
from tests.simulator.virtual_time import VirtualClock, VirtualLoop

CHECK_INTERVAL_SECONDS = 5.0
RECOVERY_POLL_SECONDS = 1.0


@dataclass(frozen=True, slots=True)
class ObservedSnapshot:
    """A snapshot (a node's contribution to a merge) that the checker saw being written to the store.

    ``node``, ``round`` and ``base`` come from the record inside the object, so they may contradict its ``key``.
    ``base`` is the digest of the commit that the snapshot was trained from.
    """

    key: SnapshotKey
    node: str
    round: int
    base: str


class InvariantChecker:
    """Observes all nodes and the store of a simulated run, and collects violations of the protocol's invariants.

    The simulation connects the ``on_...`` methods to its nodes and its store, and runs :meth:`check_periodically` as a
    task. It calls :meth:`check_recovery` when the faults have ended, and :meth:`check_final_state` when the nodes have
    left.

    Attributes:
        may_leave: Whether nodes may leave the run by now. The simulation sets it.
        violations: A description of each violation so far.
    """

    def __init__(self, settings: DiLoCo, loop: VirtualLoop, shared: MemoryMailbox | None = None) -> None:
        self._shared = shared or MemoryMailbox("checked")
        self._settings = settings
        self._clock = VirtualClock(loop)
        self._applied_contents: dict[tuple[int, int], str] = {}
        self._observed_snapshots: dict[str, list[ObservedSnapshot]] = {}
        self._snapshot_work: dict[tuple[NodeProcess, int], SnapshotWork] = {}
        self._launched: list[SimulatedNode] = []
        self._compared: set[tuple[str, str]] = set()
        self._write_times: dict[str, float] = {}
        self._deletions = DeletionChecker(settings.fragments)
        self._kept = KeptChecker(self._write_times, self._deletions)
        self._initial_model: ToyModel | None = None
        self.may_leave = False
        self.violations: list[str] = []

    def set_store(self, shared: MemoryMailbox) -> None:
        """Set the store whose contents are checked."""
        self._shared = shared

    def on_launch(self, node: SimulatedNode) -> None:
        """Start to observe a new process of a node, by setting its ``on_commit`` and ``on_snapshot`` callbacks."""
        self._launched.append(node)
        self._initial_model = self._initial_model or copy.deepcopy(node.model)
        node.on_commit = self.on_commit
        node.on_snapshot = lambda snapshot: self.on_snapshot(node, snapshot)

    def on_snapshot(self, node: SimulatedNode, snapshot: Snapshot) -> None:
        """Remember the steps and tokens in a snapshot that a node publishes, to compare them with the commits later."""
        round = (snapshot.version + 1) * self._fragments + snapshot.fragment
        work = SnapshotWork(snapshot.local_step, snapshot.steps, snapshot.tokens)
        self._snapshot_work[node.process, round] = work

    def on_write(self, key: str, body: bytes) -> None:
        """Remember when an object was written to the store. Snapshots, heartbeats and commits are also parsed."""
        now = self._clock.now()
        self._write_times[key] = now
        self._deletions.on_write(key, body, now)
        if key.startswith("live/deltas/") and isinstance(parsed := parse_live_key(key), SnapshotKey):
            text = _read_snapshot_record(body)
            if text is not None:
                record = json.loads(text)
                snapshot = ObservedSnapshot(parsed, record["node"], record["round"], record["base"])
                self._observed_snapshots.setdefault(digest(text), []).append(snapshot)

    def on_delete(self, key: str) -> None:
        """Report a violation if a node has decided to delete a payload that a joining node may still be loading."""
        violation = self._deletions.check_deletion(key, self._clock.now())
        if violation is not None:
            self.report_violation(violation)

    def on_event(self, event: Event) -> None:
        """Report a violation if the event claims that a node has left, although that node had no reason to.

        Nodes only leave after ``may_leave`` was set, or if their machine is taken away.
        """
        match event:
            case NodeGone(node=node, left=True) | RoundTakenOver(aggregator=node, reason="it left"):
                preempted = {launched.name for launched in self._launched if launched.ends_at is not None}
                if not self.may_leave and node not in preempted:
                    self.report_violation(f"{node} was considered to have left, but is still there")
            case _:
                pass

    def report_violation(self, violation: str) -> None:
        """Add a violation, unless it was already reported."""
        if violation not in self.violations:
            self.violations.append(violation)

    def on_commit(self, commit: LoadedCommit) -> None:
        """Report a violation if a node loaded other contents for a fragment's version than an earlier load had."""
        latest = commit.latest
        content = latest.digest + hashlib.sha256(commit.parameters.tobytes()).hexdigest()
        if self._applied_contents.setdefault((latest.fragment, latest.version), content) != content:
            self.report_violation(f"version {latest.version} of fragment {latest.fragment} has two contents")

    async def check_periodically(self) -> None:
        """Check every few seconds that the latest stored versions can be loaded and equal the nodes' state.

        This runs until it is cancelled.
        """
        while True:
            await self._clock.sleep(CHECK_INTERVAL_SECONDS)
            await self._check_payloads()
            await self._compare_nodes_with_store()

    async def check_recovery(self, cluster: SimulatedCluster, seconds: float, full_duration: bool) -> None:
        """Check that the run recovers after the faults have ended, and report violations.

        Twice in a row, every fragment must commit within ``seconds``, and all nodes must load the versions that were
        committed before. The second time, the requests are compared with their budget. At the end, old objects must be
        deleted, and all nodes must follow the commit log.

        Args:
            full_duration: Wait for all of ``seconds`` each time, even if the run has recovered earlier.
        """
        faults_ended = self._clock.now()
        for attempt in range(2):
            started = self._clock.now()
            traffic_before = cluster.traffic
            before = await self._count_versions()
            uncommitted = set(before)
            lagging = list(find_lagging_nodes(cluster.live_nodes(), before))
            after = before
            while self._clock.now() < started + seconds and (uncommitted or lagging or full_duration):
                await self._clock.sleep(RECOVERY_POLL_SECONDS)
                after = await self._count_versions()
                uncommitted = {fragment for fragment in uncommitted if after[fragment] <= before[fragment]}
                lagging = list(find_lagging_nodes(cluster.live_nodes(), before))

            for fragment in sorted(uncommitted):
                self.report_violation(f"fragment {fragment} did not commit within {seconds:.0f} s without faults")
            for node, fragment in lagging:
                self.report_violation(f"{node} did not load fragment {fragment} within {seconds:.0f} s without faults")
            if attempt == 1:
                rounds = sum((after - before).values())
                self._check_budget(cluster, self._clock.now() - started, rounds, cluster.traffic - traffic_before)

        await self._check_size(cluster, self._clock.now() - faults_ended)
        for violation in find_diverged_nodes(cluster.live_nodes(), await self._read_commit_log()):
            self.report_violation(violation)

    async def _count_versions(self) -> Counter[int]:
        """Number of committed versions of each fragment."""
        versions = Counter(dict.fromkeys(range(self._fragments), 0))
        versions.update(record.round % self._fragments for record in await self._read_commit_log())
        return versions

    async def check_final_state(self) -> None:
        """Check the run after its end, and report violations.

        This covers failed processes, the whole commit log, the counts of steps and tokens, and the final parameters of
        the nodes that have left.
        """
        for node in self._launched:
            had_to_leave = isinstance(node.failure, SessionFailed) and node.learner and node.learner.poisoned
            if node.failure is not None and not had_to_leave:
                self.report_violation(f"{node.name} failed: {node.failure!r}")

        if not await self._is_created():
            return self.report_violation("no run was created")
        for round in await find_broken_links(self._shared):
            self.report_violation(f"round {round} does not follow the previous commit of its fragment")
        await self._check_payloads()
        await self._compare_nodes_with_store()

        records = await self._read_commit_log()
        for violation in find_counting_errors(records, self._snapshot_work, self._fragments):
            self.report_violation(violation)
        for record in records:
            self._check_schedule(record)
            for participant in record.participants:
                self._check_participant(record, participant)

        for node in self._launched:
            for violation in find_token_mismatches(node, records, self._fragments):
                self.report_violation(violation)
            if node.has_left and node.ends_at is None:  # a machine that is taken away doesn't wait for the last commits
                reported = {event.round for _, event in node.events if isinstance(event, SnapshotRefused)}
                for violation in find_unreported_losses(node.process, self._snapshot_work, records, reported):
                    self.report_violation(violation)
                await self._check_final_parameters(node, records)

    async def commit_log_digest(self) -> str:
        """A digest of all committed records."""
        return digest("".join(digest(record.encode()) for record in await self._read_commit_log()))

    async def count_rounds(self) -> int:
        """Number of committed rounds."""
        return len(await self._read_commit_log())

    @property
    def _fragments(self) -> int:
        return self._settings.fragments

    async def _is_created(self) -> bool:
        """Return whether the run exists yet, which means that its manifest is in the store."""
        return await self._shared.get(MANIFEST) is not None

    async def _read_commit_log(self) -> list[RoundRecord]:
        """Return all commit records by round; none if the run doesn't exist yet."""
        return await read_commit_log(self._shared) if await self._is_created() else []

    async def _make_version_sources(self) -> list[VersionSource]:
        """Return a reader of the stored versions for each fragment; an empty list before the run was created.

        Until a node has left normally, the readers may use the initial model that every node has. After that, the store
        alone must be enough.
        """
        if not await self._is_created():
            return []
        manifest, _ = await read_manifest(self._shared)
        layouts = manifest_layouts(manifest)
        assert not isinstance(layouts, Rejected)
        base = None
        if manifest.base and self._initial_model is not None and not self._has_finished_node():
            initial = [np.empty(layout.size, np.float32) for layout in layouts]
            for layout, values in zip(layouts, initial, strict=True):
                self._initial_model.read(layout, values)
            base = BaseReader(self._shared, self._clock, manifest, list_held_parts(manifest, layouts, initial))
        return [VersionSource(self._shared, self._clock, manifest, layout, base) for layout in layouts]

    def _has_finished_node(self) -> bool:
        """Return whether any node has left the run normally, without being preempted."""
        return any(node.has_left and node.ends_at is None for node in self._launched)

    async def _check_payloads(self) -> None:
        """Check that the store can still provide the two latest versions of each fragment, and a job's kept models."""
        sources = await self._make_version_sources()
        async for violation in self._kept.find_violations(sources):
            self.report_violation(violation)

        # The payloads of each version of each fragment. The manifest names those of version 0.
        versions: list[list[tuple[Section, ...]]] = []
        if sources:
            versions = [[(section,)] for section in sources[0].manifest.parameters]
        for record in await self._read_commit_log():
            versions[record.round % self._fragments].append(record.sections)

        for source, sections in zip(sources, versions, strict=True):
            for version in range(max(len(sections) - 2, 0), len(sections)):
                # If the initial model is stored in parts, the manifest's sections have no objects of their own.
                stand_ins = source.manifest.parameters if source.manifest.base else ()
                keys = [section.key for section in sections[version] if section not in stand_ins]
                present = [await self._shared.get(key) is not None for key in keys]
                if not all(present) or isinstance(await load_parameters(source, version, sections[version]), Rejected):
                    self.report_violation(f"fragment {source.layout.fragment} misses a payload of its latest versions")

    async def _compare_nodes_with_store(self) -> None:
        """Check that each node that hasn't crashed holds the same bytes as the store for its latest commits.

        Each process is compared only once for each commit.
        """
        for source in await self._make_version_sources():
            for node in self._launched:
                fragments = fragments_of(node)
                if node.has_crashed or source.layout.fragment >= len(fragments):
                    continue
                commit = (node.incarnation, fragments[source.layout.fragment].latest.digest)
                if commit not in self._compared:
                    self._compared.add(commit)
                    async for difference in compare_with_store(node, source):
                        self.report_violation(difference)

    async def _check_size(self, cluster: SimulatedCluster, seconds: float) -> None:
        """Report objects that should have been deleted from the store after ``seconds`` without faults."""
        keys = [entry.key async for entry in self._shared.list("")]
        records = await self._read_commit_log()
        contents = StoreContents(
            ages={key: self._age(key, seconds) for key in keys},
            settings=self._settings.for_size(0),  # with the full_every that the run has chosen
            live_nodes=[node.name for node in cluster.live_nodes()],
            process_count=cluster.process_count,
            round_ages={record.round: self._age(commit_key(record.round, 0), seconds) for record in records},
            protected_rounds=self._count_protected_rounds(records),
        )
        for violation in find_excess_objects(contents):
            self.report_violation(violation)

    def _count_protected_rounds(self, records: Sequence[RoundRecord]) -> Counter[int]:
        """Count each fragment's rounds whose payloads had to be kept because a node was joining recently."""
        since = self._deletions.earliest_join(self._clock.now() - DELETION_RESUME_SECONDS)
        return Counter(
            record.round % self._fragments
            for record in records
            if self._write_times.get(commit_key(record.round, 0), 0.0) >= since
        )

    def _age(self, key: str, limit: float) -> float:
        """Return the seconds since an object was written, but at most ``limit``."""
        return min(self._clock.now() - self._write_times.get(key, 0.0), limit)

    def _check_budget(self, cluster: SimulatedCluster, seconds: float, rounds: int, traffic: Traffic) -> None:
        """Report a violation if the nodes sent more requests than a period without faults should need.

        Args:
            seconds: The length of the period.
            rounds: The number of commits in the period.
            traffic: The requests of all nodes in the period.
        """
        nodes = cluster.live_nodes()
        calm = CalmPeriod(
            seconds=seconds,
            heartbeat_period=min((node.timeouts.heartbeat_interval for node in nodes), default=1.0),
            nodes=len(nodes),
            rounds=rounds,
            fragments=self._fragments,
            lists_before_publishing=self._settings.follow not in (None, False),
            blocks_training=self._settings.overlap_steps is not None,
        )
        for violation in find_budget_overruns(traffic, compute_request_budget(calm)):
            self.report_violation(violation)

    def _check_participant(self, record: RoundRecord, participant: Participant) -> None:
        """Check that a merged snapshot was made by the named node for this round, and from the previous commit."""
        name = f"{participant.node}'s snapshot in round {record.round}"
        for snapshot in self._observed_snapshots.get(participant.snapshot, ())[:1]:
            if (snapshot.node, snapshot.round) != (participant.node, record.round):
                self.report_violation(f"{name} is {snapshot.node}'s of round {snapshot.round}")
            if snapshot.base != record.prev:
                self.report_violation(f"{name} was not trained from the previous version")

    def _check_schedule(self, record: RoundRecord) -> None:
        """Check that a commit schedules its fragment's next round neither too early nor too late.

        The round must be due at the first scheduled step after all steps that the aggregator knew of.
        """
        latest_step = max(record.step, record.newest_step)
        fragment = record.round % self._fragments
        first_due, last_due = (
            self._settings.choose_due_step(step, fragment, record.estimates)
            # The round may have ended a little early, and participants have trained further since they published.
            for step in (latest_step, latest_step + 2 * self._settings.sync_every)
        )
        if not self._settings.sync_every:  # the interval depends on timings that only the aggregator has
            first_due = latest_step + 1
            last_due = max(latest_step, record.reached_step) + LONGEST_INTERVAL * 9 // 8  # see choose_due_step
        if not first_due <= record.next_step <= last_due:
            self.report_violation(
                f"round {record.round}, committed at step {latest_step}, schedules the next round at {record.next_step}"
            )

    async def _check_final_parameters(self, node: SimulatedNode, records: Sequence[RoundRecord]) -> None:
        """Check that the model of a node that has left equals the commits that it loaded last, byte for byte."""
        assert node.learner is not None
        by_round = {record.round: record for record in records}
        for source, counters in zip(await self._make_version_sources(), node.learner.state.counters, strict=True):
            layout = source.layout
            record = by_round.get(counters.version * self._fragments + layout.fragment)
            if record is None:
                continue
            committed = await load_parameters(source, counters.version, record.sections)
            parameters = np.empty(layout.size, np.float32)
            node.model.read(layout, parameters)
            if not isinstance(committed, Rejected) and parameters.tobytes() != committed.tobytes():
                self.report_violation(f"{node.name} left with other parameters than those committed")


def _read_snapshot_record(body: bytes) -> str | None:
    """Return the JSON text that describes a snapshot, from its safetensors header; None if the bytes have none."""
    try:
        header = json.loads(body[8 : 8 + int.from_bytes(body[:8], "little")])
        text = header["__metadata__"]["gradientmail"]
    except (ValueError, KeyError, TypeError):
        return None
    return text if isinstance(text, str) else None
