import struct
import tracemalloc

import numpy as np
import pytest
import zstandard
from hypothesis import given, settings
from hypothesis import strategies as st

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.tensors.codecs import get_codec
from gradientmail_core.tensors.payload import Malformed, encode_payload, parse_payload
from gradientmail_core.tensors.schema import FragmentLayout, Piece
from gradientmail_core.tensors.zstd_compression import (
    CHUNK,
    HEAD,
    MAGIC,
    TAG,
    CompressionSpeeds,
    compress,
    decompress,
    element_bytes,
    is_compressed,
    is_worth_compressing,
)


def make_deltas(size, seed=0):
    return np.random.default_rng(seed).standard_normal(size, dtype=np.float32) * np.float32(1e-4)


def to_bf16(values):
    return (values.view(np.uint32) >> 16).astype(np.uint16).tobytes()


@pytest.mark.parametrize("width", [1, 2, 4])
@settings(max_examples=40, deadline=None)
@given(body=st.binary(max_size=300))
def test_compression_round_trip(width, body):
    compressed = compress(body, width)
    assert is_compressed(compressed) and bytes(decompress(compressed, len(body))) == body


@pytest.mark.parametrize("width", [1, 2, 4])
@pytest.mark.parametrize("extra", [0, 1, 3])
def test_large_bodies_round_trip(width, extra):
    body = make_deltas((2 * CHUNK + 1000) * width // 4).tobytes() + b"x" * extra
    assert bytes(decompress(compress(body, width), len(body))) == body


def test_any_zstd_decoder_can_read_planes():
    body = to_bf16(make_deltas(1000)) + b"!"
    plain = zstandard.ZstdDecompressor().stream_reader(bytes(compress(body, 2)), read_across_frames=True).read()
    assert plain == body[0:2000:2] + body[1:2000:2] + b"!"


def test_bf16_compression_ratio():
    body = to_bf16(make_deltas(CHUNK))
    assert len(compress(body, 2)) < 0.69 * len(body) < len(zstandard.compress(body, 1))


def test_fp32_compression_ratio():
    body = make_deltas(CHUNK).tobytes()
    assert len(compress(body, 4)) < 0.85 * len(body)


def test_payload_compression_round_trip():
    layout, codec = FragmentLayout(0, (Piece("w", (700, 3), 0),)), get_codec("BF16")
    body = encode_payload(layout, codec, make_deltas(2100), lambda digest: {"data": digest})
    assert not is_compressed(body)
    back = decompress(compress(body, element_bytes(codec)), len(body))
    assert back == body
    payload = parse_payload(back, layout, codec)
    assert payload.sha256 == payload.metadata["data"]


def test_element_width_follows_codec():
    widths = [element_bytes(get_codec(name)) for name in ("F32", "F16", "BF16", "INT8", "F4", "TOPK(64/4096,F32)")]
    assert widths == [4, 2, 2, 1, 1, 1]
    with pytest.raises(ConfigurationError, match="3 bytes"):
        compress(b"abc", 3)


def make_header(size, count, width=1, tag=TAG):
    return HEAD.pack(MAGIC, HEAD.size - 8 + 4 * count, tag, width, size)


def make_body(size, frames, width=1):
    sizes = struct.pack(f"<{len(frames)}I", *map(len, frames))
    return make_header(size, len(frames), width) + sizes + b"".join(frames)


def make_frame(body, **options):
    return zstandard.ZstdCompressor(**options).compress(body)


GOOD = make_body(8, [make_frame(b"12345678")])


def test_handmade_compressed_body_is_read():
    assert bytes(decompress(GOOD, 8)) == b"12345678"


@pytest.mark.parametrize(
    "body",
    [
        b"",
        GOOD[:20],
        GOOD[:-1],
        GOOD + b"\0",
        b"\x28\xb5\x2f\xfd\xe0" + b"\xff" * 8,
        make_frame(b"12345678"),
        make_header(2**40, 1)[:13],
        make_header(2**40, 2**20),
        make_header(8, 2**28),
        make_header(8, 0),
        make_header(8, 1),
        make_header(8, 1, width=3) + GOOD[HEAD.size :],
        make_header(8, 1, tag=b"gmz2") + GOOD[HEAD.size :],
        make_body(8, [make_frame(b"1234567")]),
        make_body(8, [make_frame(b"123456789")]),
        make_body(8, [make_frame(b"12345678", write_content_size=False)]),
        make_body(8, [make_frame(b"1234") + make_frame(b"5678")]),
        make_body(8, [struct.pack("<II", 0x184D2A50, 8) + b"12345678"]),
        make_body(8, [make_frame(b"12345678")[:-2]]),
        make_body(8, [b""]),
        make_body(8, [make_frame(b"1234"), make_frame(b"5678")]),
        make_body(8, [make_frame(b"1234"), make_frame(b"56789")], width=2),
        make_body(0, [make_frame(b"")]),
    ],
    ids=range(23),
)
def test_invalid_compressed_bodies_are_rejected(body):
    assert isinstance(decompress(body, 8), Malformed)


def test_small_bodies_cannot_exhaust_memory():
    huge_frame = b"\x28\xb5\x2f\xfd\xa0" + struct.pack("<I", 2**20)
    bombs = [
        make_body(2**40, [make_frame(b"")]),
        make_body(2**30, [huge_frame] * 2**10),
        make_body(2**30, [make_frame(b"\0" * 2**20)] * 2**9),
    ]
    tracemalloc.start()
    try:
        for bomb in bombs:
            assert isinstance(decompress(bomb, 2**28), Malformed)
            assert isinstance(decompress(bomb, 10), Malformed)
        assert isinstance(decompress(make_body(8, [huge_frame]), 2**40), Malformed)
        assert tracemalloc.get_traced_memory()[1] < 2**20
    finally:
        tracemalloc.stop()


@settings(max_examples=200, deadline=None)
@given(place=st.integers(0, 10**6), bit=st.integers(0, 7))
def test_damaged_compressed_bodies_never_raise(place, bit):
    body = to_bf16(make_deltas(500))
    compressed = bytearray(compress(body, 2))
    compressed[place % len(compressed)] ^= 1 << bit
    back = decompress(compressed, len(body))
    assert isinstance(back, Malformed) or len(back) <= len(body)


@settings(max_examples=200, deadline=None)
@given(st.binary(max_size=100))
def test_noise_after_valid_header_is_rejected(noise):
    decompress(GOOD[: HEAD.size] + noise, 8)
    assert isinstance(decompress(noise, 8), Malformed)


def test_compression_pays_on_slow_uplinks():
    gigabit = 125e6
    assert is_worth_compressing(gigabit) and is_worth_compressing(None) and not is_worth_compressing(10 * gigabit)
    assert 100e6 < CompressionSpeeds().break_even < 200e6
    assert not is_worth_compressing(gigabit, CompressionSpeeds(ratio=1.0))
