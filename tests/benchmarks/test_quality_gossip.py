"""The comparison of gossip with DiLoCo."""

from collections.abc import Mapping
from typing import Any

import numpy as np
import pytest

from benchmarks.quality.gossip import SEEDS, jensen_shannon_distance, run, trials, variants
from benchmarks.quality.node import Trial
from benchmarks.quality.rows import DILOCO, SYNC_DP, format_table
from gradientmail_core.algorithms.gossip import FactoredGossip
from gradientmail_core.algorithms.gossip_partners import All, Nothing, Peers
from gradientmail_core.algorithms.outer_optimizers import SGD, Nesterov


def row(variant: str, seed: int, loss: float, distance: float = 0.0) -> Mapping[str, Any]:
    return {
        "trial": {"variant": variant, "seed": seed}, "losses": {"50": 9.0, "100": loss},
        "node_losses": {"100": loss + 1}, "l2": {"100": distance}, "js": {"100": distance / 2},
    }  # fmt: skip


def test_table_compares_equal_seeds() -> None:
    rows = [row("NoLoCo", seed, 2.2 + seed / 10, 0.4) for seed in range(2)]
    rows += [row(DILOCO, seed, 2.0 + seed / 10) for seed in range(2)]
    _, _, best, worst = format_table(rows).splitlines()
    assert best == "| DiLoCo | 2.0500 | +0.00 % | 0.00 % | 3.0500 | 0 | 0 | 2 |"
    assert worst == "| NoLoCo | 2.2500 | +9.76 % | 0.00 % | 3.2500 | 0.4 | 0.2 | 2 |"


def test_trials_are_ordered_by_seed() -> None:
    planned = [(trial.seed, trial.variant) for trial in trials()]
    assert planned == [(seed, variant) for seed in SEEDS for variant in variants()]
    assert len({str(trial) for trial in trials()}) == len(planned)


def test_variants_match_their_names() -> None:
    compared = variants()
    assert compared.pop(SYNC_DP) is None
    settings = {name: algorithm for name, algorithm in compared.items() if algorithm is not None}
    everything, alone, preset = settings[DILOCO], settings["GlobalM1"], settings["GlobalM1LocalM2"]
    assert everything.mix1 == everything.mix2 == All() and everything.outer == Nesterov()
    assert alone.outer == FactoredGossip().outer != everything.outer and alone.mix2 == Nothing()
    twice = settings["GlobalM1LocalM2, three peers twice on all"]
    assert preset.mix2 == twice.mix2 == Peers(3) and preset.mix2_on != () == twice.mix2_on
    assert (preset.mixes_per_round, twice.mixes_per_round) == (1, 2)


def test_two_exchanges_reduce_the_distance() -> None:
    def distance(rounds: int) -> float:
        settings = FactoredGossip(
            sync_every=2, fragments=1, mix2=Peers(2), mixes_per_round=rounds, outer=SGD(1.0), follow=False
        )
        trial = Trial(
            variant="", seed=0, algorithm=settings.shared_settings(), nodes=6, steps=2, width=32, layers=1, context=32,
            batch=2,
        )  # fmt: skip
        row: Mapping[str, Any] = run(trial)
        return float(row["l2"]["2"])

    assert 0 < distance(2) < 0.8 * distance(1)


def test_divergence_is_largest_for_disjoint_outputs() -> None:
    same = np.array([[0.2, 0.8], [0.5, 0.5]], np.float32)
    assert jensen_shannon_distance([same, same, same]) == pytest.approx(0.0, abs=1e-7)
    one, other = np.array([[1.0, 0.0]], np.float32), np.array([[0.0, 1.0]], np.float32)
    assert jensen_shannon_distance([one, other]) == pytest.approx(np.sqrt(np.log(2)))
