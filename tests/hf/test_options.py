"""The arguments of the callback, and their defaults in the environment."""

import json

import pytest
from transformers import TrainerCallback

from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.errors import ConfigurationError
from gradientmail_hf import GradientMailCallback
from tests.hf.nodes import fit
from tests.syncer_election import LEASE_SECONDS, SETTINGS, SyncerElection


def test_arguments_default_to_the_environment(monkeypatch):
    with pytest.raises(ConfigurationError, match="No mailbox was given"):
        GradientMailCallback()
    monkeypatch.setenv("GRADIENTMAIL_MAILBOX", "file:///there")
    monkeypatch.setenv("GRADIENTMAIL_SYNC_EVERY", "7")
    monkeypatch.setenv("GRADIENTMAIL_NODE", "berlin")
    monkeypatch.setenv("GRADIENTMAIL_REMOTE_CHECKPOINT_EVERY", "70")
    callback = GradientMailCallback()
    assert (callback.mailbox, callback.node, callback.algorithm.sync_every) == ("file:///there", "berlin", 7)
    assert callback.remote_checkpoint_every == 70
    chosen = GradientMailCallback(mailbox="file:///here", algorithm=DiLoCo(), node="paris")
    assert (chosen.mailbox, chosen.node, chosen.algorithm) == ("file:///here", "paris", DiLoCo())


@pytest.mark.parametrize("source", ["argument", "environment"])
def test_named_syncer_creates_the_run(source, tmp_path, monkeypatch):
    monkeypatch.setenv("GRADIENTMAIL_SYNCER", "a" if source == "environment" else "b")
    options = {"syncer": "a"} if source == "argument" else {}
    settings = DiLoCo(sync_every=4, fragments=1)
    fit(
        tmp_path,
        GradientMailCallback(
            (tmp_path / "run").as_uri(), settings, node="a", callbacks=[], split_work=False, **options
        ),
    )
    manifest = json.loads((tmp_path / "run" / "manifest.json").read_bytes())
    assert (manifest["create_guarantee"], manifest["aggregators"]) == ("none", ["a"])


def test_invalid_arguments_are_refused():
    with pytest.raises(ConfigurationError, match="evaluate is 'both'"):
        GradientMailCallback("memory://", evaluate="both")
    with pytest.raises(ConfigurationError, match="max_batch_size is 0"):
        GradientMailCallback("memory://", max_batch_size=0)


def test_node_with_role_either_replaces_the_syncer(tmp_path):
    with SyncerElection(tmp_path / "run") as election:

        class Wait(TrainerCallback):
            def on_step_end(self, args, state, control, **parts):
                election.wait(state.global_step)

        options = {"role": "either", "lease_timeout": LEASE_SECONDS, "callbacks": [election.on_event]}
        callback = GradientMailCallback((tmp_path / "run").as_uri(), SETTINGS, node="e", split_work=False, **options)
        fit(tmp_path, [callback, Wait()])
    assert election.elections[0] is True and election.aggregated_rounds >= 2


def test_role_syncer_is_refused(monkeypatch):
    monkeypatch.setenv("GRADIENTMAIL_ROLE", "either")
    assert GradientMailCallback("file:///there").role == "either"
    assert GradientMailCallback("file:///there", role="learner").role == "learner"
    with pytest.raises(ConfigurationError, match="gradientmail syncer URL"):
        GradientMailCallback("file:///there", role="syncer")
