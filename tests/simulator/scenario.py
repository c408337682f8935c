"""Random scenarios: everything that determines a simulated run, drawn from a seed.

A run that fails can be repeated from its scenario, and simplified by removing parts of it. In each fault, ``at`` is the
virtual time in seconds at which it begins, and ``node`` is the number of the node that it hits.
"""

import random
from dataclasses import dataclass, replace
from typing import TypeAlias

from gradientmail_core.algorithms.alignment import Adaptive, Blend, Carry, Eager, Overwrite
from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.algorithms.merge import Median, Rda, TrimmedMean, WeightedMean
from gradientmail_core.algorithms.outer_optimizers import SGD, Adam, Isotropic, Nesterov
from gradientmail_core.membership.roles import Role
from tests.simulator.store import NetworkConditions

FAULT_SECONDS = 24.0  # all faults begin within this time
FULL_CALM_EVERY = 16  # one in 16 seeds sets Scenario.full_calm
SLOW_LATENCY_SECONDS = 0.6
DELTA_CODECS = ("F32", "BF16", "F8_E4M3", "F4", "INT8", "INT4", "INT2", "TOPK(64/4096,INT2)")
GARBAGE_KINDS = ("snapshot", "commit", "hint", "heartbeat", "unrelated", "creation", "replay", "replay")


@dataclass(frozen=True, slots=True)
class Kill:
    """A fault that kills a node at time ``at``, and restarts it ``down`` seconds later, or never if that is None."""

    at: float
    node: int
    down: float | None


@dataclass(frozen=True, slots=True)
class Preempt:
    """A fault that takes a node's machine away, as a cloud does with a spot machine.

    The node gets a notice at time ``at``, and is killed ``warning`` seconds later. Its replacement starts after
    ``down`` more seconds, with nothing but the store to continue from. In a fleet, it also has another name.
    """

    at: float
    node: int
    warning: float
    down: float


@dataclass(frozen=True, slots=True)
class KillDuringCommit:
    """A fault that kills a node while it writes its next commit, and restarts it ``down`` seconds later.

    The commit still reaches the store, but late.
    """

    at: float
    node: int
    down: float


@dataclass(frozen=True, slots=True)
class Freeze:
    """A fault that suspends a node's whole process for ``seconds``, like SIGSTOP."""

    at: float
    node: int
    seconds: float


@dataclass(frozen=True, slots=True)
class Partition:
    """A fault that disconnects one node from the store for ``seconds``."""

    at: float
    node: int
    seconds: float


@dataclass(frozen=True, slots=True)
class Outage:
    """A fault that disconnects all nodes from the store for ``seconds``."""

    at: float
    seconds: float


@dataclass(frozen=True, slots=True)
class HangTrainer:
    """A fault that stops a node's training loop for ``seconds``. Its engine continues, with heartbeats and merges."""

    at: float
    node: int
    seconds: float


@dataclass(frozen=True, slots=True)
class SlowTrainer:
    """A fault that makes a node's training steps take ``factor`` times as long, for ``seconds``."""

    at: float
    node: int
    seconds: float
    factor: float


@dataclass(frozen=True, slots=True)
class PoisonModel:
    """A fault that sets all parameters of a training node to ``value``, such as NaN."""

    at: float
    node: int
    value: float


@dataclass(frozen=True, slots=True)
class WriteGarbage:
    """A fault that writes garbage, or a copy of an older object, to a key that the run uses.

    Attributes:
        kind: The type of key, from ``GARBAGE_KINDS``. ``"replay"`` copies the latest snapshot to the next round.
        round: The round whose key is written.
    """

    at: float
    kind: str
    round: int


Fault: TypeAlias = (
    Kill
    | Preempt
    | KillDuringCommit
    | Freeze
    | Partition
    | Outage
    | HangTrainer
    | SlowTrainer
    | PoisonModel
    | WriteGarbage
)


@dataclass(frozen=True, slots=True)
class Scenario:
    """Everything that determines a simulated run: its settings, nodes, network and faults.

    All tuples except ``faults`` hold one value per node.

    Attributes:
        clock_rates: How fast each node's clock runs; 1 is exact.
        latency_factors: Multiply the latency in ``network``.
        full_calm: Whether the final phase without faults continues after the run has recovered, to find late problems.
        roles: Empty if all nodes have the role ``"both"``.
        parameters: If not 0, nodes choose formats, upload in the background and spend processor time as with a model of
            this size.
    """

    seed: int
    settings: DiLoCo
    step_seconds: tuple[float, ...]
    join_times: tuple[float, ...]
    clock_rates: tuple[float, ...]
    latency_factors: tuple[float, ...]
    network: NetworkConditions
    faults: tuple[Fault, ...]
    full_calm: bool = False
    roles: tuple[Role, ...] = ()
    parameters: int = 0

    def role(self, node: int) -> Role:
        """Return the role of the node with this number. By default it is ``"both"``: the node trains and aggregates."""
        return self.roles[node] if self.roles else "both"


