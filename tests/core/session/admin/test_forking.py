"""Kept models as users meet them: in status, export, gc and fork, and when they resume."""

import json
import shlex
import shutil
import time
from dataclasses import replace

import numpy as np
import pytest
from safetensors.numpy import load_file

from gradientmail_core import DiLoCo, Session, load_latest
from gradientmail_core.errors import ConfigurationError, RunMismatch
from gradientmail_core.events import CheckpointOverruled
from gradientmail_core.protocol.decision_log import Claim, Monitor, Result, Stop, decision_key, encode_entry
from gradientmail_core.protocol.records import parse_round
from gradientmail_core.protocol.update_checks import Suspect, UpdateChecks, UpdateSize
from gradientmail_core.session.admin import shrinking
from gradientmail_core.session.admin.forking import fork_run
from gradientmail_core.tools.cli.main import run_command
from tests.simulator.node import ToyModel

STEPS = 20
EVERY_STEP = DiLoCo(sync_every=1, overlap_steps=0)


def count_trainings(model):
    return model.values["block.0.weight"].tolist()


def train(mailbox, algorithm=EVERY_STEP, **options):
    """Each step adds one to a value of its own. Return the model, and the session's state after each step."""
    model, states = ToyModel(1, STEPS), {}
    with Session(model, mailbox=mailbox, split_work=True, algorithm=algorithm, **options) as session:
        for step in session.split(range(STEPS)):
            model.values["block.0.weight"][step] += 1
            session.step()
            states[step + 1] = session.state_dict()
            time.sleep(0.02)
    return model, states


def resume(mailbox, state):
    model, events = ToyModel(1, STEPS), []
    session = Session(model, mailbox=mailbox, split_work=True, callbacks=[events.append])
    session.load_state_dict(state)
    with session:
        return count_trainings(model), [event for event in events if isinstance(event, CheckpointOverruled)]


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    mailbox = tmp_path_factory.mktemp("trained")
    return mailbox, train(mailbox)[1]


@pytest.fixture
def run(trained, tmp_path):
    return shutil.copytree(trained[0], tmp_path / "run")


def export(run, *options):
    assert run_command(["export", str(run), str(run.parent / "model"), *options]) == 0
    return load_file(run.parent / "model")["block.0.weight"].tolist()


def read_status(run):
    run_command(["status", str(run), "--json", str(run.parent / "status")])
    return json.loads((run.parent / "status").read_text())


def after(steps):
    return [1] * steps + [0] * (STEPS - steps)


def test_listed_models_are_exported_after_gc(run, capsys):
    assert run_command(["gc", str(run), "--older-than", "1ms"]) == 0
    assert len({path.parent for path in run.glob("blobs/*/*")}) == 4 + 1
    assert [model["step"] for model in read_status(run)["kept_models"]] == [4, 8, 12, 16]
    assert "step 8: contains 8 merged steps" in capsys.readouterr().out
    assert all(export(run, "--step", str(step)) == after(step) for step in (4, 8, 12, 16, 20))


