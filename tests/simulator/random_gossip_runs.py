"""Runs random gossip scenarios with faults and checks their invariants.

Nodes run the production engine on virtual time. First they join and faults happen; then the faults stop and the run
must recover. These invariants are checked:

1. Without faults, every node finishes rounds, and at the end every node leaves.
2. No node fails. No node waits for Mix2 (the averaging at the end of a round) longer than the timeout, and without
   Mix2 no node waits at all.
3. The run converges: all nodes minimize the same function and end near its minimum.
4. The two latest means of every fragment can be read at all times.
5. The number of stored objects is limited.
"""

import asyncio
import hashlib
import random
from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal, TypeAlias, assert_never

import numpy as np

from gradientmail_core.algorithms.gossip import FactoredGossip
from gradientmail_core.algorithms.gossip_partners import All, Mix, Nothing, Pair, Peers
from gradientmail_core.algorithms.outer_optimizers import Nesterov
from gradientmail_core.events import Event, GossipRoundFinished
from gradientmail_core.modes.gossip.garbage_collection import find_kept_means
from gradientmail_core.modes.gossip.roster import ROUNDS_PER_GLOBAL_MEAN, GossipListing
from gradientmail_core.protocol.gossip_records import GOSSIP, MeanKey, RosterKey, ShareKey, parse_gossip_key, parse_mean
from gradientmail_core.protocol.heartbeats_and_node_timeouts import Timeouts
from gradientmail_core.protocol.keys import MANIFEST
from gradientmail_core.protocol.records import Manifest, parse_manifest
from gradientmail_core.protocol.strict_json import Rejected
from tests.simulator.cluster import Cluster
from tests.simulator.gossip_node import NoisyQuadratic, SimulatedGossipNode
from tests.simulator.random_runs import RunResult
from tests.simulator.store import NetworkConditions, SharedStore, SimulatedStore
from tests.simulator.virtual_time import Deadlock, VirtualClock, VirtualLoop, run_virtually

LEASE_SECONDS = 6.0
FAULT_SECONDS = 40.0
RECOVERY_SECONDS = 40.0
CHECK_INTERVAL_SECONDS = 2.0
DEADLINE_SECONDS = 3600.0
WAIT_SLACK_SECONDS = 2.0
MAX_DISTANCE_FROM_MINIMUM = 0.5
ROUNDS_KEPT = 6

FaultKind: TypeAlias = Literal["kill", "freeze", "partition", "outage", "hang", "garbage"]


@dataclass(frozen=True, slots=True)
class Fault:
    """A fault in a gossip scenario, which hits node number ``node`` at time ``at`` and lasts for ``seconds``.

    A killed node restarts after ``seconds``, or never if that is None.
    """

    kind: FaultKind
    at: float
    node: int
    seconds: float | None


@dataclass(frozen=True, slots=True)
class Scenario:
    """Everything that determines a simulated gossip run. All tuples except ``faults`` hold one value per node."""

    seed: int
    settings: FactoredGossip
    step_seconds: tuple[float, ...]
    join_times: tuple[float, ...]
    clock_rates: tuple[float, ...]
    network: NetworkConditions
    faults: tuple[Fault, ...]


def draw_scenario(seed: int) -> Scenario:
    """Draw the settings, network and faults for a gossip run of one to six nodes. A seed always gives the same ones."""
    rng = random.Random(seed)
    nodes = rng.randint(1, 6)
    severity = rng.random()
    return Scenario(
        seed=seed,
        settings=_draw_settings(rng),
        step_seconds=tuple(rng.choice((0.1, 0.1, 0.15, 0.4)) for _ in range(nodes)),
        join_times=tuple(0.0 if node == 0 else rng.choice((0.0, 0.0, rng.uniform(0, 30))) for node in range(nodes)),
        clock_rates=tuple(rng.uniform(0.97, 1.03) for _ in range(nodes)),
        network=NetworkConditions(
            latency=rng.choice((0.005, 0.05, 0.2)),
            bandwidth=rng.choice((1e4, 1e6, 1e8)),
            request_lost=severity * rng.choice((0.0, 0.02, 0.1)),
            response_lost=severity * rng.choice((0.0, 0.02, 0.1)),
            write_delayed=severity * rng.choice((0.0, 0.02, 0.05)),
            listing_stale=rng.choice((0.0, 0.1, 0.3)),
        ),
        faults=tuple(sorted((_draw_fault(rng, nodes) for _ in range(rng.randint(0, 14))), key=lambda fault: fault.at)),
    )


