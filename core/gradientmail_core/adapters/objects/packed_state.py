"""Turns nested numbers, texts and tensors into a :class:`SavedState`, and back. Nothing is pickled.

Remote checkpoints, handovers and a loop's objects are all stored this way. A value is stored as a pair: its JSON from
``plain_values.py`` with a mark for each tensor, and the library, dtype and shape of these tensors. Their bytes are the
arrays ``{name}/{number}``, because NumPy lacks dtypes such as bfloat16.
"""

import json
import math
import sys
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

import numpy as np

from gradientmail_core.adapters.plain_values import decode_value, encode_value
from gradientmail_core.errors import ConfigurationError
from gradientmail_core.protocol.saved_state import Packed as Packed
from gradientmail_core.protocol.saved_state import SavedState, decode_state, encode_state, view_as_bytes
from gradientmail_core.protocol.strict_json import Rejected

TENSOR_MARK: Final = "\0tensor "
"""In the JSON, a tensor is a text that begins like this, and ends with the tensor's number."""
OBJECT: Final = "object"
"""The name of the one value in a result of :func:`pack`."""
_NUMBER_KINDS: Final = "biuf"  # NumPy's codes for booleans, integers and floats


def save_values(values: Mapping[str, object]) -> SavedState:
    """Return a copy of named values in host memory. Raises :class:`ConfigurationError` if one can't be saved."""
    tensors: dict[str, Any] = {}
    plain = {}
    for name, value in values.items():
        try:
            plain[name] = _encode(simplify(value, name), name, tensors, {})
        except ValueError as error:
            raise ConfigurationError(f"{name} can't be saved: {error}.") from None
    copies: dict[str, Any] = {name: array.copy() for name, array in tensors.items() if isinstance(array, np.ndarray)}
    if of_torch := {name: tensor for name, tensor in tensors.items() if is_torch_tensor(tensor)}:
        from gradientmail_core.adapters.torch.device_copies import copy_to_host

        copies |= copy_to_host(of_torch)
    return SavedState({name: _read_bytes(tensor) for name, tensor in (tensors | copies).items()}, plain)


def load_value(state: SavedState, name: str) -> Any:
    """Return a copy of one of the values of :func:`save_values`. Raises :class:`ValueError` if it is malformed."""
    # With views, an optimizer's count of steps would keep the whole file in memory.
    return _decode(state, name, np.copy, (), lambda tensor: tensor)


def pack(value: object, model_tensors: Sequence[Any]) -> Packed:
    """Return the file of one value. Tensors are copied from their device one by one.

    Args:
        model_tensors: The tensors that the run merges. Where ``value`` refers to one, only its number is stored.

    Raises:
        ValueError: ``value`` contains something else than numbers, texts, dense tensors and containers of these.
    """
    numbers = {_locate(tensor): number for number, tensor in enumerate(model_tensors) if _is_dense(tensor)}
    tensors: dict[str, Any] = {}
    plain = {OBJECT: _encode(value, OBJECT, tensors, numbers)}
    return np.asarray(encode_state(SavedState(tensors, plain), _read_bytes))


def unpack(packed: Packed, model_tensors: Sequence[Any], place: Callable[[Any], Any]) -> Any:
    """Return the value that :func:`pack` has packed. Its tensors are in host memory, and use that of ``packed``.

    Args:
        place: Gets each tensor that was on a GPU, and returns what takes its place.

    Raises:
        ValueError: The bytes are malformed.
    """
    state = decode_state(packed.data)
    if isinstance(state, Rejected):
        raise ValueError(state.reason)
    return _decode(state, OBJECT, np.asarray, model_tensors, place)


def simplify(value: Any, path: str) -> object:
    """Return a trainer's state with built-in types in place of their subclasses, and with dequantized tensors.

    Raises:
        ConfigurationError: It contains anything but numbers, text, tensors, lists, tuples and dictionaries. The message
            says where, beginning with ``path``.
    """
    if value is None or type(value) in (bool, int, float, str):
        return value
    if isinstance(value, Mapping):
        return {simplify(key, f"A key of {path}"): simplify(item, f"{path}/{key}") for key, item in value.items()}
    if isinstance(value, list | tuple):
        items = [simplify(item, f"{path}/{index}") for index, item in enumerate(value)]
        return items if isinstance(value, list) else tuple(items)
    if isinstance(value, np.bool_ | np.integer | np.floating):
        return value.item()
    if isinstance(value, int | float | str):
        return json.loads(json.dumps(value))  # such as the member of an enum
    if is_torch_tensor(value):
        from gradientmail_core.adapters.torch.device_copies import to_host

        if _is_dense(value):
            return value
        if type(value).dequantize is not sys.modules["torch"].Tensor.dequantize:
            return simplify(to_host(value.dequantize()), path)  # at once: together they might not fit the device
    elif _is_mlx_array(value) or (isinstance(value, np.ndarray) and value.dtype.kind in _NUMBER_KINDS):
        return value
    raise ConfigurationError(
        f"{path} is a {type(value).__name__}, which can't be saved.",
        "Use numbers, text, dense tensors, lists and dictionaries.",
    )


