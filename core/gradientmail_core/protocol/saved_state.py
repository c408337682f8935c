"""The format of a node's saved training state: numpy arrays and JSON values in one file.

The file contains the length of a JSON header (8 bytes, little-endian), the header with the plain values and the name,
dtype and shape of each array, and the arrays' data. Nothing is pickled, so loading a file never runs code.
"""

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Annotated, TypeAlias

import numpy as np
from msgspec import Meta
from numpy.typing import NDArray

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.protocol.strict_json import InvalidField, Rejected, convert, load_object, parse_or_reject

MAX_HEADER_BYTES = 64 * 2**20
MAX_DIMENSIONS = 32
DTYPES = frozenset(
    ("bool", "float16", "float32", "float64", "int8", "int16", "int32", "int64", "uint8", "uint16", "uint32", "uint64")
)


Array: TypeAlias = NDArray[np.generic]


@dataclass(frozen=True, slots=True)
class SavedState:
    """A node's training state: arrays by name, and values that can be written as JSON."""

    arrays: Mapping[str, Array] = field(default_factory=dict)
    plain: Mapping[str, object] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class _Header:
    arrays: Annotated[tuple[object, ...], Meta(max_length=10**6)]
    plain: Mapping[str, object]


def encode_state(state: SavedState) -> bytes:
    """Serialize a node's training state to the bytes of one file: a JSON header, and the arrays' data.

    Raises :class:`ConfigurationError` if an array doesn't contain numbers, or a value can't be written as JSON.
    """
    entries = []
    data = []
    for name, array in sorted(state.arrays.items()):
        contiguous = np.ascontiguousarray(array).reshape(array.shape)
        if contiguous.dtype.name not in DTYPES:
            raise ConfigurationError(
                f"The array {name!r} has dtype {contiguous.dtype}.", "Save arrays of numbers only."
            )
        entries.append([name, contiguous.dtype.name, list(contiguous.shape)])
        data.append(contiguous.tobytes())
    try:
        header = json.dumps({"arrays": entries, "plain": state.plain}, allow_nan=False).encode()
    except (TypeError, ValueError) as problem:
        raise ConfigurationError(
            f"A value of the saved state can't be written as JSON: {problem}.",
            "Use numbers, text, lists and dictionaries.",
        ) from problem
    return b"".join([len(header).to_bytes(8, "little"), header, *data])


def decode_state(body: bytes) -> SavedState | Rejected:
    """Parse a node's training state from the bytes that :func:`encode_state` wrote, or return why they are invalid."""
    length = int.from_bytes(body[:8], "little")
    if len(body) < 8 or length > min(len(body) - 8, MAX_HEADER_BYTES):
        return Rejected("it is shorter than its header says")
    return parse_or_reject(lambda: _decode_state(body[8 : 8 + length], memoryview(body)[8 + length :]))


def _decode_state(header: bytes, data: memoryview) -> SavedState:
    """Build a saved state from its JSON header and copies of the arrays in ``data``.

    Raises :class:`InvalidField` if the header is invalid, or doesn't match the length of the data.
    """
    stored = convert(load_object(header, MAX_HEADER_BYTES), _Header)
    arrays: dict[str, Array] = {}
    start = 0
    for entry in stored.arrays:
        name, dtype, shape = _parse_entry(entry)
        stop = start + dtype.itemsize * int(np.prod(shape, dtype=object))
        if stop > len(data):  # checked before any memory is allocated for it
            raise InvalidField("an array is longer than the file")
        arrays[name] = np.frombuffer(data[start:stop], dtype).reshape(shape).copy()
        start = stop
    if start != len(data):
        raise InvalidField("there is data after the last array")
    return SavedState(arrays, stored.plain)


def _parse_entry(entry: object) -> tuple[str, np.dtype[np.generic], tuple[int, ...]]:
    """Parse an array's entry in the header as ``(name, dtype, shape)``, or raise :class:`InvalidField`."""
    match entry:
        case [str() as name, str() as dtype_name, [*shape]] if dtype_name in DTYPES:
            sizes = tuple(size for size in shape if type(size) is int and size >= 0)
            if len(sizes) == len(shape) <= MAX_DIMENSIONS:
                return name, np.dtype(dtype_name), sizes
    raise InvalidField("an array is not [name, dtype, shape]")
