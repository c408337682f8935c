import hashlib
import json
import struct
import tracemalloc

import numpy as np
import pytest
import safetensors.numpy
import safetensors.torch
import torch
from hypothesis import example, given, settings
from hypothesis import strategies as st

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.tensors.codecs import get_codec
from gradientmail_core.tensors.kernels import BLOCK
from gradientmail_core.tensors.payload import (
    MAX_HEADER_BYTES,
    MAX_METADATA_BYTES,
    Malformed,
    Payload,
    encode_payload,
    max_payload_bytes,
    parse_payload,
    read_metadata,
)
from gradientmail_core.tensors.schema import FragmentLayout, Piece


def make_layout(shapes):
    pieces, offset = [], 0
    for index, shape in enumerate(shapes):
        piece = Piece(f"layer.{index}", tuple(shape), offset)
        pieces.append(piece)
        offset += piece.elements
    return FragmentLayout(0, tuple(pieces))


LAYOUT = FragmentLayout(
    2, (Piece("a.weight", (3, 4), 0), Piece("scalar", (), 12), Piece("none", (0, 3), 13), Piece("é", (5,), 13, (2, 7)))
)
F32 = get_codec("F32")


def make_values(layout, seed=0):
    return np.random.default_rng(seed).standard_normal(layout.size, dtype=np.float32)


def make_metadata(digest):
    return {"data": digest, "record": "{}"}


def make_body(header, data=b""):
    text = header if isinstance(header, bytes) else json.dumps(header).encode()
    return struct.pack("<Q", len(text)) + text + data


def make_header(layout=LAYOUT):
    body = bytes(encode_payload(layout, F32, make_values(layout), make_metadata))
    end = 8 + struct.unpack_from("<Q", body)[0]
    return json.loads(body[8:end]), body[end:]


@pytest.mark.parametrize("name", ["F32", "F16", "BF16"])
@settings(max_examples=25, deadline=None)
@given(shapes=st.lists(st.lists(st.integers(0, 5), max_size=3), max_size=5))
def test_payload_round_trip(name, shapes):
    layout, codec = make_layout(shapes), get_codec(name)
    values = make_values(layout)
    body = encode_payload(layout, codec, values, make_metadata)
    payload = parse_payload(body, layout, codec)
    assert isinstance(payload, Payload)
    out = np.empty(layout.size, np.float32)
    codec.decode(payload.parts, 0, layout.size, out)
    assert np.allclose(out, values, rtol=2**-8, atol=1e-7)
    assert payload.metadata == make_metadata(payload.sha256) == read_metadata(bytes(body))
    assert len(body) <= max_payload_bytes(layout, codec)


def test_digest_covers_the_aligned_data():
    body = encode_payload(LAYOUT, F32, make_values(LAYOUT), make_metadata)
    data = bytes(body)[-LAYOUT.size * 4 :]
    assert data == make_values(LAYOUT).tobytes()
    assert read_metadata(body)["data"] == hashlib.sha256(data).hexdigest()
    assert (len(body) - len(data)) % 64 == 0


def test_safetensors_shows_names_and_shapes():
    values = make_values(LAYOUT)
    for name, library in [("F32", safetensors.numpy), ("F16", safetensors.numpy), ("BF16", safetensors.torch)]:
        loaded = library.load(bytes(encode_payload(LAYOUT, get_codec(name), values, make_metadata)))
        assert {key: tuple(tensor.shape) for key, tensor in loaded.items()} == {
            "a.weight": (3, 4), "scalar": (), "none": (0, 3), "é[2:7]": (5,),
        }  # fmt: skip
        assert torch.allclose(torch.as_tensor(loaded["é[2:7]"]).float(), torch.from_numpy(values[13:]), rtol=2**-8)


def test_strided_values_are_encoded():
    backing = np.arange(2 * LAYOUT.size, dtype=np.float32)
    strided, flat = (encode_payload(LAYOUT, F32, v, make_metadata) for v in (backing[::2], backing[::2].copy()))
    assert strided == flat


def test_wrong_sizes_are_rejected():
    with pytest.raises(ConfigurationError, match="18 elements"):
        encode_payload(LAYOUT, F32, np.zeros(3, np.float32), make_metadata)
    with pytest.raises(ConfigurationError, match="length of the payload's metadata"):
        encode_payload(LAYOUT, F32, make_values(LAYOUT), lambda digest: {"n": "x" * int(digest[-1], 16) * 100})