def _draw_settings(rng: random.Random) -> FactoredGossip:
    """Draw gossip settings: with which peers nodes average, how often, and in which number formats."""
    mix1: Mix = rng.choice((All(), All(), All(), Pair(), Peers(2)))
    mix2: Mix = rng.choice((Nothing(), Nothing(), Pair(), Pair(), Peers(2), All()))
    return FactoredGossip(
        sync_every=rng.choice((8, 12, 20)),
        fragments=rng.randint(1, 4),
        mix1=mix1,
        mix2=mix2,
        mix2_on=rng.choice(((), ("@blocks:2",))),
        outer=Nesterov(lr=0.7, momentum=rng.choice((0.0, 0.5, 0.9))),
        timeout=rng.choice((0.5, 2.0, 6.0)),
        mixes_per_round=rng.choice((1, 1, 2)),
        follow=rng.random() < 0.8,
        delta_codec=rng.choice(("F32", "BF16", "F8_E4M3", "INT4")),
        mean_codec=rng.choice(("F32", "BF16")),
    )


def _draw_fault(rng: random.Random, nodes: int) -> Fault:
    """Draw a fault with a random type, time and duration, for one of the ``nodes``."""
    kind: FaultKind = rng.choice(
        ("kill", "kill", "freeze", "freeze", "partition", "outage", "hang", "garbage", "garbage")
    )
    seconds = rng.choice((None, 0.5, 5.0)) if kind == "kill" else rng.choice((1.0, 4.0, 10.0, 20.0))
    return Fault(kind, rng.uniform(1, FAULT_SECONDS), rng.randrange(nodes), seconds)


def run_scenario(scenario: Scenario) -> RunResult:
    """Simulate a gossip scenario and return its result. A deadlock is returned as a violation."""
    try:
        return run_virtually(lambda loop: RandomGossipRun(loop, scenario).run())
    except Deadlock as deadlock:
        return RunResult(scenario.seed, (f"deadlock: {deadlock}",), 0, 0.0)


def trace_scenario(scenario: Scenario, print_line: Callable[[str], None]) -> RunResult:
    """Simulate a gossip scenario and return its result, printing the scenario and every event of every node."""
    print_line(str(scenario))
    return run_virtually(lambda loop: RandomGossipRun(loop, scenario, print_line).run())


