"""Runs random scenarios with faults and checks the protocol's invariants.

Nodes run the production engine on virtual time. First they join and faults happen
(:mod:`tests.simulator.scenario`); then the faults stop and the run must recover. The checks are listed in
:mod:`tests.simulator.invariants`.
"""

import asyncio
import random
from collections.abc import Callable
from dataclasses import dataclass, replace

from gradientmail_core.events import Event
from gradientmail_core.mailbox.retries_and_timeouts import RetryPolicy
from gradientmail_core.protocol.heartbeats_and_node_timeouts import Timeouts
from gradientmail_core.protocol.upload_compression import PayloadUploader
from tests.simulator.cluster import SimulatedCluster
from tests.simulator.computing import ComputingClock
from tests.simulator.invariants import InvariantChecker
from tests.simulator.node import SimulatedNode, ToyModel
from tests.simulator.scenario import FAULT_SECONDS, Scenario
from tests.simulator.store import NetworkConditions, SharedStore, SimulatedStore
from tests.simulator.virtual_time import Deadlock, VirtualClock, VirtualLoop, run_virtually

LEASE_SECONDS = 6.0
RECOVERY_SECONDS = 25.0
DEADLINE_SECONDS = 3600.0  # for the nodes to end
REQUEST_DEADLINE_SECONDS = 5.0
UPLOAD_SPEEDS = (1e6, 3e7, 1e9, 1e9)  # bytes per second


@dataclass(frozen=True, slots=True)
class RunResult:
    """The result of one simulated run.

    Attributes:
        violations: A message for each invariant that the run violated.
        rounds: The number of rounds (merges) that the run completed.
        seconds: The run's duration in virtual time.
        digest: A hash that identifies everything that was merged.
    """

    seed: int
    violations: tuple[str, ...]
    rounds: int
    seconds: float
    digest: str = ""


def run_scenario(scenario: Scenario, make_run: "Callable[[VirtualLoop], RandomRun] | None" = None) -> RunResult:
    """Simulate a scenario and return its result. Deadlocks and exceptions are returned as violations.

    Args:
        make_run: Creates the simulation on a given loop, in place of a plain :class:`RandomRun` of the scenario.
    """
    try:
        return run_virtually(lambda loop: (make_run(loop) if make_run else RandomRun(loop, scenario)).run())
    except Deadlock as deadlock:
        return RunResult(scenario.seed, (f"deadlock: {deadlock}",), 0, 0.0)
    except Exception as error:  # a defect of the engine or of a check
        return RunResult(scenario.seed, (f"the simulation failed: {error!r}",), 0, 0.0)


def trace_scenario(scenario: Scenario, print_line: Callable[[str], None]) -> RunResult:
    """Simulate a scenario and return its result, printing the scenario and every event of every node."""
    print_line(str(scenario))
    return run_virtually(lambda loop: RandomRun(loop, scenario, print_line).run())


class RandomRun(SimulatedCluster):
    """Simulates one DiLoCo scenario: starts its nodes, injects its faults and checks the protocol's invariants.

    Create it on a virtual loop, and await :meth:`run` once. ``print_line`` is called with a line for every event.
    """

    def __init__(
        self, loop: VirtualLoop, scenario: Scenario, print_line: Callable[[str], None] = lambda line: None
    ) -> None:
        self._invariants = InvariantChecker(scenario.settings, loop)
        super().__init__(
            loop,
            SharedStore("simulation", self._invariants.on_write, self._invariants.on_delete),
            scenario.settings.fragments,
        )
        self._invariants.set_store(self.shared)
        self._print_line = print_line
        self._scenario = scenario

    async def run(self) -> RunResult:
        """Start nodes and inject faults, wait for the run to recover, stop all nodes and check the result."""
        tasks = [asyncio.ensure_future(self._join(node, at)) for node, at in enumerate(self._scenario.join_times)]
        tasks += [asyncio.ensure_future(self.inject_fault(fault)) for fault in self._scenario.faults]
        self._checks = asyncio.ensure_future(self._invariants.check_periodically())
        await asyncio.gather(*tasks)
        await asyncio.sleep(max(FAULT_SECONDS - self.loop.time(), 0.0))

        self._end_faults(self._scenario.network)
        await self._finish()
        self._checks.cancel()

        await self._invariants.check_final_state()
        return RunResult(
            seed=self._scenario.seed,
            violations=tuple(self._invariants.violations),
            rounds=await self._invariants.count_rounds(),
            seconds=self.loop.time(),
            digest=await self._invariants.commit_log_digest(),
        )

    async def _finish(self) -> None:
        """Check that the run recovers now that the faults have ended, and then let all nodes leave."""
        await self._invariants.check_recovery(self, RECOVERY_SECONDS, self._scenario.full_calm)
        self._checks.cancel()
        await self._shut_down()

    def launch(self, number: int) -> None:
        """Start a new process of node ``number``, and let the invariant checker observe it."""
        node = self._make_node(number)
        self.nodes[number] = node
        self._invariants.on_launch(node)
        node.launch()

    def _make_node(self, number: int) -> SimulatedNode:
        """Create a new process of node ``number`` with its own clock and connection, without starting it."""
        self.process_count += 1
        seed = self._scenario.seed * 1000 + self.process_count
        parameters = self._scenario.parameters
        rate = self._scenario.clock_rates[number]
        clock = VirtualClock(self.loop, offset=number * 1e5, rate=rate)
        if parameters:
            clock = ComputingClock(self.loop, parameters / self._fragments, offset=number * 1e5, rate=rate)
        store = SimulatedStore(self.shared, clock, seed, self._network_of(number))
        self.set_connection(number, store)

        node = SimulatedNode(
            f"node-{number}",
            store,
            self._scenario.settings,
            clock,
            seed,
            steps=0 if self._invariants.may_leave else 10**9,  # a restart may come after the others were stopped
            step_seconds=self._scenario.step_seconds[number],
            role=self._scenario.role(number),
            timeouts=Timeouts(lease=LEASE_SECONDS, progress=15.0),
            model=ToyModel(tensors=4, elements=8),
            policy=RetryPolicy(deadline=REQUEST_DEADLINE_SECONDS),
        )
        if parameters:
            node.model.spread()
            node.scale = parameters / node.model.schema.elements
            # A process that restarts has another speed, so that the formats change during a run.
            node.uploader = PayloadUploader(random.Random(seed).choice(UPLOAD_SPEEDS), is_measured=True)
        node.on_event = lambda event: self._on_event(node, event)
        return node

    def _network_of(self, number: int) -> NetworkConditions:
        """Return the network conditions of node ``number``: with its own latency and faults, until the faults end."""
        network = self._scenario.network
        if self._faults_ended:
            return network.without_faults()
        return replace(network, latency=network.latency * self._scenario.latency_factors[number])

    def _on_event(self, node: SimulatedNode, event: Event) -> None:
        """Print a node's event with the virtual time, and pass it to the invariant checker."""
        self._print_line(f"{self.loop.time():8.2f} {node.name} {event}")
        self._invariants.on_event(event)

    async def _shut_down(self) -> None:
        """Tell all running nodes to stop training, and wait for them to leave.

        It is a violation if no node was running, or if a node doesn't leave in time.
        """
        self._invariants.may_leave = True
        for node in self.live_nodes():
            node.steps = 0
        tasks = [node.task for node in self.live_nodes() if node.task is not None]
        if not tasks:
            return self._invariants.report_violation("no node is running")
        _, pending = await asyncio.wait(tasks, timeout=DEADLINE_SECONDS)
        for task in pending:
            self._invariants.report_violation("a node did not leave")
            task.cancel()
