import inspect

import pytest
import torch

from gradientmail_core.adapters.torch.step_scaling import ScaledOptimizers
from gradientmail_core.algorithms.job.rate import Scaling


@pytest.mark.parametrize(("nodes", "is_replay", "warnings"), [(2, True, 1), (2, False, 0), (1, True, 0)])
def test_step_that_cannot_be_scaled_gets_one_warning(nodes, is_replay, warnings, caplog):
    optimizer = torch.optim.SGD([torch.zeros(1, device="cuda")])
    step = inspect.unwrap(torch.optim.SGD.step) if is_replay else torch.optim.SGD.step  # a replay calls no hooks
    scaled = ScaledOptimizers(None)
    for _ in range(2):
        scaled.begin_step(Scaling(nodes, nodes))
        step(optimizer)
        scaled.find_rate()
    scaled.end_step(is_last=True)
    assert caplog.text.count("CUDA graph") == warnings


def test_new_momentum_does_not_wait_for_the_device(emulation):
    weight = torch.zeros(1, device="cuda")
    weight.grad = torch.ones_like(weight)
    optimizer = torch.optim.Adam([weight], lr=1.0, fused=True)
    scaled = ScaledOptimizers(None)
    emulation.synchronizations = 0
    for stride in (1, 8, 2):
        scaled.begin_step(Scaling(stride))
        optimizer.step()
    scaled.end_step(is_last=True)
    assert emulation.synchronizations == 0
    assert weight.item() == pytest.approx(-3, abs=1e-4)
