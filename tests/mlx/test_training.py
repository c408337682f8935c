"""The arguments of ``train``."""

# ruff: noqa: E402  # what follows the skip needs mlx

import inspect
import json

import pytest

mx = pytest.importorskip("mlx.core", reason="mlx has no wheel for this platform")
pytest.importorskip("mlx_lm", reason="mlx-lm is not installed")

import mlx.nn as nn
import mlx.optimizers as optim
from mlx_lm.tuner import trainer as stock

import gradientmail_core as gm
from gradientmail_core.errors import ConfigurationError, SchemaMismatch
from gradientmail_core.sinks import JsonLines
from gradientmail_mlx import train
from tests.mlx.nodes import Bigram, Node, Reports, counting, tiny_llama
from tests.syncer_election import LEASE_SECONDS, SETTINGS, SyncerElection

QUICK = gm.DiLoCo(sync_every=2, fragments=2, overlap_steps=0, follow=False)


def test_arguments_start_with_those_of_mlx_lm():
    theirs, ours = (list(inspect.signature(function).parameters) for function in (stock.train, train))
    assert ours[: len(theirs)] == theirs
    assert "session" in ours[len(theirs) :]


def test_adapter_file_contains_the_newest_commit(tmp_path, caplog):
    node, reports, mailbox = Node(tmp_path), Reports(), gm.MemoryMailbox()
    train(
        node.model,
        node.optimizer,
        counting(),
        args=node.args,
        training_callback=reports,
        mailbox=mailbox,
        algorithm=QUICK,
        node="a",
        split_work=False,
    )
    assert reports.train[-1]["gradientmail/merged_rounds"] >= 3
    assert "This machine trained alone" in caplog.text
    other = tiny_llama(9)
    gm.load_latest(other, mailbox=mailbox)
    committed = dict(nn.utils.tree_flatten(other.trainable_parameters()))
    assert node.file.keys() == committed.keys()
    assert all(mx.array_equal(node.file[name], committed[name]) for name in committed)


def test_arguments_default_to_the_environment(tmp_path, monkeypatch):
    node = Node(tmp_path)
    monkeypatch.setenv("GRADIENTMAIL_MAILBOX", (tmp_path / "run").as_uri())
    monkeypatch.setenv("GRADIENTMAIL_SYNC_EVERY", "2")
    monkeypatch.setenv("GRADIENTMAIL_FRAGMENTS", "1")
    monkeypatch.setenv("GRADIENTMAIL_NODE", "berlin")
    train(node.model, node.optimizer, counting(), args=node.args)
    manifest = json.loads((tmp_path / "run" / "manifest.json").read_text())
    assert (manifest["algorithm"]["sync_every"], manifest["algorithm"]["fragments"]) == (2, 1)
    assert list((tmp_path / "run").rglob("*berlin*"))


@pytest.mark.parametrize("source", ["argument", "environment"])
def test_named_syncer_creates_the_run(source, tmp_path, monkeypatch):
    monkeypatch.setenv("GRADIENTMAIL_SYNCER", "a" if source == "environment" else "b")
    options = {"syncer": "a"} if source == "argument" else {}
    node, url = Node(tmp_path), (tmp_path / "run").as_uri()
    train(
        node.model,
        node.optimizer,
        counting(),
        args=node.args,
        mailbox=url,
        algorithm=QUICK,
        node="a",
        split_work=False,
        **options,
    )
    manifest = json.loads((tmp_path / "run" / "manifest.json").read_bytes())
    assert (manifest["create_guarantee"], set(manifest["aggregators"])) == ("none", {"a"})


def test_passed_session_may_be_joined_or_not(tmp_path):
    for joined in (False, True):
        node = Node(tmp_path)
        session = gm.Session(node.model, mailbox=gm.MemoryMailbox(), algorithm=QUICK)
        if joined:
            session.join()
        train(node.model, node.optimizer, counting(), args=node.args, session=session)
        assert session.has_ended
        assert session.global_step == 6


def test_session_and_its_settings_exclude_each_other(tmp_path):
    node = Node(tmp_path)
    with pytest.raises(ConfigurationError, match="Both a session"):
        train(node.model, node.optimizer, counting(), session=node.session, mailbox="memory://")


def test_session_of_another_model_is_refused(tmp_path):
    node = Node(tmp_path)
    with pytest.raises(ConfigurationError, match="another model"):
        train(tiny_llama(), node.optimizer, counting(), args=node.args, session=node.session)


def test_missing_mailbox_is_reported(tmp_path, monkeypatch):
    monkeypatch.delenv("GRADIENTMAIL_MAILBOX", raising=False)
    with pytest.raises(ConfigurationError, match="No mailbox was given"):
        train(tiny_llama(), optim.Adam(0.1), counting())


def test_different_model_is_refused_with_its_parameters(tmp_path):
    mailbox = gm.MemoryMailbox()
    node = Node(tmp_path, 2)
    train(node.model, node.optimizer, counting(), args=node.args, mailbox=mailbox, algorithm=QUICK, split_work=False)
    node = Node(tmp_path, 2)
    node.model.layers[0].freeze()
    with pytest.raises(SchemaMismatch, match=r"model\.layers\.0"):
        train(
            node.model,
            node.optimizer,
            counting(),
            args=node.args,
            mailbox=mailbox,
            algorithm=QUICK,
            node="b",
            split_work=False,
        )


def test_node_with_role_either_replaces_the_syncer(tmp_path):
    node = Node(tmp_path, options={"steps_per_report": 1}, model=Bigram())
    with SyncerElection(tmp_path / "run") as election:

        class Wait(Reports):
            def on_train_loss_report(self, info):
                election.wait(info["iteration"])

        options = {"role": "either", "lease_timeout": LEASE_SECONDS, "callbacks": [election.on_event]}
        url = (tmp_path / "run").as_uri()
        train(
            node.model, node.optimizer, counting(), args=node.args, training_callback=Wait(),
            mailbox=url, algorithm=SETTINGS, node="e", split_work=False, **options,
        )  # fmt: skip
    assert election.elections[0] is True and election.aggregated_rounds >= 2


def test_callbacks_receive_all_events(tmp_path, monkeypatch):
    node, sink = Node(tmp_path, model=Bigram()), JsonLines(tmp_path / "events.jsonl")
    options = {"args": node.args, "mailbox": gm.MemoryMailbox(), "algorithm": QUICK, "node": "a", "callbacks": [sink]}
    train(node.model, node.optimizer, counting(), split_work=False, **options)
    kinds = [json.loads(line)["event"] for line in (tmp_path / "events.jsonl").read_text().splitlines()]
    assert {"RunCreated", "RoundCommitted", "FragmentAligned"} <= set(kinds) and kinds[-1] == "SessionSummary"
    monkeypatch.setenv("GRADIENTMAIL_ROLE", "syncer")
    with pytest.raises(ConfigurationError, match="gradientmail syncer URL"):
        train(node.model, node.optimizer, counting(), **options)


def test_settings_beside_a_session_are_refused(tmp_path):
    node = Node(tmp_path, 2)
    session = gm.Session(node.model, mailbox=gm.MemoryMailbox(), algorithm=QUICK)
    settings = {"min_nodes": 2, "secret": "correct horse battery staple", "callbacks": []}
    with pytest.raises(ConfigurationError, match="passed: min_nodes, secret and callbacks") as error:
        train(node.model, node.optimizer, counting(), args=node.args, session=session, **settings)
    assert "horse" not in str(error.value) and not session.is_joined
