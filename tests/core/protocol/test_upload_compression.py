"""Payloads are compressed if that was requested or saves time."""

import numpy as np
import pytest

from gradientmail_core.protocol.upload_compression import (
    MIN_COMPRESSED_BYTES,
    Compression,
    PayloadUploader,
)
from gradientmail_core.tensors.codecs import get_codec
from gradientmail_core.tensors.payload import Malformed, encode_payload
from gradientmail_core.tensors.schema import FragmentLayout, Piece
from gradientmail_core.tensors.zstd_compression import decompress_if_needed, is_compressed

LAYOUT = FragmentLayout(0, (Piece("w", (300, 512), 0),))
VALUES = np.random.default_rng(0).standard_normal(LAYOUT.size).astype(np.float32) * np.float32(1e-3)
BF16 = get_codec("BF16")
BODY = encode_payload(LAYOUT, BF16, VALUES, lambda data: {})


@pytest.mark.parametrize(
    ("compression", "speed", "compressed"),
    [
        (None, None, False),
        ("zstd", 1e12, True),
        ("auto", None, True),
        ("auto", 1e7, True),
        ("auto", 1e10, False),
    ],
)
def test_auto_compression_follows_measured_speed(
    compression: Compression | None, speed: float | None, compressed: bool
) -> None:
    uploader = PayloadUploader()
    uploader.measured_speed = speed
    body = uploader.compress_body(BODY, BF16, compression)
    assert is_compressed(body) == compressed
    assert (body is BODY) == (not compressed)
    plain = decompress_if_needed(body, len(BODY))
    assert not isinstance(plain, Malformed) and bytes(plain) == bytes(BODY)


def test_quantized_payloads_are_compressed_on_slow_uplinks_only() -> None:
    uploader, codec = PayloadUploader(), get_codec("INT8")
    body = encode_payload(LAYOUT, codec, VALUES, lambda data: {})
    for speed, compressed in ((1e7, True), (1e8, False)):
        uploader.measured_speed = speed
        assert is_compressed(uploader.compress_body(body, codec, "auto")) == compressed


def test_small_or_incompressible_payloads_stay_plain() -> None:
    uploader = PayloadUploader()
    assert uploader.compress_body(BODY[: MIN_COMPRESSED_BYTES - 1], BF16, "auto") is not BODY
    assert not is_compressed(uploader.compress_body(BODY[: MIN_COMPRESSED_BYTES - 1], BF16, "auto"))
    noise = np.random.default_rng(1).bytes(2 * MIN_COMPRESSED_BYTES)
    assert uploader.compress_body(noise, get_codec("INT8"), "zstd") is noise
