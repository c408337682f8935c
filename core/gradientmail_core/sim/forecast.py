"""Predicts what more machines buy for one training with ``split_work``: its time, its quality and its price.

The time comes from the library's own nodes on simulated time. The quality is an estimate from the number of merges.
"""

import math
from dataclasses import dataclass, replace
from typing import Final

from gradientmail_core.algorithms.default_codec import FORMATS
from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.algorithms.merge_interval import LONGEST_INTERVAL, count_busy_seconds
from gradientmail_core.algorithms.speed_up_estimate import LEAST_SPEED_UP, estimate_equivalent_steps
from gradientmail_core.diloco.merge_cost import MergeCost
from gradientmail_core.diloco.merge_warnings import find_budget_limit
from gradientmail_core.events import BudgetLimitsMerges
from gradientmail_core.protocol.heartbeats_and_node_timeouts import Timeouts
from gradientmail_core.sim.computing import estimate_work_seconds
from gradientmail_core.sim.job_timing import time_job
from gradientmail_core.sim.settings_search import (
    BYTES_MERGED,
    MAX_SIMULATED_FRAGMENTS,
    Estimate,
    PlanRequest,
    make_fleet,
)
from gradientmail_core.units import SECONDS_PER_DAY

MAX_NODES, MAX_NODE_FRAGMENTS = 16, 64
"""Most simulated nodes, and most of them times the fragments. With more, a plan would take minutes."""
MAX_NODES_WITH_BUDGET: Final = 4
"""A budget can put hours between two merges, in which each simulated node sends its heartbeats."""
LEAST_STEPS, LEAST_CYCLES = 600, 72
"""The simulation lasts for so many steps of all nodes, and so many transfers of the model. By then, all have merged."""
MAX_STRIDES: Final = 1000
"""Of all nodes together. With more steps, several are simulated at once."""
MAX_CYCLE_SECONDS: Final = 30.0
"""Longer transfers, and the steps with them, are simulated faster: nodes poll while they wait, which takes long."""


@dataclass(frozen=True, slots=True)
class Forecast:
    """A training that takes ``seconds`` from the start of all machines until the last one has left.

    The last machine trains after ``joining_seconds``, and the last step is ``leaving_seconds`` before the end. The
    machine that trains most makes ``most_steps``. ``merges`` counts those of the whole model with several machines.
    Dollars are for one machine.
    """

    request: PlanRequest
    seconds: float
    joining_seconds: float
    leaving_seconds: float
    most_steps: float
    merges: float
    egress_dollars: float
    request_dollars: float

    @property
    def alone_seconds(self) -> float:
        """The time of the same training on one machine, without the library."""
        return self.request.steps * self.request.step_seconds

    @property
    def equivalent_steps(self) -> float:
        """The steps in which one machine probably reaches the same loss."""
        return estimate_equivalent_steps(self.request.steps, self.most_steps, self.merges)

    @property
    def speed_up(self) -> float:
        """One machine's time for the same loss, divided by ``seconds``."""
        return self.equivalent_steps * self.request.step_seconds / self.seconds

    @property
    def is_worth_it(self) -> bool:
        return self.speed_up >= LEAST_SPEED_UP

    @property
    def store_dollars(self) -> float:
        return self.egress_dollars + self.request_dollars


