"""A saved state is loaded as it was saved; anything else is rejected."""

import json

import numpy as np
import pytest
import safetensors.numpy

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.protocol.saved_state import SavedState, decode_state, encode_state
from gradientmail_core.protocol.strict_json import Rejected
from tests.core.protocol.saved_states import is_same_state, make_state


def test_saved_state_round_trip() -> None:
    assert is_same_state(decode_state(encode_state(make_state(0.1))), make_state(0.1))
    assert is_same_state(decode_state(encode_state(SavedState())), SavedState())


@pytest.mark.parametrize("damage", [slice(0, 0), slice(0, 7), slice(0, 60), slice(0, -1)])
def test_truncated_state_is_rejected(damage: slice) -> None:
    assert isinstance(decode_state(encode_state(make_state(1.0))[damage]), Rejected)


@pytest.mark.parametrize(
    ("dtype", "shape", "plain"),
    [
        ("F32", [1], "{"),
        ("F32", [1], "[]"),
        ("F32", [999999999999], "{}"),
        ("F32", [-1], "{}"),
        ("object", [1], "{}"),
        ("F32", [65536] * 5, "{}"),
        ("U8", [1], "{}"),
    ],
)
def test_invalid_headers_are_rejected(dtype: str, shape: list[int], plain: str) -> None:
    entry = {"dtype": dtype, "shape": shape, "data_offsets": [0, 4]}
    header = json.dumps({"__metadata__": {"plain": plain}, "a": entry}).encode()
    assert isinstance(decode_state(len(header).to_bytes(8, "little") + header + b"1234"), Rejected)


def test_safetensors_library_reads_the_file() -> None:
    state = make_state(0.1)
    assert is_same_state(SavedState(safetensors.numpy.load(bytes(encode_state(state))), state.plain), state)


def test_only_arrays_of_numbers_can_be_saved() -> None:
    with pytest.raises(ConfigurationError, match="dtype object"):
        encode_state(SavedState({"a": np.array([None])}))
