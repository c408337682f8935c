"""Payloads: encoded fragments as safetensors files.

Any safetensors library can read them. If a codec is elementwise, the file shows each tensor, or its rows, by name;
otherwise it shows the codec's parts as flat tensors.

Names, dtypes, shapes and offsets in the header follow from the fragment's layout and the codec. So a reader knows the
complete header in advance, except for the metadata, and rejects anything else. An invalid payload becomes a
:class:`Malformed` value, never an exception.

Payloads are identified by a *digest* of their data, without the header and before compression. That is its sha256, or
a checksum where only accidents have to be found.
"""

import hashlib
import itertools
import json
import math
import re
import struct
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from typing import NamedTuple, TypeAlias

import numpy as np

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.tensors.codec_base import ELEMENT_BYTES, Codec, Uint8Array
from gradientmail_core.tensors.encoded_fragment import ComputeValues, InMemoryFragment, encode_computed
from gradientmail_core.tensors.kernels import checksum
from gradientmail_core.tensors.model import FlatArray
from gradientmail_core.tensors.schema import FragmentLayout
from gradientmail_core.utils import large_arrays

Body: TypeAlias = bytes | bytearray | memoryview

MAX_METADATA_BYTES = 2**20
MAX_HEADER_BYTES = 16 * 2**20
LENGTH_BYTES = 8
"""A safetensors file begins with the length of its JSON header, in this many bytes."""
ALIGNMENT = 64
PLACEHOLDER_DIGEST = "0" * 64
SURROGATE = re.compile("[\ud800-\udfff]")


@dataclass(frozen=True, slots=True)
class Payload:
    """A safetensors file with an encoded fragment, after it was parsed and checked.

    Attributes:
        parts: The bytes of each of the codec's arrays, as views of the file.
        data: The file's bytes after its header.
    """

    metadata: Mapping[str, str]
    parts: tuple[Uint8Array, ...]
    data: memoryview

    @property
    def sha256(self) -> str:
        """The sha256 of the data. Each access computes it."""
        return digest_data(self.data)

    def has_digest(self, digest: str) -> bool:
        """Return whether ``digest`` is the checksum or the sha256 of the data.

        Accepting both doesn't weaken a signed sha256. A checksum is itself the sha256 of a few hashes, so it equals
        that of other data only if that data consists of these hashes.
        """
        return digest_data(self.data, is_checksum=True) == digest or self.sha256 == digest


@dataclass(frozen=True, slots=True)
class Malformed:
    """A parser's result for bytes that aren't the expected payload (a fragment's file); ``reason`` says why."""

    reason: str


@dataclass(frozen=True, slots=True)
class TensorEntry:
    """A tensor's entry in a safetensors header. ``begin`` and ``end`` are its byte offsets in the file's data."""

    name: str
    dtype: str
    shape: tuple[int, ...]
    begin: int
    end: int

    def to_json(self) -> dict[str, object]:
        """Return the tensor's dtype, shape and offsets as the JSON object that a safetensors header has for it."""
        return {"dtype": self.dtype, "shape": list(self.shape), "data_offsets": [self.begin, self.end]}


@cache
def payload_entries(layout: FragmentLayout, codec: Codec) -> tuple[TensorEntry, ...]:
    """Return the safetensors header entries of a fragment that is stored with this codec.

    An elementwise codec gives an entry for each of the fragment's tensors, and any other one for each of its own
    arrays.
    """
    parts = codec.parts(layout.size)
    if codec.elementwise:
        named = [(piece.key, parts[0].dtype, piece.shape) for piece in layout.pieces]
    else:
        named = [(part.name, part.dtype, (part.count,)) for part in parts]
    return tuple(_place_entries(named))