def test_gc_compacts_an_encrypted_job_only_when_asked_to(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(shrinking, "MOST_COPIED_PARAMETERS", 0)  # a small model gets its copies without gc
    monkeypatch.setenv("GRADIENTMAIL_SECRET", "the secret of a finished job")
    run = tmp_path / "run"
    train(run, DiLoCo(sync_every=1, overlap_steps=0, delta_codec="INT8", commit_codec="auto"), encrypt=True)
    choices = [(), *(("--step", str(model["step"])) for model in read_status(run)["kept_models"])]
    models = [export(run, *choice) for choice in choices]
    payloads = set(run.glob("blobs/*/*"))
    for options, text in (([], "too recent to compact"), (["--older-than", "1ms", "--dry-run"], "Would write")):
        assert run_command(["gc", str(run), *options]) == 0
        assert text in capsys.readouterr().out and set(run.glob("blobs/*/*")) == payloads
    assert run_command(["gc", str(run), "--older-than", "1ms"]) == 0
    assert len(list(run.glob("blobs/*/*"))) <= len(models) + 1, "one is the outer optimizer's state"
    assert [export(run, *choice) for choice in choices] == models


def test_model_that_is_not_kept_is_refused_with_those_that_are(run):
    with pytest.raises(RunMismatch, match="4, 8, 12, 16, 20"):
        export(run, "--step", "9")
    with pytest.raises(RunMismatch, match="no best model"):
        fork_run(run, run.parent / "new", best=True)
    for choice in ({}, {"step": -1}, {"step": "8"}, {"step": 8, "best": True}):
        with pytest.raises(ConfigurationError):
            fork_run(run, run.parent / "new", **choice)
    assert not (run.parent / "new").exists()


def test_best_model_and_early_stop_are_shown_and_exported(run, capsys):
    kept, entries, name = json.loads(max(run.glob("job/kept/*")).read_text()), [], "score\x1b"
    for model, value in zip(kept["models"], (np.nan, 0.9, 0.7), strict=False):
        result = Result(model["step"], {name: value}, (), (Monitor(name, True),), "a", 1.0, model["id"])
        entries += [Claim(model["step"], "a", "0", 0), result]
    (run / "job/decisions").mkdir()
    for number, entry in enumerate([*entries, Stop(12, "a")]):
        (run / decision_key(number)).write_bytes(encode_entry(entry, kept["run"]))

    status, text = read_status(run), capsys.readouterr().out
    assert [result["value"] for result in status["evaluations"]] == [None, 0.9, 0.7] and status["best"]["step"] == 8
    assert "Finished: stopped early at step 12 of 20" in text and "step 8: score? 0.9, on a (best)" in text
    assert export(run, "--best") == after(8) and export(run) == after(12)
    run_command(["status", str(run), "--html", str(run.parent / "page.html")])
    assert "Best model: score? 0.9 at step 8." in (run.parent / "page.html").read_text()


def test_old_checkpoint_rolls_nothing_back_and_names_a_command_that_does(run, trained):
    assert resume(run, trained[1][STEPS]) == (after(STEPS), [])
    values, (event,) = resume(run, trained[1][8])
    assert values == after(STEPS)
    command = shlex.split(str(event).partition("run: gradientmail ")[2])
    assert run_command(command) == 0
    assert resume(command[2], trained[1][8]) == (after(8), [])
    with pytest.raises(RunMismatch, match="forked at step 8"):
        resume(command[2], trained[1][16])


def test_fork_of_a_fork_trains_each_step_once_without_the_old_runs(run):
    for step in (8, 16):
        new = run.parent / str(step)
        assert fork_run(run, new, step=step).left == STEPS - step
        shutil.rmtree(run)
        model, states = train(run := new)
        assert count_trainings(model) == after(STEPS) and min(states) == step + 1


def test_fork_overwrites_nothing_and_can_be_repeated_after_a_failure(run):
    with pytest.raises(RunMismatch, match="isn't empty"):
        fork_run(run, run, step=8)
    shutil.rmtree(run / f"blobs/{8:010d}")
    with pytest.raises(RunMismatch, match="can't be read"):
        fork_run(run, run.parent / "new", step=8)
    assert fork_run(run, run.parent / "new", step=4).left == 16


def test_fork_of_an_encrypted_run_is_encrypted(tmp_path):
    secret, model = "s" * 40, ToyModel(1, STEPS)
    train(tmp_path / "old", secret=secret, encrypt=True)
    fork_run(tmp_path / "old", tmp_path / "new", step=12, secret=secret)
    assert not any(b"block.0" in path.read_bytes() for path in (tmp_path / "new").rglob("*") if path.is_file())
    assert count_trainings(train(tmp_path / "new", secret=secret)[0]) == after(STEPS)
    assert load_latest(model, mailbox=tmp_path / "new", secret=secret, step=16) == 16
    assert count_trainings(model) == after(16)


def test_faulty_machine_is_named(run, capsys):
    path, name = max(run.glob("commits/*/*")), read_status(run)["nodes"][0]["name"]
    fields = json.loads(path.read_text())
    checks = UpdateChecks(
        suspects=(Suspect(UpdateSize(name, 9.0, 1), is_faulty=True), Suspect(UpdateSize("b", 2.0, 1)))
    )
    path.write_bytes(replace(parse_round(path.read_bytes(), fields["run"], fields["round"]), checks=checks).encode())
    assert read_status(run)["faulty"] == [name] and f"{name}: faulty, left" in capsys.readouterr().out
    run_command(["status", str(run), "--html", str(run.parent / "page.html")])
    assert f"node {name} may be faulty" in (run.parent / "page.html").read_text()
