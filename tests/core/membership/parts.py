"""Small real parts for tests of DiLoCo runs: a toy run, records, snapshots, and nodes on virtual time."""

import asyncio
import random
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Any, TypeVar

import numpy as np

from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.events import Event
from gradientmail_core.mailbox import MemoryMailbox
from gradientmail_core.mailbox.base import Mailbox
from gradientmail_core.membership.run import Host, Run
from gradientmail_core.membership.run_creation import create_run
from gradientmail_core.membership.run_lookup import FoundRun
from gradientmail_core.membership.run_view import RunView
from gradientmail_core.node.learner.messages import LearnerLink, LoadedCommit, Message, Snapshot
from gradientmail_core.node.ledger.latest_commit import LatestCommit, make_initial_commit
from gradientmail_core.node.rounds.commit_reader import load_latest_commits
from gradientmail_core.node.rounds.merge_queue import MergeQueue
from gradientmail_core.node.rounds.snapshots import encode_snapshot
from gradientmail_core.node.syncer.fragment import Fragment
from gradientmail_core.protocol.commit_log import CommittedRound, commit_round, read_round
from gradientmail_core.protocol.committed_payloads import put_section
from gradientmail_core.protocol.fragment_plan import encode_plan, encode_schema
from gradientmail_core.protocol.heartbeats_and_node_timeouts import Timeouts
from gradientmail_core.protocol.keys import HeartbeatKey, NodeState, SnapshotKey, blob_key
from gradientmail_core.protocol.records import Estimates, Manifest, Participant, RoundRecord, Section
from gradientmail_core.tensors.model import FlatArray
from gradientmail_core.utils.clock import SystemClock
from tests.simulator.node import SimulatedNode, ToyModel
from tests.simulator.store import NetworkConditions, SimulatedStore
from tests.simulator.virtual_time import VirtualClock, VirtualLoop

T = TypeVar("T")

SETTINGS = DiLoCo(sync_every=20, fragments=2, delta_codec="F32", commit_codec=None)
TIMEOUTS = Timeouts(lease=12.0)
INCARNATION = "0a" * 8


@dataclass(slots=True)
class Place:
    """A mailbox on virtual time, the nodes that share it, and their events."""

    loop: VirtualLoop
    mailbox: MemoryMailbox = field(default_factory=lambda: MemoryMailbox("run"))
    network: NetworkConditions = field(default_factory=NetworkConditions)
    log: list[tuple[str, Event]] = field(default_factory=list)
    nodes: list[SimulatedNode] = field(default_factory=list)
    seeds: int = 0
    timeouts: Timeouts = TIMEOUTS

    def host(self, node: str = "a", mailbox: Mailbox | None = None, *, rate: float = 1.0) -> Host:
        """Return a process with its own clock and its own random numbers."""
        self.seeds += 1
        return Host(
            node=node,
            incarnation=f"{self.seeds:016x}",
            mailbox=self.mailbox if mailbox is None else mailbox,
            clock=VirtualClock(self.loop, offset=1000.0 * self.seeds, rate=rate),
            random=random.Random(self.seeds),
            timeouts=self.timeouts,
            emit=lambda event: self.log.append((node, event)),
        )

    def launch(self, name: str, *, settings: DiLoCo = SETTINGS, steps: int = 100, **options: Any) -> SimulatedNode:
        """Start a simulated node: the real engine with a toy model."""
        self.seeds += 1
        clock = VirtualClock(self.loop)
        store = SimulatedStore(self.mailbox, clock, self.seeds, self.network)
        node = SimulatedNode(name, store, settings, clock, self.seeds, steps, timeouts=self.timeouts, **options)
        node.on_event = lambda event: self.log.append((name, event))
        self.nodes.append(node)
        return node.launch()

    def events(self, kind: type[T]) -> list[T]:
        """Return the events of one kind, of all nodes, in order."""
        return [event for _, event in self.log if isinstance(event, kind)]

    def listed(self, prefix: str = "") -> list[str]:
        """Return every key in the mailbox that starts with ``prefix``."""
        return [entry.key for entry in self.mailbox._list_entries(prefix, "")]


