"""Predicts the time and the price of one training that several machines share with ``split_work``.

How many machines train and how often they merge follows from the functions with which a running job decides that.
``tests/core/tools/plan/test_against_simulator.py`` holds the results against the simulator, whose times the constants
here are fitted to. Start at :func:`forecast_job`.
"""

import math
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Final

from gradientmail_core.algorithms.default_codec import FORMATS
from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.algorithms.job import rhythm
from gradientmail_core.algorithms.merge_interval import choose_resting_interval, count_busy_seconds
from gradientmail_core.algorithms.speed_up_estimate import LEAST_SPEED_UP
from gradientmail_core.events import BudgetLimitsMerges
from gradientmail_core.job import capacity
from gradientmail_core.job.evaluation_plan import EvaluationPlan
from gradientmail_core.node.rounds.job_traffic import REQUESTS_PER_WRITE, JobTraffic
from gradientmail_core.node.rounds.merge_cost import MergeCost
from gradientmail_core.node.syncer.merge_warnings import find_budget_limit
from gradientmail_core.protocol.heartbeats_and_node_timeouts import Timeouts
from gradientmail_core.tools.plan.processor import (
    ALIGN_COPIES,
    COPY_SECONDS,
    HOST_COPY_SECONDS,
    PASS_SECONDS,
    estimate_work_seconds,
)
from gradientmail_core.tools.plan.replacements import Replacement, estimate_replacement
from gradientmail_core.tools.plan.request import PlanRequest
from gradientmail_core.utils.large_arrays import CHECKPOINT_BYTES, MIN_FREE_BYTES
from gradientmail_core.utils.units import SECONDS_PER_DAY

# The round trips to the store that follow one another. On Cloudflare R2, a job's start and end take about 10 s.
JOINING_TRIPS: Final = 14  # to create the run, and to find each other
CLAIMING_TRIPS: Final = 9  # for which training waits, to claim the first steps and to divide the last ones
ROUND_TRIPS: Final = 3.3  # from a snapshot to its commit
LEAVING_TRIPS: Final = 6  # for the last merge, and to end the job

