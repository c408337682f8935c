"""Describes a planned run (:class:`PlanRequest`), and simulates the steady state of one without ``split_work``.

The run has given settings, or chooses them itself. Times and traffic come from the library's own nodes on simulated
time.
"""

import json
from collections.abc import Mapping
from dataclasses import dataclass, field, fields, replace
from typing import Literal

from gradientmail_core.algorithms.default_codec import FORMATS, MAX_EXACT_PARAMETERS
from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.algorithms.merge_interval import choose_interval
from gradientmail_core.algorithms.settings_json import change_setting
from gradientmail_core.diloco.rounds.merge_cost import MergeCost
from gradientmail_core.mailbox.prices import AZURE, B2, GCS, HUGGING_FACE, OWN_STORE, R2, S3, UNKNOWN_STORE, Prices
from gradientmail_core.protocol.heartbeats_and_node_timeouts import Timeouts
from gradientmail_core.protocol.upload_compression import SPEEDS_BY_WIDTH
from gradientmail_core.tensors.zstd_compression import is_worth_compressing
from gradientmail_core.tools.sim.fleet import Fleet, FleetResult, Schedule, draw_crashes, run_fleet
from gradientmail_core.tools.sim.store import NetworkConditions
from gradientmail_core.utils.units import SECONDS_PER_DAY

PRESETS = ("default", "standard", "streaming", "decoupled", "eager", "sparse", "local_sgd")
CHOSEN = "no settings"  # the label of a run that chooses all settings itself
MEASURED_CYCLES = 4
"""The fewest merges of the whole model that are measured.

Work that misses its merges is dropped with the fourth one. On a slow link, the interval hasn't settled by then: it is
up to 15 % shorter than over ten cycles.
"""
LEAST_MEASURED_ROUNDS = 12
STRIDES_PER_CYCLE = 60
BYTES_MERGED = 0.5
"""About how many bytes for each parameter a slow connection carries while the model is merged once."""
INITIAL_BITS = {"F32": 26.6, "BF16": 10.7}
"""The bits for each parameter of a model that was saved in this format, after lossless compression for the upload."""
COPY_SHARES = {"F32": 0.835, "BF16": 0.68}
"""The share of a later fp32 copy of the model that remains after compression, by the format that it began in.

Measured on normal weights after 100 changes of a thousandth of their size, with two bits. Weights that began in bf16
still end in zeros then.
"""
MAX_SIMULATED_NODES = 32
MAX_SIMULATED_FRAGMENTS = 8
LEAST_USEFUL_SHARE = 0.95  # a plan warns if crashes leave less of a machine's time
LEASE_SECONDS = Timeouts().lease

INTERVAL_TOLERANCE = 1.25  # a plan warns if the interval exceeds LONGEST_INTERVAL by this factor

USUAL_LATENCY = 0.03
LATENCIES: Mapping[Prices, tuple[float, float]] = {R2: (0.12, 0.2)}
"""The seconds of a read and of a write that a plan assumes, for stores that are known to be slower than usual."""

EXAMPLE_URLS: Mapping[Prices, str] = {
    S3: "s3://my-bucket/run-1",
    R2: "s3://my-bucket/run-1?endpoint_url=https://ACCOUNT.r2.cloudflarestorage.com",
    B2: "s3://my-bucket/run-1?endpoint_url=https://s3.REGION.backblazeb2.com",
    GCS: "gs://my-bucket/run-1",
    AZURE: "az://my-container/run-1",
    HUGGING_FACE: "hf://buckets/NAME/my-bucket/run-1",
    UNKNOWN_STORE: "s3://my-bucket/run-1?endpoint_url=https://HOST",
    OWN_STORE: "/shared/run-1",
}


