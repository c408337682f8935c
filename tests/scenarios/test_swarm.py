"""Random runs with every fault, and those that have found a defect before."""

from collections.abc import Mapping
from dataclasses import replace

import pytest

from gradientmail_core.algorithms.alignment import Adaptive, Carry
from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.algorithms.merge import Median, TrimmedMean
from gradientmail_core.algorithms.outer_optimizers import SGD
from tests.simulator.random_runs import run_scenario
from tests.simulator.scenario import (
    Fault,
    Freeze,
    HangTrainer,
    Kill,
    Outage,
    Partition,
    Scenario,
    SlowTrainer,
    WriteGarbage,
    draw_scenario,
)
from tests.simulator.store import NetworkConditions


def make_scenario(
    settings: DiLoCo,
    network: NetworkConditions,
    faults: tuple[Fault, ...],
    *,
    speeds: tuple[float, ...],
    seed: int,
    joins: tuple[float, ...] | None = None,
    drifts: tuple[float, ...] | None = None,
    full_calm: bool = True,
) -> Scenario:
    """Return a scenario in which unnamed properties of the nodes have ordinary values."""
    settings = replace(settings)  # the interval was constant when these runs failed
    nodes = len(speeds)
    plain = (1.0,) * nodes
    return Scenario(
        seed, settings, speeds, joins or (0.0,) * nodes, drifts or plain, plain, network, faults, full_calm=full_calm
    )


