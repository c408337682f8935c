"""``gradientmail run --algorithm`` chooses gossip or a preset, and a further machine needs no flag."""

import pytest

import gradientmail_core as gm
from gradientmail_core.hosts.options.variables import select_settings
from gradientmail_core.session.runtime.environment_variables import algorithm_from_env
from gradientmail_core.tools.cli import run as command
from gradientmail_core.tools.cli.main import run_command
from tests.simulator.node import ToyModel

NOTICE = "each machine makes all steps"


@pytest.fixture
def run(monkeypatch, tmp_path, capsys):
    """Returns the variables that a host would get, and all that the command prints."""
    environments = []
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(command, "become", lambda program, words, environment: environments.append(environment))

    def run(*flags, mailbox="./run"):
        run_command(["run", mailbox, *flags, "--", "python", "train.py"])
        return select_settings(environments.pop()), capsys.readouterr().err

    return run


@pytest.mark.parametrize(
    ("name", "algorithm", "split_work"),
    [
        ("standard", gm.DiLoCo.standard(), "1"),
        ("gossip", gm.FactoredGossip(), "0"),
        ("noloco", gm.FactoredGossip.noloco(), "0"),
    ],
)
def test_one_flag_chooses_the_algorithm(run, name, algorithm, split_work):
    variables, output = run("--algorithm", name)
    assert algorithm_from_env(variables) == algorithm and variables["GRADIENTMAIL_SPLIT_WORK"] == split_work
    assert f"run --algorithm {name} -- python train.py" in output
    assert (NOTICE in output) == (split_work == "0")


def test_variable_does_the_same(run, monkeypatch):
    monkeypatch.setenv("GRADIENTMAIL_ALGORITHM", "gossip")
    variables, output = run()
    assert variables["GRADIENTMAIL_SPLIT_WORK"] == "0" and NOTICE in output
    assert "GRADIENTMAIL_ALGORITHM=gossip gradientmail run" in output


def test_machine_without_the_flag_follows_a_gossip_run(run, tmp_path):
    gm.Session(ToyModel(), mailbox=tmp_path / "run", algorithm=gm.FactoredGossip(), callbacks=()).join().close()
    variables, output = run()
    assert variables["GRADIENTMAIL_SPLIT_WORK"] == "0" and NOTICE in output


@pytest.mark.parametrize(("name", "value"), [("GLOBAL_BATCH_SIZE", "64"), ("SYNCER", "a"), ("ROLE", "either")])
def test_setting_that_rules_out_a_job_chooses_separate_steps(run, name, value, monkeypatch):
    monkeypatch.setenv(f"GRADIENTMAIL_{name}", value)
    variables, output = run()
    assert variables["GRADIENTMAIL_SPLIT_WORK"] == "0" and NOTICE in output
    with pytest.raises(gm.ConfigurationError, match="--no-split-work"):
        run("--split-work")


@pytest.mark.parametrize(
    ("mailbox", "stored", "flags", "split_work"),
    [
        ("./run", False, [], "0"),
        ("./run", True, [], "1"),
        ("./run", False, ["--split-work"], "1"),
        (".gradientmail/run", False, [], "1"),
    ],
)
def test_stored_run_keeps_its_mode_outside_the_projects_mailbox(run, tmp_path, mailbox, stored, flags, split_work):
    gm.Session(ToyModel(), mailbox=tmp_path / mailbox, split_work=stored, callbacks=()).join().abort()
    variables, output = run(*flags, mailbox=mailbox)
    assert variables["GRADIENTMAIL_SPLIT_WORK"] == split_work
    assert (NOTICE in output) == (split_work == "0")


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        (["--algorithm", "diloco"], "DiLoCo as it was published is 'standard'"),
        (["--algorithm", ""], "There is no algorithm ''"),
        (["--algorithm", "gossip", "--split-work"], "gossip has none"),
        (["--algorithm", "gossip", "--max-cost", "3/day"], "gossip has no setting max_cost"),
    ],
)
def test_contradictions_are_refused_before_the_command_starts(run, flags, message):
    with pytest.raises(gm.ConfigurationError, match=message):
        run(*flags)
