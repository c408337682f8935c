import math
from collections import Counter, deque
from pathlib import Path

import numpy as np
import pytest
import torch

from gradientmail_core import Session
from gradientmail_core.session.driver.kept_state import MAX_STATE_BYTES, Kept, state_key
from tests.simulator.node import ToyModel


@pytest.fixture
def state(tmp_path):
    with Session(ToyModel(), mailbox=tmp_path, split_work=True) as session:
        yield session.split("abc", epochs=1)._driver.state


def test_values_keep_their_types(state):
    values = {
        "numbers": [None, True, 1, math.inf, math.nan, np.float32(0.5), np.arange(3)],
        "tensors": (torch.tensor(0.25), torch.ones(2, dtype=torch.bfloat16)),
        "others": {1: deque([1], 3), (1, 2): {"a"}, "path": Path("a"), "counts": Counter("aab")},
    }
    assert state.agree("test", 1, values) == {}
    assert repr(state.load("test").values) == repr(values)


def test_first_values_of_a_step_count(state):
    state.agree("test", 2, {"best": 1.0, "waited": 0})
    state.agree("test", 4, {"best": 0.5})

    assert state.agree("test", 2, {"best": 2.0, "waited": 0}) == {"best": 1.0}
    assert [state.load("test", step) for step in (1, 3)] == [None, Kept(2, {"best": 1.0, "waited": 0})]


def test_large_values_and_objects_are_left_out_with_one_warning(state, caplog):
    for step in (1, 2):
        state.agree("test", step, {"a": "x" * MAX_STATE_BYTES, "b": torch.ones(200, 200), "c": object(), "best": 1})

    assert state.load("test") == Kept(2, {"best": 1})
    assert caplog.text.count("can't keep") == 3


def test_malformed_objects_are_ignored(state, tmp_path):
    state.agree("test", 1, {"best": 1})
    values = [b"{}", b'["numpy", 1, "object"]', b'["torch", 1, "load", false]', b'["dict", [1]]', b'["deque", [], -1]']
    bodies = [b"", b"\xff", b"[]", b"[" * 100_000, b"{}" + b" " * MAX_STATE_BYTES]
    for body in bodies + [b'{"best": %s}' % one for one in values]:
        (tmp_path / state_key("test", 2)).write_bytes(body)
        assert state.load("test") == Kept(1, {"best": 1})
        assert state.agree("test", 2, {"best": 2}) == {}
