"""A cluster of simulated nodes with a shared store, into which faults can be injected."""

import asyncio
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Coroutine
from typing import Generic, TypeVar, assert_never

from gradientmail_core.protocol.keys import CommitHintKey, SnapshotKey, commit_key, creation_key, parse_live_key
from tests.simulator.node import SimulatedNode, SimulatedProcess
from tests.simulator.scenario import (
    Fault,
    Freeze,
    HangTrainer,
    Kill,
    KillDuringCommit,
    Outage,
    Partition,
    PoisonModel,
    Preempt,
    SlowTrainer,
    WriteGarbage,
)
from tests.simulator.store import NetworkConditions, SharedStore, SimulatedStore, Traffic
from tests.simulator.virtual_time import VirtualLoop

N = TypeVar("N", bound=SimulatedProcess)


class Cluster(ABC, Generic[N]):
    """Base class of simulations: holds the nodes of one run, and has the means to kill, suspend or disconnect them.

    Subclasses implement :meth:`launch`, and decide which faults happen when.

    Attributes:
        shared: The store itself, without latency or faults.
        stores: Each node's current connection to the store, by node number.
        nodes: Each node's latest process, by node number.
        process_count: The number of processes started so far, including those that have ended.
        traffics: The traffic counters of all these processes.
    """

    def __init__(self, loop: VirtualLoop, shared: SharedStore) -> None:
        self.loop = loop
        self.shared = shared
        self.stores: dict[int, SimulatedStore] = {}
        self.nodes: dict[int, N] = {}
        self.process_count = 0
        self.traffics: list[Traffic] = []
        self._faults_ended = False

    @abstractmethod
    def launch(self, number: int) -> None:
        """Start node ``number``, for the first time or after a crash."""

    def set_connection(self, number: int, store: SimulatedStore) -> None:
        """Register the connection of a new process of node ``number``. It starts offline if the previous one is."""
        store.is_online = number not in self.stores or self.stores[number].is_online
        self.stores[number] = store
        self.traffics.append(store.traffic)

    @property
    def traffic(self) -> Traffic:
        """Traffic of all processes so far."""
        return sum(self.traffics, Traffic())

    def live_nodes(self) -> list[N]:
        """Nodes whose process is running."""
        return [node for node in self.nodes.values() if node.task is not None and not node.task.done()]

    async def _outage(self, numbers: list[int], seconds: float) -> None:
        """Disconnect the nodes with these numbers from the store, and reconnect them after ``seconds``."""
        for number in numbers:
            self.stores[number].is_online = False
        await asyncio.sleep(seconds)
        for number in numbers:
            self.stores[number].is_online = True

    async def _kill(self, number: int, down: float | None) -> None:
        """Kill node ``number`` if it was started, and restart it ``down`` seconds later, or never if that is None."""
        if number not in self.nodes:
            return
        await self.nodes[number].kill()
        if down is not None:
            await asyncio.sleep(down)
            task = self.nodes[number].task
            if task is None or task.done():  # another fault may have restarted the node meanwhile
                self.launch(number)

    async def _freeze(self, number: int, seconds: float) -> None:
        """Suspend the whole process of node ``number`` for ``seconds``, if the node was started."""
        if number in self.nodes:
            clock = self.nodes[number].clock
            clock.freeze()
            await asyncio.sleep(seconds)
            clock.thaw()

    async def _hang_trainer(self, number: int, seconds: float) -> None:
        """Pause the training loop of node ``number`` for ``seconds``, if the node was started. Its engine continues."""
        if number in self.nodes:
            node = self.nodes[number]
            node.paused = True
            await asyncio.sleep(seconds)
            node.paused = False

    async def _join(self, number: int, at: float) -> None:
        """Wait for ``at`` seconds, and then start node ``number``."""
        await asyncio.sleep(at)
        self.launch(number)

    def _end_faults(self, network: NetworkConditions) -> None:
        """Reconnect and resume all nodes, and give them ``network`` without its faults. If none runs, start node 0."""
        self._faults_ended = True
        for store in self.stores.values():
            store.is_online = True
            store.on_next_commit = None
            store.network = network.without_faults()
        for node in self.nodes.values():
            node.clock.thaw()
            node.paused = False
        if not self.live_nodes():
            self.launch(0)


