"""Simulates the steady state of a planned run without ``split_work``.

The run has given settings, or chooses them itself. Times and traffic come from the library's own nodes on simulated
time.
"""

from dataclasses import dataclass, fields, replace

from gradientmail_core.algorithms.default_codec import FORMATS
from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.algorithms.merge_interval import choose_interval
from gradientmail_core.algorithms.settings_json import change_setting
from gradientmail_core.mailbox.prices import Prices
from gradientmail_core.node.rounds.merge_cost import MergeCost
from gradientmail_core.protocol.heartbeats_and_node_timeouts import Timeouts
from gradientmail_core.tools.plan.request import PlanRequest
from gradientmail_core.utils.units import SECONDS_PER_DAY
from tests.simulator.fleet import Fleet, FleetResult, Schedule, draw_crashes, run_fleet
from tests.simulator.store import NetworkConditions

PRESETS = ("default", "standard", "streaming", "decoupled", "eager", "sparse", "local_sgd")
MEASURED_CYCLES = 4
"""The fewest merges of the whole model that are measured.

Work that misses its merges is dropped with the fourth one. On a slow link, the interval hasn't settled by then: it is
up to 15 % shorter than over ten cycles.
"""
LEAST_MEASURED_ROUNDS = 12
STRIDES_PER_CYCLE = 60
BYTES_MERGED = 0.5
"""About how many bytes for each parameter a slow connection carries while the model is merged once."""
MAX_SIMULATED_NODES = 32
MAX_SIMULATED_FRAGMENTS = 8
LEASE_SECONDS = Timeouts().lease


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
