"""A node that crashes, hangs, slows down, pauses or is terminated, with real processes."""

import pytest

from gradientmail_core import load_latest
from tests.toys.node import Node
from tests.toys.plugins import PLUGINS, TORCH, soak
from tests.toys.record import count_samples
from tests.toys.table import Table

pytestmark = pytest.mark.slow

PAUSING = {"loop": "pausing", "epochs": 1, "samples": 120, "batch_seconds": 0.1}


@pytest.mark.parametrize("plugin", TORCH)
@pytest.mark.parametrize("accumulate", [1, soak(8)])  # 8: the step lacks batches
def test_sigterm_that_reaches_the_workers_first_loses_no_step(job, accumulate):
    job.configure(epochs=1, samples=400, workers=2, accumulate=accumulate, every=1000)
    job.run_fleet(a={"trouble": "sigterm", "trouble_after": 16})

    merged = Table(Node(job.make_toy("reader")))
    load_latest(merged, mailbox=job.mailbox)
    assert (merged.weights > 0).sum() >= 16 * 4


@pytest.mark.parametrize("plugin", ["plain"])
def test_endless_pause_publishes_its_steps_and_holds_up_nobody(job):
    job.configure(workers=1, **PAUSING)
    job.start_fleet(stuck={"trouble": "pause", "trouble_after": 4}, healthy={"is_slow_without": "stuck"})
    healthy = job.wait("healthy")
    stuck = job.read("stuck")

    assert stuck.count("pause") == 1
    assert count_samples(healthy, stuck) == dict.fromkeys(range(120), 1)
    assert min(healthy.end["weights"]) > 0


@pytest.mark.parametrize("plugin", ["plain"])
def test_pause_does_not_publish_weights_that_the_script_has_swapped_in(job):
    job.configure(**PAUSING)
    job.start_fleet(swapping={"trouble": "swap", "trouble_after": 4}, healthy={"is_slow_without": "swapping"})

    assert min(job.wait("healthy").end["weights"]) > 0
    assert job.read("swapping").count("pause") == 1


@pytest.mark.soak
@pytest.mark.parametrize("trouble", ["crash", "hang", "slow"])
@pytest.mark.parametrize("plugin", ["plain"])
def test_job_ends_long_before_any_timeout(job, trouble):
    job.configure(epochs=1, samples=160, batch_seconds=1.0)
    job.start_fleet(b={"trouble": trouble, "trouble_after": 17}, a={})
    healthy = job.wait("a")
    [began] = job.read("b").get("trouble", "at")

    left = 40 - 17 - sum(at < began for at in healthy.get("batch", "at"))
    beyond = healthy.end["at"] - began - left
    print(f"{trouble}: {beyond:.0f} s beyond the {left} s of the remaining steps")
    assert min(healthy.end["weights"]) > 0 and beyond < 60


@pytest.mark.soak
@pytest.mark.parametrize("plugin", PLUGINS)
def test_trainer_that_wakes_up_after_the_end_gets_the_result(job):
    job.configure(epochs=1, samples=120, batch_seconds=0.2, workers=1, every=1000, save_every=1000)
    a, b = job.run_fleet(a={}, b={"trouble": "hang", "trouble_after": 6, "trouble_seconds": 30})

    assert a.end["weights"] == b.end["weights"] and min(a.end["weights"]) > 0
    assert a.end["step"] == b.end["step"] == 30 and a.end["at"] < b.end["at"]
