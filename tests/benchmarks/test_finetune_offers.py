"""The verdict on jobs that are offered 2, 4 and 8 machines, and the jobs that only it uses."""

import math
from types import SimpleNamespace

import pytest
import torch
from torch.nn.functional import softplus

from benchmarks.finetune import gan, scratch, unseen
from benchmarks.finetune.__main__ import main
from benchmarks.finetune.grid import UNSEEN, list_offers, list_trials
from benchmarks.finetune.halves import HALVES
from benchmarks.finetune.job import IGNORED
from benchmarks.finetune.offers import format_fleets, format_offers
from benchmarks.finetune.rows import Result

LONG_LORA = next(series for series in list_offers() if series.task == "unseen-questions")


def make_rows(losses):
    """One machine has a loss of 1, of 1.1 with 90 % of the steps, and of 1.2 with 80 %. `losses` has each seed."""
    alone = {2500: 1.0, 2250: 1.1, 2000: 1.2}
    return {
        trial: Result(
            alone[trial.steps] if trial.nodes == 1 else losses[trial.nodes][seed], 0.5, seconds=80 / trial.nodes
        )
        for seed in range(LONG_LORA.seeds)
        for trial in list_trials(LONG_LORA, {}, seed)
    }


def test_cases_are_judged_by_the_mean_of_their_seeds():
    table = format_offers([LONG_LORA], make_rows({2: (1.15, 1.0), 4: (1.15, 1.15), 8: (math.nan, 1.0)}))
    verdicts = [line.split(" | ")[-1] for line in table.splitlines()[2:5]]
    assert verdicts == ["as good |", "**worse** |", "**far worse** |"]
    assert "1 of 3 cases are as good, and 1 are worse than one machine with 80%" in table
    assert "| 4 | 1 | 4.00 | 3.50 |" in table and "| 8 | 1 | 8.00 | 7.00 |" in table


def test_fleets_count_the_jobs_that_only_judge_apart():
    table = format_fleets([LONG_LORA], make_rows({2: (1.0, 1.0), 4: (1.15, 1.15), 8: (1.0, 1.0)}))
    assert "| 2 | 2.0 | 2.0 to 2.0 | 1 of 1 | not measured |\n| 4 | 4.0 | 4.0 to 4.0 | 0 of 1 |" in table


def test_case_with_a_missing_seed_is_not_counted():
    rows = make_rows(dict.fromkeys((2, 4, 8), (1.0, 1.0)))
    table = format_offers(
        [LONG_LORA], {trial: row for trial, row in rows.items() if (trial.nodes, trial.seed) != (8, 1)}
    )
    assert "2 of 2 cases" in table and "1 aren't measured" in table


@pytest.mark.parametrize(
    ("flags", "has_unseen"),
    [("--variants", False), ("--offers --half tuning", False), ("--offers --half judging unseen", True)],
)
def test_unseen_jobs_run_only_to_judge(flags, has_unseen, tmp_path, capsys):
    assert main([*flags.split(), "--list", "--nodes=4", f"--rows={tmp_path / 'rows.jsonl'}"]) == 0
    listed = capsys.readouterr().out
    assert listed and {f"task {series.task}," in listed for series in UNSEEN} == {has_unseen}
    assert {series.task for series in UNSEEN} == {task for task, half in HALVES.items() if half == "unseen"}


def test_each_half_of_the_gan_gets_only_its_own_gradient():
    game = gan.Game()
    points = torch.randn(8, 2)
    torch.manual_seed(0)
    gan.compute_loss(game, {"points": points}).backward()
    torch.manual_seed(0)
    made = game.maker(torch.randn(8, gan.NOISE))
    losses = {
        game.maker: softplus(-game.judge(made)).mean(),
        game.judge: (softplus(-game.judge(points)) + softplus(game.judge(made))).mean() / 2,
    }
    for half, loss in losses.items():
        weights = list(half.parameters())
        torch.testing.assert_close([one.grad for one in weights], torch.autograd.grad(loss, weights, retain_graph=True))


def test_padding_has_no_tag():
    def model(input_ids, attention_mask):
        return SimpleNamespace(logits=50 * torch.eye(2)[input_ids])

    batch = {"input_ids": torch.tensor([[1, 0, 1]]), "attention_mask": None, "labels": torch.tensor([[1, 1, IGNORED]])}
    assert [float(value) for value in unseen.score_tags(model, [batch])] == pytest.approx([25.0, 2 / 3])


def test_lstm_does_not_see_later_letters():
    letters = torch.zeros(2, scratch.CONTEXT, dtype=torch.long)
    letters[1, -1] = 1
    first, second = scratch.Recurrent()(letters).logits
    assert torch.allclose(first[:-1], second[:-1], atol=1e-5) and not torch.allclose(first[-1], second[-1], atol=1e-5)