ROUND_READS: Final = 6
"""A node's usual reads in a round. ``READS_PER_ROUND`` is their upper bound."""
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

    Bytes and dollars are for the whole training, and for one machine that trains. One that rests uploads less.

    Attributes:
        seconds: The time from the start of all machines until the last one has left.
        joining_seconds: The time until the last machine trains.
        leaving_seconds: The time from the last training step to the end.
        merges: How often the whole model is merged with more than one machine.
        paying_nodes: How many machines are worth having. More can't train without harm to the model, so they rest.
        rhythms: The daily costs at the run's own merge interval in the middle of the job, and then at longer ones.
        quota_warning: A warning if the store's limit on requests may be exceeded; otherwise empty.
        replacement: The cost of replacing one lost machine.
    """

    request: PlanRequest
    seconds: float
    joining_seconds: float
    leaving_seconds: float
    merges: float
    bytes_up: float
    bytes_down: float
    request_dollars: float
    paying_nodes: int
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


def forecast_job(request: PlanRequest) -> Forecast:
    """Predict the time, traffic and price of the planned training when its machines share the steps."""
    settings = DiLoCo(max_cost=request.max_cost).for_size(request.parameters)
    sharing = _choose_sharing(request, settings)
    traffic = describe_traffic(replace(request, nodes=sharing.nodes), settings, sharing.shortest_interval)
    own_steps = sharing.own_steps
    merges, bytes_up, bytes_down = traffic.count_merges(0, own_steps)
    interval, cost = traffic.find_merge(own_steps / 2)

    # A new machine first downloads the model, which adds to the time for which a lost one is down.
    replacement = estimate_replacement(request, settings, merges)
    delayed = replace(request, down=request.down + replacement.seconds)
    training_seconds = (
        own_steps * request.step_seconds / _find_useful_share(delayed, interval)
        + merges * sharing.pause_seconds
        + _time_evaluations(request, own_steps)
        + CLAIMING_TRIPS * request.round_trip_seconds
    )

    # The machines upload the initial model while the merges leave their connections free, and the rest at the end.
    # A job is for one node because its merges fill the connection.
    initial_bytes = request.parameters * request.initial_bits / 8 / request.nodes
    free_seconds = 0.0 if sharing.is_for_one_node else max(training_seconds - bytes_up / request.bandwidth, 0.0)
    upload_seconds = max(initial_bytes / request.bandwidth - free_seconds, 0.0)
    last_merge_seconds = 2 * sharing.link_seconds + sharing.work_seconds  # deltas go up, then results come down
    leaving_seconds = LEAVING_TRIPS * request.round_trip_seconds + last_merge_seconds + upload_seconds
    digest_seconds = request.parameters * request.slowdown * PASS_SECONDS
    joining_seconds = JOINING_TRIPS * request.round_trip_seconds + digest_seconds
    seconds = joining_seconds + training_seconds + leaving_seconds

    # A machine whose partners are all down has no one to merge with. Its own commits are part of their replacement.
    replacements = 0.0 if request.mtbf is None else seconds / (request.mtbf + delayed.down)
    merging_share = 1 - (1 - delayed.up_share) ** max(request.nodes - 1, 1)
    last_merges = 1.0 if interval > 1 else 0.0  # for the steps that remain after the regular ones
    merges = merging_share * (merges + last_merges)
    bytes_up = merging_share * (bytes_up + last_merges * cost.bytes_up)
    bytes_down = merging_share * (bytes_down + last_merges * cost.bytes_down)
    return Forecast(
        request=request,
        seconds=seconds,
        joining_seconds=joining_seconds,
        leaving_seconds=leaving_seconds,
        merges=1.0 if sharing.is_for_one_node else merges,  # the others are commits of one machine
        bytes_up=initial_bytes + bytes_up + replacements * replacement.bytes_up,
        bytes_down=bytes_down + replacements * replacement.bytes_down,
        request_dollars=request.prices.cost(*_count_requests(traffic, merges, seconds), 0),
        paying_nodes=sharing.paying_nodes,
        settings=settings,
        rhythms=tuple(_list_rhythms(delayed, traffic)),
        quota_warning=traffic.advise_on_quota(0),
        replacement=replacement,
        replacements=replacements,
    )


def forecast_budget_limit(request: PlanRequest, settings: DiLoCo) -> BudgetLimitsMerges | None:
    """Return a warning if the budget makes merges much rarer than wanted in the middle of the training; else None."""
    sharing = _Sharing(request, settings, request.nodes)
    wanted = rhythm.find_usual_interval(request.steps, request.nodes, sharing.merge_steps)
    return find_budget_limit(sharing.cost, wanted, request.step_seconds, request.prices, Timeouts())


def describe_traffic(request: PlanRequest, settings: DiLoCo, shortest: float) -> JobTraffic:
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


@dataclass(frozen=True, slots=True)
class _Sharing:
    """How the planned job goes if ``nodes`` of its machines merge, and the others rest. See ``job/capacity.py``."""

    request: PlanRequest
    settings: DiLoCo
    nodes: int

    @property
    def cost(self) -> MergeCost:
        return MergeCost(self.settings, self.request.parameters, self.nodes, FORMATS[0])

    @property
    def link_seconds(self) -> float:
        """For how long a merge occupies a machine's connection."""
        return self.cost.link_bytes / self.request.bandwidth

    @property
    def work_seconds(self) -> float:
        """For how long a merge occupies a machine's processor. Its requests count only beside a training on it."""
        request = self.request
        fragments = self.settings.fragments
        seconds = estimate_work_seconds(request.parameters, self.nodes, fragments)
        if request.trains_on_cpu:
            seconds += rhythm.estimate_request_seconds(fragments, request.latency)
        return request.slowdown * seconds

    @property
    def pause_seconds(self) -> float:
        """The time that a merge takes from training: to write it into the model, and on a CPU for all its work."""
        request = self.request
        copied_values = ALIGN_COPIES * request.parameters
        if request.trains_on_cpu:
            return copied_values * COPY_SECONDS * request.slowdown + self.work_seconds
        return copied_values * HOST_COPY_SECONDS

    @property
    def merge_steps(self) -> int:
        """A node's steps during a merge, for transfers, computing and latencies."""
        request = self.request
        seconds = count_busy_seconds(self.link_seconds, self.work_seconds, spares_processor=request.trains_on_cpu)
        training_seconds = seconds + ROUND_TRIPS * request.round_trip_seconds - self.pause_seconds
        return math.ceil(training_seconds / request.step_seconds)

    @property
    def affordable_steps(self) -> int:
        """A node's fewest steps between two merges that the budget allows."""
        seconds = self.cost.find_affordable_interval(self.request.prices, Timeouts())
        return rhythm.choose_interval(1, self.request.step_seconds, 0.0, seconds)

    @property
    def shortest_interval(self) -> float:
        """A node's fewest steps between two merges, without regard to the budget."""
        if self.is_for_one_node:
            return max(self.merge_steps, choose_resting_interval(self.link_seconds) / self.request.step_seconds)
        return self.merge_steps

    @property
    def delay(self) -> float:
        """How many of each other node's latest steps a node's weights lack: the mean of interval and merge."""
        return (max(self.affordable_steps, self.merge_steps) + self.merge_steps) / 2

    @property
    def _pair(self) -> "_Sharing":
        """The job on two nodes, by which its nodes estimate their merges before they have measured any."""
        return replace(self, nodes=capacity.MIN_TRAINING)

    @property
    def _estimated_merge_seconds(self) -> float:
        return self._pair.cost.estimate_seconds(self.request.bandwidth, trains_on_cpu=self.request.trains_on_cpu)

    @property
    def is_for_one_node(self) -> bool:
        """Whether the job has too few merges for a second node."""
        seconds_alone = self.request.steps * self.request.step_seconds
        return capacity.has_too_few_merges(seconds_alone, self._estimated_merge_seconds)

    @property
    def is_long_enough(self) -> bool:
        """Whether the job has enough steps and merges for its nodes, which are more than two."""
        request = self.request
        estimated_steps = self._estimated_merge_seconds / request.step_seconds
        merge_steps = max(estimated_steps, self._pair.affordable_steps, self.merge_steps)
        return self.nodes * capacity.count_steps_per_node(merge_steps, has_frozen_base=request.is_lora) <= request.steps

    @property
    def paying_nodes(self) -> int:
        """How many machines are worth having: all that can train, or 1 if a second would rest or wait."""
        return 1 if self.is_for_one_node or capacity.would_mostly_wait(self.request.steps, self.delay) else self.nodes

    @property
    def own_steps(self) -> float:
        """How many of the job's steps a node trains if it never rests, which determines the job's duration."""
        steps = self.request.steps
        if self.is_for_one_node:
            return steps
        has_many = self.nodes > capacity.MIN_TRAINING
        first_steps = capacity.count_first_steps(has_frozen_base=self.request.is_lora) if has_many else 0
        busy_nodes = capacity.count_busy_nodes(steps, self.nodes, 2 * self.delay)
        return max(first_steps / capacity.MIN_TRAINING + (steps - first_steps) / busy_nodes, 1.0)


