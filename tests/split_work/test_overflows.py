"""With fp16, a job loses its first steps once, and not on each machine."""

import pytest

from tests.toys.plugins import TORCH
from tests.toys.record import count_samples

OVERFLOWS = 4


@pytest.mark.sweep
@pytest.mark.parametrize("data", [{}, {"stream": True}, {"workers": 1, "accumulate": 2}], ids=str)
@pytest.mark.parametrize("plugin", TORCH)
def test_three_nodes_lose_no_more_samples_than_one(job, data):
    accumulate = data.get("accumulate", 1)
    samples = 80 * accumulate
    job.configure(epochs=1, samples=samples, overflows=OVERFLOWS, batch_seconds=0.03, **data)
    a, b, c = job.run_fleet(a={}, b={}, c={})

    lost_batches = OVERFLOWS * accumulate
    learned = count_samples(*(node.select_batches(start=lost_batches) for node in (a, b, c)))
    assert set(learned.values()) == {1}
    assert len(learned) >= samples - 4 * lost_batches
    assert a.end["weights"] == b.end["weights"] == c.end["weights"]


@pytest.mark.parametrize("plugin", TORCH)
def test_one_node_skips_the_steps_of_a_stock_run(job):
    job.configure(epochs=1, overflows=OVERFLOWS, seed=1)
    stock = job.run_stock().end["weights"]

    assert stock.count(0.0) == 4 * OVERFLOWS
    assert job.run_here("alone").end["weights"] == stock


@pytest.mark.sweep(first=1)
@pytest.mark.parametrize("plugin", TORCH)
def test_job_ends_if_each_step_overflows(job):
    job.configure(epochs=1, samples=40, overflows=100, batch_seconds=0.02)

    assert len(count_samples(*job.run_fleet(a={}, b={}))) == 40
