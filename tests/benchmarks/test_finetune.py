"""The benchmark of real fine-tunes: its plan, its arithmetic, its link, and its trainings with a tiny model."""

import math
import socket
from dataclasses import replace

import pytest
import torch

from benchmarks.finetune import grpo, jobs, scratch, tasks, virtual
from benchmarks.finetune.__main__ import build_parser, claim_missing, main
from benchmarks.finetune.grid import ABLATIONS, find_best_rate
from benchmarks.finetune.link import Direction, throttle
from benchmarks.finetune.lion import Lion
from benchmarks.finetune.losses import evaluate
from benchmarks.finetune.plain_loop import train_synchronously
from benchmarks.finetune.rows import Result, Trial, append_row, read_rows
from benchmarks.finetune.tables import format_ablation, format_grid
from benchmarks.finetune.verdict import judge
from benchmarks.finetune.virtual import train_virtually
from gradientmail_core.algorithms.job.rules import WITHOUT
from gradientmail_core.mailbox.prices import S3
from tests.tiny_pretrained import save_tiny_model

ALONE = Trial("sft", "alone", 300, 2e-4)
TWO = replace(ALONE, method="split_work", nodes=2, steps_per_bit=0.05)
ROWS = {
    ALONE: Result(1.0, 0.5, 5.0, 100),
    replace(ALONE, seed=1): Result(1.02, 0.54, 5.1, 100),
    replace(ALONE, steps=270): Result(1.1, 0.49, 4.9, 90),
    replace(ALONE, steps=600): Result(0.5, 0.7, 6.0, 200),
    TWO: Result(0.75, 0.6, 5.5, 80),
}


@pytest.mark.parametrize("factor", [1, 8, 32])
def test_tuning_ends_between_two_worse_rates(factor):
    best, rows = ALONE.rate * factor, {}
    while isinstance(found := find_best_rate("sft", 300, rows), Trial):
        rows[found] = Result(abs(math.log(found.rate / best)), 0.5)
    assert found == best and {best / 2, best * 2} <= {trial.rate for trial in rows}


@pytest.mark.parametrize(
    ("loss", "accuracy", "expected"), [(1.09, 0.47, True), (1.11, 0.6, False), (0.5, 0.45, False), (math.nan, 1, False)]
)
def test_margin_is_the_larger_of_fewer_steps_and_other_seeds(loss, accuracy, expected):
    assert judge(TWO, ROWS | {TWO: Result(loss, accuracy, 5.0, 80)}).is_as_good == expected


def test_lower_loss_earns_no_speed_up():
    assert judge(TWO, ROWS).time_ratio == 1.25
    assert "| **1.25**: 0.750, 60.0% |" in format_grid(ROWS)
    assert "| worse (1.25): 1.200" in format_grid(ROWS | {TWO: replace(ROWS[TWO], loss=1.2)})


@pytest.mark.parametrize(("loss", "most"), [(1.0, 5.1), (0.75, 5.6), (0.1, 6.1)])
def test_forgetting_is_compared_at_the_same_loss(loss, most):
    verdict = judge(TWO, ROWS | {TWO: replace(ROWS[TWO], loss=loss)})
    assert verdict.most_untrained_loss == pytest.approx(most) and verdict.forgets_more == (most < 5.5)


def test_each_rule_has_a_job_that_measures_it():
    assert {rule for rules in ABLATIONS.values() for rule in rules} == WITHOUT.keys()


def test_grpo_learns_to_name_both_keywords():
    from transformers import LlamaConfig, LlamaForCausalLM

    torch.manual_seed(0)
    model = LlamaForCausalLM(
        LlamaConfig(vocab_size=6, hidden_size=16, intermediate_size=16, num_hidden_layers=1, num_attention_heads=2)
    )
    batch = grpo.collate([{"input_ids": prompt, "keywords": [3, 4]} for prompt in ([1], [2, 1])] * 2)
    optimizer = torch.optim.Adam(model.parameters(), 1e-2)
    assert grpo.score(model, [batch])[1] < 0.5
    for _ in range(50):
        optimizer.zero_grad()
        grpo.compute_loss(model, batch).backward()
        optimizer.step()
    assert grpo.score(model, [batch])[1] > 0.8


