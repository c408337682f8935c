"""Packs nested numbers, texts and tensors into one buffer, and unpacks them. Nothing is pickled.

The buffer has the length of a JSON header (8 bytes, little-endian), that header, and the bytes of each tensor. Each of
these begins at a multiple of ``ALIGNMENT``.
"""

import json
import math
import sys
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from gradientmail_core.adapters.plain_values import decode_value, encode_value
from gradientmail_core.utils.arithmetic import ceil_div

ALIGNMENT: Final = 16
"""No dtype has larger elements."""
_LENGTH_BYTES: Final = 8
_TENSOR_MARK: Final = "\0tensor "
"""In the header, a tensor is a text that begins like this, and ends with the tensor's number."""
_NUMBER_KINDS: Final = "biuf"  # NumPy's codes for booleans, integers and floats

Packed = NDArray[np.uint8]


def is_torch_tensor(value: object) -> bool:
    """Return whether ``value`` is a PyTorch tensor, without importing PyTorch."""
    return "torch" in sys.modules and sys.modules["torch"].is_tensor(value)


def map_tensors(value: Any, change: Callable[[Any], object]) -> Any:
    """Return a copy of nested containers, with ``change(tensor)`` for each tensor of PyTorch, NumPy or MLX."""
    return map_leaves(value, lambda leaf: change(leaf) if _is_tensor(leaf) else leaf)


def pack(state: object, model_tensors: Sequence[Any]) -> Packed:
    """Return the bytes of ``state``. Tensors are copied from their device one by one.

    Args:
        model_tensors: The tensors that the run merges. Where ``state`` refers to one, only its number is stored.

    Raises:
        ValueError: ``state`` contains something else than numbers, texts, dense tensors and containers of these.
    """
    numbers = {_locate(tensor): number for number, tensor in enumerate(model_tensors) if _is_dense(tensor)}
    entries: list[list[object]] = []
    copied: list[Any] = []

    def mark(tensor: Any) -> str:
        if isinstance(tensor, np.ndarray):
            if tensor.dtype.kind not in _NUMBER_KINDS:
                raise ValueError(f"an array has the dtype {tensor.dtype}")
            entries.append(["numpy", tensor.dtype.name, tensor.shape])
            copied.append(tensor)
        elif _is_mlx_array(tensor):
            entries.append(["mlx", str(tensor.dtype).rpartition(".")[2].replace("bool", "bool_"), tensor.shape])
            copied.append(tensor)
        elif not _is_dense(tensor):
            raise ValueError("a tensor is sharded, quantized or sparse")
        elif tensor.numel() and _locate(tensor) in numbers:
            entries.append(["model", numbers[_locate(tensor)]])
        else:
            entries.append(["torch", str(tensor.dtype).removeprefix("torch."), tuple(tensor.shape), not tensor.is_cpu])
            copied.append(tensor)
        return f"{_TENSOR_MARK}{len(entries) - 1}"

    header = json.dumps([encode_value(map_tensors(state, mark)), entries]).encode()
    header = len(header).to_bytes(_LENGTH_BYTES, "little") + header
    start = _align(len(header))
    packed = np.zeros(start + sum(_align(tensor.nbytes) for tensor in copied), np.uint8)
    packed[: len(header)] = np.frombuffer(header, np.uint8)
    for tensor in copied:
        packed[start : start + tensor.nbytes] = _read_bytes(tensor)
        start += _align(tensor.nbytes)
    return packed


