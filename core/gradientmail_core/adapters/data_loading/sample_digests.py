"""Digests of a sample's fields, which are the same on machines that round differently."""

import hashlib
import os
from collections.abc import Iterator, Mapping
from functools import lru_cache
from typing import Any, Final, TypeAlias

import numpy as np

Digests: TypeAlias = dict[str, str]

ROUNDED: Final = "~"
"""Begins the digest of fractions. About one in a thousand lies so near a border that machines disagree."""
_MAX_FIELDS, _MAX_DEPTH = 32, 6
"""Longer tuples are one field, such as tokens. Objects may refer to themselves."""
_MIN_SYMBOLS: Final = 3
"""A mask or a one-hot label has two different values."""


def digest_fields(sample: object) -> Digests:
    """Return a digest for each part of a sample, such as its image and its label."""
    return {name: _digest(value) for name, value in split_fields(sample).items()}


def split_fields(sample: object) -> dict[str, object]:
    """Return the parts of a sample by their names."""
    if isinstance(sample, Mapping) and len(sample) <= _MAX_FIELDS:
        return {str(name): value for name, value in sample.items()}
    if isinstance(sample, tuple | list) and len(sample) <= _MAX_FIELDS and not _are_whole(sample):
        return {str(place): value for place, value in enumerate(sample)}
    return {"": sample}


def is_exact_content(value: object) -> bool:
    """Return whether a field holds text, tokens or raw pixels. An index or a label says too little about a sample."""
    if isinstance(value, str):
        return len(set(value.split())) >= _MIN_SYMBOLS
    if isinstance(value, list | tuple) and _are_whole(value):
        return len(set(value)) >= _MIN_SYMBOLS
    numbers = _to_array(value)
    return numbers is not None and numbers.dtype.kind != "f" and len(np.unique(numbers)) >= _MIN_SYMBOLS


def is_floating(value: object) -> bool:
    """Return whether a field holds floating-point numbers. They may be whole, as all above 128 are in bf16."""
    if isinstance(value, list | tuple):
        return bool(value) and all(map(is_floating, value))
    numbers = _to_array(value)
    return numbers is not None and numbers.dtype.kind == "f"


def find_changed(first: Digests, second: Digests) -> set[str]:
    """Return the fields that differ."""
    return {name for name, _ in first.items() ^ second.items()}


def _digest(value: object) -> str:
    parts = list(_describe(value, _MAX_DEPTH))
    rounded = [f"{part:.3e}" for part in parts if isinstance(part, float)]
    exact = b"\0".join(part for part in parts if isinstance(part, bytes))
    return ROUNDED * bool(rounded) + hashlib.sha256(exact + repr(rounded).encode()).hexdigest()[:12]


def _describe(value: Any, depth: int) -> Iterator[bytes | float]:
    if isinstance(value, str | os.PathLike):
        text = str(value)  # machines keep the same files in different folders
        yield (os.path.basename(text) if os.sep in text and os.path.exists(text) else text).encode(errors="replace")
    elif isinstance(value, bytes):
        yield value
    elif isinstance(value, int) or (isinstance(value, list | tuple) and _are_whole(value)):
        yield repr(value).encode()
    elif (numbers := _to_array(value)) is not None:
        yield repr(numbers.shape).encode()
        if numbers.dtype.kind != "f":
            yield numbers.astype(np.int64).tobytes() if numbers.itemsize > 1 else numbers.tobytes()
        elif (numbers == numbers.round()).all():
            yield numbers.astype(np.float64).tobytes()
        else:
            yield from (_make_weights(numbers.size) * np.nan_to_num(numbers.ravel())).sum(axis=1).tolist()
    elif depth and isinstance(value, list | tuple):
        for part in value:
            yield from _describe(part, depth - 1)
    elif depth:
        fields = value if isinstance(value, Mapping) else getattr(value, "__dict__", {})
        for name in sorted(fields, key=str):
            yield from _describe(fields[name], depth - 1)


def _are_whole(values: "list[object] | tuple[object, ...]") -> bool:
    return set(map(type, values)) == {int}


def _to_array(value: Any) -> "np.ndarray[Any, Any] | None":
    if hasattr(value, "detach"):
        value = value.detach().cpu().to_dense()
        return np.asarray((value.double() if value.is_floating_point() else value).numpy())
    is_fractions = isinstance(value, float) or (isinstance(value, list) and set(map(type, value)) == {float})
    if is_fractions or hasattr(type(value), "__array_interface__") or hasattr(value, "tolist"):
        numbers = np.asarray(value)
        return numbers if numbers.dtype.kind in "biuf" else np.frombuffer(numbers.astype(str).tobytes(), np.uint8)
    return None


@lru_cache(maxsize=2)
def _make_weights(size: int) -> "np.ndarray[Any, Any]":
    """Return three rows of weights without a pattern. Sums with them stand for all values of an array."""
    return np.outer([0.8191725134, 0.6710436067, 0.5497004779], np.arange(1, size + 1)) % 1 - 0.5
