"""Reads small tensors from a CUDA device without waiting for the kernels that training has queued."""

import torch
from torch import Tensor

from gradientmail_core.adapters.torch.device_copies import HOST, to_host


class LateCopy:
    """Copies a tensor to host memory. On CUDA the copy is asynchronous; on other devices it is made at once.

    Attributes:
        values: The copy. Read it only after :meth:`wait`, or after :meth:`has_arrived` has returned True.
    """

    def __init__(self, tensor: Tensor) -> None:
        self._event: torch.cuda.Event | None = None
        if tensor.is_cuda and type(tensor) is Tensor:
            self.values = torch.empty(tensor.shape, dtype=tensor.dtype, device=HOST, pin_memory=True)
            self.values.copy_(tensor.detach(), non_blocking=True)
            self._event = torch.cuda.current_stream(tensor.device).record_event()
        else:
            self.values = to_host(tensor, copy=True)

    def has_arrived(self) -> bool:
        """Return whether the copy to host memory is complete, without waiting for it."""
        return self._event is None or self._event.query()  # type: ignore[no-untyped-call]

    def wait(self) -> None:
        """Wait until the copy to host memory is complete."""
        if self._event is not None:
            self._event.synchronize()


class LateLosses:
    """Copies losses from a device to host memory in the background, so that reporting a loss never waits.

    Only one copy is under way at a time. A later call returns its result.
    """

    def __init__(self) -> None:
        self._copy: LateCopy | None = None

    def exchange(self, loss: Tensor) -> Tensor | None:
        """Start to copy ``loss`` to host memory, and return an earlier loss whose copy is complete, or None.

        If the earlier copy is still under way, ``loss`` is dropped.
        """
        arrived = self.take()
        if self._copy is None:
            self._copy = LateCopy(loss)
        return arrived

    def take(self) -> Tensor | None:
        """Return the loss whose copy to host memory is complete, and forget it. Returns None if there is none."""
        earlier = self._copy
        if earlier is None or not earlier.has_arrived():
            return None
        self._copy = None
        return earlier.values