class RandomGossipRun(Cluster[SimulatedGossipNode]):
    """Simulates one gossip scenario: starts its nodes, injects its faults and checks the invariants.

    Create it on a virtual loop, and await :meth:`run` once. ``print_line`` is called with a line for every event.
    """

    def __init__(
        self, loop: VirtualLoop, scenario: Scenario, print_line: Callable[[str], None] = lambda line: None
    ) -> None:
        super().__init__(loop, SharedStore("gossip"))
        self._scenario = scenario
        self._print_line = print_line
        self._random = random.Random(scenario.seed + 1)
        self._violations: list[str] = []

    async def run(self) -> RunResult:
        """Start nodes and inject faults, wait for the run to recover, stop all nodes and check the result."""
        tasks = [asyncio.ensure_future(self._join(node, at)) for node, at in enumerate(self._scenario.join_times)]
        tasks += [asyncio.ensure_future(self._inject_fault(fault)) for fault in self._scenario.faults]
        checks = asyncio.ensure_future(self._check_periodically())
        await asyncio.gather(*tasks)
        await asyncio.sleep(max(FAULT_SECONDS - self.loop.time(), 0.0))

        self._end_faults(self._scenario.network)
        await self._check_recovery()
        await self._shut_down()
        checks.cancel()

        await self._check_means()
        return RunResult(
            seed=self._scenario.seed,
            violations=tuple(self._violations),
            rounds=self._latest_round(),
            seconds=self.loop.time(),
            digest=self._parameter_digest(),
        )

    def _parameter_digest(self) -> str:
        """A digest of all nodes' parameters."""
        digest = hashlib.sha256()
        for _, node in sorted(self.nodes.items()):
            assert isinstance(node.model, NoisyQuadratic)
            digest.update(node.model.flatten().tobytes())
        return digest.hexdigest()

    def _latest_round(self) -> int:
        """Return the highest round that any node has reached; 0 if none has joined."""
        return max((node.learner.state.round for node in self.nodes.values() if node.learner is not None), default=0)

    def _report_violation(self, violation: str) -> None:
        """Add a violation, unless it was already reported."""
        if violation not in self._violations:
            self._violations.append(violation)

    def launch(self, number: int) -> None:
        """Start a new process of node ``number``, with its own clock and connection."""
        self.process_count += 1
        seed = self._scenario.seed * 1000 + self.process_count
        clock = VirtualClock(self.loop, offset=number * 1e5, rate=self._scenario.clock_rates[number])
        store = SimulatedStore(self.shared, clock, seed, self._scenario.network)
        if self._faults_ended:
            store.network = store.network.without_faults()
        self.set_connection(number, store)

        node = SimulatedGossipNode(
            f"node-{number}",
            store,
            self._scenario.settings,
            clock,
            seed,
            steps=10**9,
            step_seconds=self._scenario.step_seconds[number],
            timeouts=Timeouts(lease=LEASE_SECONDS, progress=15.0),
            model=NoisyQuadratic(elements=8, sigma=0.05),
        )
        node.on_event = lambda event: self._on_event(node, event)
        self.nodes[number] = node.launch()

    def _on_event(self, node: SimulatedGossipNode, event: Event) -> None:
        """Print a node's event. After the faults have ended, report a round in which the node waited too long."""
        self._print_line(f"{self.loop.time():8.2f} {node.name} {event}")
        max_wait_seconds = 2 * self._scenario.settings.timeout + WAIT_SLACK_SECONDS
        if isinstance(event, GossipRoundFinished) and self._faults_ended and event.wait_seconds > max_wait_seconds:
            self._report_violation(f"{node.name} waited {event.wait_seconds:.1f} s for gradients")

    async def _inject_fault(self, fault: Fault) -> None:
        """Wait for ``fault.at`` seconds, cause the fault, and end it after its duration."""
        await asyncio.sleep(fault.at)
        seconds = 0.0 if fault.seconds is None else fault.seconds
        match fault.kind:
            case "kill":
                await self._kill(fault.node, fault.seconds)
            case "freeze":
                await self._freeze(fault.node, seconds)
            case "partition":
                await self._outage([fault.node] if fault.node in self.stores else [], seconds)
            case "outage":
                await self._outage(list(self.stores), seconds)
            case "hang":
                await self._hang_trainer(fault.node, seconds)
            case "garbage":
                await self._write_garbage()
            case _:
                assert_never(fault.kind)

    async def _write_garbage(self) -> None:
        """Write garbage to a key of the current round, a later one or one far ahead."""
        round = self._latest_round() + self._random.choice((0, 1, 2, 500))
        key = self._random.choice(
            (
                RosterKey(round),
                MeanKey(round, 0),
                MeanKey(round, 0, full=True),
                ShareKey(round, "start", 0, "node-0"),
                ShareKey(round, "grad", 0, "node-1"),
                ShareKey(round, "mix2", 0, "node-0"),
            )
        )
        await self.shared.create(key.path, b"not a record")

    async def _check_recovery(self) -> None:
        """Let the run continue without faults for a while, and report the nodes that haven't recovered.

        Each running node must finish a round in the second half of that time, be near the minimum, and never have
        waited unless its settings block. The store must not hold too many objects.
        """
        await asyncio.sleep(RECOVERY_SECONDS / 2)
        rounds = {node.name: _count_rounds(node) for node in self.live_nodes()}
        await asyncio.sleep(RECOVERY_SECONDS / 2)
        for node in self.live_nodes():
            if _count_rounds(node) <= rounds.get(node.name, 0):
                self._report_violation(f"{node.name} finished no round in {RECOVERY_SECONDS / 2:.0f} s without faults")
            if not self._scenario.settings.is_blocking and node.stall_seconds > 0:
                self._report_violation(f"{node.name} waited although its settings never block")
            assert isinstance(node.model, NoisyQuadratic)
            distance = float(np.abs(node.model.flatten() - node.model.minimum).max())
            if not distance < MAX_DISTANCE_FROM_MINIMUM:  # also true for NaN
                self._report_violation(f"{node.name} is {distance:.2f} away from the minimum")
        await self._check_size()

    async def _shut_down(self) -> None:
        """Tell all running nodes to stop training, wait for them to leave, and report any that hang or fail."""
        for node in self.live_nodes():
            node.steps = 0
        tasks = [node.task for node in self.live_nodes() if node.task is not None]
        done, pending = await asyncio.wait(tasks, timeout=DEADLINE_SECONDS)
        for task in pending:
            self._report_violation("a node did not leave")
            task.cancel()
        for node in self.nodes.values():
            if node.task in done and node.failure is not None:
                self._report_violation(f"{node.name} failed: {node.failure!r}")

    async def _check_periodically(self) -> None:
        """Check every few seconds, until cancelled, that the latest averaged models are still in the store."""
        while True:
            await asyncio.sleep(CHECK_INTERVAL_SECONDS)
            await self._check_means()

    async def _check_means(self) -> None:
        """Check that the store has the initial parameters, and the two latest averages of each fragment."""
        body = await self.shared.get(MANIFEST)
        if body is None:
            return
        manifest = parse_manifest(body)
        assert isinstance(manifest, Manifest), manifest

        parsed_keys = map(parse_gossip_key, await self._list_keys(GOSSIP))
        keys = tuple(key for key in parsed_keys if key is not None)
        for key in find_kept_means(GossipListing(keys), len(manifest.plan)):
            record = parse_mean(await self.shared.get(key.path) or b"", manifest.run, key)
            if isinstance(record, Rejected):
                continue
            if await self.shared.get(record.payload.key) is None:
                self._report_violation(f"fragment {key.fragment} misses a payload of its two latest means")

        for section in manifest.parameters:
            if await self.shared.get(section.key) is None:
                self._report_violation("the initial parameters are missing")

    async def _check_size(self) -> None:
        """Report a violation if the store holds more gossip objects or payloads than the last few rounds need."""
        settings = self._scenario.settings
        nodes = len(self._scenario.step_seconds)
        gossip = await self._list_keys(GOSSIP)
        per_round = 2 + settings.fragments * (2 + (2 * settings.mixes_per_round + 1) * nodes)
        if len(gossip) > ROUNDS_KEPT * per_round + 16:
            self._report_violation(f"there are {len(gossip)} objects below {GOSSIP}, but only {per_round} per round")

        payloads = await self._list_keys("blobs/")
        rounds_kept = ROUNDS_PER_GLOBAL_MEAN + ROUNDS_KEPT
        if len(payloads) > settings.fragments * (1 + 4 * (2 + rounds_kept)):
            self._report_violation(f"there are {len(payloads)} payloads")

    async def _list_keys(self, prefix: str) -> list[str]:
        return [entry.key async for entry in self.shared.list(prefix)]


def _count_rounds(node: SimulatedGossipNode) -> int:
    """Return how many gossip rounds this process has finished."""
    return sum(isinstance(event, GossipRoundFinished) for _, event in node.events)
