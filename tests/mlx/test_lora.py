"""mlx-lm's command line takes part in a run, and its adapter loads with mlx-lm."""

# ruff: noqa: E402  # what follows the skip needs mlx

import asyncio
import signal
from functools import partial

import pytest

mx = pytest.importorskip("mlx.core", reason="mlx has no wheel for this platform")
pytest.importorskip("mlx_lm", reason="mlx-lm is not installed")

from mlx.utils import tree_flatten, tree_map
from mlx_lm import lora as stock
from mlx_lm.utils import load

import gradientmail_core as gm
from gradientmail_core.mailbox import DirectoryMailbox
from gradientmail_mlx import lora, train
from tests.mlx.bases import command
from tests.simulator.stored_run import read_commit_log


def run(tmp_path):
    return (tmp_path / "run").as_uri()


def test_command_saves_the_committed_adapter(base, tmp_path, capsys, caplog):
    out = tmp_path / "adapters"
    settings = [
        "--mailbox",
        run(tmp_path),
        "--no-split-work",
        "--sync-every",
        "2",
        "--fragments",
        "2",
        "--node",
        "berlin",
    ]
    before = stock.train
    code = lora.main([*settings, *command(base, out, "--train", "--overlap-steps", "0", "--test")])
    assert code == 0
    assert stock.train is before
    assert "This machine trained alone" in caplog.text
    assert "Test loss" in capsys.readouterr().out
    model, _ = load(str(base / "model"), adapter_path=str(out))
    parameters = dict(tree_flatten(model.parameters()))
    adapter = mx.load(str(out / "adapters.safetensors"))
    assert {name.rpartition(".")[2] for name in adapter} == {"lora_a", "lora_b"}
    assert all(mx.array_equal(parameters[name], adapter[name]) for name in adapter)
    assert any(array.any() for name, array in adapter.items() if name.endswith("lora_b"))
    model.freeze()
    model.unfreeze(keys=["lora_a", "lora_b"])
    model.update(tree_map(mx.zeros_like, model.trainable_parameters()))
    gm.load_latest(model, mailbox=run(tmp_path))
    committed = dict(tree_flatten(model.trainable_parameters()))
    assert committed.keys() == adapter.keys()
    assert all(mx.array_equal(committed[name], adapter[name]) for name in adapter)


def test_evaluation_needs_no_mailbox(base, tmp_path, monkeypatch, capsys):
    monkeypatch.delenv("GRADIENTMAIL_MAILBOX", raising=False)
    assert lora.main(command(base, "", "--test", "--test-batches", "1")) == 0
    assert "Test loss" in capsys.readouterr().out


def test_invalid_settings_are_reported_before_loading_a_model(monkeypatch, capsys):
    monkeypatch.delenv("GRADIENTMAIL_MAILBOX", raising=False)
    assert lora.main(["--train", "--model", "nowhere"]) == 1
    assert "No mailbox was given" in capsys.readouterr().err
    assert lora.main(["--train", "--mailbox", "memory://", "--sync-every", "many"]) == 1
    assert "GRADIENTMAIL_SYNC_EVERY='many' is not a whole number" in capsys.readouterr().err


def test_help_lists_all_options(capsys):
    assert lora.main(["--help"]) == 0
    said = capsys.readouterr().out
    assert "--mailbox" in said
    assert "--syncer" in said
    assert "--fine-tune-type" in said


@pytest.mark.parametrize(("number", "code", "steps"), [(signal.SIGINT, 130, 2), (signal.SIGTERM, 143, 3)])
def test_signal_publishes_the_last_steps(base, tmp_path, monkeypatch, number, code, steps):
    batches = []

    def count_and_interrupt(batch):
        batches.append(batch)
        if len(batches) == 3:
            signal.raise_signal(number)
        return 1

    monkeypatch.setattr(lora, "train", partial(train, tokens=count_and_interrupt))
    settings = ["--mailbox", run(tmp_path), "--no-split-work", "--sync-every", "100", "--fragments", "1"]
    try:
        assert lora.main([*settings, *command(base, tmp_path / "adapters", "--train")]) == code
    except SystemExit as error:
        assert error.code == code
    records = asyncio.run(read_commit_log(DirectoryMailbox(tmp_path / "run")))
    assert [participant.steps for record in records for participant in record.participants] == [steps]
    assert signal.getsignal(signal.SIGTERM) == signal.SIG_DFL
