"""A new start waits for ``min_nodes`` as long as the first one in its mailbox did."""

import math

import pytest

from gradientmail_core.session.trainings import route


@pytest.mark.parametrize("plugin", ["hf"])
def test_start_after_a_finished_training_waits_without_a_limit(job, monkeypatch):
    job.configure(samples=16, epochs=1)
    job.run("earlier")
    monkeypatch.delenv("GRADIENTMAIL_RESUME", raising=False)
    arrivals = []
    arrive = route.Arrival
    monkeypatch.setattr(route, "Arrival", lambda *args, **kwargs: arrivals.extend(args) or arrive(*args, **kwargs))

    job.run_here("first", epochs=2)
    assert arrivals == [math.inf]
