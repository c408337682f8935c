"""What steps and further trainings mean is the same in every plugin, if each node makes all the steps."""

import re

import pytest

from gradientmail_core import ConfigurationError
from gradientmail_core.session.admin.download import download_model
from gradientmail_core.session.participant import Participant
from tests.toys.job import Job
from tests.toys.plugins import TRAINERS

pytestmark = pytest.mark.parametrize("plugin", TRAINERS)

OPTIONS = {"split_work": False, "samples": 120, "every": 1000, "log_every": 1000, "save_every": 1000}


@pytest.fixture
def job(plugin, tmp_path):
    with Job(plugin, tmp_path, **OPTIONS) as job:
        yield job


def test_last_step_counts_optimizer_steps(job, monkeypatch):
    told: list[int] = []
    monkeypatch.setattr(Participant, "expect_last_step", lambda session, step: told.append(step))
    job.run_here("a", samples=24, accumulate=3)
    assert told[-1] == download_model(job.mailbox).step == 6


def test_second_model_starts_from_its_own_weights(job):
    for epochs in (1, 3):
        job.run_here("a", samples=8, batch=8, epochs=epochs)
    first, second = job.read("a").get("end", "weights")
    assert first == pytest.approx([0.1] * 8, abs=0.01)
    assert second == pytest.approx([0.2] * 8, abs=0.04)
    (exported,) = download_model(job.mailbox).tensors.values()
    assert exported.tolist() == second


@pytest.mark.soak
def test_slow_node_ends_when_the_run_has_reached_the_last_step(job):
    fast, slow = job.run_fleet(fast={"batch_seconds": 0.005}, slow={"batch_seconds": 0.3})
    assert fast.count("batch") == 90
    assert sum(at > fast.get("batch", "at")[-1] for at in slow.get("batch", "at")) < 30
    assert min(slow.end["weights"]) > 0


@pytest.mark.soak
@pytest.mark.parametrize("seconds", [0.05, 0.3])
def test_late_node_continues_where_the_run_is(job, seconds):
    job.configure(epochs=6, batch_seconds=0.05)
    early, late = job.run_fleet(early={}, late={"joins_after": ("early", 50, "batch"), "batch_seconds": seconds})
    rates = late.get("batch", "rate")
    assert 0 < len(rates) < 160
    # A slow or busy node falls so far behind that the run ends before its own last step.
    overtaken = re.search(r"to step 180, so this one ends at its step (\d+)", late.output)
    last = int(overtaken[1]) if overtaken else 180
    if overtaken:  # the other node must have been at its end too, apart from steps that this one made ahead of it
        assert sum(at < late.end["at"] for at in early.get("batch", "at")) > 170
    assert rates == pytest.approx([0.1 * (1 - step / 180) for step in range(last - len(rates), last)], abs=1e-6)


@pytest.mark.soak
def test_nodes_that_count_samples_and_tokens_end_with_one_model(plugin, tmp_path):
    slower = {"batch_seconds": 0.03 + 0.2 / 90}  # it stops 0.2 s later
    for folder, counts in (("first", (512, 0)), ("second", (0, 512))):
        with Job(plugin, tmp_path / folder, **OPTIONS) as job:
            a, b = job.run_fleet(a={"batch_seconds": 0.03, "tokens": counts[0]}, b={**slower, "tokens": counts[1]})
        (exported,) = download_model(job.mailbox).tensors.values()
        assert a.end["weights"] == b.end["weights"] == exported.tolist()


@pytest.mark.soak
def test_node_waits_for_the_last_validation_of_another(job):
    job.configure(every=90, batch_seconds=0.03)
    a, b = job.run_fleet(a={"evaluation_seconds": 2.0}, b={"evaluation_seconds": 4.0})
    (exported,) = download_model(job.mailbox).tensors.values()
    assert a.end["weights"] == b.end["weights"] == exported.tolist()


def test_wrong_option_is_refused_before_anything_is_written(job):
    with pytest.raises(ConfigurationError, match="min_nodes is 0"):
        job.run_here("a", min_nodes=0, split_work=True)
    assert not job.mailbox.exists()
