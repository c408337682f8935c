import pytest

from gradientmail_core import DiLoCo, FactoredGossip, Session
from gradientmail_core.errors import ConfigurationError, RunMismatch
from gradientmail_core.events import WorkRepeated
from gradientmail_core.job.checks import check_continues
from gradientmail_core.protocol.job_records import Job
from tests.core.session.driver.test_session_job import train_two
from tests.simulator.node import ToyModel


def test_a_longer_job_continues_one_that_nobody_trains():
    check_continues(Job(100), Job(200), "s3://bucket/run-1", is_trained=False)
    with pytest.raises(RunMismatch, match="s3://bucket/run-2"):
        check_continues(Job(100), Job(200), "s3://bucket/run-1", is_trained=True)


@pytest.mark.parametrize("job", [Job(50), Job(200, epoch_steps=10)])
def test_no_other_job_does(job):
    with pytest.raises(RunMismatch, match="same data"):
        check_continues(Job(100), job, "s3://bucket/run-1", is_trained=False)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"algorithm": FactoredGossip()}, "gossip has none"),
        ({"algorithm": DiLoCo(global_batch_size=8)}, "Leave global_batch_size out"),
        ({"ranks": 2}, "Leave ranks out"),
        ({"role": "either"}, "Leave role out"),
        ({"syncer": "a"}, "Leave syncer out"),
        ({"split_work": "no"}, "Use True or False"),
    ],
)
def test_contradicting_settings_are_refused(options, message, tmp_path):
    with pytest.raises(ConfigurationError, match=message):
        Session(ToyModel(), mailbox=tmp_path, **{"split_work": True} | options)


def test_nodes_that_repeat_each_other_are_told_once(tmp_path):
    for _, _, events in train_two(tmp_path):
        [hint] = [event for event in events if isinstance(event, WorkRepeated)]
        assert "split_work=True" in str(hint)


def test_nodes_that_ask_for_separate_steps_get_no_hint(tmp_path):
    for _, _, events in train_two(tmp_path, split_work=False):
        assert not any(isinstance(event, WorkRepeated) for event in events)