class SimulatedCluster(Cluster[SimulatedNode]):
    """A cluster of DiLoCo nodes, with all faults that a scenario can have."""

    def __init__(self, loop: VirtualLoop, shared: SharedStore, fragments: int) -> None:
        super().__init__(loop, shared)
        self._replacements = Counter[int]()
        self._fragments = fragments
        self._background_tasks: set[asyncio.Task[None]] = set()

    def name_of(self, number: int) -> str:
        """Return the node's name, such as ``node-2``. After preemptions, their count is appended: ``node-2-1``."""
        replacements = self._replacements[number]
        return f"node-{number}-{replacements}" if replacements else f"node-{number}"

    def is_replacement(self, name: str) -> bool:
        """Whether a node with this name replaces one whose machine was taken away."""
        return name.count("-") > 1

    async def inject_fault(self, fault: Fault) -> None:
        """Wait for ``fault.at`` seconds, cause the fault, and end it after its duration."""
        await asyncio.sleep(fault.at)
        match fault:
            case Outage(seconds=seconds):
                await self._outage(list(self.stores), seconds)
            case Partition(node=node, seconds=seconds):
                await self._outage([node] if node in self.stores else [], seconds)
            case WriteGarbage():
                await self._write_garbage(fault)
            case Kill(node=node, down=down):
                await self._kill(node, down)
            case Preempt():
                await self._preempt(fault)
            case KillDuringCommit(node=node, down=down):
                if node in self.stores:
                    self.stores[node].on_next_commit = lambda: self._run_in_background(self._kill(node, down))
            case Freeze(node=node, seconds=seconds):
                await self._freeze(node, seconds)
            case HangTrainer(node=node, seconds=seconds):
                await self._hang_trainer(node, seconds)
            case SlowTrainer(node=node, seconds=seconds, factor=factor):
                await self._slow_trainer(node, seconds, factor)
            case PoisonModel(node=node, value=value):
                if node in self.nodes and self.nodes[node].started_at is not None and not self.nodes[node].has_left:
                    self.nodes[node].model.poison(value)
            case _:
                assert_never(fault)

    async def _preempt(self, fault: Preempt) -> None:
        """Warn a node that its machine will be taken away, kill it when the warning ends, and start a replacement."""
        if fault.node in self.nodes:
            self.nodes[fault.node].notice_preemption(fault.warning)
            await asyncio.sleep(fault.warning)
            self._replacements[fault.node] += 1
            await self._kill(fault.node, fault.down)

    def _run_in_background(self, work: Coroutine[object, object, None]) -> None:
        """Start ``work`` as a task, and keep a reference to it until it is done."""
        task = asyncio.ensure_future(work)
        self._background_tasks.add(task)
        task.add_done_callback(self._background_tasks.discard)

    async def _slow_trainer(self, number: int, seconds: float, factor: float) -> None:
        """Make the steps of node ``number`` take ``factor`` times as long, for ``seconds``."""
        if number in self.nodes:
            node = self.nodes[number]
            node.step_seconds *= factor
            await asyncio.sleep(seconds)
            node.step_seconds /= factor

    async def _write_garbage(self, fault: WriteGarbage) -> None:
        """Create an unreadable object under the type of key that the fault names, or replay the latest snapshot."""
        if fault.kind == "replay":
            return await self._replay_snapshot()
        keys = {
            "snapshot": SnapshotKey(fault.round, "node-0").path,
            "commit": commit_key(fault.round, 0),
            "hint": CommitHintKey(0, fault.round).path,
            "heartbeat": "live/heartbeats/node-0/0000000001-t0-nothex",
            "unrelated": f"live/deltas/readme-{fault.round}.txt",
            "creation": creation_key(fault.round % 3),
        }
        await self.shared.create(keys[fault.kind], b"not a record")

    async def _replay_snapshot(self) -> None:
        """Copy the newest snapshot in the store to the key that its node would use for the fragment's next round."""
        keys = [parse_live_key(entry.key) async for entry in self.shared.list("live/deltas/")]
        snapshots = [key for key in keys if isinstance(key, SnapshotKey)]
        if snapshots:
            latest = max(snapshots, key=lambda key: (key.round, key.node))
            body = await self.shared.get(latest.path)
            copy = SnapshotKey(latest.round + self._fragments, latest.node)
            await self.shared.put(copy.path, body or b"")
