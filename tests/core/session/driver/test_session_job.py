import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

from gradientmail_core import Session
from gradientmail_core.errors import ConfigurationError, RunMismatch
from gradientmail_core.events import JobSummary, WorkRepeated
from gradientmail_core.session import load_latest
from gradientmail_core.session.driver import session_job, timer
from gradientmail_core.tools.cli.main import run_command
from tests.simulator.node import ToyModel


def train(mailbox, **options):
    """Train 40 steps, and return the model, the steps that this node got, and its events."""
    model, events, noise = ToyModel(), [], np.random.default_rng()
    with Session(model, mailbox=mailbox, callbacks=[events.append], sigterm=False, **options) as session:
        steps = []
        for step in session.split(list(range(40)), epochs=1) if session.splits_work else range(40):
            steps.append(step)
            model.train(noise)
            session.step()
    return model, steps, events


def train_two(mailbox, **options):
    with ThreadPoolExecutor(2) as pool:
        return list(pool.map(lambda node: train(mailbox, node=node, min_nodes=2, **options), "ab"))


@pytest.mark.parametrize(("text", "expected"), [("1", True), ("True\r", True), ("0", False), ("", False)])
def test_variable_is_the_default(text, expected, monkeypatch, tmp_path):
    monkeypatch.setenv("GRADIENTMAIL_SPLIT_WORK", text)
    assert Session(ToyModel(), mailbox=tmp_path).splits_work is expected


def test_loop_that_does_not_split_is_stopped(tmp_path):
    with (
        pytest.raises(ConfigurationError, match="nothing is shared"),
        Session(ToyModel(), mailbox=tmp_path, split_work=True) as session,
    ):
        session.step()


def test_run_without_a_job_refuses_split_work(tmp_path):
    train(tmp_path)
    with pytest.raises(RunMismatch, match="split_work is True here, and False in the run"):
        train(tmp_path, split_work=True)


def test_encrypted_job_is_shared_and_exported(tmp_path):
    secret = {"secret": "correct horse battery staple"}
    nodes, exported = train_two(tmp_path, split_work=True, encrypt=True, **secret), ToyModel()
    load_latest(exported, mailbox=tmp_path, **secret)

    assert sorted(nodes[0][1] + nodes[1][1]) == list(range(40))
    for model, steps, events in nodes:
        assert np.array_equal(list(model.values.values()), list(exported.values.values()))
        [summary] = [event for event in events if isinstance(event, JobSummary | WorkRepeated)]
        assert (summary.steps, summary.own_steps, summary.missing_steps) == (40, len(steps), 0)


def test_commands_count_the_steps_of_all_nodes(tmp_path, capsys):
    run = tmp_path / "run"
    (_, steps, _), _ = train_two(run, split_work=True)
    assert load_latest(ToyModel(), mailbox=run) == 40
    views = (["status", run, "--details"], ["status", run, "--html", tmp_path / "page"])
    for command in (["export", run, tmp_path / "model"], *views):
        assert run_command(list(map(str, command))) == 0
    output = capsys.readouterr().out
    assert "at step 40 of 40 to" in output and "40 steps merged" in output and "step 40, fragment 0" in output
    assert f"a: left, trained {len(steps)} step" in output
    assert "data units" not in output + (tmp_path / "page").read_text()


def test_survivor_of_a_crash_says_what_it_waits_for(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(session_job, "next_report", lambda waited: waited + 0.5)
    options, events, model = {"mailbox": tmp_path, "split_work": True, "lease_timeout": 3}, [], ToyModel()
    crashing = f"""
import os, gradientmail_core as gm
from tests.simulator.node import ToyModel
session = gm.Session(ToyModel(), mailbox={str(tmp_path)!r}, split_work=True, lease_timeout=3, node="b", min_nodes=2)
for step in session.join().split(list(range(40)), epochs=1):
    os._exit(9)
"""
    with (
        subprocess.Popen([sys.executable, "-c", crashing], stderr=subprocess.DEVNULL) as other,
        Session(model, node="a", min_nodes=2, callbacks=[events.append], sigterm=False, **options) as session,
    ):
        assert other.wait(60) == 9
        assert run_command(["status", str(tmp_path)]) == 0
        for _ in session.split(list(range(40)), epochs=1):
            model.train(np.random.default_rng(0))
            session.step()
    status = capsys.readouterr().out
    assert "b: " in status and "trained 0 steps" not in status
    texts = " ".join(map(str, events))
    assert "machine b is gone, so the job" in texts
    [summary] = [event for event in events if isinstance(event, JobSummary)]
    assert (summary.lost_nodes, summary.missing_steps) == (("b",), 0)


@pytest.mark.parametrize(("saved", "is_worth_it"), [(1e6, True), (1e-6, False)])
def test_summary_compares_with_the_time_alone(saved, is_worth_it, tmp_path, monkeypatch):
    calls = []
    monkeypatch.setattr(timer, "estimate_alone_seconds", lambda *arguments: calls.append(arguments) or saved)
    monkeypatch.setattr(timer, "estimate_from_quiet_steps", lambda *_: 2 * saved)  # the lower estimate counts
    for _, _, events in train_two(tmp_path, split_work=True):
        [summary] = [event for event in events if isinstance(event, JobSummary)]
        assert (summary.alone_seconds, summary.is_worth_it) == (saved, is_worth_it)
        assert 20 <= summary.equivalent_steps <= 40
    assert sum(len(step_seconds) for step_seconds, *_ in calls) == 40


@pytest.mark.parametrize(
    ("summary", "text"),
    [
        (
            JobSummary(200, 200, 0, 104, 61.2, 113.0),
            "this machine trained 104 of the 200 steps of the job (52%). All 200 took 61 s; alone it would have needed "
            "about 113 s",
        ),
        (
            JobSummary(400, 8, 392, 6, 10.0, 14.0),
            "this machine trained 6 steps, while the job advanced by 8. All 8 took 10 s; alone it would "
            "have needed about 14 s. The job isn't finished: 392 of its 400 steps aren't merged yet",
        ),
        (JobSummary(200, 200, 0, 200, 9000.0, 8990.0), "this machine trained 200 steps of the job in 2.5 hours"),
        (JobSummary(200, 200, 0, 100, 130.0, 113.0), "about 113 s, so the other machines saved no time"),
        (
            JobSummary(192, 192, 0, 96, 101.0, 113.0, 115, False),
            "about 113 s. But the loss is probably that of about 115 steps alone, so the other machines saved little",
        ),
        (
            JobSummary(200, 200, 0, 150, 130.0, 113.0, lost_nodes=("b",)),
            "saved no time. Part of the time may be a wait for b, which stopped responding",
        ),
        (JobSummary(200, 80, 120, 40, 30.0, 50.0), "The job isn't finished: 120 of its 200 steps aren't merged yet"),
    ],
)
def test_summary_says_what_the_run_bought(summary, text):
    assert text in str(summary)
