"""Simulates many nodes for hours and measures training time, merged tokens and traffic.

The production engine runs on virtual time. Its model is tiny, but its payloads count as many bytes as those of a model
of the given size.
"""

import asyncio
import contextlib
import gc
import math
import random
import re
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import fmean
from typing import TypeAlias

import numpy as np

from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.mailbox.base import Body
from gradientmail_core.mailbox.prices import OWN_STORE, Prices
from gradientmail_core.mailbox.retries_and_timeouts import RetryPolicy
from gradientmail_core.protocol.heartbeats_and_node_timeouts import Timeouts
from gradientmail_core.protocol.keys import BASE, MANIFEST, parse_blob_round, parse_commit_round
from gradientmail_core.protocol.records import RoundRecord
from gradientmail_core.protocol.saved_state import SavedState
from gradientmail_core.protocol.upload_compression import PayloadUploader
from tests.simulator.cluster import SimulatedCluster
from tests.simulator.node import SimulatedNode, ToyModel
from tests.simulator.scenario import Fault, Kill
from tests.simulator.store import NetworkConditions, SharedStore, SimulatedStore, Traffic
from tests.simulator.stored_run import read_commit_log
from tests.simulator.virtual_time import VirtualClock, VirtualLoop, run_virtually

DEADLINE_SECONDS = 30.0  # for a request
POLL_SECONDS = 0.5
CLOCK_OFFSET_SECONDS = 1e4  # between the clocks of two nodes with consecutive numbers
PROGRESS_REPORTS = 100
SCALED_ELEMENTS = 1024  # in each fragment of a tiny model that stands for a large one
WARMUP_CYCLES = 3  # merges of the whole model
DEFAULT_NETWORK = NetworkConditions(latency=0.03, ordered=True)
Schedule: TypeAlias = tuple[Fault, ...]


@dataclass(frozen=True, slots=True)
class Fleet:
    """Describes a simulation that measures performance: how many nodes train, for how long, and on which network.

    Attributes:
        seconds: The virtual time to simulate. With ``cycles``, it is only a limit.
        jitter: By how much the nodes' step times differ from ``step_seconds``, as a fraction of it.
        tokens: The tokens in each training step.
        lease: The seconds without a heartbeat after which a node counts as down.
        parameters: Payloads count as many bytes as those of a model of this size; 0 for the tiny model's own sizes.
        cycles: If not 0, the steady state is measured over this many merges of the whole model, after a warm-up. The
            initial parameters then take no time to load.
        stride: How many steps are simulated at once.
        prices: The prices at which the nodes spend their budget.
        slowdown: Multiplies the processor time of merging, in simulations in which merging takes time.
        copy_share: The share of a full copy of the model that remains after compression, in the same simulations.
        has_frozen_base: Whether a job trains only adapters, which bear more nodes.
    """

    nodes: int
    settings: DiLoCo
    seconds: float
    step_seconds: float = 1.0
    jitter: float = 0.0
    tokens: int = 1024
    network: NetworkConditions = DEFAULT_NETWORK
    lease: float = 30.0
    parameters: int = 0
    cycles: int = 0
    stride: int = 1
    prices: Prices = OWN_STORE
    faults: Schedule = ()
    seed: int = 0
    trains_on_cpu: bool = False
    slowdown: float = 1.0
    copy_share: float = 1.0
    has_frozen_base: bool = False


@dataclass(frozen=True, slots=True)
class FleetResult:
    """The measurements of a simulated fleet, from when its nodes began to train or from the end of the warm-up.

    Attributes:
        seconds: The measured virtual time.
        trained_seconds: The time in training steps, summed over all nodes.
        stalled_seconds: The time in which training waited, summed over all nodes.
        tokens_trained: The tokens of all nodes.
        tokens_merged: The tokens that have reached the merged model.
        tokens_lost: The tokens that were dropped, or trained by a node that crashed before they were merged.
        rounds: The number of commits that merged at least one node.
        due_rounds: The number of rounds that were due by the run's schedule.
        participants: The mean number of nodes in a commit.
        repeated_steps: The most steps that a replacement of a preempted node had to train again; None if a replacement
            found nothing to continue from.
        failed: The number of processes that ended with an exception.
        traffic: The requests and bytes of all nodes.
    """

    fleet: Fleet
    seconds: float
    trained_seconds: float
    stalled_seconds: float
    tokens_trained: int
    tokens_merged: float
    tokens_lost: float
    rounds: int
    due_rounds: int
    participants: float
    repeated_steps: int | None
    failed: int
    traffic: Traffic

    @property
    def goodput(self) -> float:
        """The share of all nodes' time that they spent training. Time in which a node was down counts as lost."""
        return self.trained_seconds / (self.fleet.nodes * self.seconds)

    @property
    def utilization(self) -> float:
        """Share of the live nodes' time in which they didn't wait for commits."""
        return self.trained_seconds / max(self.trained_seconds + self.stalled_seconds, 1e-9)

    @property
    def merged_share(self) -> float:
        """The share of the tokens that were merged instead of lost. Tokens that still await their merge don't count."""
        return self.tokens_merged / max(self.tokens_merged + self.tokens_lost, 1)

    @property
    def interval(self) -> float:
        """Mean number of steps that a node trained between two merges of a fragment."""
        steps = self.trained_seconds / self.fleet.nodes / self.fleet.step_seconds
        return steps * self.fleet.settings.fragments / max(self.rounds, 1)


