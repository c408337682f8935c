"""The options of all integrations."""

from collections import defaultdict

import pytest
import torch

from gradientmail_core import ConfigurationError, Session
from gradientmail_core.adapters.torch.model import TorchModel
from gradientmail_core.plugin.options import TrainerOptions, check_data_options
from gradientmail_core.script_hosts import script_start


def make_options(**given):
    defaults = {"min_nodes": 1, "lease_timeout": 120.0, "progress_timeout": 300.0, "evaluate": "local"}
    options = TrainerOptions()
    options.set_options(defaultdict(lambda: None, defaults | given))
    return options


def test_arguments_take_precedence_over_the_environment(monkeypatch):
    for name, value in {"MAILBOX": "file:///there", "NODE": "berlin", "SYNCER": "rome", "SYNC_EVERY": "7"}.items():
        monkeypatch.setenv(f"GRADIENTMAIL_{name}", value)
    options = make_options(node="paris")
    assert (options.mailbox, options.fixed_name, options.syncer) == ("file:///there", "paris", "rome")
    assert options.algorithm.sync_every == 7


def test_secret_is_not_in_a_repr(tmp_path):
    options = make_options(mailbox=tmp_path, secret="a text that nobody else may see")
    assert options.run_connection.secret == options._secret == "a text that nobody else may see"
    assert "nobody" not in repr(vars(options))


def test_session_is_that_of_the_current_stage(tmp_path):
    options = make_options(mailbox=tmp_path)
    options.stages.advance(10)
    assert "/stage-1-" in options.make_participant(TorchModel(torch.nn.Linear(1, 1)), "a", None).mailbox_url


@pytest.mark.parametrize(("name", "value"), [("tokens", 512), ("max_batch_size", 0), ("evaluate", "both")])
def test_wrong_data_option_is_named(name, value):
    with pytest.raises(ConfigurationError, match=f"{name} is {value!r}"):
        check_data_options(**{"tokens": None, "max_batch_size": None, "evaluate": "local", name: value})


@pytest.mark.parametrize(("name", "split_work"), [("run", False), (".gradientmail/run", True)])
def test_stored_run_decides_outside_the_projects_mailbox(tmp_path, monkeypatch, name, split_work):
    monkeypatch.setattr(script_start, "_FOLDER", str(tmp_path))
    Session(torch.nn.Linear(1, 1), mailbox=tmp_path / name, split_work=False, callbacks=()).join().close()
    options = make_options(mailbox=tmp_path / name)
    options.follow_stored_run(lambda work: work())
    assert options.split_work is split_work
