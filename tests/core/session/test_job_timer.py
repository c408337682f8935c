from types import SimpleNamespace

import pytest
import torch

from gradientmail_core.adapters import adapt_model
from gradientmail_core.session import job_timer
from gradientmail_core.session.job_timer import StepTimes, is_on_processor
from gradientmail_core.sim.node import ToyModel


@pytest.mark.parametrize(
    ("on_processor", "training", "copying"),
    [
        pytest.param(True, (1.2, 1.0), (0.3, 0.2), id="training, copies and merges share a core"),
        pytest.param(False, (0.1, 0.1), (0.9, 0.9), id="the copy waits for a GPU"),
    ],
)
def test_time_alone_is_that_of_training(on_processor, training, copying, monkeypatch):
    clocks = [5.0, 7.0]

    def spend(seconds, thread_seconds):
        clocks[:] = clocks[0] + seconds, clocks[1] + thread_seconds

    monkeypatch.setattr(job_timer, "time", SimpleNamespace(monotonic=lambda: clocks[0], thread_time=lambda: clocks[1]))
    times = StepTimes(on_processor=on_processor)
    times.start(background=3.0)
    for step in range(1, 11):
        spend(*training)
        times.time_copies(lambda: spend(*copying))
        times.add(training[0] + copying[0], background=3.0 + 0.4 * step)
    assert times.estimate_alone(20) == pytest.approx(20.0)


def test_only_models_without_another_device_are_on_the_processor():
    assert is_on_processor(adapt_model(torch.nn.Linear(2, 2))) and is_on_processor(ToyModel())
    assert not is_on_processor(SimpleNamespace(root=torch.nn.Linear(2, 2, device="meta")))
    assert not is_on_processor(SimpleNamespace(module=SimpleNamespace(parameters=lambda: {"weight": 0})))