def draw_crashes(nodes: int, seconds: float, up: float, down: float, seed: int) -> Schedule:
    """Draw random crashes and restarts for ``seconds`` of simulated time, and return them sorted by time.

    Args:
        up: The mean seconds for which a node runs before it crashes.
        down: The seconds from a crash to the restart.
    """
    rng = random.Random(f"failures {seed}")
    faults: list[Fault] = []
    for node in range(nodes):
        at = rng.expovariate(1 / up)
        while at < seconds:
            faults.append(Kill(at, node, down))
            at += down + rng.expovariate(1 / up)
    return tuple(sorted(faults, key=lambda fault: fault.at))


def run_fleet(fleet: Fleet, progress: Callable[[float], None] = lambda share: None) -> FleetResult:
    """Simulate a fleet of nodes on virtual time, and return its measurements.

    Args:
        progress: Called a hundred times with the share of the time that has passed, unless the fleet has ``cycles``.
    """
    with _without_garbage_collector():
        return run_virtually(lambda loop: FleetRun(loop, fleet, progress).run())


@contextlib.contextmanager
def _without_garbage_collector() -> Iterator[None]:
    """Disable Python's cyclic garbage collector, which takes much time with many nodes and finds almost nothing."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


@dataclass(frozen=True, slots=True)
class _Totals:
    """Counters summed over all processes since the simulation began. ``step`` is the highest step of the run."""

    traffic: Traffic
    trained_seconds: float = 0.0
    stalled_seconds: float = 0.0
    tokens_trained: int = 0
    tokens_merged: float = 0.0
    tokens_lost: float = 0.0
    step: int = 0


class FleetRun(SimulatedCluster):
    """Simulates a :class:`Fleet`: starts its nodes, injects its faults, and measures time, tokens and traffic.

    Create it on a virtual loop, and await :meth:`run` once. ``progress`` is called as in :func:`run_fleet`.
    """

    def __init__(self, loop: VirtualLoop, fleet: Fleet, progress: Callable[[float], None] = lambda share: None) -> None:
        # Formats depend on the size of the real model.
        fleet = replace(fleet, settings=fleet.settings.for_size(fleet.parameters))
        super().__init__(loop, SharedStore("fleet", self._note_commit), fleet.settings.fragments)
        self._fleet = fleet
        self._progress = progress
        self._random = random.Random(f"fleet {fleet.seed}")
        self._step_seconds = [self._draw_step_seconds() for _ in range(fleet.nodes)]
        self._launched: list[SimulatedNode] = []
        self._committed: set[int] = set()
        self._has_new_commit = asyncio.Event()

    async def run(self) -> FleetResult:
        """Start all nodes, measure them while the faults happen, kill them, and return the measurements."""
        for number in range(self._fleet.nodes):
            self.launch(number)
        began = await self._wait_until_training()
        if self._fleet.cycles:
            await self.wait_for_cycles(WARMUP_CYCLES)
            began = self.loop.time()
        result = await self.measure(began)
        for node in self.live_nodes():
            await node.kill()
        return result

    async def measure(self, began: float) -> FleetResult:
        """Let the running nodes train for the fleet's ``seconds`` or ``cycles`` with its faults, and measure them.

        Args:
            began: The virtual time from which the result's ``seconds`` count.
        """
        earlier_merges = await self._read_merges() if self._fleet.cycles else []
        before = self._count_totals(earlier_merges) if self._fleet.cycles else _Totals(self.traffic)

        injections = [asyncio.ensure_future(self.inject_fault(fault)) for fault in self._fleet.faults]
        if self._fleet.cycles:
            await self.wait_for_cycles(self._fleet.cycles)
        else:
            for part in range(PROGRESS_REPORTS):
                await asyncio.sleep(self._fleet.seconds / PROGRESS_REPORTS)
                self._progress((part + 1) / PROGRESS_REPORTS)
        for injection in injections:
            injection.cancel()

        merges = await self._read_merges()
        earlier_rounds = {record.round for record in earlier_merges}
        after = self._count_totals(merges)
        participant_counts = [record.participant_count for record in merges if record.round not in earlier_rounds]
        return FleetResult(
            fleet=self._fleet,
            seconds=self.loop.time() - began,
            trained_seconds=after.trained_seconds - before.trained_seconds,
            stalled_seconds=after.stalled_seconds - before.stalled_seconds,
            tokens_trained=after.tokens_trained - before.tokens_trained,
            tokens_merged=after.tokens_merged - before.tokens_merged,
            tokens_lost=after.tokens_lost - before.tokens_lost,
            rounds=len(participant_counts),
            due_rounds=_count_due_rounds(self._fleet.settings, after.step - before.step, len(participant_counts)),
            participants=fmean(participant_counts or [0]),
            repeated_steps=self._find_repeated_steps(),
            failed=sum(node.failure is not None for node in self._launched),
            traffic=after.traffic - before.traffic,
        )

    async def wait_for_cycles(self, cycles: int) -> None:
        """Wait until the whole model was merged ``cycles`` more times, but no longer than the fleet's ``seconds``."""
        commits = len(self._committed) + cycles * self._fragments
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self._fleet.seconds):
                while len(self._committed) < commits:
                    self._has_new_commit.clear()
                    await self._has_new_commit.wait()

    def _note_commit(self, key: str, body: bytes) -> None:
        """If an object that was written to the store is a commit, count its round and wake :meth:`wait_for_cycles`."""
        if (round := parse_commit_round(key)) is not None:
            self._committed.add(round)
            self._has_new_commit.set()

    async def _wait_until_training(self) -> float:
        """Wait until every node trains or has failed, and return their mean start time on the loop's clock."""
        while any(node.started_at is None and node.failure is None for node in self._launched):
            await asyncio.sleep(POLL_SECONDS)
        return fmean(
            self.loop.time() if node.started_at is None else node.started_at - number * CLOCK_OFFSET_SECONDS
            for number, node in enumerate(self._launched)
        )

    def launch(self, number: int) -> None:
        """Start a new process of node ``number``, with its own clock, connection and model."""
        fleet = self._fleet
        self.process_count += 1
        seed = fleet.seed * 1_000_003 + self.process_count
        clock = self._make_clock(number)
        store = SimulatedStore(self.shared, clock, seed, fleet.network, self._simulated_bytes)
        self.set_connection(number, store)

        # Deadlines grow with the size of a body, which is tiny here. Real transfers meet theirs from 32 Mbit/s on.
        deadline = math.inf if fleet.parameters else DEADLINE_SECONDS
        scale = fleet.parameters / (self._fragments * SCALED_ELEMENTS) or 1.0
        bandwidth = fleet.network.bandwidth if fleet.parameters else None
        node = SimulatedNode(
            self.name_of(number),
            store,
            fleet.settings,
            clock,
            seed,
            steps=10**9,
            step_seconds=self._step_seconds[number],
            tokens=fleet.tokens,
            stride=fleet.stride,
            prices=fleet.prices,
            scale=scale,
            trains_on_cpu=fleet.trains_on_cpu,
            timeouts=Timeouts(lease=fleet.lease),
            model=self._make_model(),
            policy=RetryPolicy(deadline=deadline),
            records_events=False,
            expects_preemption=bool(fleet.faults),
            uploader=PayloadUploader(bandwidth, is_measured=True, simulated_size=self._simulated_bytes),
        )
        node = self._start(node)
        self.nodes[number] = node
        self._launched.append(node)

    def _make_clock(self, number: int) -> VirtualClock:
        """Return the clock for node ``number``. Each node's clock has another offset."""
        return VirtualClock(self.loop, offset=number * CLOCK_OFFSET_SECONDS)

    def _start(self, node: SimulatedNode) -> SimulatedNode:
        """Launch a prepared node and return it. Subclasses override this to change or replace the node first."""
        return node.launch()

    def _draw_step_seconds(self) -> float:
        """Draw one node's step time: the fleet's ``step_seconds``, varied by up to its ``jitter``."""
        return self._fleet.step_seconds * (1.0 + self._fleet.jitter * self._random.uniform(-1.0, 1.0))

    def _make_model(self) -> ToyModel:
        """Return a node's tiny model, which stands for a large one if the fleet has ``parameters``."""
        if not self._fleet.parameters:
            return ToyModel(tensors=max(self._fleet.settings.fragments, 4), elements=8)
        return ScaledModel(self._fleet.settings.fragments, SCALED_ELEMENTS, self._fleet.parameters)

    def _simulated_bytes(self, key: str, body: Body) -> int:
        """Return the number of bytes that an object counts for in transfers.

        Objects with tensors are scaled up to the real model's size, without their header. Other objects keep their
        size, and so do the initial parameters if the steady state is measured.
        """
        is_scaled = (
            key.startswith(("live/deltas/", "blobs/"))
            or _is_base_part(key)
            or re.fullmatch(r"handovers/[^/]+/\d+", key)
        )
        if not self._fleet.parameters or not is_scaled:
            return len(body)
        if self._fleet.cycles and (_is_base_part(key) or parse_blob_round(key) in range(self._fragments)):
            return len(body)
        header_bytes = 8 + int.from_bytes(body[:8], "little")  # safetensors begins with the length of its header
        data_bytes = len(body) - header_bytes
        return data_bytes * self._fleet.parameters // (self._fleet.settings.fragments * SCALED_ELEMENTS)

    def _find_repeated_steps(self) -> int | None:
        """Return the most steps that any replacement of a preempted node had to train again.

        Returns None if a replacement found no saved state to continue from.
        """
        nodes = {node.name: node for node in self._launched}
        repeated = [0]
        for node in self._launched:
            if self.is_replacement(node.name) and node.learner is not None:
                if node.handover is None:
                    return None
                start = node.data_position - node.learner.state.local_step
                repeated.append(nodes[node.handover.node].data_position - start)
        return max(repeated)

    async def _read_merges(self) -> list[RoundRecord]:
        """Return the run's commits by round, without the rounds in which nothing was merged."""
        records = await read_commit_log(self.shared) if await self.shared.get(MANIFEST) is not None else []
        return [record for record in records if not record.is_void]

    def _count_totals(self, merges: Sequence[RoundRecord]) -> _Totals:
        """Sum up the times, tokens and traffic of all processes so far, given the commits in ``merges``."""
        learners = [node.learner.state for node in self._launched if node.learner is not None]
        by_process = count_merged_tokens(merges)
        by_fragment = {record.round % self._fragments: record.merged_tokens for record in merges}
        return _Totals(
            trained_seconds=sum(node.trained_seconds for node in self._launched),
            stalled_seconds=sum(node.stall_seconds for node in self._launched),
            tokens_trained=sum(state.tokens for state in learners),
            tokens_merged=sum(by_fragment.values()) / self._fragments,
            tokens_lost=sum(count_lost_tokens(node, by_process) for node in self._launched),
            step=max((state.global_step for state in learners), default=0),
            traffic=self.traffic,
        )


