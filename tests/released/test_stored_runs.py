"""Runs that released commits wrote can be exported, and their unchanged script continues them."""

import json
import re
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from safetensors.torch import load_file

import gradientmail_core as gm
from gradientmail_core import events
from gradientmail_core.algorithms import stored_precision
from gradientmail_core.migrate import older_manifests
from gradientmail_core.migrate.older_states import read_state
from gradientmail_core.protocol.format_versions import FORMATS
from gradientmail_core.tools.cli.main import run_command
from tests.released import program, stored_fields
from tests.released.stored_runs import EXPORTS, RUNS, TAPE, export, migrate, read_objects, unpack


def train_on(case, mailbox, nodes):
    """Run the script on ``nodes`` at once. Return the events, and each node's first step, model and optimizer."""
    seen, starts = [], {}
    has_joined, all_joined = threading.Semaphore(0), threading.Barrier(len(nodes), timeout=60)

    def train(node):
        def note_start(session, model, optimizer):
            state = {name: value.clone() for name, value in model.state_dict().items()}
            starts[node] = session.global_step, state, len(optimizer.state)
            has_joined.release()
            all_joined.wait()
            session.participant._state.waiting.run(
                session.participant._engine._heartbeats.list_nodes()
            )  # which a node does every few seconds
            all_joined.wait()

        try:
            program.train(case, mailbox, node, min_nodes=1, steps=9, callbacks=[seen.append], on_join=note_start)
        finally:
            has_joined.release()

    with ThreadPoolExecutor() as threads:
        running = []
        for node in nodes:  # one after the other, because they seed the same generator
            running.append(threads.submit(train, node))
            has_joined.acquire()
        for each in running:
            each.result()
    return seen, starts


def of_kind(seen, kind):
    return [event for event in seen if isinstance(event, kind)]


@pytest.mark.parametrize(("commit", "case"), EXPORTS)
def test_stored_run_is_exported_and_continued(commit, case, tmp_path, monkeypatch, capsys):
    if case == "encrypted":
        monkeypatch.setenv("GRADIENTMAIL_SECRET", program.SECRET)
    mailbox = unpack(commit, case, tmp_path)
    before = read_objects(mailbox)
    assert run_command(["status", str(mailbox), "--details"]) == 0
    status = capsys.readouterr().out
    assert "No machine is training" in status and "  a: " in status and "  b: " in status and "Recent merges" in status
    assert export(mailbox) == EXPORTS[commit, case]
    assert read_objects(mailbox) == before
    if commit == TAPE:
        migrate(mailbox)
        assert export(mailbox) == EXPORTS[commit, case]
    exported_step = int(re.findall(r"at step (\d+)", capsys.readouterr().out)[-1])
    exported = {name: value.clone() for name, value in load_file(mailbox.with_suffix(".safetensors")).items()}

    seen, starts = train_on(case, mailbox, "ab" if case in ("preset", "changes") else "a")

    step, state, optimized = starts["a"]
    assert step >= exported_step > 0
    assert not of_kind(seen, events.RunCreated | events.ObjectIgnored | events.CommitSkipped)
    assert not of_kind(seen, events.RemoteCheckpointSkipped | events.HandoverSkipped)
    assert bool(optimized) == (case in ("checkpoint", "handoff", "handover"))
    resumed = of_kind(seen, events.RunResumed)
    assert len(resumed) == (case in ("checkpoint", "handoff"))
    if not any(event.kept_fragments for event in resumed):  # which would also have the steps since their last merge
        assert all(torch.equal(state[name], value) for name, value in exported.items())
    if len(starts) == 2:
        assert any(len(event.participants) == 2 for event in of_kind(seen, events.RoundCommitted))
    assert export(mailbox) != EXPORTS[commit, case]
    trained = load_file(mailbox.with_suffix(".safetensors"))
    assert 0 < (trained["layers.0.weight"] - exported["layers.0.weight"]).abs().max() < 1
    if commit == TAPE:
        assert read_objects(mailbox, without="format-1") == before


def test_state_in_an_old_checkpoint_file_is_loaded(tmp_path):
    mailbox = unpack(TAPE, "handoff", tmp_path)
    state = read_state(next(mailbox.glob("handoff/a/*/0000")).read_bytes()).plain["session"]
    migrate(mailbox)
    session = gm.Session(program.make_model("handoff"), mailbox=mailbox, node="a")
    session.load_state_dict(state)
    with session:
        assert session.token_accounting.processed == state["tokens"] > 0


def test_run_continues_after_defaults_have_changed(tmp_path, monkeypatch):
    for name, value in {"quorum_size": 2, "outer": gm.Nesterov(), "master_dtype": "BF16", "sync_every": 50}.items():
        monkeypatch.setitem(gm.DiLoCo.__init__.__kwdefaults__, name, value)
    monkeypatch.setattr(stored_precision, "LARGE_MODEL_PARAMETERS", 10)
    program.train("small", tmp_path / "new", "a", min_nodes=1, steps=1)
    mailbox = unpack("985eea5", "small", tmp_path)
    stored, new = (json.loads((run / "manifest.json").read_text())["algorithm"] for run in (mailbox, tmp_path / "new"))
    assert sum(stored[name] != new[name] for name in stored) >= 8

    seen, starts = train_on("small", mailbox, "a")

    (adopted,) = of_kind(seen, events.SettingsAdopted)
    assert {"sync_every=0", "delta_codec='BF16'", "master_dtype='F32'"} <= set(adopted.settings)
    newest = json.loads(max((mailbox / "commits").rglob("*-0")).read_text())
    assert starts["a"][0] == 240 and newest["newest_step"] == 249
    assert {section["codec"] for section in newest["sections"]} == {"F32"}


def test_default_of_an_outer_optimizer_may_change(tmp_path, monkeypatch):
    monkeypatch.setattr(gm.Nesterov.__init__, "__defaults__", (0.1, 0.5, 20.0, 0.5, 1.0))
    seen, _ = train_on("changes", unpack("985eea5", "changes", tmp_path), "a")
    assert of_kind(seen, events.SettingsAdopted)[0].settings[0] == f"outer={gm.Nesterov(0.5, 0.9, 3.0, 0.0, 10.0)!r}"


def test_stored_runs_are_small():
    for commit in RUNS.iterdir():
        assert sum(path.stat().st_size for path in commit.iterdir()) < 300_000


@pytest.mark.parametrize("number", FORMATS)
def test_stored_fields_have_not_changed(number):
    promised = stored_fields.list_path(number).read_text(encoding="utf-8").splitlines()
    assert stored_fields.list_stored_fields(number) == promised, "a change of what is stored needs a new format number"


def test_formats_and_commits_are_documented():
    history = older_manifests.__doc__
    assert [int(number) for number in re.findall(r"^\* (\d+)[ :]", history, re.MULTILINE)] == list(FORMATS)
    assert all(commit in history for commit, _ in EXPORTS)
