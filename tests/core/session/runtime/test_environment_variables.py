import re
from pathlib import Path

import pytest

import gradientmail_core as gm
from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.algorithms.gossip import FactoredGossip
from gradientmail_core.errors import ConfigurationError
from gradientmail_core.session.runtime.environment_variables import (
    algorithm_from_env,
    algorithm_from_settings,
    find_ignored_variables,
    mailbox_from_env,
)
from tests.simulator.node import ToyModel

ARGUMENTS = {"node": "a", "syncer": None, "role": "both", "remote_checkpoint_every": None}


def test_mailbox_is_required():
    assert mailbox_from_env({"GRADIENTMAIL_MAILBOX": "file:///run"}) == "file:///run"
    for environment in ({}, {"GRADIENTMAIL_MAILBOX": ""}):
        with pytest.raises(ConfigurationError, match=r"No mailbox.*GRADIENTMAIL_MAILBOX"):
            mailbox_from_env(environment)


def test_empty_environment_means_defaults():
    assert algorithm_from_env({"PATH": "/bin"}) == DiLoCo()


def test_fields_are_set_by_name():
    environment = {
        "GRADIENTMAIL_SYNC_EVERY": "30",
        "GRADIENTMAIL_FRAGMENTS": "3",
        "GRADIENTMAIL_OVERLAP_STEPS": "null",
        "GRADIENTMAIL_GRACE_SECONDS": "0.5",
        "GRADIENTMAIL_DELTA_CODEC": "F32",
    }
    expected = DiLoCo(sync_every=30, fragments=3, overlap_steps=None, grace_seconds=0.5, delta_codec="F32")
    assert algorithm_from_env(environment) == expected


@pytest.mark.parametrize(
    ("variable", "text", "value"),
    [
        ("SYNC_EVERY", "30", 30),
        ("FRAGMENTS", "3", 3),
        ("IN_FLIGHT", "3", 3),
        ("OVERLAP_STEPS", "2", 2),
        ("QUORUM_SIZE", "4", 4),
        ("GRACE_SECONDS", "0.5", 0.5),
        ("DELTA_CODEC", "F32", "F32"),
        ("GLOBAL_BATCH_SIZE", "512", 512),
        ("MAX_COST", "0.5/hour", 12.0),
        ("MAX_COST", '"20 USD/Day"\r', 20.0),
        ("SYNC_EVERY", "'1k'", 1000),
        ("OVERLAP_STEPS", "0", 0),
        ("GRACE_SECONDS", "1m30s", 90.0),
        ("GRACE_SECONDS", "0", 0.0),
        ("DELTA_CODEC", '"F32"\r', "F32"),
    ],
)
def test_each_variable_sets_its_field(variable, text, value):
    environment = {f"GRADIENTMAIL_{variable}": text}
    algorithm = algorithm_from_env(environment)
    assert getattr(algorithm, variable.lower()) == value
    assert find_ignored_variables(environment, algorithm, ARGUMENTS) == []


def test_one_page_lists_all_variables():
    page = (Path(__file__).parents[4] / "docs" / "reference" / "environment.md").read_text(encoding="utf-8")
    unknown = "GRADIENTMAIL_" + 40 * "X"  # similar to no variable, so the warning names all of them
    (warning,) = find_ignored_variables({unknown: ""}, DiLoCo(), ARGUMENTS)
    assert set(re.findall(r"GRADIENTMAIL_\w+", warning)) - {unknown} == set(re.findall(r"`(GRADIENTMAIL_\w+)`", page))


@pytest.mark.parametrize("text", ["many", "", "[1]", "true", "1.5", "{"])
def test_invalid_number_is_refused(text):
    with pytest.raises(ConfigurationError, match=r"GRADIENTMAIL_SYNC_EVERY=.* is not a whole number"):
        algorithm_from_env({"GRADIENTMAIL_SYNC_EVERY": text})


def test_invalid_setting_is_refused():
    with pytest.raises(ConfigurationError, match="in_flight"):
        algorithm_from_env({"GRADIENTMAIL_IN_FLIGHT": "0"})
    with pytest.raises(ConfigurationError, match="GRADIENTMAIL_SYNC_EVERY='1,000' contains a comma"):
        algorithm_from_env({"GRADIENTMAIL_SYNC_EVERY": "1,000"})


