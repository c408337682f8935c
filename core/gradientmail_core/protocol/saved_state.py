"""The format of a saved state: a safetensors file, with the values that are no arrays as JSON in its metadata.

Nothing is pickled, so loading a file never runs code. The file is written and read like a payload, because the
safetensors library would copy all of the data once more in each direction.
"""

import json
import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, TypeAlias

import msgspec
import numpy as np
from numpy.typing import NDArray

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.protocol.strict_json import Count, Rejected
from gradientmail_core.tensors.payload import Body, Malformed, TensorEntry, encode_header, read_header

MAX_HEADER_BYTES: Final = 100_000_000  # the limit of the safetensors format
DTYPES: Final = {
    "BOOL": "bool", "F16": "float16", "F32": "float32", "F64": "float64",
    "I8": "int8", "I16": "int16", "I32": "int32", "I64": "int64",
    "U8": "uint8", "U16": "uint16", "U32": "uint32", "U64": "uint64",
}  # fmt: skip
_CODES: Final = {name: code for code, name in DTYPES.items()}

Array: TypeAlias = NDArray[np.generic]
Packed: TypeAlias = NDArray[np.uint8]


@dataclass(frozen=True, slots=True)
class SavedState:
    """A node's training state: arrays by name, and values that can be written as JSON."""

    arrays: Mapping[str, Array] = field(default_factory=dict)
    plain: Mapping[str, object] = field(default_factory=dict)


StateReader: TypeAlias = Callable[[Body], SavedState | Rejected]
""":func:`decode_state`, or a function of ``migrate`` that also reads the files of earlier releases."""


@dataclass(frozen=True, slots=True)
class _Entry:
    dtype: str
    shape: tuple[Count, ...]
    data_offsets: tuple[Count, Count]


def view_as_bytes(array: Array) -> Packed:
    """Return the bytes of an array's values. They are copied only if the array isn't contiguous."""
    return np.ascontiguousarray(array).reshape(-1).view(np.uint8)


def describe_array(name: str, array: Any) -> tuple[str, tuple[int, ...]]:
    """Return the dtype's code and the shape that an array is stored with, or raise :class:`ConfigurationError`."""
    dtype, shape = (array.dtype.name, array.shape) if isinstance(array, np.ndarray) else ("uint8", (array.nbytes,))
    if dtype not in _CODES:
        raise ConfigurationError(f"The array {name!r} has dtype {dtype}.", "Save arrays of numbers only.")
    return _CODES[dtype], shape


def encode_state(state: SavedState, read_bytes: Callable[[Any], Packed] = view_as_bytes) -> memoryview:
    """Return the file of a saved state.

    Args:
        read_bytes: Returns the bytes of one of ``state.arrays``. With it, these may be a framework's tensors on any
            device, which are stored as bytes. Only one at a time is in host memory beside the file.

    Raises:
        ConfigurationError: An array doesn't contain numbers, or a value can't be written as JSON.
    """
    arrays: Mapping[str, Any] = state.arrays
    entries = []
    end = 0
    # The format allows no padding. So arrays whose size has a larger power of two come first, which aligns them all.
    for name, array in sorted(arrays.items(), key=lambda pair: -(pair[1].nbytes & -pair[1].nbytes)):
        entries.append(TensorEntry(name, *describe_array(name, array), end, end + array.nbytes))
        end += array.nbytes
    try:
        header = encode_header(entries, {"plain": json.dumps(state.plain, separators=(",", ":"))})
    except (TypeError, ValueError) as problem:
        raise ConfigurationError(
            f"A value of the saved state can't be written as JSON: {problem}.",
            "Use numbers, text, lists and dictionaries.",
        ) from problem
    file = np.empty(len(header) + end, np.uint8)
    file[: len(header)] = np.frombuffer(header, np.uint8)
    for entry in entries:
        file[len(header) + entry.begin : len(header) + entry.end] = read_bytes(arrays[entry.name])
    return file.data


def decode_state(body: Body) -> SavedState | Rejected:
    """Parse a result of :func:`encode_state`, or return why it is invalid. The arrays are views of ``body``."""
    header = read_header(body, MAX_HEADER_BYTES)
    if isinstance(header, Malformed):
        return Rejected(header.reason)
    data = np.frombuffer(body, np.uint8)[header.data_start :]
    arrays: dict[str, Array] = {}
    end = 0
    try:
        plain = msgspec.convert(json.loads(header.metadata["plain"]), dict[str, object])
        for name, entry in msgspec.convert(header.tensors, dict[str, _Entry]).items():
            begin = end
            end += math.prod(entry.shape) * np.dtype(DTYPES[entry.dtype]).itemsize
            if entry.data_offsets != (begin, end):
                return Rejected("an array doesn't follow the one before it")
            arrays[name] = data[begin:end].view(DTYPES[entry.dtype]).reshape(entry.shape)
    except (msgspec.ValidationError, KeyError, ValueError, RecursionError) as problem:
        return Rejected(f"its header doesn't describe its data ({problem!s:.200})")
    return SavedState(arrays, plain) if end == len(data) else Rejected("there is data after the last array")