class Bench:
    """Fragment 0 of a run on one node. The test writes what the other nodes would."""

    def __init__(self, place: Place, host: Host, run: Run, commit: LoadedCommit) -> None:
        self.place, self.host, self.run, self.loaded = place, host, run, commit
        self.messages: list[Message] = []
        self.early_requests: list[bool] = []
        self.run_view = RunView(host)
        learner = LearnerLink(self.messages.append, lambda _, early: self.early_requests.append(early))
        self.fragment = Fragment(host, run, self.run_view, commit, learner, MergeQueue(run.layouts))
        self.state = self.fragment.state
        self.run_view.open_rounds.update(
            {fragment: run.fragment_count + fragment for fragment in range(run.fragment_count)}
        )
        self.others = {name: replace(host, node=name, incarnation=INCARNATION) for name in "abcdef"}

    @classmethod
    async def create(cls, place: Place, node: str = "a", settings: DiLoCo = SETTINGS, mailbox: Any = None) -> "Bench":
        """Return a bench for ``node`` in a new run, in which ``a`` aggregates the first rounds."""
        run = await create_test_run(place.host("a"), settings)
        host = place.host(node, mailbox)
        return cls(place, host, run, (await load_latest_commits(host, run, {}))[0])

    @property
    def latest(self) -> LatestCommit:
        """The latest commit that the node knows."""
        return self.state.latest

    @property
    def commits(self) -> list[LoadedCommit]:
        """The commits that the learner has received."""
        return [message for message in self.messages if isinstance(message, LoadedCommit)]

    def set_latest(self, latest: LatestCommit) -> None:
        """Continue from this commit, without its parameters."""
        self.state.start_next_round(latest, self.state.parameters, None, None)

    def see_heartbeats(self, *nodes: str, state: NodeState = "t", number: int = 0) -> None:
        """Let the node list a heartbeat of each of these nodes."""
        self.run_view.update_from_listing([HeartbeatKey(node, number, state, 0, INCARNATION) for node in nodes])

    def publish(self, delta: Any = 0.5, **changes: Any) -> str:
        """Publish a snapshot of this node, without an upload; return its digest."""
        snapshot = make_snapshot(self.run, self.latest, delta, **changes)
        own = encode_snapshot(self.host, self.run, snapshot, self.fragment.feedback.current)
        self.fragment.set_own_snapshot(own)
        return own.digest

    async def publish_as(self, node: str, delta: Any = 0.5, **changes: Any) -> None:
        """Upload another node's snapshot for the open round."""
        body = make_snapshot_body(self.run, self.latest, self.others[node], delta, **changes)
        await self.place.mailbox.put(SnapshotKey(self.state.round.number, node).path, body)

    async def commit_as(self, node: str, fill: float = 7.0, **changes: Any) -> LatestCommit:
        """Commit the open round as another node, with every parameter at ``fill``; return the new latest commit."""
        return await commit_next_round(self.others[node], self.run, self.latest, fill, **changes)

    async def read_record(self) -> RoundRecord | None:
        """Return the record of the open round, if it was committed."""
        found = await read_round(self.place.mailbox, self.run.id, self.state.round.number)
        return found.record if isinstance(found, CommittedRound) else None

    async def run_until_commit(self, versions: int = 1, within: float = 1000.0) -> LatestCommit:
        """Run the fragment's task until so many commits have reached the learner; return the last one."""
        expected = self.latest.version + versions
        task = asyncio.ensure_future(self.fragment.run())
        deadline = self.place.loop.time() + within
        while len(self.commits) < expected and not task.done():
            assert self.place.loop.time() < deadline, f"version {self.latest.version} after {within} s"
            await asyncio.sleep(0.01)
        await asyncio.sleep(0.01)
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        if not task.cancelled():
            await task
        return self.latest

    async def run_for(self, seconds: float) -> None:
        """Run the fragment's task for some time."""
        task = asyncio.ensure_future(self.fragment.run())
        await asyncio.sleep(seconds)
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


def make_host(node: str = "a") -> Host:
    """Return a process for functions that only need its name."""
    return Host(
        node, f"{1:016x}", MemoryMailbox("run"), SystemClock(), random.Random(1), TIMEOUTS, emit=lambda event: None
    )