@dataclass(frozen=True, slots=True)
class PlanRequest:
    """Describes a training whose time and price are to be predicted: its model, machines, connection and store.

    All times are in seconds.

    Attributes:
        parameters: The number of trained parameters.
        bandwidth: Each machine's connection, in bytes per second.
        latency: The latency of a read, and of a write unless ``write_latency`` is set.
        steps: The length of the training. A simulation of the steady state shows its middle.
        tokens: The tokens in each step.
        mtbf: The mean time for which a machine runs before it is lost; None if no machine is.
        down: The time until a lost machine is replaced.
        max_cost: The budget in dollars for each node and day, at the store's ``prices``.
        url: The mailbox to show in example code.
        dtype: The precision with which the trained parameters begin.
        slowdown: How many times slower the processor is than the reference in ``processor_speed.py``.
        eval_every: The steps between two evaluations; 0 if there are none.
        eval_seconds: The time of one evaluation on one machine.
    """

    parameters: int
    nodes: int
    bandwidth: float
    latency: float = USUAL_LATENCY
    step_seconds: float = 1.0
    steps: int = 20_000
    tokens: int = 1024
    mtbf: float | None = None
    down: float = 60.0
    prices: Prices = field(default_factory=lambda: S3)
    max_cost: float | None = None
    url: str = ""
    trains_on_cpu: bool = False
    dtype: Literal["F32", "BF16"] = "F32"
    is_lora: bool = False
    slowdown: float = 1.0
    write_latency: float | None = None
    eval_every: int = 0
    eval_seconds: float = 0.0

    @property
    def up_share(self) -> float:
        """The part of the time in which a machine is up."""
        return 1.0 if self.mtbf is None else self.mtbf / (self.mtbf + self.down)

    @property
    def settings_name(self) -> str:
        """The label in tables for a run with default settings: its budget, or "no settings" if it has none."""
        return CHOSEN if self.max_cost is None else f"max_cost={self.max_cost:g}/day"

    @property
    def evaluations(self) -> int:
        """The number of evaluations during the training."""
        return self.steps // self.eval_every if self.eval_every else 0

    @property
    def initial_bits(self) -> float:
        """The stored bits for each parameter of the initial model. Half of a new LoRA adapter consists of zeros."""
        return INITIAL_BITS[self.dtype] / (2 if self.is_lora else 1)

    @property
    def copy_share(self) -> float:
        """The share of the bytes of a full copy of the model that remains after compression.

        It is 1 for small models, which need no such copies, and on fast links, which need no compression.
        """
        if self.parameters <= MAX_EXACT_PARAMETERS or not is_worth_compressing(self.bandwidth, SPEEDS_BY_WIDTH[4]):
            return 1.0
        return COPY_SHARES["F32" if self.is_lora else self.dtype]


@dataclass(frozen=True, slots=True)
class Estimate:
    """The result of simulating a run with certain ``settings``, converted to traffic and dollars per node and day.

    Figures per node also hold for more nodes than were simulated. ``name`` labels the settings in tables.
    """

    name: str
    settings: DiLoCo
    outcome: FleetResult
    prices: Prices

    @property
    def per_node_day(self) -> float:
        """Factor that converts a total of the simulation to one per node and day."""
        return SECONDS_PER_DAY / self.outcome.seconds / self.outcome.fleet.nodes

    @property
    def request_dollars(self) -> float:
        """Price of the requests per node and day."""
        traffic = self.outcome.traffic
        return self.prices.cost(traffic.puts + traffic.lists, traffic.gets, 0) * self.per_node_day

    @property
    def egress_dollars(self) -> float:
        """Price of the downloads per node and day."""
        return self.prices.cost(0, 0, self.outcome.traffic.bytes_down) * self.per_node_day

    @property
    def dollars(self) -> float:
        """Price of requests and downloads per node and day."""
        return self.request_dollars + self.egress_dollars

    @property
    def bytes_down(self) -> float:
        """The downloaded bytes per node and day."""
        return self.outcome.traffic.bytes_down * self.per_node_day

    @property
    def interval(self) -> int:
        """Steps between two merges, as measured. On a slow connection, they are more than the settings ask for."""
        return round(self.outcome.interval)

    @property
    def useful_share(self) -> float:
        """The share of the nodes' time that goes into training that reaches the merged model."""
        return self.outcome.goodput * self.outcome.merged_share


def make_preset(name: str, **overrides: object) -> DiLoCo:
    """Return the DiLoCo preset with this name, changed by the ``overrides`` that aren't None."""
    settings = {key: value for key, value in overrides.items() if value is not None}
    return DiLoCo(**settings) if name == "default" else getattr(DiLoCo, name)(**settings)  # type: ignore[arg-type]  # DiLoCo checks the values


def make_fleet(
    settings: DiLoCo,
    *,
    nodes: int,
    parameters: int,
    bandwidth: float,
    latency: float,
    step_seconds: float,
    seconds: float,
    tokens: int = 1024,
    lease: float = LEASE_SECONDS,
    faults: Schedule = (),
    write_latency: float | None = None,
) -> Fleet:
    """Describe a simulation of ``nodes`` nodes whose payloads are as large as those of a model of ``parameters``.

    Compression is switched off in the settings.

    Args:
        bandwidth: Each node's connection, in bytes per second.
        seconds: The virtual time to simulate.
        lease: The seconds without a heartbeat after which a node counts as down.
    """
    return Fleet(
        nodes=nodes,
        settings=change_setting(settings.for_size(parameters), "compression", None),
        seconds=seconds,
        step_seconds=step_seconds,
        tokens=tokens,
        network=NetworkConditions(latency=latency, bandwidth=bandwidth, ordered=True, write_latency=write_latency),
        lease=lease,
        parameters=parameters,
        faults=faults,
    )