def _choose_sharing(request: PlanRequest, settings: DiLoCo) -> _Sharing:
    """Return the sharing among the most machines that the job is long enough for, and among two at least."""
    nodes = capacity.MIN_TRAINING
    while nodes < request.nodes and _Sharing(request, settings, nodes + 1).is_long_enough:
        nodes += 1
    return _Sharing(request, settings, nodes)


def _count_requests(traffic: JobTraffic, merges: float, seconds: float) -> tuple[float, float]:
    """Return a node's writes and its reads during a time in which it takes part in so many merges."""
    rounds = merges * traffic.cost.settings.fragments
    round_writes = 1 + 2 / traffic.cost.nodes  # a round has about two more writes than nodes
    return rounds * round_writes + seconds * traffic.idle_writes, rounds * ROUND_READS + seconds * traffic.idle_reads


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


def _list_rhythms(request: PlanRequest, traffic: JobTraffic) -> Iterator[Rhythm]:
    """Yield the daily traffic and price at the run's own merge interval, and then at some longer intervals."""
    own_interval, cost = traffic.find_merge(request.steps / 2 / traffic.cost.nodes)
    prices = request.prices
    for factor in (1, *INTERVAL_FACTORS):
        interval = factor * round(own_interval)
        seconds = interval * request.step_seconds
        if factor > 1:
            cost = replace(cost, delta_codec=cost.choose_delta_codec(seconds, request.bandwidth, prices, Timeouts()))
        merges = SECONDS_PER_DAY / seconds
        bytes_up = merges * cost.bytes_up
        bytes_down = merges * cost.bytes_down
        writes, reads = _count_requests(traffic, merges, SECONDS_PER_DAY)
        yield Rhythm(
            name=request.settings_name if factor == 1 else f"sync_every={interval}",
            interval=interval,
            useful_share=_find_useful_share(request, interval),
            bytes_up=bytes_up,
            bytes_down=bytes_down,
            requests=REQUESTS_PER_WRITE * writes + reads,
            egress_dollars=prices.cost(0, 0, bytes_down),
            request_dollars=prices.cost(writes, reads, 0),
            provider_dollars=prices.count_provider_dollars(bytes_up, bytes_down),
        )
