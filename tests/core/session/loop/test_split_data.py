import itertools

import pytest
from torch.utils.data import DataLoader

from gradientmail_core import Session
from gradientmail_core.errors import ConfigurationError
from tests.simulator.node import ToyModel


@pytest.fixture
def session(tmp_path):
    with Session(ToyModel(), mailbox=tmp_path, split_work=True) as session:
        yield session


def run_epoch(session, data):
    return "".join(str(batch) for batch in data if session.step() is not None)


def test_epochs_are_cut_at_the_steps(session):
    data = session.split("abc", epochs=3, steps=5)
    assert [run_epoch(session, data) for _ in range(3)] == ["abc", "ab", ""]
    assert (data.position, data.steps, len(data)) == (5, 5, 3)


@pytest.mark.parametrize(
    ("data", "options", "expected"),
    [("abc", {"steps": 5}, "abcab"), (range(4), {}, "0123"), (itertools.count(5), {"steps": 3}, "567")],
)
def test_one_loop_gets_all_steps(session, data, options, expected):
    assert run_epoch(session, session.split(data, **options)) == expected


def test_loop_may_leave_an_epoch_early(session):
    data = session.split("abc", epochs=2)
    for _ in data:
        session.step()
        break
    assert run_epoch(session, data) == "bcabc"


def test_loader_keeps_its_attributes(session):
    assert session.split(DataLoader([1, 2, 3], 2), epochs=1).dataset == [1, 2, 3]


@pytest.mark.parametrize(
    ("data", "options", "message"),
    [
        ([1], {}, "needs the length of the whole job"),
        ([], {"epochs": 1}, "no steps to share"),
        ([1], {"epochs": 1.5}, "epochs is 1.5"),
        ([1], {"epochs": 1, "accumulate": 0}, "accumulate is 0"),
        (iter([1]), {"epochs": 2}, "The data has no length"),
    ],
)
def test_job_without_a_valid_length_is_refused(session, data, options, message):
    with pytest.raises(ConfigurationError, match=message):
        session.split(data, **options)


def test_more_epochs_than_announced_are_an_error(session):
    data = session.split("ab", epochs=1)
    run_epoch(session, data)
    with pytest.raises(ConfigurationError, match="begins epoch 2, but the job has only 1"):
        run_epoch(session, data)
    with pytest.raises(ConfigurationError, match=r"Call split\(\) once"):
        session.split("ab", epochs=1)
