"""The digest of a model's inputs."""

import copy

import torch

from gradientmail_core.adapters.data_loading.torch_batch_digest import InputDigest


class Model(torch.nn.Module):
    def forward(self, batch=None):
        return batch


def test_digest_follows_the_tensors_of_training_steps_until_it_is_closed():
    model = Model()
    inputs = InputDigest(model)

    def digest(batch, called=model):
        called(batch=batch)
        return inputs.take()

    ones = torch.ones(3, dtype=torch.bfloat16)
    assert digest({"x": [ones]}) == digest(ones) != digest(2 * ones)
    assert digest(torch.eye(2).to_sparse()) == digest("text") == digest(ones, copy.deepcopy(model)) == b""
    with torch.no_grad():
        assert digest(ones) == b""
    inputs.close()
    assert digest(ones) == b"" and not model._forward_pre_hooks
