"""The two halves of the fine-tunes, and some of their jobs."""

import json
from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch

from benchmarks.finetune import encoders, runner
from benchmarks.finetune.__main__ import main
from benchmarks.finetune.grid import FEW_MERGES, SEEDS, list_offers, list_trials
from benchmarks.finetune.halves import HALVES, divide, name_family
from benchmarks.finetune.rows import Result, Trial, append_row, read_rows
from benchmarks.finetune.tasks import TASKS
from benchmarks.finetune.virtual import train_virtually

PAIR = next(replace(series, fleets=(2,)) for series in list_offers() if series.task == "whole-lion")


def make_rows(series, *shared):
    """One machine's rows, with a loss of 1, a limit of 1.1 and 100 seconds, and a (loss, seconds) for each seed."""
    rows = {}
    for seed, (loss, seconds) in enumerate(shared):
        for trial in list_trials(series, {}, seed):
            if trial.method == "alone":
                rows[trial] = Result(1.0 if trial.steps == series.steps else 1.1, 0.5, seconds=100, moved=2.0)
            else:
                rows[trial] = Result(loss, 0.5, seconds=seconds, moved=2.5, merges=7.0, commit="abc")
    return rows


def test_no_task_leaves_or_joins_the_judging_half_unnoticed():
    assert {name for name, half in HALVES.items() if half == "judging"} == {
        *("epochs", "dpo", "minilm", "images", "whole-bf16", "whole-lion", "whole-intents", "whole-unclipped"),
        *("whole-batches", "whole-t5", "whole-dpo", "whole-grpo", "whole-embeddings", "whole-diffusion"),
        *("scratch-deep-cnn", "whole-minilm-regression", "short-causal", "short-lora"),
    }


def test_each_family_is_in_both_halves():
    families = {name_family(task) for task in TASKS.values()}
    halves = {(name_family(task), HALVES[task.name]) for task in TASKS.values() if task.half != "unseen"}
    assert len(halves) == 2 * len(families)


def test_tuned_tasks_never_judge_and_the_others_fill_the_smaller_half():
    tasks = [replace(TASKS["whole-lion"], name=name, confirms=name not in "ef") for name in "abcdef"]
    assert [name for name, half in divide(tasks).items() if half == "judging"] == ["a", "b", "c"]


def test_a_half_runs_and_shows_only_its_tasks(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(runner, "run_trial", lambda *_: Result(1.0, 0.5, seconds=1))
    monkeypatch.setattr("benchmarks.finetune.__main__._read_costs", lambda _: {})
    path = tmp_path / "rows.jsonl"
    for row in make_rows(PAIR, (1.0, 50), (1.0, 50)).items():
        append_row(*row, path)
    chosen = ["--task", PAIR.task, "whole-sgd", "whole-unclipped"]
    assert main(["--offers", "--half=tuning", f"--rows={path}", f"--logs={tmp_path}", *chosen]) == 0
    assert {trial.task for trial in read_rows(path)} == {PAIR.task, "whole-sgd"}
    output = capsys.readouterr().out
    assert "lion" not in output.lower()
    assert "3 of 3 cases are as good" in output


def test_new_rules_reuse_only_the_rows_of_one_machine(tmp_path, monkeypatch):
    monkeypatch.setattr(runner, "run_trial", lambda *_: Result(1.0, 0.5, seconds=50, commit="new"))
    old = tmp_path / "old.jsonl"
    new = tmp_path / "new.jsonl"
    for row in make_rows(PAIR, (1.0, 50)).items():
        append_row(*row, old)
    assert (
        main(
            [
                "--offers",
                "--nodes",
                "1",
                "2",
                f"--task={PAIR.task}",
                f"--rows={new}",
                f"--alone={old}",
                f"--logs={tmp_path}",
            ]
        )
        == 0
    )
    assert [(trial.nodes, trial.seed) for trial in read_rows(new)] == [(2, seed) for seed in SEEDS]
    assert [(trial.nodes, trial.seed) for trial, row in read_rows(old).items() if row.commit == "new"] == [(1, 1)] * 2


@pytest.mark.long
@pytest.mark.parametrize("series", FEW_MERGES, ids=lambda series: series.task)
def test_short_jobs_have_under_ten_merges(series, tmp_path, monkeypatch):
    (tmp_path / "gsm8k").mkdir()
    for split in ("train", "test"):
        (tmp_path / "gsm8k" / f"{split}.jsonl").write_text(json.dumps({"question": "Why? " * 1000, "answer": ""}))
    # The time is that of the real job, whatever the model is.
    monkeypatch.setitem(TASKS, series.task, replace(TASKS[series.task], kind="write letters", batch=1))
    result = train_virtually(Trial(series.task, "split_work", series.steps, 1e-3, 0, 2, series.steps_per_bit), tmp_path)
    assert sum(result.node_steps) == series.steps and result.merges < 10


def test_regression_is_scored_over_all_batches():
    def model(input_ids, attention_mask):
        return SimpleNamespace(logits=input_ids.float())

    batches = [
        {"input_ids": torch.tensor([[value]]), "attention_mask": None, "labels": torch.tensor([value + 2.0])}
        for value in range(3)
    ]
    assert [float(value) for value in encoders.score_regression(model, batches)] == pytest.approx([4.0, 1.0])


def test_reward_model_should_prefer_the_first_text():
    def model(input_ids, attention_mask):
        return SimpleNamespace(logits=input_ids.float())

    batch = encoders.collate_pairs([{"first": [30], "second": [1]}, {"first": [90], "second": [60]}])
    assert [float(value) for value in encoders.score_rewards(model, [batch])] == pytest.approx([0.0, 1.0], abs=1e-6)


def test_embeddings_find_their_partners_and_ignore_padding():
    def model(input_ids, attention_mask):
        return SimpleNamespace(last_hidden_state=torch.eye(3)[input_ids])

    batch = encoders.collate_pairs([{"first": [1], "second": [1]}, {"first": [0] * 5, "second": [0]}])
    assert [float(value) for value in encoders.score_embeddings(model, [batch])] == pytest.approx([0.0, 1.0], abs=1e-6)