DEFECTS: Mapping[str, Scenario] = {
    "a resumed aggregator waited forever for outer state that others had deleted": make_scenario(
        DiLoCo(sync_every=12, fragments=4, in_flight=2, overlap_steps=3, quorum_size=2),
        NetworkConditions(latency=0.005, request_lost=0.0004, listing_stale=0.3),
        (
            WriteGarbage(1.51, "creation", 50),
            WriteGarbage(5.79, "creation", 1),
            WriteGarbage(17.39, "heartbeat", 33),
            Outage(20.11, 10.0),
            Partition(25.61, 1, 20.0),
            Kill(26.08, 2, 0.5),
            HangTrainer(38.76, 2, 4.0),
            Freeze(38.98, 0, 10.0),
            Partition(39.43, 1, 10.0),
        ),
        speeds=(0.5, 0.3, 0.2),
        drifts=(1.0100029038527387, 1.0271008698985342, 1.0061264762178548),
        seed=16,
    ),
    "two nodes waited for each other's snapshots of different fragments": make_scenario(
        DiLoCo(sync_every=8, fragments=2, in_flight=1, quorum_size=3),
        NetworkConditions(latency=0.005, request_lost=0.019, response_lost=0.095, listing_stale=0.3),
        (Kill(11.39, 2, 5.0), Kill(13.33, 0, None), Outage(20.28, 4.0), Partition(26.94, 1, 20.0)),
        speeds=(0.2, 0.3, 0.2, 0.5),
        joins=(0.0, 14.03, 0.0, 0.0),
        drifts=(1.0274896501710906, 1.014348974158711, 0.9966524380513366, 0.9882760588078613),
        seed=24,
    ),
    "a node that took over a round missed its commit": make_scenario(
        DiLoCo(sync_every=20, fragments=4, in_flight=1, overlap_steps=10, quorum_size=3, grace_seconds=0.0),
        NetworkConditions(latency=0.05, bandwidth=1e6, response_lost=0.012, write_delayed=0.03, listing_stale=0.3),
        (
            Kill(4.28, 0, 0.5),
            Outage(11.28, 10.0),
            Partition(15.39, 2, 10.0),
            Freeze(16.28, 2, 4.0),
            Outage(19.27, 20.0),
            Outage(33.56, 10.0),
            Freeze(37.81, 2, 20.0),
        ),
        speeds=(0.5, 0.5, 0.2),
        seed=187,
    ),
    "a failed read made a store look as if it overwrote objects": make_scenario(
        DiLoCo(
            sync_every=4,
            fragments=4,
            in_flight=3,
            follow=False,
            quorum_size=2,
            outer=SGD(),
            merge=TrimmedMean(),
            alignment=Adaptive(),
            delta_codec="TOPK(64/4096,INT2)",
            error_feedback=1.0,
            master_dtype="BF16",
            momentum_dtype="F16",
            compression="auto",
            merge_memory=1000,
        ),
        NetworkConditions(
            latency=0.01,
            bandwidth=10000.0,
            request_lost=0.01982072255514965,
            response_lost=0.09910361277574825,
            write_delayed=0.049551806387874126,
            throttled=0.049551806387874126,
            request_hangs=0.009910361277574825,
            get_misses=0.049551806387874126,
        ),
        (
            WriteGarbage(1.7702547552627121, "unrelated", 34),
            Kill(3.494183298005794, 1, 5.0),
            Kill(9.041026225195779, 1, 0.5),
            Outage(11.73774916376732, 4.0),
        ),
        speeds=(0.2, 0.2),
        seed=73,
        full_calm=False,
    ),
    "a node deleted the heartbeat with which it was checking the store": make_scenario(
        DiLoCo(
            sync_every=4,
            fragments=4,
            in_flight=3,
            overlap_steps=3,
            follow=False,
            quorum_size=2,
            grace_seconds=2.0,
            delta_codec="BF16",
            error_feedback=None,
            compression="auto",
            merge_memory=2**29,
        ),
        NetworkConditions(
            latency=0.05,
            bandwidth=10000.0,
            response_lost=0.03155775261489168,
            create_conflict=0.03155775261489168,
            get_misses=0.01577887630744584,
        ),
        (Partition(1.9225254441109194, 1, 16.0), Outage(19.69867361944313, 4.0)),
        speeds=(0.2, 0.2, 0.2),
        drifts=(1.013431453353176, 0.9705481455850916, 1.0189426737571083),
        seed=47,
        full_calm=False,
    ),
    "a creator gave up its manifest after one slow read": make_scenario(
        DiLoCo(
            sync_every=10,
            fragments=2,
            overlap_steps=10,
            follow=False,
            quorum_size=1,
            grace_seconds=0.0,
            outer=SGD(),
            merge=TrimmedMean(),
            stale="rebase",
            delta_codec="INT2",
            error_feedback=None,
            master_dtype="BF16",
            residual_dtype="BF16",
            compression="auto",
        ),
        NetworkConditions(
            latency=0.05,
            bandwidth=10000.0,
            request_lost=0.06943833593150421,
            response_lost=0.01388766718630084,
            write_delayed=0.01388766718630084,
            request_hangs=0.00694383359315042,
            get_misses=0.034719167965752105,
        ),
        (),
        speeds=(0.2,),
        seed=273,
        full_calm=False,
    ),
    "payloads kept for a joining node were never deleted": replace(
        make_scenario(
            DiLoCo(
                sync_every=4,
                fragments=3,
                in_flight=3,
                follow=False,
                quorum_size=1,
                grace_seconds=0.0,
                merge=Median(),
                alignment=Carry(),
                stale="rebase",
                delta_codec="BF16",
                error_feedback=1.0,
                commit_codec="INT4",
                full_every=2,
                momentum_dtype="BF16",
                compression="zstd",
            ),
            NetworkConditions(latency=0.2, bandwidth=10000.0, listing_stale=0.3),
            (SlowTrainer(15.967495104726103, 2, 8.0, 5.0), HangTrainer(19.987813764854483, 0, 4.0)),
            speeds=(0.2, 0.2, 0.2),
            joins=(0.0, 13.190332357202248, 6.779626577344303),
            drifts=(0.986085760474959, 1.0120594284365374, 0.9911481926030428),
            seed=808,
            full_calm=False,
        ),
        latency_factors=(1.0, 1.0, 3.0),
    ),
}


@pytest.mark.parametrize("defect", DEFECTS)
def test_scenario_with_fixed_defect(defect: str) -> None:
    assert run_scenario(DEFECTS[defect]).violations == ()


@pytest.mark.sweep(first=2)
@pytest.mark.parametrize("seed", [144, 221, 287, 408, 433, 670, 1182, 4775, 5600, 7072, 8336])
def test_seed_with_fixed_defect(seed: int) -> None:
    assert run_scenario(draw_scenario(seed)).violations == ()


@pytest.mark.sweep(first=3)
@pytest.mark.parametrize("seed", range(1000, 1030))
def test_random_run(seed: int) -> None:
    result = run_scenario(draw_scenario(seed))
    assert result.violations == ()
    assert result.rounds > 0