@pytest.mark.parametrize(
    "damage",
    [
        lambda h: h["a.weight"].update(dtype="F16"),
        lambda h: h["a.weight"].update(shape=[4, 3]),
        lambda h: h["a.weight"].update(shape=[3.0, 4]),
        lambda h: h["scalar"].update(data_offsets=[0, 4]),
        lambda h: h["a.weight"].update(data_offsets=[0, 10**30]),
        lambda h: h["a.weight"].update(data_offsets=[False, 48]),
        lambda h: h["a.weight"].update(extra=1),
        lambda h: h["a.weight"].pop("shape"),
        lambda h: h.pop("none"),
        lambda h: h.update(more=h["scalar"]),
        lambda h: h.update(scalar=None),
        lambda h: h.update(scalar=[[[[[]]]]]),
        lambda h: h.update(__metadata__={"a": 1}),
        lambda h: h.update(__metadata__=["a"]),
        lambda h: h.update(__metadata__={"a": "\ud800"}),
        lambda h: h.update(__metadata__={"a": "x" * MAX_METADATA_BYTES}),
    ],
)
def test_unexpected_headers_are_rejected(damage):
    header, data = make_header()
    assert isinstance(parse_payload(make_body(header, data), LAYOUT, F32), Payload)
    damage(header)
    assert isinstance(parse_payload(make_body(header, data), LAYOUT, F32), Malformed)


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"\0" * 7,
        b"\0" * 8,
        b"\xff" * 8 + b"{}",
        struct.pack("<Q", 2**40) + b"{}",
        make_body(b"[" * 2**20),
        make_body(b'{"a":' * 2**17),
        make_body(b"null"),
        make_body(b"NaN"),
        make_body(b'{"scalar":NaN}'),
        make_body(b'{"a":' + b"9" * 5000 + b"}"),
        make_body(b"\xff\xfe{\0}\0"),
        make_body(b"{}" + b"\0" * 50),
    ],
    ids=range(13),
)
def test_invalid_payloads_are_rejected(body):
    assert isinstance(parse_payload(body, LAYOUT, F32), Malformed)
    assert isinstance(read_metadata(body), Malformed)


def test_duplicate_names_in_header_are_rejected():
    header, data = make_header()
    text = json.dumps(header)
    assert isinstance(parse_payload(make_body(text.encode(), data), LAYOUT, F32), Payload)
    twice = '{"scalar":' + json.dumps(header["scalar"]) + "," + text[1:]
    assert isinstance(parse_payload(make_body(twice.encode(), data), LAYOUT, F32), Malformed)
    within = text.replace('"dtype": "F32"', '"dtype": "F32", "dtype": "F32"')
    assert isinstance(parse_payload(make_body(within.encode(), data), LAYOUT, F32), Malformed)


def test_truncated_or_extended_data_is_rejected():
    body = bytes(encode_payload(LAYOUT, F32, make_values(LAYOUT), make_metadata))
    assert isinstance(parse_payload(body[:-1], LAYOUT, F32), Malformed)
    assert isinstance(parse_payload(body + b"\0", LAYOUT, F32), Malformed)


def test_oversized_header_is_not_read():
    body = bytearray(MAX_HEADER_BYTES + 64)
    struct.pack_into("<Q", body, 0, MAX_HEADER_BYTES + 1)
    tracemalloc.start()
    try:
        assert isinstance(read_metadata(body), Malformed)
        assert isinstance(parse_payload(body, LAYOUT, F32), Malformed)
        assert tracemalloc.get_traced_memory()[1] < 2**20
    finally:
        tracemalloc.stop()


@settings(max_examples=150, deadline=None)
@given(place=st.integers(0, 700), bit=st.integers(0, 7), cut=st.integers(0, 3))
@example(place=7, bit=7, cut=0)
def test_damaged_payloads_never_raise(place, bit, cut):
    body = encode_payload(LAYOUT, F32, make_values(LAYOUT), make_metadata)
    data_start = len(body) - LAYOUT.size * 4
    place %= len(body)
    body[place] ^= 1 << bit
    parsed = parse_payload(body[: len(body) - cut], LAYOUT, F32)
    if place >= data_start and cut == 0:
        assert isinstance(parsed, Payload) and parsed.sha256 != parsed.metadata["data"]
    elif cut:
        assert isinstance(parsed, Malformed)


@settings(max_examples=150, deadline=None)
@given(st.binary(max_size=200))
def test_arbitrary_payload_bytes_are_rejected(noise):
    assert isinstance(parse_payload(noise, LAYOUT, F32), Malformed)
    assert isinstance(parse_payload(struct.pack("<Q", len(noise)) + noise, LAYOUT, F32), Malformed)
    read_metadata(struct.pack("<Q", len(noise)) + noise)


def test_payload_parts_are_views():
    layout = make_layout([(2 * BLOCK + 5,)])
    values = make_values(layout)
    payload = parse_payload(bytes(encode_payload(layout, F32, values, make_metadata)), layout, F32)
    out = np.empty(5, np.float32)
    F32.decode(payload.parts, 2 * BLOCK, 2 * BLOCK + 5, out)
    assert np.array_equal(out, values[2 * BLOCK :]) and not payload.parts[0].flags.owndata