def make_run(settings: DiLoCo = SETTINGS, model: ToyModel | None = None) -> Run:
    """Return a run that is in no mailbox."""
    model = model or ToyModel()
    settings = settings.for_model(model.schema)
    layouts = settings.partition.layouts(model.schema, settings.fragments)
    manifest = Manifest(
        run="5a" * 16,
        node="a",
        nonce="0f",
        schema=encode_schema(model.schema),
        plan=encode_plan(layouts),
        algorithm=settings.shared_settings(),
        create_guarantee="atomic",
        aggregators=("a",) * len(layouts),
        frozen_fingerprint=None,
        parameters=tuple(
            Section("parameters", blob_key(n, "a", "0" * 64), "0" * 64, "F32") for n in range(len(layouts))
        ),
    )
    return Run(manifest, "1" * 64, layouts, settings)


async def create_test_run(host: Host, settings: DiLoCo = SETTINGS, model: ToyModel | None = None) -> Run:
    """Create a run in the host's mailbox."""
    model = model or ToyModel()
    settings = settings.for_model(model.schema)
    layouts = settings.partition.layouts(model.schema, settings.fragments)
    parameters = []
    for layout in layouts:
        parameters.append(np.empty(layout.size, np.float32))
        model.read(layout, parameters[-1])
    found: FoundRun = await create_run(host, settings, model.schema, None, layouts, parameters)
    return Run(found.manifest, found.digest, found.layouts, settings)


def make_latest_commit(run: Run, fragment: int = 0, now: float = 0.0, **changes: Any) -> LatestCommit:
    """Return version 0 of a fragment."""
    return replace(make_initial_commit(run, fragment, now), **changes)


def make_next_record(latest: LatestCommit, run: Run, *, nodes: Sequence[str] = ("a",), **changes: Any) -> RoundRecord:
    """Return a record that commits the round after ``latest``, in which ``nodes`` took part."""
    sections = (Section("parameters", blob_key(latest.next_round, "a", "2" * 64), "2" * 64, "F32"),)
    weight = 1.0 / max(len(nodes), 1)
    record = RoundRecord(
        run=run.id,
        round=latest.next_round,
        node="a",
        nonce="0f",
        prev=latest.digest,
        step=latest.due_step,
        next_step=latest.due_step + run.settings.sync_every,
        newest_step=latest.due_step,
        aggregator=latest.next_aggregator,
        sections=sections,
        participants=tuple(Participant(node, INCARNATION, "3" * 64, 20, 160, weight) for node in nodes),
        refusals=(),
        estimates=Estimates(),
        cosine=None,
        merged_tokens=latest.merged_tokens + 160 * len(nodes),
    )
    return replace(record, **changes)


async def commit_next_round(host: Host, run: Run, latest: LatestCommit, fill: float, **changes: Any) -> LatestCommit:
    """Commit the round after ``latest`` with every parameter at ``fill``; return the new latest commit."""
    round, layout = latest.next_round, run.layouts[latest.fragment]
    values = np.full(layout.size, fill, np.float32)
    section = await put_section(host.mailbox, host.clock, "parameters", round, host.node, layout, values)
    participants_section = changes.pop("participants_section", None)
    sections = (section,) if participants_section is None else (section, participants_section)
    record = make_next_record(latest, run, **{"sections": sections, "node": host.node, **changes})
    return latest.advance(await commit_round(host.mailbox, host.clock, record), host.clock.now())


def make_snapshot(run: Run, latest: LatestCommit, delta: FlatArray | float = 0.5, **changes: Any) -> Snapshot:
    """Return a snapshot with this delta for the round after ``latest``."""
    layout = run.layouts[latest.fragment]
    base = np.zeros(layout.size, np.float32)
    fields: dict[str, Any] = {
        "fragment": latest.fragment, "version": latest.version, "record_digest": latest.digest, "base": base,
        "values": np.subtract(base, np.broadcast_to(np.float32(delta), base.shape)), "steps": 20, "tokens": 160,
        "local_step": latest.due_step, "step_seconds": 0.1, "early": False,
    }  # fmt: skip
    return Snapshot(**{**fields, **changes})


def make_snapshot_body(
    run: Run, latest: LatestCommit, host: Host, delta: FlatArray | float = 0.5, **changes: Any
) -> bytes:
    """Return a snapshot of ``host`` for the round after ``latest``, as the mailbox holds it."""
    return bytes(encode_snapshot(host, run, make_snapshot(run, latest, delta, **changes)).body)
