"""Values that no node trains stay exact in the formats that a run chooses."""

import numpy as np
import pytest

from gradientmail_core.algorithms.default_codec import FORMATS
from gradientmail_core.tensors import compiled_loops
from gradientmail_core.tensors.changes import encode_change
from gradientmail_core.tensors.codecs import get_codec
from gradientmail_core.tensors.encoded_fragment import encode_fragment
from gradientmail_core.tensors.error_feedback import FeedbackEncoder, Residual, allocate_residual
from tests.core.tensors.test_compiled_loops import distance, normal

SIZE = 96 * 101
PLACES = np.arange(SIZE)
FROZEN = {"rows": PLACES // 96 % 3 > 0, "columns": PLACES % 96 < 5, "single values": PLACES % 200 == 0}


@pytest.fixture(autouse=True, params=["as installed", "numpy"])
def loops(request, monkeypatch):
    if request.param == "numpy":
        monkeypatch.setattr(compiled_loops, "LIBRARY", None)


def decode(encoded):
    return encoded.read(0, SIZE, np.empty(SIZE, np.float32))


def send_delta(encoder, base, trained):
    def subtract(start, out):
        out[:] = (base - trained)[start : start + out.size]

    return decode(encoder.encode(SIZE, subtract, (base, trained)))


@pytest.mark.parametrize("name", FORMATS)
@pytest.mark.parametrize("frozen", FROZEN.values(), ids=FROZEN)
def test_frozen_values_stay_exact_while_the_others_arrive(name, frozen):
    codec, initial = get_codec(name), normal(SIZE)
    committed, residual, remainder = initial, Residual(), Residual()
    steps = [np.float32(0.01) * normal(SIZE, seed) * ~frozen for seed in range(1, 41)]
    for step in steps:
        encoder = FeedbackEncoder(codec, residual, allocate_residual(SIZE, "BF16"))
        stepped = committed - send_delta(encoder, committed, committed + step)
        remainder = encode_change(codec, committed, stepped, remainder).remainder
        committed, residual = stepped, encoder.residual
    assert committed[frozen].tobytes() == initial[frozen].tobytes()
    assert distance(committed - initial, sum(steps)) < 0.12


@pytest.mark.parametrize("scale", [1e-30, 1.0, 1e30])
def test_three_levels_lose_little_more_than_four(scale):
    values = normal(SIZE) * np.float32(scale) * ~FROZEN["single values"]
    assert distance(decode(encode_fragment(get_codec("INT2"), values)), values) < 0.45


@pytest.mark.parametrize("fault", [np.nan, np.inf])
def test_a_fault_shows_beside_zeros(fault):
    values = normal(SIZE) * ~FROZEN["columns"]
    values[10] = fault
    assert not np.isfinite(decode(encode_fragment(get_codec("INT2"), values))[10])
