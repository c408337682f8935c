"""A pretrained model with adapters."""

import pytest
import torch

from demo.model import next_token_loss
from demo.pretrained import ModelUnavailable, download, tokenize
from demo.settings import Settings
from tests.tiny_pretrained import save_tiny_model


def test_only_adapters_are_trained(tmp_path):
    name = save_tiny_model(tmp_path)
    download(name)
    text = tokenize(name, torch.tensor(list(b"import os\xff"), dtype=torch.uint8))
    assert text.tolist() == list(b"import os")
    model = Settings(model=name).make_model()
    next_token_loss(model, text[None]).backward()
    with_gradient = {name for name, weight in model.named_parameters() if weight.grad is not None}
    assert with_gradient == model.trained.keys() and with_gradient
    assert all("lora_" in name for name in with_gradient)


def test_model_that_cannot_be_loaded_is_explained(tmp_path):
    with pytest.raises(ModelUnavailable, match="can't be loaded"):
        download(str(tmp_path))
