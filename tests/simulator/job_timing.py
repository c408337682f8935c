"""Times a job that simulated nodes share, from their start until the last one has left.

Unlike in other simulations, the initial parameters take their time to travel, and merging takes time on the CPU.
"""

import asyncio
import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from statistics import fmean
from typing import Final

from gradientmail_core.algorithms.default_codec import count_bytes
from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.mailbox.base import Body
from gradientmail_core.node.node import Node
from gradientmail_core.protocol.base_parts import SMALL_SHARE
from gradientmail_core.protocol.job_records import Job
from gradientmail_core.protocol.keys import BASE
from gradientmail_core.protocol.records import RoundRecord
from gradientmail_core.tools.plan.processor import ALIGN_COPIES, COPY_SECONDS, HOST_COPY_SECONDS
from gradientmail_core.tools.plan.request import PlanRequest
from tests.simulator.computing import ComputingClock
from tests.simulator.fleet import SCALED_ELEMENTS, Fleet, FleetRun, ScaledModel
from tests.simulator.node import SimulatedNode, StridingLearner, ToyModel, wait_until_done
from tests.simulator.settings_search import make_fleet
from tests.simulator.store import SimulatedStore, Traffic
from tests.simulator.virtual_time import VirtualClock, VirtualLoop, run_virtually

REQUEST_SECONDS: Final = 2e-3
"""The processor time of a request to S3."""
REST_SHARE: Final = 0.1
"""A node without a step asks for work again after this share of a stride or of a transfer.

Asking more often would make the simulation take minutes.
"""


@dataclass(frozen=True, slots=True)
class JobTiming:
    """The times and the traffic of a simulated job that several nodes share.

    Attributes:
        seconds: The time from the start until the last node has left.
        joining_seconds: The time until the last node began to train.
        leaving_seconds: The time from the last training step to the end.
        most_steps: The steps of the node that trained most.
        merges: How often the whole model was merged with more than one node.
        traffic: The requests and bytes of all nodes.
        interval: A node's steps between two merges once the run had found its pace; 0 if there were too few merges.
        pause_seconds: The mean pause after each step in the middle of the job.
        training_traffic: Like ``traffic``, but without joining and leaving.
    """

    seconds: float
    joining_seconds: float
    leaving_seconds: float
    most_steps: int
    merges: float
    traffic: Traffic
    interval: float
    pause_seconds: float
    training_traffic: Traffic


def make_job_fleet(request: PlanRequest, settings: DiLoCo) -> Fleet:
    """Describe a simulation of the planned job, with all its nodes and fragments and without a time limit."""
    fleet = make_fleet(
        settings,
        nodes=request.nodes,
        parameters=request.parameters,
        bandwidth=request.bandwidth,
        latency=request.latency,
        write_latency=request.write_latency or 0.0,
        step_seconds=request.step_seconds,
        seconds=math.inf,
    )
    return replace(
        fleet,
        prices=request.prices,
        jitter=0.02,
        trains_on_cpu=request.trains_on_cpu,
        slowdown=request.slowdown,
        copy_share=request.copy_share,
        has_frozen_base=request.is_lora,
    )


def time_job(fleet: Fleet, strides: int, initial_bits: float = 32.0) -> JobTiming:
    """Simulate a job that the fleet's nodes share, all starting at once, and return its times and traffic.

    Args:
        fleet: Its faults must end before the job does.
        strides: The length of the job, in units of ``fleet.stride`` steps.
        initial_bits: The bits that each parameter of the initial model takes in the store.
    """
    return run_virtually(lambda loop: _JobRun(loop, fleet, strides, initial_bits).time())


class _TimedNode(SimulatedNode):
    """A simulated node that records when its steps end, and pauses while it writes merges into its model.

    If it trains on the CPU, it also pauses for all other work of its processor.
    """

    last_step_at = 0.0
    step_ends: list[float]
    traffic_at_steps: tuple[Traffic, ...] = ()
    """The node's traffic counters at the end of its first step, and at the end of its latest one."""
    request_seconds = REQUEST_SECONDS
    _lost_seconds = 0.0

    async def _count_step(self, engine: Node, learner: StridingLearner) -> None:
        """Count a finished step and record its time and traffic. Then pause for the processor time of merging."""
        assert isinstance(self.clock, ComputingClock) and isinstance(self.mailbox, SimulatedStore)
        self.last_step_at = self.clock.now()
        self.step_ends.append(self.last_step_at)
        self.traffic_at_steps = (*self.traffic_at_steps[:1], replace(self.mailbox.traffic))

        versions_before = sum(learner.versions)
        learner.steps_left *= self.stride  # the job counts strides
        await super()._count_step(engine, learner)
        loaded_versions = sum(learner.versions) - versions_before

        copy_seconds = COPY_SECONDS if self.trains_on_cpu else HOST_COPY_SECONDS
        pause_seconds = loaded_versions * self.clock.parameters * ALIGN_COPIES * copy_seconds
        if self.trains_on_cpu:
            # Add what the engine's computations and requests have taken from the processor since the last step.
            lost_seconds = self.clock.busy_seconds + self.request_seconds * self.mailbox.traffic.requests
            pause_seconds = pause_seconds + lost_seconds - self._lost_seconds
            self._lost_seconds = lost_seconds
        await self.clock.sleep(pause_seconds)