def test_settings_of_a_command_line():
    assert algorithm_from_settings({"sync_every": 8, "delta_codec": "F32"}) == DiLoCo(sync_every=8, delta_codec="F32")
    with pytest.raises(ConfigurationError, match="no setting sync_evry"):
        algorithm_from_settings({"sync_evry": 8})
    with pytest.raises(ConfigurationError, match="sync_every"):
        algorithm_from_settings({"sync_every": -1})


def test_variables_that_are_used_are_no_mistake():
    environment = {
        "GRADIENTMAIL_MAILBOX": "file:///run",
        "GRADIENTMAIL_NODE": "a",
        "GRADIENTMAIL_ROLE": "both",
        "GRADIENTMAIL_THREADS": "2",
        "GRADIENTMAIL_SYNC_EVERY": "30",
        "GRADIENTMAIL_OVERLAP_STEPS": "null",
        "GRADIENTMAIL_DELTA_CODEC": "F32",
    }
    assert find_ignored_variables(environment, algorithm_from_env(environment), ARGUMENTS) == []


@pytest.mark.parametrize(
    ("variable", "text", "sentence"),
    [
        ("DELTA_DTYPE", "F32", "There is no variable {}, so it has no effect. Did you mean GRADIENTMAIL_DELTA_CODEC?"),
        ("SYNC_EVRY", "5", "There is no variable {}, so it has no effect. Did you mean GRADIENTMAIL_SYNC_EVERY?"),
        ("MERGE", "Rda", "{} has no effect. Set it in the program: algorithm=DiLoCo(merge=...)."),
        ("SYNC_EVERY", "5", "{}=5 has no effect: the program uses sync_every=100."),
        ("SYNCER", "b", "{}=b has no effect: the program uses syncer=None."),
        ("REMOTE_CHECKPOINT_EVERY", "5", "{}=5 has no effect: the program uses remote_checkpoint_every=None."),
    ],
)
def test_variable_without_effect_is_named(variable, text, sentence):
    name = f"GRADIENTMAIL_{variable}"
    assert find_ignored_variables({name: text}, DiLoCo(sync_every=100), ARGUMENTS) == [sentence.format(name)]


def test_session_warns_about_variables_without_effect(monkeypatch, caplog):
    monkeypatch.setenv("GRADIENTMAIL_DELTA_DTYPE", "F32")
    gm.Session(ToyModel(), mailbox=gm.MemoryMailbox())
    assert "Did you mean GRADIENTMAIL_DELTA_CODEC?" in caplog.text


def test_algorithm_can_be_given_by_its_class():
    settings = {"class_path": "gradientmail_core.DiLoCo", "init_args": {"sync_every": 8}}
    assert algorithm_from_settings(settings) == DiLoCo(sync_every=8)
    assert algorithm_from_settings({"class_path": "FactoredGossip"}) == FactoredGossip()
    with pytest.raises(ConfigurationError, match="no algorithm Adam"):
        algorithm_from_settings({"class_path": "torch.optim.Adam"})


@pytest.mark.parametrize(
    ("variable", "is_overridden"),
    [
        ("{}/run", False),
        ("'file://{}/run/'", False),
        ("{}", False),
        ("", False),
        ("{}/ru", True),
        ("s3://a:key@b", True),
    ],
)
def test_overridden_mailbox_is_named(tmp_path, monkeypatch, caplog, variable, is_overridden):
    monkeypatch.setenv("GRADIENTMAIL_MAILBOX", variable.format(tmp_path))
    gm.Session(ToyModel(), mailbox=tmp_path / "run")
    assert ("GRADIENTMAIL_MAILBOX has no effect" in caplog.text) == is_overridden and "key" not in caplog.text


@pytest.mark.parametrize(
    ("variable", "is_overridden"), [("x" * 20, False), ("{}/secret", False), ("y" * 20, True), ("{}/typo", True)]
)
def test_overridden_secret_is_named_but_not_shown(tmp_path, monkeypatch, caplog, variable, is_overridden):
    (tmp_path / "secret").write_text("x" * 20)
    monkeypatch.setenv("GRADIENTMAIL_SECRET", variable.format(tmp_path))
    gm.Session(ToyModel(), mailbox=gm.MemoryMailbox(), secret="x" * 20)
    assert ("GRADIENTMAIL_SECRET has no effect" in caplog.text) == is_overridden
    assert "xxx" not in caplog.text and "yyy" not in caplog.text
