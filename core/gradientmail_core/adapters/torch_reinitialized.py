"""A few values of a model's weights, which tell whether it was initialized again."""

from typing import Final

import numpy as np
from numpy.typing import NDArray
from torch import nn

from gradientmail_core.adapters.torch_device_copies import to_host
from gradientmail_core.adapters.torch_shards import is_divided

SAMPLES: Final = 64
"""Values of each tensor. Distances that are estimated from so many are right within about a tenth."""


def sample_weights(module: nn.Module) -> dict[str, NDArray[np.float64]]:
    """Return values of each trainable parameter. Shards are left out, because all processes must get the same."""
    flat = {
        name: parameter.detach().reshape(-1)
        for name, parameter in module.named_parameters()
        if parameter.requires_grad
        and not (is_divided(parameter) or parameter.is_meta)
        and not isinstance(parameter, nn.parameter.UninitializedParameter)
    }
    # An odd distance doesn't stay in one column.
    return {name: to_host(one[:: one.numel() // SAMPLES | 1], copy=True).double().numpy() for name, one in flat.items()}
