"""Predicts the time and the price of one training that several machines share with ``split_work``.

The time comes from the library's own nodes on simulated time. How many of them train follows from the job's capacity
(``job/capacity.py``). Start at :func:`forecast_job`.
"""

import math
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from gradientmail_core.algorithms import job_rhythm
from gradientmail_core.algorithms.default_codec import FORMATS
from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.algorithms.merge_interval import count_busy_seconds
from gradientmail_core.algorithms.settings_json import change_setting
from gradientmail_core.algorithms.speed_up_estimate import LEAST_SPEED_UP
from gradientmail_core.diloco.rounds.job_traffic import JobTraffic
from gradientmail_core.diloco.rounds.merge_cost import MergeCost
from gradientmail_core.diloco.syncer.merge_warnings import find_budget_limit
from gradientmail_core.events import BudgetLimitsMerges
from gradientmail_core.job import capacity
from gradientmail_core.job.evaluation_plan import EvaluationPlan
from gradientmail_core.protocol.heartbeats_and_node_timeouts import Timeouts
from gradientmail_core.tools.sim.computing import estimate_work_seconds
from gradientmail_core.tools.sim.fleet import Fleet
from gradientmail_core.tools.sim.job_timing import ALIGN_COPIES, HOST_COPY_SECONDS, time_job
from gradientmail_core.tools.sim.replacements import Replacement, estimate_replacement
from gradientmail_core.tools.sim.settings_search import (
    BYTES_MERGED,
    MAX_SIMULATED_FRAGMENTS,
    PlanRequest,
    make_fleet,
)
from gradientmail_core.utils.large_arrays import CHECKPOINT_BYTES, MIN_FREE_BYTES
from gradientmail_core.utils.units import SECONDS_PER_DAY

MAX_NODES = 16
"""The most nodes that are simulated. With more, the simulation takes minutes."""
MAX_NODE_FRAGMENTS = 64
"""The limit for the simulated nodes times the fragments, for the same reason."""
MAX_NODES_WITH_BUDGET: Final = 4
"""A budget can put hours between two merges, in which each simulated node sends its heartbeats."""
SIMULATED_SNAPSHOTS = 1000
"""The simulation lasts for about this many snapshots, each of which takes milliseconds, within the next two limits."""
FEWEST_MERGES = 8
MOST_MERGES = 24
INITIAL_UPLOADS: Final = 4
"""The simulation also lasts this many times as long as the initial model's upload, which slows the merges down."""
STRIDES_PER_MERGE: Final = 20
"""If more steps lie between two merges, several are simulated at once."""
ROUND_LATENCIES: Final = 3
"""The number of writes in a row in one round. It has as many reads."""
FITTING_STEPS: Final = 0.5
"""The longest guessed time of a round, in steps, at which a merge fits into every step.

Rounds take about twice their guessed time, so longer ones begin to miss steps. Simulated with 16 and 26 nodes.
"""
MAX_TRAINING_NODES = 1000
"""Counting the nodes that train stops here, which keeps a plan quick."""
MAX_CYCLE_SECONDS: Final = 30.0
"""Longer transfers, and the steps with them, are simulated faster: nodes poll while they wait, which takes long."""
HOST_BYTES: Final = 22
"""The bytes that a node adds per trained parameter, in memory or in temporary files. See ``benchmarks/memory.py``."""
FIXED_BYTES: Final = 250_000_000
"""The bytes that a node added beyond that, for 23 and 362 million parameters alike. See ``benchmarks/whole_job.py``."""
EVALUATING_BYTES: Final = 8
"""Further bytes per parameter of a node that evaluates: it holds the merged model and its own weights, in fp32."""
INTERVAL_FACTORS: Final = (4, 16)
"""The run's own interval is compared with these multiples. Shorter ones are beyond its link or budget, or don't pay."""


