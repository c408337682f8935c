"""A fingerprint of the parameters that are not trained, which must be equal on all nodes of a run.

It depends on names, shapes and values, but not on the framework. fp16 and bf16 values are converted to fp32, which is
exact, so a base model in bf16 on one node and in fp32 on another has the same fingerprint if its values are the same.

Special cases (Models):

* Frozen weights may differ by rounding, so one machine can load them in bf16 and another in fp16. Quantized weights
  must be equal, except that the averages of bitsandbytes' scales may differ by 2 %.
"""

import hashlib
import json
import math
import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Final, TypeAlias

import numpy as np
from numpy.typing import NDArray

from gradientmail_core.protocol.description_record import FrozenTensor

Chunks: TypeAlias = Iterable[NDArray[np.generic]]

_FLOATS: Final = ("float16", "bfloat16", "float32", "float64")
_VALUES_KEPT: Final = 14
"""Values that are kept of a tensor. Unlike a digest, they tell rounding from fine-tuning, which changes almost all."""


@dataclass(frozen=True, slots=True)
class HashedTensor:
    """A tensor to be hashed. ``chunks`` returns its values in several contiguous arrays, on any thread."""

    name: str
    shape: tuple[int, ...]
    chunks: Callable[[], Chunks]
    dtype: str = "float32"

    def describe(self) -> FrozenTensor:
        """Return the sha256 of the tensor's name, shape and values.

        For a floating-point tensor, the result also has a few evenly spaced values, its minimum and its maximum.
        """
        digest = hashlib.sha256(json.dumps([self.name, list(self.shape)]).encode())
        stride = math.prod(self.shape) // _VALUES_KEPT + 1
        start = 0
        values: list[float] = []
        extremes: list[float] = []
        for chunk in self.chunks():
            digest.update(np.atleast_1d(chunk).view(np.uint8).data)
            if self.dtype in _FLOATS and chunk.size:
                first_kept = -start % stride  # continues the stride of the previous chunk
                values += chunk.reshape(-1)[first_kept::stride].tolist()
                extremes += [float(chunk.min()), float(chunk.max())]
                start += chunk.size
        if extremes:
            values += [min(extremes), max(extremes)]
        return FrozenTensor(self.shape, self.dtype, digest.hexdigest(), tuple(values))


def describe_tensors(tensors: Sequence[HashedTensor]) -> dict[str, FrozenTensor]:
    """Hash ``tensors`` on several threads, and return the digest and a few values of each, by name."""
    with ThreadPoolExecutor(max_workers=min(8, os.cpu_count() or 1)) as pool:
        return dict(zip((tensor.name for tensor in tensors), pool.map(HashedTensor.describe, tensors), strict=True))


def combined_digest(tensors: Mapping[str, FrozenTensor]) -> str | None:
    """Return the fingerprint of all ``tensors`` in hex; None if there are none."""
    digests = [bytes.fromhex(tensors[name].digest) for name in sorted(tensors)]
    return hashlib.sha256(b"".join(digests)).hexdigest() if digests else None