def draw_scenario(seed: int) -> Scenario:
    """Draw the settings, network and faults for a run of one to five nodes. The same seed gives the same scenario."""
    rng = random.Random(seed)
    nodes = rng.randint(1, 5)
    # Separate generators, so that a new setting in one group doesn't change what a seed draws for the others.
    membership = random.Random(f"membership {seed}")
    arithmetic = random.Random(f"arithmetic {seed}")
    settings = _randomize_merging(_randomize_membership(_draw_settings(rng), membership), arithmetic)
    scenario = Scenario(
        seed=seed,
        settings=settings,
        step_seconds=tuple(rng.choice((0.2, 0.2, 0.3, 0.5)) for _ in range(nodes)),
        join_times=tuple(0.0 if node == 0 else rng.choice((0.0, 0.0, rng.uniform(0, 16))) for node in range(nodes)),
        clock_rates=tuple(rng.uniform(0.97, 1.03) for _ in range(nodes)),
        latency_factors=(1.0,) * nodes,
        network=_draw_network(rng),
        faults=tuple(_draw_fault(rng, nodes) for _ in range(rng.randint(0, 14))),
        full_calm=seed % FULL_CALM_EVERY == 0,
        roles=_draw_roles(nodes, membership),
    )
    return _randomize_model_size(_sort_faults(_bias_to_corner_case(scenario, rng)), random.Random(f"size {seed}"))


def _randomize_model_size(scenario: Scenario, rng: random.Random) -> Scenario:
    """In half of the cases, let the scenario's tiny model stand for one with millions of parameters.

    Most of these scenarios also let the run choose its number formats.
    """
    if rng.random() < 1 / 2:
        return scenario
    settings = scenario.settings
    if rng.random() < 3 / 4:
        settings = replace(
            settings,
            delta_codec="auto",
            error_feedback=None,
            commit_codec="auto",
            master_dtype="F32",
            full_every=rng.choice((2, 5)),
        )
    return replace(scenario, settings=settings, parameters=rng.choice((2 * 10**6, 2 * 10**7)))


def _draw_settings(rng: random.Random) -> DiLoCo:
    """Draw the DiLoCo settings that decide when merges happen and how long they wait for nodes."""
    return DiLoCo(
        sync_every=rng.choice((4, 6, 10)),
        fragments=rng.choice((1, 2, 3, 4)),
        in_flight=rng.randint(1, 3),
        overlap_steps=rng.choice((None, "auto", 0, 3, 10)),
        follow=rng.choice((None, False)),
        quorum_size=rng.randint(1, 3),
        grace_seconds=rng.choice((None, 0.0, 0.5, 2.0)),
    )


def _randomize_membership(settings: DiLoCo, rng: random.Random) -> DiLoCo:
    """In half of the cases, draw new settings for publishing, joining and leaving; otherwise change nothing."""
    if rng.random() < 1 / 2:
        return settings
    return replace(
        settings,
        follow=rng.choice((settings.follow, 1, 2)),
        joiner_ramp=rng.choice((0, 2)),
        global_batch_size=64,
        share=rng.choice(("equal", "speed")),
    )


def _draw_roles(nodes: int, rng: random.Random) -> tuple[Role, ...]:
    """Draw a role for each node. Both possible roles can aggregate, so that the run never depends on one node."""
    roles: tuple[Role, ...] = ("both", "either")
    if rng.random() < 1 / 2:
        return roles[:1] * nodes
    return tuple(rng.choice(roles) for _ in range(nodes))


def _randomize_merging(settings: DiLoCo, rng: random.Random) -> DiLoCo:
    """In two thirds of the cases, draw new codecs, number formats, merge rule, outer optimizer and alignment."""
    if rng.random() < 1 / 3:
        return settings
    commit_codec = rng.choice((None, "F32", "BF16", "INT8", "INT4"))
    return replace(
        settings,
        delta_codec=rng.choice(DELTA_CODECS),
        error_feedback=rng.choice((None, 0.95, 1.0)),
        commit_codec=commit_codec,
        full_every=1 if commit_codec is None else rng.choice((1, 2, 5)),
        master_dtype=rng.choice(("F32", "F32", "BF16")),
        momentum_dtype=rng.choice(("F32", "BF16", "INT4")),
        residual_dtype=rng.choice(("F32", "BF16")),
        alignment=rng.choice((Overwrite(), Blend(0.5), Carry(), Adaptive(), Eager())),
        compression=rng.choice((None, "auto", "zstd")),
        merge_memory=rng.choice((0, 1000, 2**31)),
        stale=rng.choice(("reject", "rebase")),
        merge=rng.choice((Rda(), WeightedMean(), WeightedMean(clip=1.0), TrimmedMean(), Median())),
        outer=rng.choice((Nesterov(), SGD(), Isotropic(), Adam())),
    )