# -- simulations -------------------------------------------------------------------------------------------


def simulate(request: PlanRequest, name: str, settings: DiLoCo, fragments: int = MAX_SIMULATED_FRAGMENTS) -> Estimate:
    """Simulate the steady state of the planned run with these ``settings``, and return its traffic and prices.

    Args:
        name: Labels the result.
        fragments: The most fragments to simulate. A model with more is scaled down.
    """
    settings = settings.for_size(request.parameters)
    return Estimate(name, settings, run_fleet(make_steady_fleet(request, settings, fragments)), request.prices)


def make_steady_fleet(request: PlanRequest, settings: DiLoCo, fragments: int = MAX_SIMULATED_FRAGMENTS) -> Fleet:
    """Describe a simulation of the planned run's steady state, in the middle of its training.

    To keep the simulation short, the number of nodes is limited, and several steps may be simulated at once.

    Args:
        fragments: The most fragments to simulate. A model with more is scaled down.
    """
    settings = settings.for_size(request.parameters)
    nodes = min(request.nodes, MAX_SIMULATED_NODES)
    fragments = min(settings.fragments, fragments)
    # A tenth of the fragments, with steps that take a tenth of the time, has rounds of the same size at the same rate.
    simulated_share = fragments / settings.fragments

    # Guess the steps of a cycle (one merge of the whole model), to choose the time limit and the stride.
    cycle_seconds = BYTES_MERGED * request.parameters / request.bandwidth
    interval = settings.sync_every or choose_interval(request.steps // 2, 2 * cycle_seconds / request.step_seconds)
    cost = MergeCost(settings, request.parameters, nodes, FORMATS[0])
    affordable_seconds = cost.find_affordable_interval(request.prices, Timeouts())
    cycle_steps = max(interval, max(cycle_seconds, affordable_seconds) / request.step_seconds)
    cycles = max(MEASURED_CYCLES, LEAST_MEASURED_ROUNDS // fragments)
    time_limit = 20 * cycles * cycle_steps * request.step_seconds * simulated_share

    faults: Schedule = ()
    if request.mtbf is not None:
        faults = draw_crashes(nodes, time_limit, request.mtbf * simulated_share, request.down * simulated_share, seed=0)
    fleet = make_fleet(
        _continue_from(request.steps // 2, replace(settings, fragments=fragments)),
        nodes=nodes,
        parameters=round(request.parameters * simulated_share),
        bandwidth=request.bandwidth,
        latency=request.latency,
        write_latency=request.write_latency,
        step_seconds=request.step_seconds * simulated_share,
        seconds=time_limit,
        tokens=request.tokens,
        faults=faults,
    )
    stride = max(int(cycle_steps / max(STRIDES_PER_CYCLE, 4 * fragments)), 1) if settings.overlap_limit is None else 1
    return replace(fleet, cycles=cycles, stride=stride, prices=request.prices, jitter=0.02)


def _continue_from(first_step: int, settings: DiLoCo) -> DiLoCo:
    """Return settings with which a new run chooses its intervals like one that has reached ``first_step``."""

    class Continued(DiLoCo):
        """DiLoCo settings that add ``first_step`` to the run's step when they choose a merge interval."""

        def find_wanted_interval(self, step: int, busy_steps: float = 0.0, lag_steps: float = 0.0) -> int:
            return super().find_wanted_interval(first_step + step, busy_steps, lag_steps)

    return Continued(**{setting.name: getattr(settings, setting.name) for setting in fields(DiLoCo)})


def simulate_default(request: PlanRequest) -> Estimate:
    """Simulate a run that has no setting but its budget."""
    return simulate(request, request.settings_name, DiLoCo(max_cost=request.max_cost))


def make_code(request: PlanRequest) -> str:
    """Return example code for the planned run: the Lightning strategy with its mailbox and its budget."""
    url = request.url or EXAMPLE_URLS[request.prices.with_provider(0.0, 0.0)]
    budget = f', max_cost="{request.max_cost:g}/day"' if request.max_cost is not None else ""
    return f"GradientMailStrategy(mailbox={json.dumps(url, ensure_ascii=False)}{budget})"