def _is_base_part(key: str) -> bool:
    """Return whether the key names a file with a part of the run's initial parameters."""
    return key.startswith(BASE) and key.endswith(".safetensors")


class ScaledModel(ToyModel):
    """A tiny model that stands for a large one in simulations of traffic. Its steps take no time to compute.

    Its payloads have the proportions of the large model's. It also reports the state of an optimizer that keeps two
    fp32 values for each of the large model's ``parameters``, as Adam does.
    """

    def __init__(self, tensors: int, elements: int, parameters: int) -> None:
        super().__init__(tensors, elements)
        self.spread()
        self._state_bytes = 8 * parameters // tensors

    def optimizer_bytes(self) -> Mapping[str, int]:
        """Return the bytes that the large model's optimizer state would have for each tensor, by name."""
        return dict.fromkeys(self.values, self._state_bytes)

    def read_optimizer(self, names: Collection[str]) -> SavedState:
        """Return a dummy optimizer state for the named tensors: zeros, in the proportions of Adam's state."""
        return SavedState({name: np.zeros(2 * SCALED_ELEMENTS, np.float32) for name in names}, {"optimizer": "Adam"})

    def write_optimizer(self, state: SavedState) -> bool:
        """Pretend to load an optimizer's state: ignore it, and return True for success."""
        return True

    def train(self, noise: np.random.Generator) -> None:
        """Imitate a training step by lowering all parameters by a small constant."""
        self._flat -= 1e-3