def _draw_network(rng: random.Random) -> NetworkConditions:
    """Draw a connection to the store: its latency, its bandwidth and the probability of each fault."""
    severity = rng.random()
    return NetworkConditions(
        latency=rng.choice((0.005, 0.05, 0.2)),
        bandwidth=rng.choice((1e4, 1e6, 1e8)),
        request_lost=severity * rng.choice((0.0, 0.02, 0.1)),
        response_lost=severity * rng.choice((0.0, 0.02, 0.1)),
        write_delayed=severity * rng.choice((0.0, 0.02, 0.05)),
        listing_stale=rng.choice((0.0, 0.1, 0.3)),
        create_conflict=severity * rng.choice((0.0, 0.1)),
        throttled=severity * rng.choice((0.0, 0.05)),
        request_hangs=severity * rng.choice((0.0, 0.0, 0.01)),
        get_misses=severity * rng.choice((0.0, 0.05)),
    )


def _draw_fault(rng: random.Random, nodes: int) -> Fault:
    """Draw a fault of a random type, at a random time, for one of the ``nodes``."""
    at = rng.uniform(1, FAULT_SECONDS)
    node = rng.randrange(nodes)
    seconds = rng.choice((1.0, 4.0, 8.0, 16.0))
    match rng.randrange(11):
        case 0:
            return Kill(at, node, rng.choice((None, 0.5, 5.0)))
        case 1:
            return Preempt(at, node, rng.choice((0.5, 5.0, 30.0)), rng.choice((0.5, 5.0)))
        case 9:
            return KillDuringCommit(at, node, rng.choice((0.1, 0.5, 5.0)))
        case 2 | 3:
            return Freeze(at, node, seconds)
        case 4:
            return Partition(at, node, seconds)
        case 5:
            return Outage(at, seconds)
        case 6:
            return HangTrainer(at, node, seconds)
        case 7:
            return SlowTrainer(at, node, seconds, rng.choice((2.0, 5.0)))
        case 8:
            return PoisonModel(at, node, rng.choice((float("nan"), float("inf"), 1e6)))
        case _:
            return WriteGarbage(at, rng.choice(GARBAGE_KINDS), rng.randrange(60))


def _bias_to_corner_case(scenario: Scenario, rng: random.Random) -> Scenario:
    """Change half of the scenarios so that the run depends on one particular rule of the protocol.

    These get crashes during commits, a slow node that joins late, NaN, replayed snapshots or suspended nodes.
    """
    nodes = len(scenario.step_seconds)
    match rng.randrange(10):
        case 0:
            kills = tuple(KillDuringCommit(rng.uniform(2, FAULT_SECONDS), rng.randrange(nodes), 0.1) for _ in range(6))
            return replace(scenario, faults=scenario.faults[:4] + kills)
        case 1:
            return _add_slow_joiner(scenario, rng) if nodes > 1 else scenario
        case 2:
            poisonings = tuple(
                PoisonModel(rng.uniform(2, FAULT_SECONDS), rng.randrange(nodes), float("nan")) for _ in range(6)
            )
            return replace(scenario, faults=scenario.faults + poisonings)
        case 3:
            replays = tuple(WriteGarbage(rng.uniform(2, FAULT_SECONDS), "replay", 0) for _ in range(8))
            return replace(scenario, faults=scenario.faults + replays)
        case 4:
            freezes = tuple(Freeze(rng.uniform(2, FAULT_SECONDS), rng.randrange(nodes), 8.0) for _ in range(4))
            settings = replace(scenario.settings, fragments=4, sync_every=4, grace_seconds=0.0)
            return replace(scenario, settings=settings, faults=scenario.faults + freezes)
        case _:
            return scenario


def _add_slow_joiner(scenario: Scenario, rng: random.Random) -> Scenario:
    """Return the scenario with short rounds, which the last node joins late over a slow but reliable connection.

    Only the faults that slow down training or write garbage remain.
    """
    nodes = len(scenario.step_seconds)
    network = replace(scenario.network.without_faults(), listing_stale=scenario.network.listing_stale)
    return replace(
        scenario,
        settings=replace(scenario.settings, sync_every=4, grace_seconds=0.0, quorum_size=1, overlap_steps=None),
        step_seconds=(0.2,) * nodes,
        join_times=(*scenario.join_times[:-1], rng.uniform(6, 20)),
        latency_factors=(*scenario.latency_factors[:-1], SLOW_LATENCY_SECONDS / network.latency),
        network=network,
        faults=tuple(fault for fault in scenario.faults if isinstance(fault, HangTrainer | SlowTrainer | WriteGarbage)),
    )


def _sort_faults(scenario: Scenario) -> Scenario:
    return replace(scenario, faults=tuple(sorted(scenario.faults, key=lambda fault: fault.at)))