def is_torch_tensor(value: object) -> bool:
    """Return whether ``value`` is a PyTorch tensor, without importing PyTorch."""
    return "torch" in sys.modules and sys.modules["torch"].is_tensor(value)


def map_tensors(value: Any, change: Callable[[Any], object]) -> Any:
    """Return a copy of nested containers, with ``change(tensor)`` for each tensor of PyTorch, NumPy or MLX."""
    return map_leaves(value, lambda leaf: change(leaf) if _is_tensor(leaf) else leaf)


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


def _encode(value: object, name: str, tensors: dict[str, Any], numbers: Mapping[tuple[object, ...], int]) -> object:
    """Return the JSON of ``value`` with the descriptions of its tensors, and add these to ``tensors`` without a copy.

    Args:
        numbers: The number of each tensor of the model, by its location.
    """
    entries: list[list[object]] = []

    def mark(tensor: Any) -> str:
        array_name = f"{name}/{len(entries)}"
        if isinstance(tensor, np.ndarray):
            if tensor.dtype.kind not in _NUMBER_KINDS:
                raise ValueError(f"an array has the dtype {tensor.dtype}")
            entries.append(["numpy", tensor.dtype.name, list(tensor.shape)])
            tensors[array_name] = view_as_bytes(tensor)
        elif _is_mlx_array(tensor):
            entries.append(["mlx", str(tensor.dtype).rpartition(".")[2].replace("bool", "bool_"), list(tensor.shape)])
            tensors[array_name] = tensor
        elif not _is_dense(tensor):
            raise ValueError("a tensor is sharded, quantized or sparse")
        elif numbers and tensor.numel() and _locate(tensor) in numbers:
            entries.append(["model", numbers[_locate(tensor)]])
        else:
            entries.append(["torch", str(tensor.dtype).removeprefix("torch."), list(tensor.shape), not tensor.is_cpu])
            tensors[array_name] = tensor
        return f"{TENSOR_MARK}{len(entries) - 1}"

    return [encode_value(map_tensors(value, mark)), entries]


def _decode(
    state: SavedState,
    name: str,
    take: Callable[[Any], Packed],
    model_tensors: Sequence[Any],
    place: Callable[[Any], Any],
) -> Any:
    """Rebuild the value ``name``. ``take`` returns the memory for a tensor, given its stored bytes."""
    try:
        stored: Any = state.plain[name]
        encoded, entries = stored
        tensors = []
        for number, (kind, *description) in enumerate(entries):
            if kind == "model":
                tensors.append(model_tensors[description[0]].detach())
                continue
            tensor = _view_bytes(take(state.arrays[f"{name}/{number}"]), kind, *description[:2])
            tensors.append(place(tensor) if description[2:] == [True] else tensor)

        def fill(leaf: object) -> object:
            is_mark = isinstance(leaf, str) and leaf.startswith(TENSOR_MARK)
            return tensors[int(str(leaf).removeprefix(TENSOR_MARK))] if is_mark else leaf

        return map_leaves(decode_value(encoded), fill)
    except (TypeError, LookupError, AttributeError, RuntimeError, OverflowError) as error:
        raise ValueError(str(error)) from error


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


def _read_bytes(tensor: Any) -> Packed:
    """Return the bytes of a tensor's or an array's values, in host memory."""
    if isinstance(tensor, np.ndarray):
        return view_as_bytes(tensor)
    if _is_mlx_array(tensor):
        return np.array(tensor.flatten().view(sys.modules["mlx.core"].uint8))
    from gradientmail_core.adapters.torch.device_copies import to_host

    flat = to_host(tensor).contiguous().view(-1)
    return np.asarray(flat.view(sys.modules["torch"].uint8).numpy()) if flat.numel() else np.zeros(0, np.uint8)


def _view_bytes(data: Packed, kind: str, dtype_name: str, shape: list[int]) -> Any:
    """Return the tensor of NumPy, MLX or PyTorch whose bytes are ``data``."""
    if kind == "numpy" and dtype_name.isalnum() and np.dtype(dtype_name).kind in _NUMBER_KINDS:
        return data.view(dtype_name).reshape(shape)
    if kind == "mlx":
        mx = sys.modules["mlx.core"]
        return mx.array(data).view(vars(mx)[dtype_name]).reshape(shape)
    torch = sys.modules["torch"]
    torch_dtype = vars(torch)[dtype_name]
    if kind != "torch" or not isinstance(torch_dtype, torch.dtype):
        raise ValueError("a tensor has an unknown type")
    if not math.prod(shape):
        return torch.empty(shape, dtype=torch_dtype, device="cpu")
    return torch.from_numpy(data).view(torch_dtype).view(shape)
