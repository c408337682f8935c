"""All copies between a PyTorch device and host memory.

CUDA has a fast way, see :mod:`gradientmail_core.adapters.torch.staging`. Other devices get only the plainest
copies, because MPS reads wrong bytes or kills the process unless these rules hold:

* Only the training thread uses the device.
* A copy to or from the device keeps the dtype, and has a whole contiguous tensor on both sides. So host memory is
  aligned, too.

Host memory is always requested with ``device="cpu"``, because the program may have set another default device.

Special cases (Devices):

* On one CUDA device, a step without a merge adds no synchronization. Uploading a fragment adds one, and a wait for each
  16 MiB. Merging BatchNorm's statistics adds two.
* Every step synchronizes with fp16 and a fused optimizer, with fp16 in a loop whose schedulers don't move, and with a
  learning rate that is a tensor on the device. Frozen copies of trained weights do so now and then.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Final

import torch
from torch import Tensor

from gradientmail_core.adapters.torch.staging import STAGING_ELEMENTS, StagingBuffers, as_tensor
from gradientmail_core.tensors.model_formats import ModelArray

HOST: Final = torch.device("cpu")


def is_thread_safe(device: torch.device) -> bool:
    """Return whether other threads than the training thread may use the device."""
    return device.type in ("cpu", "cuda")


def to_host(tensor: Tensor, *, copy: bool = False) -> Tensor:
    """Return the tensor in host memory, in its dtype. Without ``copy``, that may be the tensor's own memory."""
    tensor = tensor.detach()
    if tensor.device.type == "cpu":
        return tensor.clone() if copy else tensor
    return _make_contiguous_and_aligned(tensor).cpu()


def copy_to_host(tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return a contiguous copy of each tensor in host memory, under the same name.

    Each transfer waits for the kernels that training has queued, so small tensors are transferred together.
    """
    copies: dict[str, Tensor] = {}
    for names in _group_small(tensors):
        flat = [tensors[name].detach().reshape(-1) for name in names]
        joined = to_host(torch.cat(flat)) if len(flat) > 1 else to_host(flat[0], copy=True)
        for name, part in zip(names, joined.split_with_sizes([tensor.numel() for tensor in flat]), strict=True):
            copies[name] = part.view(tensors[name].shape)
    return copies


def _group_small(tensors: Mapping[str, Tensor]) -> Iterator[list[str]]:
    """Split the tensors into groups that one transfer can copy, and yield the names in each group.

    A group has one device and dtype. A group of several fits into a staging buffer, so joining it needs no more memory
    than a merge does. On a device such as MPS, tensors aren't joined.
    """
    names_by_device_and_dtype: dict[tuple[torch.device, torch.dtype], list[str]] = {}
    for name, tensor in tensors.items():
        names_by_device_and_dtype.setdefault((tensor.device, tensor.dtype), []).append(name)
    for (device, _), names in names_by_device_and_dtype.items():
        limit = STAGING_ELEMENTS if is_thread_safe(device) else 0
        group: list[str] = []
        elements = 0
        for name in names:
            if group and elements + tensors[name].numel() > limit:
                yield group
                group = []
                elements = 0
            group.append(name)
            elements += tensors[name].numel()
        yield group


def to_device(tensor: Tensor, device: torch.device) -> Tensor:
    """Return the tensor on ``device``, in its dtype."""
    if tensor.device == device:
        return tensor
    return to_host(tensor) if device.type == "cpu" else _make_contiguous_and_aligned(tensor).to(device)


def overwrite(target: Tensor, values: Tensor) -> None:
    """Copy ``values``, of any dtype and on any device, to ``target``."""
    if not is_thread_safe(target.device):
        values = to_device(_convert(values, target.dtype), target.device)
    target.copy_(values)


def _convert(tensor: Tensor, dtype: torch.dtype) -> Tensor:
    """Return the tensor in ``dtype``, on the same device. It isn't copied if it has that dtype already."""
    if tensor.dtype == dtype:
        return tensor
    return (tensor if tensor.device.type == "cpu" else _make_contiguous_and_aligned(tensor)).to(dtype)


def _make_contiguous_and_aligned(tensor: Tensor) -> Tensor:
    """Return the tensor, or a copy of it, in a form that MPS transfers correctly.

    The result is contiguous, begins at the start of its storage, and is aligned to 4 bytes.
    """
    is_safe = tensor.is_contiguous() and tensor.storage_offset() == 0 and tensor.data_ptr() % 4 == 0
    return tensor if is_safe else tensor.clone(memory_format=torch.contiguous_format)


class FragmentCopies:
    """Copies tensors between devices and flat numpy arrays, through page-locked buffers for CUDA.

    "Download" means from a device to host memory. Use this class only on the training thread.
    """

    def __init__(self) -> None:
        self._staging: dict[torch.device, StagingBuffers] = {}

    def download(self, source: Tensor, out: ModelArray) -> None:
        """Start to copy the tensor ``source`` to the flat array ``out``. :meth:`wait_for_downloads` completes it."""
        if source.device.type == "cuda":
            self._staging_for(source.device).download(source.reshape(-1), out)
        else:
            as_tensor(out).view(source.shape).copy_(to_host(source))

    def download_together(self, sources: Sequence[Tensor], out: ModelArray) -> None:
        """Start to copy several small tensors, one after the other, to the flat array ``out``.

        All must be on the CPU, or on one CUDA device. :meth:`wait_for_downloads` completes the copy.
        """
        flat = [tensor.reshape(-1) for tensor in sources]
        if flat[0].device.type == "cuda":
            self.download(torch.cat(flat), out)
        else:
            torch._foreach_copy_(as_tensor(out).split_with_sizes([tensor.numel() for tensor in flat]), flat)

    def wait_for_downloads(self) -> None:
        """Wait until all copies from CUDA devices that were started have arrived in their arrays."""
        for staging in self._staging.values():
            staging.wait_for_downloads()

    def upload(self, values: ModelArray, device: torch.device) -> Tensor:
        """Return ``values`` as a flat tensor on ``device``."""
        if device.type == "cuda":
            return self._staging_for(device).upload(values)
        return to_device(as_tensor(values if values.flags.writeable else values.copy()), device)

    def _staging_for(self, device: torch.device) -> StagingBuffers:
        """Return the page-locked buffers of a CUDA device. They are created at the first use."""
        if device not in self._staging:
            self._staging[device] = StagingBuffers(device)
        return self._staging[device]
