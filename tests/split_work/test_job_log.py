"""The numbers that users read are the job's, also after a preemption and a late join."""

import json
import signal
from pathlib import Path

import pytest

from gradientmail_core.protocol.logged_numbers import LOGS, merge_curves, parse_numbers
from tests.forked_python import ForkedPython
from tests.toys.job import HANG_SECONDS

pytestmark = [pytest.mark.slow, pytest.mark.long]
PROGRAM = str(Path(__file__).with_name("log_program.py"))


def run_job(trainer, folder):
    def start(name):
        with (folder / f"{name}.log").open("w") as log:
            return ForkedPython([PROGRAM, trainer, name], cwd=folder, stdout=log, stderr=log)

    def wait(name, process, code=0):
        assert process.wait(HANG_SECONDS) == code, (folder / f"{name}.log").read_text()

    wait("stock", start("stock"))
    first = start("a")
    wait("b", start("b"), 128 + signal.SIGTERM)
    wait("late", start("late"))
    wait("a", first)
    assert (folder / "late-has-trained").exists()


def read(folder, run):
    return [json.loads(line) for line in (folder / f"{run}.jsonl").read_text().splitlines()]


def curve(rows, name):
    return sorted((row["step"], row[name]) for row in rows if name in row)


def assert_one_curve(folder, name):
    """The tracker run of all machines, and the runs of single ones, have the same values, at the stock run's steps."""
    shared = curve(read(folder, "shared"), name)
    assert [step for step, _ in shared] == [step for step, _ in curve(read(folder, "stock"), name)], name
    assert curve(read(folder, "a"), name) == curve(read(folder, "late"), name) == shared


def test_trl_logs_and_counts_the_whole_job(tmp_path):
    run_job("trl", tmp_path)

    for name in ("loss", "grad_norm", "num_tokens", "mean_token_accuracy", "eval_loss", "train_loss"):
        assert_one_curve(tmp_path, name)
    for name in ("num_tokens", "epoch"):
        expected = dict(curve(read(tmp_path, "stock"), name))
        assert dict(curve(read(tmp_path, "shared"), name)) == pytest.approx(expected, rel=0.3)

    curves = merge_curves(parse_numbers(path.read_bytes()) for path in tmp_path.glob(f"**/{LOGS}*"))
    assert {"loss", "grad_norm", "mean_token_accuracy"} <= curves.keys() and curves["loss"][-1][0] == 40
    assert not [name for name in curves if name.startswith(("epoch", "num_", "eval_", "gradientmail"))]

    stock, first, late = (json.loads((tmp_path / f"{name}.json").read_text()) for name in ("stock", "a", "late"))
    assert {name: first[name] for name in stock} == {name: late[name] for name in stock}
    for name in ("num_input_tokens_seen", "epoch"):
        assert first[name] == stock[name]
    assert first["returned_loss"] == first["train_loss"] == pytest.approx(stock["train_loss"], rel=0.1)
    assert first["train_samples_per_second"] * first["train_runtime"] == pytest.approx(80, rel=0.01)

    stock, first, late = (
        json.loads((tmp_path / name / "checkpoint-40/trainer_state.json").read_text())
        for name in ("stock", "a", "late")
    )
    assert first["log_history"] == late["log_history"]
    assert [row["step"] for row in first["log_history"]] == [row["step"] for row in stock["log_history"]]
    assert curve(first["log_history"], "num_tokens")[-1] == curve(stock["log_history"], "num_tokens")[-1]
    assert first["total_flos"] == late["total_flos"] == stock["total_flos"]
    assert (tmp_path / "a.log").read_text().count("PacedTrainer adds up self.rows only in") == 1


def test_lightning_loggers_get_one_curve(tmp_path):
    run_job("lightning", tmp_path)

    for name in ("value_step", "value_epoch", "score"):
        assert_one_curve(tmp_path, name)
    assert "adds up" not in (tmp_path / "a.log").read_text()


def test_mlx_reports_the_tokens_of_the_whole_job(tmp_path):
    pytest.importorskip("mlx_lm")
    run_job("mlx", tmp_path)

    stock, first, late = (read(tmp_path, f"{name}-console") for name in ("stock", "a", "late"))
    expected = curve(stock, "tokens")
    assert curve(first, "tokens") in (expected, expected[1:]), "the other machine may have been first to pass step 2"
    assert late == first[-len(late) :]
    for name in ("a", "late"):
        assert read(tmp_path, name)[-1]["trained_tokens"] == stock[-1]["tokens"]
