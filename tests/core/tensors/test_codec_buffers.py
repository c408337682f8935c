"""Merged buffers are exact under every codec."""

from dataclasses import replace

import numpy as np
import pytest

from gradientmail_core.tensors.codec_buffers import ExactBuffers, buffer_spans, wire_codec
from gradientmail_core.tensors.codecs import BLOCK, CODECS, get_codec
from gradientmail_core.tensors.payload import encode_payload, parse_payload
from gradientmail_core.tensors.schema import FragmentLayout, Piece

LOSSY = [name for name, codec in CODECS.items() if not codec.lossless] + ["TOPK(64/4096,INT2)"]


def make_layout(*sizes: tuple[str, int]) -> FragmentLayout:
    pieces, offset = [], 0
    for number, (role, size) in enumerate(sizes):
        pieces.append(Piece(f"t{number}", (size,), offset, role="buffer" if role == "buffer" else "vector"))
        offset += size
    return FragmentLayout(0, tuple(pieces))


LAYOUT = make_layout(
    ("vector", 37), ("buffer", 5), ("vector", BLOCK), ("buffer", BLOCK), ("buffer", 3), ("vector", 900)
)
NOISE = np.random.default_rng(5).standard_normal(LAYOUT.size).astype(np.float32)


@pytest.mark.parametrize("name", LOSSY)
def test_buffers_are_exact_in_any_range(name: str) -> None:
    codec = wire_codec(LAYOUT, name)
    body = encode_payload(LAYOUT, codec, NOISE, lambda data: {"data": data})
    payload = parse_payload(body, LAYOUT, codec)
    assert not hasattr(payload, "reason")
    exact = np.zeros(LAYOUT.size, bool)
    for span in buffer_spans(LAYOUT):
        exact[span] = True
    for start, stop in [
        (0, LAYOUT.size),
        (0, 40),
        (BLOCK, BLOCK + 60),
        (BLOCK, 2 * BLOCK + 50),
        (2 * BLOCK, LAYOUT.size),
    ]:
        out = np.full(stop - start, np.nan, np.float32)
        codec.decode(parse_payload(body, LAYOUT, codec).parts, start, stop, out)
        assert np.array_equal(out[exact[start:stop]], NOISE[start:stop][exact[start:stop]])
        assert np.isfinite(out).all() and not np.array_equal(out, NOISE[start:stop])


@pytest.mark.parametrize("name", LOSSY)
def test_buffers_do_not_affect_other_values(name: str) -> None:
    codec, others = wire_codec(LAYOUT, name), NOISE.copy()
    for span in buffer_spans(LAYOUT):
        others[span] = 0.0
    large_buffers = np.where(others == 0.0, np.float32(1e6), others)
    body = encode_payload(LAYOUT, codec, large_buffers, lambda data: {"data": data})
    plain = encode_payload(LAYOUT, get_codec(name), others, lambda data: {"data": data})
    parts, expected = parse_payload(body, LAYOUT, codec).parts[1:], parse_payload(plain, LAYOUT, get_codec(name)).parts
    assert [part.tobytes() for part in parts] == [part.tobytes() for part in expected]


def test_nan_in_buffer_is_kept() -> None:
    values = NOISE.copy()
    values[38] = np.nan
    codec = wire_codec(LAYOUT, "INT4")
    body = encode_payload(LAYOUT, codec, values, lambda data: {"data": data})
    out = np.empty(64, np.float32)
    codec.decode(parse_payload(body, LAYOUT, codec).parts, 0, 64, out)
    assert np.isnan(out[38]) and np.isfinite(np.delete(out, 38)).all()


def test_codec_is_unchanged_without_buffers() -> None:
    plain = replace(LAYOUT, pieces=tuple(replace(piece, role="vector") for piece in LAYOUT.pieces))
    assert wire_codec(plain, "int4") is get_codec("INT4")
    assert wire_codec(LAYOUT, "F32") is get_codec("F32")
    assert isinstance(wire_codec(LAYOUT, "bf16"), ExactBuffers)
