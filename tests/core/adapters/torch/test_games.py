import pytest
import torch
from torch import nn

from gradientmail_core.adapters.torch.optimizers import ModelOptimizers
from gradientmail_core.adapters.torch.step_scaling import ScaledOptimizers
from gradientmail_core.algorithms.job.rate import Scaling


def take_turns(loss, optimizers):
    for optimizer in optimizers:
        optimizer.zero_grad()
        loss().backward()
        optimizer.step()


def take_turns_in_closures(loss, optimizers):
    for optimizer in optimizers:
        optimizer.step(lambda optimizer=optimizer: (optimizer.zero_grad(), loss().backward()))


def share_a_loss(loss, optimizers):
    loss().backward()
    for optimizer in optimizers:
        nn.utils.clip_grad_norm_(optimizer.param_groups[0]["params"], 0.01)
        optimizer.step()
        optimizer.zero_grad()


def step_in_backward(loss, optimizers):
    def update(optimizer):
        optimizer.step()
        optimizer.zero_grad()

    hooks = [
        optimizer.param_groups[0]["params"][0].register_post_accumulate_grad_hook(lambda _, own=optimizer: update(own))
        for optimizer in optimizers
    ]
    loss().backward()
    for hook in hooks:
        hook.remove()


@pytest.mark.parametrize(
    ("train", "is_game"),
    [(take_turns, True), (take_turns_in_closures, True), (share_a_loss, False), (step_in_backward, False)],
)
def test_only_optimizers_with_losses_of_their_own_play_a_game(train, is_game):
    model = nn.Sequential(nn.Linear(2, 2, bias=False), nn.Linear(2, 1, bias=False))
    optimizers = [torch.optim.Adam(layer.parameters()) for layer in model]
    scaled = ScaledOptimizers(ModelOptimizers(model, lambda: optimizers))
    for _ in range(3):
        scaled.begin_step(Scaling(2, 2.0))
        train(lambda: model(torch.ones(2)).sum(), optimizers)
        rate = scaled.find_rate()
        scaled.end_step()

    assert rate.is_game == is_game
