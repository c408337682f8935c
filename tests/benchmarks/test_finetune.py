"""The benchmark of real fine-tunes: its plan, its arithmetic, its link, and its trainings with a tiny model."""

import json
import math
import socket
from dataclasses import replace

import pytest

from benchmarks.finetune import jobs, tasks
from benchmarks.finetune.__main__ import main
from benchmarks.finetune.link import Direction, throttle
from benchmarks.finetune.one_process import measure, train_alone, train_and_average
from benchmarks.finetune.picture import draw
from benchmarks.finetune.rows import Result, Trial, append_row, read_rows
from benchmarks.finetune.speed_up import Estimate, compute_bits_per_second, compute_duration, find_steps_for_loss
from benchmarks.finetune.study import find_best_rate, list_trials
from benchmarks.finetune.tables import format_results, format_summary
from benchmarks.finetune.virtual import train_virtually
from tests.tiny_pretrained import save_tiny_model

LORA = tasks.TASKS["lora"]
ALONE = Trial("lora", "alone", LORA.steps, LORA.first_rate)
TWO = replace(ALONE, method="split_work", nodes=2, steps_per_bit=0.1, timing="clock")
RESULT = Result(1.0, 0.5, 5_000_000, step_seconds=0.5)
ROWS = {
    ALONE: RESULT,
    replace(ALONE, rate=ALONE.rate * 2): replace(RESULT, loss=math.nan),
    replace(ALONE, rate=ALONE.rate / 2): replace(RESULT, loss=1.1),
    replace(ALONE, steps=LORA.steps // 4): replace(RESULT, loss=1.4),
    TWO: replace(RESULT, loss=1.2, seconds=LORA.steps / 8, node_steps=(3, 4)),
}


@pytest.mark.parametrize("factor", [1 / 8, 1, 4])
def test_tuning_ends_between_two_worse_rates(factor):
    best, rows = LORA.first_rate * factor, {}
    while len(trials := list_trials(LORA, rows)) == 1:
        rows[trials[0]] = replace(RESULT, loss=abs(math.log(trials[0].rate / best)))
    assert find_best_rate(LORA, rows) == best and {trial.rate for trial in trials} == {best}
    assert {best / 2, best * 2} <= {trial.rate for trial in rows}


@pytest.mark.parametrize(
    ("loss", "expected"),
    [(2.5, Estimate(20)), (2.0, Estimate(40)), (1.0, Estimate(160)), (0.9, Estimate(160, "≥")),
     (3.1, Estimate(10, "<")), (math.nan, Estimate(10, "<"))],
)  # fmt: skip
def test_steps_for_a_loss_are_never_extrapolated(loss, expected):
    assert find_steps_for_loss({10: 3.0, 40: 2.0, 80: 2.2, 160: 1.0, 320: 1.1}, loss) == expected


def test_one_machine_trains_longer_if_several_beat_it():
    longer = replace(ALONE, steps=2 * LORA.steps)
    assert longer not in list_trials(LORA, {**ROWS, replace(TWO, seed=1): replace(RESULT, loss=0.9)})
    assert longer in list_trials(LORA, {**ROWS, TWO: replace(RESULT, loss=0.9)})


def test_link_follows_the_clocked_step():
    assert compute_bits_per_second(TWO, ROWS) == pytest.approx(100e6)
    clocked = {**ROWS, replace(ALONE, seed=1, timing="clock"): replace(RESULT, step_seconds=0.25)}
    assert compute_bits_per_second(TWO, clocked) == pytest.approx(200e6)


@pytest.mark.parametrize(
    ("method", "link", "steps"), [("synchronous", 0.0, 50), ("synchronous", 1.0, 800), ("average", 1.0, 82)]
)
def test_computed_times_include_the_link(method, link, steps):
    assert compute_duration(replace(TWO, method=method, steps=100, steps_per_bit=link), [RESULT]) == steps


def test_tables_and_picture_show_what_is_missing(tmp_path):
    assert "| 96 → 24 | 1.000 → 1.200 | 2.00 at 100 Mbit/s | missing | missing |" in format_summary(ROWS)
    assert "| `split_work` | 2 | 0.1 | 24 | 1.200 | 50.0 % | 2.00 | 1 | clock |" in format_results(ROWS)
    assert "| gradientmail 0.0.2 | 2 | 1 | missing |" in format_results(ROWS)
    draw(ROWS, tmp_path / "picture.svg")
    picture = (tmp_path / "picture.svg").read_text(encoding="utf-8")
    assert "2 machines, 0.1 steps per bit" in picture and "4 machines" not in picture


def test_finished_rows_are_skipped(tmp_path, capsys):
    path = tmp_path / "rows.jsonl"
    for row in ROWS.items():
        append_row(*row, path)
    assert read_rows(path)[TWO] == ROWS[TWO]
    assert main([f"--rows={path}", "--list", "--task=lora", "--timing=clock", "--steps-per-bit=0.1"]) == 0
    assert [line.split(", ")[4] for line in capsys.readouterr().out.splitlines()] == ["seed 1", "seed 2"]


def test_connections_share_the_bandwidth():
    direction = Direction(1000)
    ends = [direction.reserve(500, now) for now in (10.0, 10.0, 20.0)]
    assert ends == pytest.approx([10.5, 11.0, 20.5], abs=0.01)


def test_link_forwards_both_directions():
    message = bytes(range(256)) * 100
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        throttle(f"http://127.0.0.1:{server.getsockname()[1]}", 1e7) as url,
        socket.create_connection(("127.0.0.1", int(url.rpartition(":")[2]))) as client,
        server.accept()[0] as accepted,
    ):
        for sender, receiver in ((client, accepted), (accepted, client)):
            sender.sendall(message)
            assert receiver.recv(len(message), socket.MSG_WAITALL) == message


@pytest.fixture
def tiny_math(tmp_path, monkeypatch):
    """The folder with the data of a task "math" that takes a moment."""
    (tmp_path / "gsm8k").mkdir()
    problems = [json.dumps({"question": f"{number} + 1?", "answer": f"It is {number + 1}."}) for number in range(40)]
    for split in ("train", "test"):
        (tmp_path / "gsm8k" / f"{split}.jsonl").write_text("\n".join(problems))
    monkeypatch.setitem(tasks.TASKS, "math", replace(tasks.TASKS["math"], model=save_tiny_model(tmp_path / "model")))
    return tmp_path


def test_every_method_lowers_the_loss(tiny_math):
    trial = Trial("math", "alone", 24, 2e-2)
    before = measure(jobs.load_job(tasks.TASKS["math"], 0, tiny_math)).loss
    virtual = train_virtually(replace(trial, method="split_work", nodes=3), tiny_math, 1.0, 1e6)
    results = [
        train_alone(trial, tiny_math),
        train_alone(replace(trial, method="synchronous", nodes=2), tiny_math),
        train_and_average(replace(trial, method="average", nodes=2), tiny_math),
        virtual,
    ]
    assert all(result.loss < before - 0.5 for result in results), (before, results)
    assert sum(virtual.node_steps) == trial.steps and virtual.is_one_model
    assert trial.steps / 3 <= virtual.seconds < trial.steps
