"""Times a job that simulated nodes share, from their start until the last one has left.

Unlike in other simulations, the initial parameters take their time to travel, and merging takes time on the CPU.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, TypeVar

from gradientmail_core.diloco.merging import AggregationResult
from gradientmail_core.diloco.node import Node
from gradientmail_core.protocol.job import Job
from gradientmail_core.sim.fleet import Fleet, FleetRun
from gradientmail_core.sim.node import SimulatedNode, StridingLearner, wait_until_done
from gradientmail_core.sim.store import Traffic
from gradientmail_core.sim.virtual_time import VirtualClock, VirtualLoop, run_virtually

T = TypeVar("T")

OUTER_STEP_SECONDS: Final = 10e-9
"""For each parameter, to merge and take the outer step on one core: see ``benchmarks/round_arithmetic.py``."""
PASS_SECONDS: Final = 2e-9
"""For each parameter, to encode, decode, average or hash it: about the 2 GB/s of ``encode_int4``."""
ALIGN_SECONDS: Final = 5e-9
"""For each parameter, what a merge takes from the training thread: 81 ms for 16 Mi in ``benchmarks/peers``."""
REST_SHARE: Final = 0.1
"""A node without a step looks for news after this part of a stride or a transfer. Looking more often takes minutes."""


@dataclass(frozen=True, slots=True)
class JobTiming:
    """The last node trained after ``joining_seconds``, and the last step was ``leaving_seconds`` before the end.

    ``most_steps`` are those of the node that trained most. ``merges`` counts those of the model with several nodes.
    """

    seconds: float
    joining_seconds: float
    leaving_seconds: float
    most_steps: int
    merges: float
    traffic: Traffic


def time_job(fleet: Fleet, strides: int) -> JobTiming:
    """Simulate a job of so many ``strides`` of the fleet, whose nodes all start at once."""
    return run_virtually(lambda loop: _JobRun(loop, fleet, strides).time())


class ComputingClock(VirtualClock):
    """A clock with one worker, whose work takes as long as it would on a fragment of so many ``parameters``."""

    def __init__(self, loop: VirtualLoop, parameters: float) -> None:
        super().__init__(loop)
        self.parameters = parameters
        self._free_at = 0.0

    async def compute(self, work: Callable[[], T]) -> T:
        """Run ``work``, and wait until the worker has done it."""
        result = work()
        # Only the outer optimizer leaves a new state. An average at the end is as quick as other passes.
        has_stepped = isinstance(result, AggregationResult) and result.encoded_state is not None
        seconds = self.parameters * (OUTER_STEP_SECONDS if has_stepped else PASS_SECONDS)
        self._free_at = max(self._free_at, self.now()) + seconds
        await self.sleep(self._free_at - self.now())
        return result


class _TimedNode(SimulatedNode):
    """A node whose training pauses while it writes merged parameters into its model."""

    last_step_at = 0.0

    async def _count_step(self, engine: Node, learner: StridingLearner) -> None:
        assert isinstance(self.clock, ComputingClock)
        self.last_step_at, versions = self.clock.now(), sum(learner.versions)
        learner.steps_left *= self.stride  # the job counts strides
        await super()._count_step(engine, learner)
        await self.clock.sleep((sum(learner.versions) - versions) * self.clock.parameters * ALIGN_SECONDS)


class _JobRun(FleetRun):
    def __init__(self, loop: VirtualLoop, fleet: Fleet, strides: int) -> None:
        super().__init__(loop, fleet)
        self._strides = strides

    def _make_clock(self, number: int) -> VirtualClock:
        return ComputingClock(self.loop, self._fleet.parameters / self._fragments)

    def _start(self, node: SimulatedNode) -> SimulatedNode:
        transfer_seconds = self._fleet.parameters / self._fleet.network.bandwidth
        node.rest_seconds = max(node.rest_seconds, REST_SHARE * max(node.stride * node.step_seconds, transfer_seconds))
        values = {name: getattr(node, name) for name in SimulatedNode.__slots__}
        return _TimedNode(**values | {"job": Job(self._strides)}).launch()

    async def time(self) -> JobTiming:
        for number in range(self._fleet.nodes):
            self.launch(number)
        await wait_until_done(self._launched)
        seconds, nodes = self.loop.time(), [node for node in self._launched if isinstance(node, _TimedNode)]
        merges = sum(record.participant_count > 1 for record in await self._read_merges())
        return JobTiming(
            seconds=seconds,
            joining_seconds=max(node.started_at or 0.0 for node in nodes),
            leaving_seconds=seconds - max(node.last_step_at for node in nodes),
            most_steps=max(node.learner.state.local_step for node in nodes if node.learner is not None),
            merges=merges / self._fragments,
            traffic=self.traffic,
        )
