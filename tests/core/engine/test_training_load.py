import time

import pytest
import torch

from gradientmail_core import Session
from gradientmail_core.engine.training_load import TrainingLoad


def after(shares):
    load, ran = TrainingLoad(), 0.0
    for step, share in enumerate([0.0, *shares]):
        ran += 2 * share
        load.add_step(2.0 * step, ran)
    return load


@pytest.mark.parametrize(
    ("shares", "is_idle"),
    [
        ([], False),
        ([0.1] * 4, False),
        ([0.1] * 5, True),
        ([0.1] * 20 + [1.0], True),
        ([0.1] * 20 + [1.0] * 4, False),
        ([1.0] * 20 + [0.0], False),
        ([1 / 3] * 20, False),
    ],
)
def test_training_is_idle_if_most_of_its_last_steps_waited(shares, is_idle):
    assert after(shares).is_idle == is_idle


def test_a_step_that_takes_no_time_is_ignored():
    load = TrainingLoad()
    for _ in range(20):
        load.add_step(1.0, 0.0)
    assert not load.is_idle


def test_a_session_notices_that_its_steps_wait(tmp_path):
    with Session(torch.nn.Linear(2, 2), mailbox=tmp_path) as session:
        assert not session._host.load.is_idle
        for _ in range(9):
            time.sleep(0.05)
            session.step()
        assert session._host.load.is_idle
