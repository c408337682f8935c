"""A run's description is stored as JSON."""

import pytest

from gradientmail_core.protocol.description_record import Description, FrozenTensor, description_key, parse_description


def test_stored_form_stays_readable():
    description = Description({"w": FrozenTensor((2,), "float16", "ab", (0.5,), "copy")}, {"a": 1}, {"b": [2]}, "n")
    stored = (
        b'{"frozen":{"w":{"digest":"ab","dtype":"float16","kind":"copy","shape":[2],"values":[0.5]}},'
        b'"model":{"a":1},"node":"n","training":{"b":[2]}}'
    )
    assert description.encode() == stored
    assert parse_description(stored) == description
    assert description_key("01") == "descriptions/01.json"


@pytest.mark.parametrize("body", [b"\xff", b"[]", b"{}", b'{"frozen":{"w":1},"model":{},"node":"","training":{}}'])
def test_other_objects_are_no_description(body):
    assert parse_description(body) is None