def unpack(packed: Packed, model_tensors: Sequence[Any], place: Callable[[Any], Any]) -> Any:
    """Return the state that :func:`pack` has packed. Its tensors are in host memory, and use that of ``packed``.

    Args:
        place: Gets each tensor that was on a GPU, and returns what takes its place.

    Raises:
        ValueError: The bytes are malformed.
    """
    length = _LENGTH_BYTES + int.from_bytes(packed[:_LENGTH_BYTES].tobytes(), "little")
    try:
        encoded, entries = json.loads(packed[_LENGTH_BYTES:length].tobytes())
        start = _align(length)
        tensors = []
        for kind, *description in entries:
            if kind == "model":
                tensors.append(model_tensors[description[0]].detach())
                continue
            tensor = _view_bytes(packed[start:], kind, *description[:2])
            start += _align(tensor.nbytes)
            tensors.append(place(tensor) if description[2:] == [True] else tensor)

        def fill(leaf: object) -> object:
            is_mark = isinstance(leaf, str) and leaf.startswith(_TENSOR_MARK)
            return tensors[int(str(leaf).removeprefix(_TENSOR_MARK))] if is_mark else leaf

        return map_leaves(decode_value(encoded), fill)
    except (TypeError, LookupError, AttributeError, RuntimeError, OverflowError) as error:
        raise ValueError(str(error)) from error


def map_leaves(value: Any, change: Callable[[Any], object]) -> Any:
    """Return a copy of nested dictionaries, lists, tuples and deques, with ``change(item)`` for all other items."""
    if isinstance(value, Mapping):
        return {key: map_leaves(item, change) for key, item in value.items()}
    if not isinstance(value, list | tuple | deque):
        return change(value)
    items = [map_leaves(item, change) for item in value]
    if isinstance(value, deque):
        return deque(items, value.maxlen)
    return tuple(items) if isinstance(value, tuple) else items


def _is_tensor(value: object) -> bool:
    return isinstance(value, np.ndarray) or is_torch_tensor(value) or _is_mlx_array(value)


def _is_mlx_array(value: object) -> bool:
    return "mlx.core" in sys.modules and isinstance(value, sys.modules["mlx.core"].array)


def _is_dense(tensor: Any) -> bool:
    """Return whether a PyTorch tensor has all of its values in its own memory, one element after the other."""
    from gradientmail_core.adapters.description.torch_fingerprint import wraps_tensors

    is_strided = tensor.layout == sys.modules["torch"].strided
    return is_strided and not (tensor.is_meta or tensor.is_quantized or wraps_tensors(tensor))


def _locate(tensor: Any) -> tuple[object, ...]:
    """Return a value that is equal for a PyTorch tensor and its detached views."""
    return tensor.device, tensor.data_ptr(), tensor.dtype, tensor.shape


def _align(size: int) -> int:
    return ceil_div(size, ALIGNMENT) * ALIGNMENT


def _read_bytes(tensor: Any) -> Packed:
    """Return the bytes of a tensor's or an array's values, in host memory."""
    if isinstance(tensor, np.ndarray):
        return np.frombuffer(np.ascontiguousarray(tensor).data, np.uint8)
    if _is_mlx_array(tensor):
        return np.array(tensor.flatten().view(sys.modules["mlx.core"].uint8))
    from gradientmail_core.adapters.torch.device_copies import to_host

    flat = to_host(tensor).contiguous().view(-1)
    return np.asarray(flat.view(sys.modules["torch"].uint8).numpy()) if flat.numel() else np.zeros(0, np.uint8)


def _view_bytes(data: Packed, kind: str, dtype_name: str, shape: list[int]) -> Any:
    """Return the tensor of NumPy, MLX or PyTorch with which ``data`` begins."""
    if kind == "numpy" and dtype_name.isalnum() and np.dtype(dtype_name).kind in _NUMBER_KINDS:
        dtype = np.dtype(dtype_name)
        return data[: math.prod(shape) * dtype.itemsize].view(dtype).reshape(shape)
    if kind == "mlx":
        mx = sys.modules["mlx.core"]
        mlx_dtype = vars(mx)[dtype_name]
        return mx.array(data[: math.prod(shape) * mlx_dtype.size]).view(mlx_dtype).reshape(shape)
    torch = sys.modules["torch"]
    torch_dtype = vars(torch)[dtype_name]
    if kind != "torch" or not isinstance(torch_dtype, torch.dtype):
        raise ValueError("a tensor has an unknown type")
    size = math.prod(shape) * torch_dtype.itemsize
    if not size:
        return torch.empty(shape, dtype=torch_dtype, device="cpu")
    return torch.from_numpy(data[:size]).view(torch_dtype).view(shape)
