"""The table of the study ``outer``."""

from collections.abc import Mapping
from typing import Any

from benchmarks.quality.plans import ALONE, NODES, OUTERS, READ_AT
from benchmarks.quality.tables import group_cells, outer_table
from benchmarks.quality.trial_log import log_path, read_rows
from gradientmail_core.algorithms.outer_optimizers import Nesterov

Rows = list[Mapping[str, Any]]


def row(variant: str, seed: int, loss: float, nodes: int = 2, interval: int = 20) -> Mapping[str, Any]:
    steps = {str(step * factor) for step in READ_AT for factor in (1, *NODES)}
    trial = {"variant": variant, "seed": seed, "nodes": nodes, "sync_every": interval}
    return {"trial": trial, "losses": dict.fromkeys(steps, loss)}


def three_seeds(variant: str, *losses: float) -> Rows:
    return [row(variant, seed, loss) for seed, loss in enumerate(losses)]


ALONE_ROWS = [row(ALONE, seed, 2.0 + seed / 10, nodes=1) for seed in range(3)]


def test_variants_are_compared_with_one_node() -> None:
    rows = ALONE_ROWS + three_seeds("constant", 2.3, 2.4, 2.1) + three_seeds("averaging", 1.9, 2.2, 2.1)
    first, *_ = group_cells(rows)
    assert first.is_worse_than_alone("constant") and not first.is_worse_than_alone("averaging")


def test_noise_is_computed_from_paired_differences() -> None:
    best, close, worse = (1.5, 1.7, 1.9), (1.51, 1.69, 1.92), (1.52, 1.72, 1.92)
    rows = ALONE_ROWS + three_seeds("averaging", *best)
    rows += three_seeds("constant", *close) + three_seeds("warm-up 10", *worse)
    first, *_ = group_cells(rows)
    assert first.best() == "averaging" and first.is_within_noise("averaging")
    assert first.is_within_noise("constant"), "the difference is 0.007 ± 0.009"
    assert not first.is_within_noise("warm-up 10"), "the difference is 0.02 for every seed"


def test_incomplete_seeds_are_ignored() -> None:
    rows = ALONE_ROWS + three_seeds("averaging", 1.9, 0.1) + three_seeds("constant", 1.8)
    first, *_ = group_cells(rows)
    assert first.best() == "constant" and set(first.alone) == {0}


def test_table_of_one_seed() -> None:
    text = outer_table(ALONE_ROWS + three_seeds("averaging", 1.9) + three_seeds("constant", 2.09))
    lines = text.splitlines()
    assert len([line for line in lines if line.startswith("| 20 |")]) == len(READ_AT)
    assert "| 20 | 2 | 300 | 1 | 2.000 | 2.000 | 2.090 | **1.900** |" in lines and "±" not in text
    assert lines[-4:] == [
        "| best or within noise | 0 | 3 |",
        "| above one node alone | 3 | 0 |",
        "| above the best, mean | 10.0% | 0.0% |",
        "| above the best, at most | 10.0% | 0.0% |",
    ]


def test_results_support_the_default_warmup() -> None:
    """In the committed log, it is never worse than one node alone and most often the best or close to it."""
    default = f"warm-up {Nesterov().warmup:g}"
    cells = list(group_cells(read_rows(log_path("outer"))))
    assert not any(cell.is_worse_than_alone(default) for cell in cells)
    good_cells = {name: sum(cell.is_within_noise(name) for cell in cells) for name in OUTERS}
    assert max(good_cells, key=good_cells.__getitem__) == default, good_cells