def test_transformer_does_not_see_later_letters():
    letters = torch.zeros(2, scratch.CONTEXT, dtype=torch.long)
    letters[1, -1] = 1
    first, second = scratch.Transformer()(letters).logits
    assert torch.allclose(first[:-1], second[:-1], atol=1e-4) and not torch.allclose(first[-1], second[-1], atol=1e-4)


def test_lion_follows_its_momentum_against_a_small_gradient():
    weights = torch.zeros(2)
    optimizer = Lion([weights], 0.5)
    for gradient in ([100.0, 100.0], [-1.0, -100.0]):
        weights.grad = torch.tensor(gradient)
        optimizer.step()
    assert weights.tolist() == [-1.0, 0.0]


def test_finished_rows_are_skipped(tmp_path, capsys):
    path = tmp_path / "rows.jsonl"
    for row in ROWS.items():
        append_row(*row, path)
    assert read_rows(path) == ROWS
    assert (
        main([f"--rows={path}", "--list", "--task=sft", "--timing=virtual", "--method=split_work", "--steps=300"]) == 0
    )
    assert [line.split(", ")[5] for line in capsys.readouterr().out.splitlines()] == ["nodes 4", "nodes 8"]


def test_processes_share_the_trials_and_take_over_abandoned_ones(tmp_path):
    arguments = [f"--rows={tmp_path / 'rows.jsonl'}", "--task=whole-regression", "--seed=0", "--nodes=2", "--ablate"]
    options = build_parser().parse_args(arguments)
    first, second = claim_missing(options), claim_missing(options)
    done = next(first)
    assert [done.without, next(second).without] == ["", "whitened_length"]
    append_row(done, Result(1.0, 0.5), options.rows)
    second.close()
    assert [trial.without for trial in first] == ["whitened_length", "lasting_sum"]


def test_effect_of_a_rule_counts_if_it_exceeds_the_seeds_in_one_direction(monkeypatch):
    losses = {"": (1.0, 1.1), "ramp": (1.05, 1.15), "whitening": (1.2, 1.3), "trials": (0.9, 1.8), "waiting": (2.0,)}
    monkeypatch.setitem(ABLATIONS, TWO, tuple(losses)[1:])
    rows = {
        replace(TWO, seed=seed, without=rule): Result(loss, 0.5)
        for rule, seeds in losses.items()
        for seed, loss in enumerate(seeds)
    }
    changes = [line.split(" | ")[1] for line in format_ablation(rows).splitlines()[2:]]
    assert changes == ["range 0.100", "+0.050", "**+0.200**", "+0.300"]


def test_priced_cell_can_afford_what_30_hours_on_s3_can():
    parameters, step_seconds, prices = virtual._describe_real_job(replace(TWO, like="1B on S3"))
    assert parameters == 10**9
    assert TWO.steps * step_seconds / prices.cost(9, 9, 1e6) == pytest.approx(30 * 3600 / S3.cost(9, 9, 1e6))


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


@pytest.mark.soak
def test_every_method_lowers_the_loss(tmp_path, monkeypatch):
    (tmp_path / "banking77").mkdir()
    for split in ("train", "test"):
        lines = ["text,category", *(f"Is {number} odd?,{'it_is' if number % 2 else 'no'}" for number in range(40))]
        (tmp_path / "banking77" / f"{split}.csv").write_text("\n".join(lines))
    task = replace(tasks.TASKS["sft"], model=save_tiny_model(tmp_path / "model"), is_lora=False)
    monkeypatch.setitem(tasks.TASKS, "sft", task)
    trial, before = replace(TWO, steps=24, rate=1e-2), evaluate(jobs.load_job(task, 0, tmp_path))[0]
    ours, *others = (
        train_virtually(replace(trial, method=one), tmp_path) for one in ("split_work", "diloco", "gossip")
    )
    assert all(one.loss < before - 0.5 for one in (ours, *others, train_synchronously(trial, tmp_path)))
    assert sum(ours.node_steps) == trial.steps and ours.is_one_model
    assert trial.steps / 2 <= ours.seconds < trial.steps
