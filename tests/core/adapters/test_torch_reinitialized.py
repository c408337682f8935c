"""Samples of a model's weights."""

import torch

from gradientmail_core.adapters.torch_reinitialized import sample_weights


def test_samples_are_small_copies_of_the_trainable_parameters():
    model = torch.nn.Linear(100, 100, dtype=torch.float64)
    model.bias.requires_grad_(False)
    first = model.weight[0, 0].item()
    samples = sample_weights(model)
    model.reset_parameters()
    assert list(samples) == ["weight"]
    assert (len(samples["weight"]), samples["weight"][0]) == (64, first)