class _JobRun(FleetRun):
    """Simulates a fleet that shares one job, with realistic times for merging and for the initial model's transfer.

    Create it on a virtual loop, and await :meth:`time` once. The arguments are those of :func:`time_job`.
    """

    def __init__(self, loop: VirtualLoop, fleet: Fleet, strides: int, initial_bits: float = 32.0) -> None:
        super().__init__(loop, fleet)
        self._strides = strides
        self._initial_bits = initial_bits

    def _make_model(self) -> ToyModel:
        """Return a tiny model with enough tensors to be uploaded like a real one: the smallest first, then in parts."""
        pieces = 2 ** max(math.ceil(-math.log2(SMALL_SHARE * self._fragments)), 0)
        model = ScaledModel(self._fragments * pieces, SCALED_ELEMENTS // pieces, self._fleet.parameters)
        if self._fleet.has_frozen_base:
            model.frozen_fingerprint = "0" * 64
        return model

    def _simulated_bytes(self, key: str, body: Body) -> int:
        """Return the bytes that an object counts for, after compression of the initial model and of full copies."""
        size = super()._simulated_bytes(key, body)
        if key.startswith(BASE):
            return round(size * self._initial_bits / 32)
        is_copy = size == count_bytes("F32", self._fleet.parameters) // self._fragments
        return round(size * self._fleet.copy_share) if is_copy else size

    def _make_clock(self, number: int) -> VirtualClock:
        """Return a clock on which a node's computations take the time that they would for the fleet's real model."""
        return ComputingClock(self.loop, self._fleet.slowdown * self._fleet.parameters / self._fragments)

    def _start(self, node: SimulatedNode) -> SimulatedNode:
        """Launch and return a :class:`_TimedNode` with the settings of ``node``, which trains a share of the job.

        The fleet's first processes wait for each other. Later ones, which restart after a fault, don't.
        """
        transfer_seconds = self._fleet.parameters / self._fleet.network.bandwidth
        node.rest_seconds = max(node.rest_seconds, REST_SHARE * max(node.stride * node.step_seconds, transfer_seconds))

        values = {name: getattr(node, name) for name in SimulatedNode.__slots__}
        min_nodes = self._fleet.nodes if self.process_count <= self._fleet.nodes else 1
        timed = _TimedNode(**values | {"job": Job(self._strides), "min_nodes": min_nodes, "expects_preemption": False})
        timed.step_ends = []
        timed.request_seconds *= self._fleet.slowdown
        return timed.launch()

    async def time(self) -> JobTiming:
        """Start all nodes, inject the faults, wait until the job has ended, and return its times and traffic."""
        for number in range(self._fleet.nodes):
            self.launch(number)
        await asyncio.gather(*map(self.inject_fault, self._fleet.faults))
        await wait_until_done(self.live_nodes() if self._fleet.faults else self._launched)

        seconds = self.loop.time()
        nodes = [node for node in self._launched if isinstance(node, _TimedNode)]
        merges = [record for record in await self._read_merges() if record.participant_count > 1]
        traffic_in_steps = (
            node.traffic_at_steps[-1] - node.traffic_at_steps[0] for node in nodes if node.traffic_at_steps
        )
        return JobTiming(
            seconds=seconds,
            joining_seconds=max(node.started_at or 0.0 for node in nodes[: self._fleet.nodes]),
            leaving_seconds=seconds - max(node.last_step_at for node in nodes),
            most_steps=max(node.learner.state.local_step for node in nodes if node.learner is not None),
            merges=len(merges) / self._fragments,
            traffic=self.traffic,
            interval=_measure_interval(merges, self._fragments),
            pause_seconds=fmean(map(_measure_pause, nodes)),
            training_traffic=sum(traffic_in_steps, Traffic()),
        )


def _measure_interval(merges: Sequence[RoundRecord], fragments: int) -> float:
    """Return the mean number of steps that a node contributed to a merge, or 0 if there are too few merges.

    Only the later half of each fragment's merges counts, without the very last one.
    """
    steps: list[int] = []
    for fragment in range(fragments):
        records = [record for record in merges if record.round % fragments == fragment]
        steps += [
            participant.steps for record in records[len(records) // 2 : -1] for participant in record.participants
        ]
    return fmean(steps or [0])


def _measure_pause(node: _TimedNode) -> float:
    """Return the mean seconds that a node paused after each step, in the middle of its training."""
    ends = node.step_ends[len(node.step_ends) // 3 : len(node.step_ends) * 5 // 6]
    if len(ends) < 2:
        return 0.0
    seconds_per_step = (ends[-1] - ends[0]) / (len(ends) - 1) / node.stride
    return max(seconds_per_step - node.step_seconds, 0.0)