def count_merged_tokens(records: Sequence[RoundRecord]) -> Counter[str]:
    """Return how many tokens of each process were merged, by incarnation (process ID), summed over the fragments."""
    tokens = Counter[str]()
    for record in records:
        tokens.update({participant.incarnation: participant.tokens for participant in record.participants})
    return tokens


def count_lost_tokens(node: SimulatedNode, merged: Mapping[str, int]) -> float:
    """Return how many tokens of a process will never be merged, as a mean over the model's fragments.

    A process that has ended has lost all its unmerged tokens. A running one has only lost those that it dropped.

    Args:
        merged: The result of :func:`count_merged_tokens`.
    """
    if node.learner is None:
        return 0.0
    fragments = node.learner.fragment_tokens
    if node.task is not None and node.task.done():
        return node.learner.state.tokens - merged[node.incarnation] / len(fragments)
    return fmean(tokens.dropped_tokens for tokens in fragments)


def _count_due_rounds(settings: DiLoCo, steps: int, merged: int) -> int:
    """Return how many rounds (merges of a fragment) the schedule calls for within ``steps`` steps.

    Args:
        merged: The number of rounds that took place. It is returned if the run has no fixed ``sync_every``.
    """
    return max(steps * settings.fragments // settings.sync_every - 1, 0) if settings.sync_every else merged