def encode_payload(
    layout: FragmentLayout,
    codec: Codec,
    values: FlatArray | InMemoryFragment | ComputeValues,
    make_metadata: Callable[[str], Mapping[str, str]],
    *,
    has_checksum: bool = False,
) -> memoryview:
    """Encode a fragment's values with the codec, and return the bytes of its safetensors file.

    Args:
        values: fp32 values, values that are already encoded with this codec, or a function that computes them one span
            at a time.
        make_metadata: Gets the digest of the data, and returns the file's metadata. It is called twice, first with a
            placeholder of 64 zeros, to find out how much space the metadata takes. Both results must have the same
            length.
        has_checksum: Whether that digest is a checksum instead of the sha256.

    Raises:
        ConfigurationError: The number of values or the length of the metadata is wrong.
    """
    if isinstance(values, np.ndarray) and values.size != layout.size:
        raise ConfigurationError(f"A fragment of {layout.size} elements can't have {values.size} values.")

    # The header contains the data's digest, so leave room for it and write the data first.
    entries = payload_entries(layout, codec)
    header_bytes = len(encode_header(entries, make_metadata(PLACEHOLDER_DIGEST)))
    body = large_arrays.empty_bytes(header_bytes + _data_bytes(entries)).data
    parts = _part_views(body[header_bytes:], codec, layout.size)
    if isinstance(values, InMemoryFragment):
        for part, encoded in zip(parts, values.parts, strict=True):
            np.copyto(part, encoded)
    elif callable(values):
        encode_computed(codec, layout.size, values, parts)
    else:
        codec.encode(np.ascontiguousarray(values, np.float32).reshape(-1), parts)

    header = encode_header(entries, make_metadata(digest_data(body[header_bytes:], is_checksum=has_checksum)))
    if len(header) != header_bytes:
        raise ConfigurationError(
            "The length of the payload's metadata depends on the digest.", "Give every field a fixed length."
        )
    body[:header_bytes] = header
    return body


def digest_data(data: memoryview, *, is_checksum: bool = False) -> str:
    """Return the sha256 of a payload's data, or the much quicker checksum, as 64 hex digits."""
    return checksum(np.frombuffer(data, np.uint8)) if is_checksum else hashlib.sha256(data).hexdigest()


def parse_payload(body: Body, layout: FragmentLayout, codec: Codec) -> Payload | Malformed:
    """Parse a fragment's safetensors file, without decoding its data or checking its digest.

    Returns :class:`Malformed` unless the file has exactly the tensors that the layout and the codec call for.
    """
    entries = payload_entries(layout, codec)
    header = read_header(body, max_header_bytes(entries))
    if isinstance(header, Malformed):
        return header

    data = memoryview(body)[header.data_start :]
    if data.nbytes != _data_bytes(entries):
        return Malformed(f"it has {data.nbytes} bytes of data instead of {_data_bytes(entries)}")
    expected = {entry.name: entry.to_json() for entry in entries}
    if header.tensors.keys() != expected.keys():
        return Malformed("it contains other tensors than the fragment")
    for name, tensor in header.tensors.items():
        if not _is_same_entry(tensor, expected[name]):
            return Malformed(f"tensor {name[:200]!r} has the wrong dtype, shape or position")
    return Payload(header.metadata, tuple(_part_views(data, codec, layout.size)), data)


def read_metadata(body: Body) -> Mapping[str, str] | Malformed:
    """Return the metadata of a safetensors file without checking its tensors."""
    header = read_header(body, MAX_HEADER_BYTES)
    return header if isinstance(header, Malformed) else header.metadata


def is_complete(body: Body) -> bool:
    """Return True if ``body`` is a safetensors file, with any tensors, that was not truncated."""
    header = read_header(body, MAX_HEADER_BYTES)
    if isinstance(header, Malformed):
        return False
    tensors = header.tensors
    offsets = [tensor.get("data_offsets") if isinstance(tensor, dict) else None for tensor in tensors.values()]
    ends = [pair[1] for pair in offsets if isinstance(pair, list) and len(pair) == 2 and type(pair[1]) is int]
    return len(ends) == len(tensors) and max(ends, default=0) == memoryview(body).nbytes - header.data_start


def max_header_bytes(entries: Sequence[TensorEntry]) -> int:
    """Return the largest valid size of a safetensors header with these tensors, with metadata and length field."""
    return len(encode_header(entries, {})) + MAX_METADATA_BYTES


@cache
def max_payload_bytes(layout: FragmentLayout, codec: Codec) -> int:
    """Return the largest valid size of a fragment's uncompressed safetensors file, as a limit for reading it."""
    entries = payload_entries(layout, codec)
    return max_header_bytes(entries) + _data_bytes(entries)


