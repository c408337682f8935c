"""Without a word on ``split_work``, a plugin shares the job, unless a setting or the stored run rules that out."""

import pytest

from gradientmail_core import ConfigurationError, DiLoCo, FactoredGossip, RunMismatch
from gradientmail_core.session.admin.download import download_model
from tests.toys.job import Job
from tests.toys.plugins import TORCH_TRAINERS, TRAINERS
from tests.toys.record import assert_common_end, count_samples

NOTICE = "each machine makes all steps"
OBSTACLES = {
    "gossip": {"algorithm": FactoredGossip(sync_every=5)},
    "global_batch_size": {"algorithm": DiLoCo(global_batch_size=4)},
    "syncer": {"syncer": "a"},
    "role": {"role": "either"},
}


@pytest.fixture(params=TRAINERS)
def plugin(request):
    return request.param


@pytest.fixture
def job(plugin, tmp_path):
    with Job(plugin, tmp_path, split_work=None, every=1000, save_every=1000) as job:
        yield job


def is_shared(job):
    return download_model(job.mailbox).job_steps is not None


def test_two_machines_share_the_steps(job):
    nodes = job.run_fleet(a={}, b={})
    assert count_samples(*nodes) == dict.fromkeys(range(40), 3)
    assert_common_end(nodes, 30)


def test_variable_names_the_mailbox(job, monkeypatch):
    monkeypatch.setenv("GRADIENTMAIL_MAILBOX", str(job.mailbox))
    job.run_here("a", run_options={"mailbox": None})
    assert is_shared(job)


def test_variable_turns_sharing_off(job, monkeypatch, caplog):
    monkeypatch.setenv("GRADIENTMAIL_SPLIT_WORK", "0")
    job.run_here("a")
    assert not is_shared(job) and NOTICE not in caplog.text


@pytest.mark.parametrize("name", OBSTACLES)
def test_setting_chooses_separate_steps(job, name, caplog):
    with pytest.raises(ConfigurationError, match=f"Leave {name} out, or pass split_work=False"):
        job.run_here("a", split_work=True, run_options=OBSTACLES[name])
    assert job.run_here("a", run_options=OBSTACLES[name]).end["step"] == 30
    assert not is_shared(job) and caplog.text.count(NOTICE) == 1


def test_stored_job_is_continued(job):
    job.run("a", split_work=True, trouble="sigterm", trouble_after=12)
    second = job.run("b")
    assert second.count("batch") in (17, 18) and second.end["step"] == 30  # the signal comes within a step
    assert is_shared(job) and NOTICE not in second.output


@pytest.mark.parametrize("protection", [{}, {"secret": "correct horse battery staple", "encrypt": True}])
def test_stored_run_keeps_its_separate_steps(job, protection):
    job.configure(run_options=protection)
    job.run("a", split_work=False, trouble="sigterm", trouble_after=12)
    second = job.run("b")
    stored = download_model(job.mailbox, secret=protection.get("secret"))
    assert stored.job_steps is None and stored.step >= 30 and NOTICE in second.output


def test_argument_is_not_overruled_by_the_stored_run(job):
    job.run("a", split_work=False, trouble="sigterm", trouble_after=12)
    with pytest.raises(RunMismatch, match="Pass split_work=False"):
        job.run_here("b", split_work=True)


@pytest.mark.parametrize("plugin", TORCH_TRAINERS)
def test_all_processes_follow_the_stored_run(job):
    job.configure(ranks=2, epochs=6)
    job.run("a", split_work=False, epochs=3)
    second = job.run("b")
    assert second.get("end", "step") == [30, 30] and second.count("batch") == 2 * 15
