"""Tells the failures of a device from other errors. The frameworks raise ``RuntimeError`` for both."""

import re
from typing import Final

_CLASSES: Final = frozenset({"OutOfMemoryError", "AcceleratorError", "DistError"})
_MESSAGES: Final = re.compile(
    r"out of memory|can't allocate memory|not enough memory|(CUDA|HIP|cuDNN|cuFFT|NCCL) error", re.IGNORECASE
)
"""MPS, the CPU's allocator, CUDA's libraries and older versions of PyTorch have no classes of their own."""


def is_device_failure(error: BaseException) -> bool:
    """Return whether a device has run out of memory, has failed, or has lost its connection to the others."""
    if not isinstance(error, RuntimeError):
        return False
    return any(kind.__name__ in _CLASSES for kind in type(error).__mro__) or bool(_MESSAGES.search(str(error)))
