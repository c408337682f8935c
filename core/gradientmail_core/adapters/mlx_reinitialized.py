"""A few values of an MLX model's weights, which tell whether it was initialized again."""

from typing import Final, cast

import mlx.core as mx
import numpy as np
from mlx.nn import Module
from mlx.utils import tree_flatten
from numpy.typing import NDArray

SAMPLES: Final = 64
"""Values of each tensor. Distances that are estimated from so many are right within about a tenth."""


def sample_weights(module: Module) -> dict[str, NDArray[np.float64]]:
    """Return values of each trainable parameter."""
    tensors = cast("list[tuple[str, mx.array]]", tree_flatten(module.trainable_parameters()))
    # An odd distance doesn't stay in one column.
    samples = {name: one.reshape(-1)[:: one.size // SAMPLES | 1].astype(mx.float32) for name, one in tensors}
    mx.eval(samples)
    return {name: np.array(values).astype(np.float64) for name, values in samples.items()}