def _place_entries(named: Sequence[tuple[str, str, tuple[int, ...]]]) -> Iterator[TensorEntry]:
    """Yield a header entry for each ``(name, dtype, shape)``, with offsets that place the tensors back to back."""
    begin = 0
    for name, dtype, shape in named:
        end = begin + ELEMENT_BYTES[dtype] * math.prod(shape)
        yield TensorEntry(name, dtype, shape, begin, end)
        begin = end


def _data_bytes(entries: Sequence[TensorEntry]) -> int:
    """Return the size of the data in a safetensors file with these tensors, without the header."""
    return entries[-1].end if entries else 0


def encode_header(entries: Sequence[TensorEntry], metadata: Mapping[str, str]) -> bytes:
    """Return a safetensors header: its length, and its JSON, padded so that the data starts at a multiple of 64."""
    fields: dict[str, object] = {"__metadata__": dict(metadata)} if metadata else {}
    fields.update((entry.name, entry.to_json()) for entry in entries)
    text = json.dumps(fields, separators=(",", ":"), ensure_ascii=True).encode()
    text += b" " * (-(LENGTH_BYTES + len(text)) % ALIGNMENT)
    return struct.pack("<Q", len(text)) + text


def _part_views(data: memoryview, codec: Codec, size: int) -> list[Uint8Array]:
    """Split a file's ``data`` into a view for each of the arrays in which the codec stores ``size`` values."""
    flat = np.frombuffer(data, np.uint8)
    borders = itertools.accumulate((part.nbytes for part in codec.parts(size)), initial=0)
    return [flat[begin:end] for begin, end in itertools.pairwise(borders)]


class Header(NamedTuple):
    """A parsed safetensors header: the unchecked entry of each tensor, the metadata, and the data's byte offset."""

    tensors: dict[str, object]
    metadata: dict[str, str]
    data_start: int


class _InvalidHeader(Exception):
    """Raised inside the JSON decoder for JSON that is not a valid header."""


def _reject_duplicates(pairs: list[tuple[str, object]]) -> dict[str, object]:
    """Build a JSON object's dictionary from its pairs; raise :class:`_InvalidHeader` if a name occurs twice."""
    fields = dict(pairs)
    if len(fields) != len(pairs):
        raise _InvalidHeader("it contains a name twice")
    return fields


def _reject_constant(name: str) -> object:
    """Raise :class:`_InvalidHeader` for NaN or Infinity, which Python's JSON decoder would otherwise accept."""
    raise _InvalidHeader(f"it contains {name}, which is not valid JSON")


def read_header(body: Body, max_bytes: int) -> Header | Malformed:
    """Parse the header of a safetensors file, or return why it is invalid. Its tensors' entries aren't checked."""
    view = memoryview(body).cast("B")
    if view.nbytes < LENGTH_BYTES:
        return Malformed("it is too short")
    end = LENGTH_BYTES + int(struct.unpack_from("<Q", view)[0])
    if end > min(view.nbytes, max_bytes):
        return Malformed("its header is too long")

    try:
        text = bytes(view[LENGTH_BYTES:end]).decode()
        fields = json.loads(text, object_pairs_hook=_reject_duplicates, parse_constant=_reject_constant)
    except (_InvalidHeader, ValueError, RecursionError) as problem:
        return Malformed(f"its header is invalid ({problem!s:.200})")
    if not isinstance(fields, dict):
        return Malformed("its header is not a JSON object")
    metadata = fields.pop("__metadata__", {})
    if not isinstance(metadata, dict) or not all(map(_is_text, (*metadata, *metadata.values()))):
        return Malformed("its metadata contains values that are not text")
    return Header(fields, metadata, end)


def _is_same_entry(tensor: object, expected: Mapping[str, object]) -> bool:
    """Return whether a tensor's entry in a parsed header has exactly the expected dtype, shape and offsets."""
    # Python considers 1, 1.0 and True equal, but here only integers are valid.
    return (
        isinstance(tensor, dict)
        and tensor == expected
        and all(type(number) is int for number in (*tensor["shape"], *tensor["data_offsets"]))
    )


def _is_text(value: object) -> bool:
    """Return True for a string that can be encoded in UTF-8. JSON also allows lone surrogates, which can't."""
    return isinstance(value, str) and not SURROGATE.search(value)