def make_steady_request(request: PlanRequest) -> PlanRequest:
    """Return the request with the nodes that are simulated, and with the steps of one: these decide its merges."""
    fragments = min(DiLoCo().for_size(request.parameters).fragments, MAX_SIMULATED_FRAGMENTS)
    nodes = min(
        request.nodes, MAX_NODES if request.max_cost is None else MAX_NODES_WITH_BUDGET, MAX_NODE_FRAGMENTS // fragments
    )
    return replace(request, nodes=nodes, steps=max(request.steps // request.nodes, 1))


def forecast_job(request: PlanRequest, steady: Estimate) -> Forecast:
    """Simulate the start and the end of a training. In between, a long one continues as in its ``steady`` state."""
    nodes = steady.outcome.fleet.nodes
    cycle_seconds = BYTES_MERGED * request.parameters / request.bandwidth
    own_steps = min(
        request.steps / request.nodes, max(LEAST_STEPS / nodes, LEAST_CYCLES * cycle_seconds / request.step_seconds)
    )
    stride, speed = math.ceil(own_steps * nodes / MAX_STRIDES), max(cycle_seconds / MAX_CYCLE_SECONDS, 1.0)
    fleet = make_fleet(
        replace(steady.settings, fragments=min(steady.settings.fragments, MAX_SIMULATED_FRAGMENTS)),
        nodes=nodes,
        parameters=round(request.parameters / speed),
        bandwidth=request.bandwidth,
        latency=request.latency / speed,
        step_seconds=request.step_seconds / speed,
        seconds=math.inf,
        tokens=request.tokens,
    )
    strides = max(round(own_steps * nodes / stride), 1)
    fleet = replace(fleet, stride=stride, prices=request.prices, jitter=0.02)
    fleet = replace(fleet, trains_on_cpu=request.trains_on_cpu, slowdown=request.slowdown)
    timing = time_job(fleet, strides, request.initial_bits)
    simulated_steps = strides * stride / nodes
    later_steps = max(request.steps / request.nodes - simulated_steps, 0.0)
    # The simulation of the start and the end has no crashes.
    exposed_steps = later_steps + (simulated_steps if request.mtbf is not None else 0.0)
    useful_share = min(max(steady.useful_share, 0.01), 1.0)
    if request.mtbf is not None:  # a few merges may well pass without a crash
        useful_share = min(useful_share, request.mtbf / (request.mtbf + request.down))
    interval = _find_later_interval(request, steady)
    later_merges = later_steps / interval
    training_seconds = (timing.seconds - timing.joining_seconds - timing.leaving_seconds) * speed
    merge_seconds = max(training_seconds - timing.most_steps * request.step_seconds, 0.0) / max(timing.merges, 1.0)
    later_seconds = (later_steps + exposed_steps * (1 / useful_share - 1)) * request.step_seconds
    later_seconds += later_merges * merge_seconds
    seconds = timing.seconds * speed + later_seconds
    traffic, prices = timing.traffic, request.prices
    later_egress = steady.egress_dollars * later_seconds / SECONDS_PER_DAY * max(steady.interval, 1) / interval
    return Forecast(
        request=request,
        seconds=seconds,
        joining_seconds=timing.joining_seconds * speed,
        leaving_seconds=timing.leaving_seconds * speed,
        most_steps=min(timing.most_steps + later_steps, request.steps),
        # The first merges come before the run knows its pace. Nothing is gained from them if no others follow.
        merges=min(timing.merges + later_merges, 1 + 2 * request.steps / request.nodes / max(steady.interval, 1)),
        egress_dollars=prices.cost(0, 0, traffic.bytes_down) * speed / nodes + later_egress,
        request_dollars=prices.cost(traffic.puts + traffic.lists, traffic.gets, 0) / nodes
        + steady.request_dollars * (seconds - timing.seconds) / SECONDS_PER_DAY,
    )


def _find_later_interval(request: PlanRequest, steady: Estimate) -> float:
    """Return the steps between the later merges. The ``steady`` state is simulated without their processor time."""
    if steady.settings.sync_every:
        return max(steady.interval, 1)
    return max(steady.interval, min(_count_busy_steps(request, steady.settings, 0.0), LONGEST_INTERVAL), 1)


def forecast_budget_limit(request: PlanRequest, steady: Estimate) -> BudgetLimitsMerges | None:
    """Return what the default budget takes from the middle of the training, if that is much."""
    cost = MergeCost(steady.settings, request.parameters, request.nodes, FORMATS[0])
    busy_steps = _count_busy_steps(request, steady.settings, cost.link_bytes / request.bandwidth)
    lag_steps = BYTES_MERGED * request.parameters / request.bandwidth / request.step_seconds
    wanted = steady.settings.find_wanted_interval(request.steps // request.nodes // 2, busy_steps, lag_steps)
    return find_budget_limit(cost, wanted, request.step_seconds, request.prices, Timeouts())


def _count_busy_steps(request: PlanRequest, settings: DiLoCo, transfer_seconds: float) -> float:
    work_seconds = estimate_work_seconds(request.parameters * request.slowdown, request.nodes, settings.fragments)
    seconds = count_busy_seconds(transfer_seconds, work_seconds, spares_processor=request.trains_on_cpu)
    return seconds / request.step_seconds
