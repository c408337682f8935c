"""Measures what a crash, a hang or a slow node costs a shared job, beyond the capacity that it takes away."""

import asyncio
import math
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from typing import Final, Literal, TypeAlias

from tests.simulator.fleet import Fleet
from tests.simulator.job_timing import _JobRun
from tests.simulator.node import SimulatedNode, TrainedStep
from tests.simulator.virtual_time import VirtualLoop, run_virtually

Trouble: TypeAlias = Literal["none", "crash", "hang", "slow"]
SLOW_FACTOR: Final = 20
POLL_SECONDS: Final = 0.25


@dataclass(frozen=True, slots=True)
class FaultyJob:
    """The measurements of a simulated job with faults.

    Attributes:
        seconds: The time until the healthy nodes had left.
        running_seconds: The running time of all processes together.
        trained: The trained steps in the order of time, including repeated ones.
        longest_gap: The most seconds between two commits of a fragment.
    """

    seconds: float
    running_seconds: float
    trained: tuple[int, ...]
    longest_gap: float


def time_trouble(fleet: Fleet, steps: int, trouble: Trouble, progress: float = 0.0, node: int = 0) -> FaultyJob:
    """Simulate a job in which one node crashes, hangs or slows down, and never recovers.

    Args:
        progress: The share of the steps that is trained when the trouble begins.
        node: The number of the affected node.
    """

    async def cause(run: _FaultyRun) -> None:
        while len(run.trained) < progress * steps:
            await asyncio.sleep(POLL_SECONDS)
        victim = run.nodes[node]
        run.victim = None if trouble == "none" else victim
        victim.paused = trouble == "hang"
        victim.step_seconds *= SLOW_FACTOR if trouble == "slow" else 1
        if trouble == "crash":
            await victim.kill()

    return run_virtually(lambda loop: _FaultyRun(loop, fleet, steps).time_with(cause))


def time_replacements(fleet: Fleet, steps: int, every: float) -> FaultyJob:
    """Simulate a job in which a random node is killed at intervals, and one with a new name starts.

    Args:
        every: The interval in seconds.
    """

    async def cause(run: _FaultyRun) -> None:
        await asyncio.sleep(every)
        while len(run.live_nodes()) == fleet.nodes:
            await run.replace_any_node()
            await asyncio.sleep(every)

    return run_virtually(lambda loop: _FaultyRun(loop, fleet, steps).time_with(cause))


def explain_seconds(fleet: Fleet, steps: int, trouble: Trouble, progress: float) -> float:
    """Return the seconds that a fault adds to the job only because the affected node trains less."""
    remaining = fleet.nodes - 1 + {"none": 1, "slow": 1 / SLOW_FACTOR}.get(trouble, 0)
    return (1 - progress) * steps * fleet.step_seconds * (1 / remaining - 1 / fleet.nodes)


class _FaultyRun(_JobRun):
    def __init__(self, loop: VirtualLoop, fleet: Fleet, steps: int) -> None:
        super().__init__(loop, replace(fleet, seconds=math.inf), steps)
        self.trained: list[TrainedStep] = []
        self.victim: SimulatedNode | None = None
        self._committed_at: dict[int, float] = {}

    def _start(self, node: SimulatedNode) -> SimulatedNode:
        node.on_job_step = self.trained.append
        return super()._start(node)

    async def replace_any_node(self) -> None:
        number = self._random.randrange(self._fleet.nodes)
        self._replacements[number] += 1
        await self._kill(number, 0.0)

    async def time_with(self, cause: Callable[["_FaultyRun"], Awaitable[None]]) -> FaultyJob:
        for number in range(self._fleet.nodes):
            self.launch(number)
        faults = asyncio.ensure_future(cause(self))
        running_seconds = 0.0
        times = self._committed_at
        while any(node is not self.victim for node in self.live_nodes()):
            running_seconds += POLL_SECONDS * len(self.live_nodes())
            await asyncio.sleep(POLL_SECONDS)
            times.update(dict.fromkeys(self._committed - times.keys(), self.loop.time()))
        faults.cancel()
        for node in self._launched:
            if node.failure is not None:
                raise node.failure
            await node.kill()
        gap = max(at - times.get(round - self._fragments, at) for round, at in times.items())
        return FaultyJob(
            self.loop.time(), running_seconds, tuple(trained_step.step for trained_step in self.trained), gap
        )