@dataclass(frozen=True, slots=True)
class Rhythm:
    """The traffic and the price for each machine and day, if the model is merged at a certain interval.

    Attributes:
        name: The label in tables.
        interval: A node's steps between two merges.
        useful_share: The share of a machine's time that isn't lost to crashes.
        egress_dollars: The store's charge for the downloads.
        request_dollars: The store's charge for the requests.
        provider_dollars: The charge of the machine's own provider for the traffic.
    """

    name: str
    interval: int
    useful_share: float
    bytes_up: float
    bytes_down: float
    requests: float
    egress_dollars: float
    request_dollars: float
    provider_dollars: float

    @property
    def dollars(self) -> float:
        """The total price for each machine and day: downloads, requests and the provider's charge for traffic."""
        return self.egress_dollars + self.request_dollars + self.provider_dollars


@dataclass(frozen=True, slots=True)
class Forecast:
    """The predicted time, traffic and price of a training that several machines share.

    Bytes and dollars are for one machine and the whole training.

    Attributes:
        seconds: The time from the start of all machines until the last one has left.
        joining_seconds: The time until the last machine trains.
        leaving_seconds: The time from the last training step to the end.
        most_steps: The steps of the machine that trains most.
        merges: How often the whole model is merged with more than one machine.
        paying_nodes: How many machines are worth having. More can't train without harm to the model, so they rest.
        simulated_nodes: How many machines the simulation had. The figures are converted to the requested number.
        rhythms: The daily costs at the run's own merge interval in the middle of the job, and then at longer ones.
        quota_warning: A warning if the store's limit on requests may be exceeded; otherwise empty.
        replacement: The cost of replacing one lost machine.
    """

    request: PlanRequest
    seconds: float
    joining_seconds: float
    leaving_seconds: float
    most_steps: float
    merges: float
    bytes_up: float
    bytes_down: float
    request_dollars: float
    paying_nodes: int
    simulated_nodes: int
    settings: DiLoCo
    rhythms: tuple[Rhythm, ...]
    quota_warning: str
    replacement: Replacement
    replacements: float
    """How often each machine is replaced."""

    @property
    def alone_seconds(self) -> float:
        """The time of the same training on one machine, without the library."""
        return self.request.steps * self.request.step_seconds + self.request.evaluations * self.request.eval_seconds

    @property
    def host_bytes(self) -> int:
        """The most bytes that sharing the training adds to a machine's memory or temporary files."""
        bytes_per_parameter = HOST_BYTES + (EVALUATING_BYTES if self.request.evaluations else 0)
        return FIXED_BYTES + self.request.parameters * bytes_per_parameter

    @property
    def disk_bytes(self) -> int:
        """The free disk space that a machine needs to keep its ``host_bytes`` in files, with room for checkpoints."""
        return self.host_bytes + CHECKPOINT_BYTES * self.request.parameters + MIN_FREE_BYTES

    @property
    def speed_up(self) -> float:
        """How many times faster the shared training is than the same training on one machine."""
        return self.alone_seconds / self.seconds

    @property
    def is_worth_it(self) -> bool:
        """Whether the predicted speed-up is large enough to justify more than one machine."""
        return self.speed_up >= LEAST_SPEED_UP

    @property
    def egress_dollars(self) -> float:
        """The store's charge for one machine's downloads."""
        return self.request.prices.cost(0, 0, self.bytes_down)

    @property
    def provider_dollars(self) -> float:
        """The charge of one machine's own provider for its uploads and downloads."""
        return self.request.prices.count_provider_dollars(self.bytes_up, self.bytes_down)

    @property
    def store_dollars(self) -> float:
        """The store's total charge for one machine: downloads and requests."""
        return self.egress_dollars + self.request_dollars


