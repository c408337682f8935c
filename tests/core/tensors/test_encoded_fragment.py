"""Encoded fragments can be read in ranges; fp32 ones without a copy."""

import numpy as np
import pytest

from gradientmail_core.tensors.codecs import CODECS, get_codec
from gradientmail_core.tensors.encoded_fragment import InMemoryFragment, encode_computed, is_plain_fp32
from gradientmail_core.tensors.kernels import BLOCK, SPAN
from tests.core.tensors.encoding import encode

SIZE = 2 * BLOCK + 4097


def encode_noise(name: str) -> InMemoryFragment:
    """Return normally distributed values, encoded with the codec of that name."""
    codec = get_codec(name)
    parts = [np.empty(part.nbytes, np.uint8) for part in codec.parts(SIZE)]
    codec.encode(np.random.default_rng(0).standard_normal(SIZE, np.float32), parts)
    return InMemoryFragment(codec, parts)


@pytest.mark.parametrize("name", [*CODECS, "TOPK(64/4096,INT2)"])
def test_any_range_can_be_read(name: str) -> None:
    fragment, whole = encode_noise(name), np.empty(SIZE, np.float32)
    fragment.codec.decode(fragment.parts, 0, SIZE, whole)
    for start, stop in ((0, SIZE), (BLOCK, 2 * BLOCK), (2 * BLOCK, SIZE)):
        assert fragment.read(start, stop, np.empty(stop - start, np.float32)).tobytes() == whole[start:stop].tobytes()


@pytest.mark.parametrize("name", [*CODECS, "TOPK(64/4096,INT2)"])
def test_only_fp32_is_read_without_copy(name: str) -> None:
    fragment, out = encode_noise(name), np.empty(BLOCK, np.float32)
    values = fragment.read(BLOCK, 2 * BLOCK, out)
    assert is_plain_fp32(fragment.codec) == (name == "F32")
    assert np.shares_memory(values, fragment.parts[0]) == (name == "F32")
    assert (values is out) == (name != "F32")


@pytest.mark.parametrize("name", [*CODECS, "TOPK(64/4096,INT2)", "TOPK(12/4096,INT4)"])
def test_computed_values_are_encoded_like_an_array(name: str) -> None:
    codec, values = get_codec(name), np.random.default_rng(0).standard_normal(2 * SPAN + 4097, np.float32)
    expected = encode(codec, values)
    parts = [np.zeros_like(part) for part in expected]
    encode_computed(codec, values.size, lambda start, out: np.copyto(out, values[start : start + out.size]), parts)
    assert all(map(np.array_equal, parts, expected))
