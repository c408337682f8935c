"""A saved file has the checksums of the model's weights."""

import os

import pytest
import torch

from gradientmail_core.tools.compare.saved_tensors import read_file
from gradientmail_core.tools.compare.startup.gradientmail_observer.digests import digest_weights


@pytest.mark.parametrize(("dtype", "protocol"), [(torch.float32, 2), (torch.bfloat16, 5)])
@pytest.mark.parametrize("layout", ["plain", "channels_last", "flat"])
def test_weights_are_found_in_any_layout(tmp_path, layout, dtype, protocol):
    model = torch.nn.Conv2d(3, 4, 2, dtype=dtype)
    if layout == "channels_last":
        model.to(memory_format=torch.channels_last)
    if layout == "flat":
        torch.nn.utils.vector_to_parameters(torch.randn(52, dtype=dtype), model.parameters())
    for saved in (model, {"model": model.state_dict(), "more": [{1}, torch.ones(1).expand(2**40), torch.ones(0)]}):
        torch.save(saved, tmp_path / "model.pt", pickle_protocol=protocol)
        assert {*digest_weights(model)} <= read_file(tmp_path / "model.pt").tensors


def test_nothing_in_a_file_is_executed(tmp_path):
    class Call:
        def __reduce__(self):
            return os.mkdir, (str(tmp_path / "made"),)

    torch.save([Call(), torch.arange(4)[1:]], tmp_path / "model.pt")
    assert [tensor.shape for tensor in read_file(tmp_path / "model.pt").common_tensors] == [(3,)]
    assert not (tmp_path / "made").exists()
