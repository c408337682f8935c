from types import SimpleNamespace

import pytest
import torch

from gradientmail_core.adapters.torch.model import TorchModel
from gradientmail_core.session.driver.timer import StepTimes, find_devices


def test_wait_for_the_kernels_is_training_and_the_copy_is_not(queued_kernels, emulation, monkeypatch):
    spent = []
    monkeypatch.setattr("tests.cuda.emulation.streams.time", SimpleNamespace(monotonic=lambda: sum(spent)))

    def copy():
        torch.cuda.synchronize()
        spent.append(0.25)
        queued_kernels.append(lambda: spent.append(0.25))

    times = StepTimes(on_processor=False, devices=find_devices(TorchModel(torch.nn.Linear(1, 1, device="cuda"))))
    times.start(background=0.0)
    emulation.synchronizations = 0
    queued_kernels.append(lambda: spent.append(1.0))
    times.time_copies(copy)
    times.add(1.5, background=0.0)
    assert emulation.synchronizations == 1
    torch.cuda.synchronize()
    times.add(1.0, background=0.0)
    assert times.estimate_alone(10) == pytest.approx(10.0)