def _count_simulated_nodes(request: PlanRequest, settings: DiLoCo) -> int:
    """Return how many of the requested nodes to simulate: all of them, up to limits that keep the simulation short."""
    max_nodes = MAX_NODES if request.max_cost is None else MAX_NODES_WITH_BUDGET
    return min(request.nodes, max_nodes, MAX_NODE_FRAGMENTS // min(settings.fragments, MAX_SIMULATED_FRAGMENTS))


def make_job_fleet(request: PlanRequest, settings: DiLoCo, speed: float = 1.0) -> Fleet:
    """Describe a simulation of the planned job, with all its nodes and fragments and without a time limit.

    Args:
        speed: Divides the latencies, the step time and the model's size, so that everything happens that much faster.
    """
    fleet = make_fleet(
        settings.for_size(request.parameters),
        nodes=request.nodes,
        parameters=round(request.parameters / speed),
        bandwidth=request.bandwidth,
        latency=request.latency / speed,
        write_latency=(request.write_latency or 0.0) / speed,
        step_seconds=request.step_seconds / speed,
        seconds=math.inf,
        tokens=request.tokens,
    )
    return replace(
        fleet,
        prices=request.prices,
        jitter=0.02,
        trains_on_cpu=request.trains_on_cpu,
        slowdown=request.slowdown,
        copy_share=request.copy_share,
    )


def forecast_job(request: PlanRequest) -> Forecast:
    """Predict the time, traffic and price of the planned training when its machines share the steps.

    A shortened job with a limited number of nodes is simulated, which shows the start, the end and the pace of the
    merges. The remaining steps, the remaining nodes, crashes and evaluations are added by calculation.
    """
    settings = DiLoCo(max_cost=request.max_cost).for_size(request.parameters)
    prices = request.prices

    # Simulate the short job. Its times and bytes are too small by the factor `speed`.
    nodes = _count_simulated_nodes(request, settings)
    simulated = replace(request, nodes=nodes)
    strides, stride = _choose_length(simulated, settings, request.steps / request.nodes)
    speed = max(BYTES_MERGED * request.parameters / request.bandwidth / MAX_CYCLE_SECONDS, 1.0)
    fleet = make_job_fleet(simulated, change_setting(settings, "prefer", "speed"), speed)  # its job is a shorter one
    timing = time_job(replace(fleet, stride=stride), strides, request.initial_bits)
    simulated_steps = strides * stride / nodes
    traffic = timing.traffic

    # Calculate a node's steps and merges that weren't simulated. Their names begin with "later".
    pace = _Pace(request, settings, nodes, timing.interval)
    own_steps = pace.count_own_steps()
    training_nodes = pace.count_training()
    later_steps = max(own_steps - simulated_steps, 0.0)
    interval = pace.find_interval(training_nodes)
    later = _describe_traffic(replace(request, nodes=training_nodes), settings, interval)
    later_merges, later_up, later_down = later.count_merges(simulated_steps, later_steps)
    # With another number of nodes, the simulated steps have other merges, except for the first and the last.
    added_merges = max(timing.merges - 2, 0.0) * (pace.find_interval(nodes) / interval - 1)
    later_merges = later_merges + added_merges

    # Add up the time: the later steps, crashes, evaluations, and the pauses for merges.
    middle_interval = later.find_merge(request.steps / 2 / training_nodes)[0]
    replacement = estimate_replacement(request, settings, timing.merges + later_merges)
    delayed = replace(request, down=request.down + replacement.seconds)  # a new machine first downloads the model
    crashed_steps = (later_steps + simulated_steps) * (1 / _find_useful_share(delayed, middle_interval) - 1)
    later_seconds = (later_steps + crashed_steps) * request.step_seconds + _time_evaluations(request, own_steps)
    copy_seconds = 0.0 if request.trains_on_cpu else request.parameters * ALIGN_COPIES * HOST_COPY_SECONDS
    later_seconds += later_merges * max(timing.interval * timing.pause_seconds * speed, copy_seconds)
    seconds = timing.seconds * speed + later_seconds

    # Split a node's simulated requests into those that it sends all the time (idle) and those of each merge.
    idle_dollars = later.idle_dollars
    simulated_dollars, training_dollars = (
        prices.cost(counts.puts + counts.lists, counts.gets, 0) / nodes for counts in (traffic, timing.training_traffic)
    )
    training_seconds = timing.seconds - timing.joining_seconds - timing.leaving_seconds
    merge_dollars = max(training_dollars - idle_dollars * training_seconds, 0.0) / max(timing.merges, 1.0)
    busy_requests = timing.training_traffic.requests / nodes - later.idle_requests * training_seconds
    merge_requests = max(busy_requests, 0.0) / max(timing.merges, 1.0)

    # Correct the traffic for lost machines.
    replacements = 0.0 if request.mtbf is None else seconds / (request.mtbf + delayed.down)
    # A machine whose partners are all down has no one to merge with. Its own commits are part of their replacement.
    missed_merges = (timing.merges + later_merges) * (1 - delayed.up_share) ** max(request.nodes - 1, 1)
    later_up += replacements * replacement.bytes_up - missed_merges * later.cost.bytes_up
    later_down += replacements * replacement.bytes_down - missed_merges * later.cost.bytes_down
    return Forecast(
        request=request,
        seconds=seconds,
        joining_seconds=timing.joining_seconds * speed,
        leaving_seconds=timing.leaving_seconds * speed,
        most_steps=min(timing.most_steps + later_steps, request.steps),
        # The first merges come before the run knows its pace. Nothing is gained from them if no others follow.
        merges=min(
            timing.merges + later_merges - missed_merges,
            1 + 2 * own_steps / _count_affordable_steps(simulated, settings, FORMATS[0]),
        ),
        bytes_up=traffic.bytes_up * speed / nodes + later_up + added_merges * later.cost.bytes_up,
        bytes_down=traffic.bytes_down * speed / nodes + later_down + added_merges * later.cost.bytes_down,
        request_dollars=simulated_dollars + later_merges * merge_dollars + idle_dollars * (seconds - timing.seconds),
        paying_nodes=pace.count_paying(),
        simulated_nodes=nodes,
        settings=settings,
        rhythms=tuple(_list_rhythms(delayed, later, merge_requests, merge_dollars)),
        quota_warning=later.advise_on_quota(0),
        replacement=replacement,
        replacements=replacements,
    )


def _describe_traffic(request: PlanRequest, settings: DiLoCo, shortest: float) -> JobTraffic:
    """Return a calculator for the planned job's merges, with their bytes and dollars.

    Args:
        shortest: The fewest steps of a node between two merges.
    """
    cost = MergeCost(settings, request.parameters, request.nodes, FORMATS[0], request.copy_share)
    every = request.eval_every
    plan = EvaluationPlan(lambda step: step - step % every if every else 0)
    return JobTraffic(
        cost, request.prices, Timeouts(), request.step_seconds, request.bandwidth, shortest, plan.between, request.steps
    )


def _find_useful_share(request: PlanRequest, interval: float) -> float:
    """Return the share of a machine's time that isn't lost to crashes, but at least 1 %.

    Each crash costs the time in which the machine is down, and about the steps of one merge.

    Args:
        interval: A node's steps between two merges.
    """
    if request.mtbf is None:
        return 1.0
    return max(request.up_share * math.exp(-interval * request.step_seconds / request.mtbf), 0.01)


def _time_evaluations(request: PlanRequest, own_steps: float) -> float:
    """Return the seconds that evaluations add to the shared training.

    Resting machines make them for free, but all machines wait for the one after the last step.

    Args:
        own_steps: The steps of a node that never rests.
    """
    if not request.evaluations:
        return 0.0
    resting_seconds = (request.nodes * own_steps - request.steps) * request.step_seconds
    shared_seconds = max((request.evaluations - 1) * request.eval_seconds - resting_seconds, 0.0) / request.nodes
    overlapping_seconds = request.steps % request.eval_every * request.step_seconds / request.nodes
    return shared_seconds + max(request.eval_seconds - overlapping_seconds, request.eval_seconds / request.nodes)


def _list_rhythms(
    request: PlanRequest, traffic: JobTraffic, merge_requests: float, merge_dollars: float
) -> Iterator[Rhythm]:
    """Yield the daily traffic and price at the run's own merge interval, and then at some longer intervals.

    Args:
        merge_requests: A node's requests for one merge of the whole model.
        merge_dollars: The price of these requests.
    """
    own_interval, cost = traffic.find_merge(request.steps / 2 / traffic.cost.nodes)
    prices = request.prices
    for factor in (1, *INTERVAL_FACTORS):
        interval = factor * round(own_interval)
        seconds = (own_interval if factor == 1 else interval) * request.step_seconds
        if factor > 1:
            cost = replace(cost, delta_codec=cost.choose_delta_codec(seconds, request.bandwidth, prices, Timeouts()))
        merges = SECONDS_PER_DAY / seconds
        bytes_up = merges * cost.bytes_up
        bytes_down = merges * cost.bytes_down
        yield Rhythm(
            name=request.settings_name if factor == 1 else f"sync_every={interval}",
            interval=interval,
            useful_share=_find_useful_share(request, interval),
            bytes_up=bytes_up,
            bytes_down=bytes_down,
            requests=merges * merge_requests + traffic.idle_requests * SECONDS_PER_DAY,
            egress_dollars=prices.cost(0, 0, bytes_down),
            request_dollars=merges * merge_dollars + traffic.idle_dollars * SECONDS_PER_DAY,
            provider_dollars=prices.count_provider_dollars(bytes_up, bytes_down),
        )


class _Intervals(NamedTuple):
    """Two lower limits for a node's steps between two merges.

    Attributes:
        shortest: The steps that the link and the processors need for a merge.
        affordable: The steps that the budget requires; 1 without a budget.
    """

    shortest: float
    affordable: float


class _Length(NamedTuple):
    """The length of a simulated job: all nodes together train ``strides`` units of ``stride`` steps each."""

    strides: int
    stride: int


@dataclass(frozen=True, slots=True)
class _Pace:
    """Extrapolates a simulation to the planned job: how often it merges, and how many of its nodes can train.

    Nodes beyond the job's capacity would harm the model, so they rest (see ``job/capacity.py``).

    Attributes:
        simulated_nodes: The number of nodes in the simulation.
        measured_interval: A node's steps between two merges in the simulation; 0 if it had too few merges.
    """

    request: PlanRequest
    settings: DiLoCo
    simulated_nodes: int
    measured_interval: float

    def find_interval(self, nodes: int) -> float:
        """Estimate a node's steps between two merges if ``nodes`` nodes train; at least 1.

        A calculated guess is corrected by the ratio of the measured interval to the guess for the simulated nodes.
        """
        load = self._guess_load(nodes)
        simulated_load = self._guess_load(self.simulated_nodes)
        correction = self.measured_interval / simulated_load or 1.0
        return max(load * correction, 1.0)

    def count_training(self) -> int:
        """Return how many nodes train instead of resting, unless the job is for one node."""
        nodes = min(self.request.nodes, capacity.MIN_TRAINING)
        while nodes < min(self.request.nodes, MAX_TRAINING_NODES) and self._is_long_enough(nodes + 1):
            nodes += 1
        return nodes

    def count_paying(self) -> int:
        """Return how many machines are worth having: all that can train, or 1 if a second would rest or wait."""
        nodes = self.count_training()
        would_wait = capacity.would_mostly_wait(self.request.steps, self._find_delay(nodes))
        return 1 if would_wait or self._is_for_one_node else nodes

    @property
    def _merge_seconds(self) -> float:
        """The least time between two merges, as the job's nodes will estimate it."""
        cost = MergeCost(self.settings, self.request.parameters, 2, FORMATS[0])
        return cost.estimate_seconds(self.request.bandwidth, trains_on_cpu=self.request.trains_on_cpu)

    @property
    def _is_for_one_node(self) -> bool:
        """Whether the job has too few merges for a second node."""
        return capacity.has_too_few_merges(self.request.steps * self.request.step_seconds, self._merge_seconds)

    def count_own_steps(self) -> float:
        """Return how many of the job's steps a node trains if it never rests, which determines the job's duration."""
        steps = self.request.steps
        if self._is_for_one_node:
            return steps
        nodes = self.count_training()
        first = capacity.count_first_steps(has_frozen_base=self.request.is_lora) if nodes > capacity.MIN_TRAINING else 0
        busy_nodes = capacity.count_busy_nodes(steps, nodes, 2 * self._find_delay(nodes))
        return first / capacity.MIN_TRAINING + (steps - first) / busy_nodes

    def _is_long_enough(self, nodes: int) -> bool:
        """Return whether the job has enough steps and merges for ``nodes`` nodes, which are more than two."""
        request = self.request
        estimated = self._merge_seconds / request.step_seconds
        merge_steps = max(estimated, self._guess_intervals(2).affordable, self._guess_intervals(nodes).shortest)
        return nodes * capacity.count_steps_per_node(merge_steps, has_frozen_base=request.is_lora) <= request.steps

    def _find_delay(self, nodes: int) -> float:
        """Estimate how many of each other node's latest steps a node's weights lack, if ``nodes`` nodes train."""
        shortest, affordable = self._guess_intervals(nodes)
        interval = self.find_interval(nodes)
        return interval if affordable <= shortest else (max(interval, affordable) + shortest) / 2

    def _guess_load(self, nodes: int) -> float:
        """Return a rough duration of a merge of ``nodes`` nodes, in steps, to which the interval is proportional.

        It is at least the interval that the budget requires, or half a step if the budget is no limit.
        """
        affordable = self._guess_intervals(nodes).affordable
        request = replace(self.request, nodes=nodes)
        return _guess_shortest_interval(request, self.settings, affordable if affordable > 1 else FITTING_STEPS)

    def _guess_intervals(self, nodes: int) -> _Intervals:
        """Guess the fewest steps between merges of ``nodes`` nodes: for link and processors, and for the budget."""
        request = replace(self.request, nodes=nodes)
        affordable = _count_affordable_steps(request, self.settings, FORMATS[0])
        return _Intervals(_guess_shortest_interval(request, self.settings), affordable)


def _choose_length(request: PlanRequest, settings: DiLoCo, own_steps: float) -> _Length:
    """Choose the length of the simulated job: enough for several merges, but no longer than the real job.

    Args:
        own_steps: The steps that each node trains in the real job.
    """
    interval = _guess_shortest_interval(request, settings)
    merges = min(max(SIMULATED_SNAPSHOTS / request.nodes / settings.fragments, FEWEST_MERGES), MOST_MERGES)
    upload_seconds = request.parameters * request.initial_bits / 8 / request.nodes / request.bandwidth
    steps = min(own_steps, max(merges * interval, INITIAL_UPLOADS * upload_seconds / request.step_seconds))
    stride = max(int(min(interval, steps) / STRIDES_PER_MERGE), 1)
    return _Length(strides=max(round(steps * request.nodes / stride), 1), stride=stride)


def _guess_shortest_interval(request: PlanRequest, settings: DiLoCo, least: float = 1.0) -> float:
    """Guess how many training steps a merge takes for transfers, computing and latencies, but at least ``least``.

    The budget is ignored.
    """
    link_bytes = MergeCost(settings, request.parameters, request.nodes, FORMATS[0]).link_bytes
    latency_seconds = ROUND_LATENCIES * (request.latency + max(request.write_latency or 0.0, request.latency))
    busy_steps = _count_busy_steps(request, settings, link_bytes / request.bandwidth)
    return max(busy_steps + latency_seconds / request.step_seconds, least)


def _count_affordable_steps(request: PlanRequest, settings: DiLoCo, codec: str) -> int:
    """Return the fewest steps between two merges that the budget allows, with deltas in ``codec``; at least 1."""
    seconds = MergeCost(settings, request.parameters, request.nodes, codec).find_affordable_interval(
        request.prices, Timeouts()
    )
    return job_rhythm.choose_interval(1, request.step_seconds, 0.0, seconds)


def forecast_budget_limit(request: PlanRequest, settings: DiLoCo) -> BudgetLimitsMerges | None:
    """Return a warning if the budget makes merges much rarer than wanted in the middle of the training; else None."""
    cost = MergeCost(settings, request.parameters, request.nodes, FORMATS[0])
    wanted = job_rhythm.find_usual_interval(request.steps, request.nodes, _guess_shortest_interval(request, settings))
    return find_budget_limit(cost, wanted, request.step_seconds, request.prices, Timeouts())


def _count_busy_steps(request: PlanRequest, settings: DiLoCo, transfer_seconds: float) -> float:
    """Return how many steps must lie between two merges, so that a node's link and processor can keep up.

    Args:
        transfer_seconds: The time for which one merge of the whole model occupies the link.
    """
    work_seconds = estimate_work_seconds(request.parameters * request.slowdown, request.nodes, settings.fragments)
    seconds = count_busy_seconds(transfer_seconds, work_seconds, spares_processor=request.trains_on_cpu)
    return seconds / request.step_seconds
