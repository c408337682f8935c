"""Turns a script's small values into JSON and back, with their types and without pickle."""

import sys
from collections import Counter, OrderedDict, deque
from collections.abc import Mapping
from pathlib import Path, PurePath
from typing import Any, Final

import numpy as np

MAX_ELEMENTS: Final = 10_000
"""A confusion matrix of a hundred classes. Larger tensors are weights, which aren't even read from their device."""
_COLLECTIONS: Final = {"list": list, "tuple": tuple, "set": set}
_MAPPINGS: Final = {"dict": dict, "OrderedDict": OrderedDict, "Counter": Counter}
_NUMBER_KINDS: Final = "biuf"


def encode_value(value: Any) -> object:
    """Return ``value`` as JSON can hold it. Raises :class:`ValueError` if it is large, or not plain data."""
    kind = type(value).__name__
    if value is None or type(value) in (bool, int, float, str):
        return value
    if type(value) in _COLLECTIONS.values():
        return [kind, [encode_value(one) for one in value]]
    if isinstance(value, deque):
        return ["deque", [encode_value(one) for one in value], value.maxlen]
    if isinstance(value, Mapping):
        pairs = [[encode_value(key), encode_value(one)] for key, one in value.items()]
        return [kind if kind in _MAPPINGS else "dict", pairs]
    if isinstance(value, PurePath):
        return ["path", str(value)]
    if not hasattr(value, "tolist") or not hasattr(value, "shape"):
        raise ValueError(f"a {kind} isn't plain data")
    if np.prod(value.shape) > MAX_ELEMENTS:
        raise ValueError(f"a tensor has more than {MAX_ELEMENTS:,} elements")
    if isinstance(value, np.ndarray | np.generic) and value.dtype.kind in _NUMBER_KINDS:
        return ["numpy", value.tolist(), value.dtype.name]
    if "torch" in sys.modules and sys.modules["torch"].is_tensor(value) and not value.is_complex():
        return ["torch", value.tolist(), str(value.dtype).removeprefix("torch."), not value.is_cpu]
    return encode_value(value.tolist())


def decode_value(encoded: object) -> Any:
    """Return the value that was ``encoded``. Raises :class:`ValueError` for anything else."""
    try:
        return _decode(encoded)
    except (TypeError, RuntimeError, OverflowError) as error:
        raise ValueError(str(error)) from error


def _decode(encoded: object) -> Any:
    match encoded:
        case None | int() | float() | str():
            return encoded
        case [str(kind), list(items)] if kind in _COLLECTIONS:
            return _COLLECTIONS[kind](map(_decode, items))
        case [str(kind), list(pairs)] if kind in _MAPPINGS:
            return _MAPPINGS[kind]({_decode(key): _decode(one) for key, one in pairs})
        case ["deque", list(items), int() | None as length]:
            return deque(map(_decode, items), length)
        case ["path", str(path)]:
            return Path(path)
        case ["numpy", values, str(dtype)] if dtype.isalnum() and np.dtype(dtype).kind in _NUMBER_KINDS:
            return np.array(values, dtype)[()]
        case ["torch", values, str(dtype), bool(is_on_gpu)] if "torch" in sys.modules:
            return _make_tensor(values, dtype, is_on_gpu=is_on_gpu)
    raise ValueError("a value has an unknown type")


def _make_tensor(values: object, dtype: str, *, is_on_gpu: bool) -> object:
    import torch

    tensor = torch.tensor(values, dtype=vars(torch).get(dtype))
    if is_on_gpu and torch.cuda.is_available():
        return tensor.cuda()
    if is_on_gpu and torch.backends.mps.is_available() and tensor.dtype != torch.float64:
        return tensor.to("mps")
    return tensor
