"""With fp16, a job loses its first steps once, and not on each machine."""

import pytest

from tests.split_work.test_plugins import TORCH, count_samples, read_lines, run_nodes, select
from tests.split_work.trainings import Training, train

OVERFLOWS = 4
JOB = {"epochs": 1, "samples": 160, "overflows": OVERFLOWS}


@pytest.mark.sweep
@pytest.mark.parametrize("data", [{}, {"stream": True}, {"workers": 1, "accumulate": 2}], ids=str)
@pytest.mark.parametrize("plugin", TORCH)
def test_three_nodes_lose_no_more_samples_than_one(plugin, data, tmp_path):
    nodes = run_nodes(
        tmp_path, JOB | data | {"plugin": plugin, "min_nodes": 3, "batch_seconds": 0.03}, a={}, b={}, c={}
    )

    batches = OVERFLOWS * data.get("accumulate", 1)
    learned = count_samples(*(select(lines, "batch")[batches:] for lines in nodes.values()))
    assert set(learned.values()) == {1}
    assert len(learned) >= 160 - 4 * batches
    weights = [select(lines, "end")[0]["weights"] for lines in nodes.values()]
    assert weights[0] == weights[1] == weights[2]


@pytest.mark.parametrize("plugin", TORCH)
def test_one_node_skips_the_steps_of_a_stock_run(plugin, tmp_path):
    for name, has_run in (("stock", False), ("alone", True)):
        train(Training(plugin, str(tmp_path), name, seed=1, has_run=has_run, **JOB))

    stock, alone = (select(read_lines(tmp_path, name), "end")[0]["weights"] for name in ("stock", "alone"))
    assert stock.count(0.0) == 4 * OVERFLOWS
    assert alone == stock


@pytest.mark.sweep(first=1)
@pytest.mark.parametrize("plugin", TORCH)
def test_job_ends_if_each_step_overflows(plugin, tmp_path):
    common = JOB | {"plugin": plugin, "min_nodes": 2, "samples": 40, "overflows": 100, "batch_seconds": 0.02}
    nodes = run_nodes(tmp_path, common, a={}, b={})

    assert len(count_samples(*nodes.values())) == 40
