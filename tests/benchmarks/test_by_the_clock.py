"""The parts of the benchmark beside the peers that decide its figures."""

import json
import shutil
import socket
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest
import torch

from benchmarks.by_the_clock import __main__ as command
from benchmarks.by_the_clock.comparison import list_comparisons
from benchmarks.by_the_clock.fleet import TrialFailed
from benchmarks.by_the_clock.grid import FLEETS, WORKLOADS, Trial, count_unsteady_steps, list_trials, make_settings
from benchmarks.by_the_clock.network import open_network
from benchmarks.by_the_clock.rows import Result, append_row, find_claim, read_rows, summarize
from benchmarks.by_the_clock.script.methods import METHODS
from benchmarks.by_the_clock.script.settings import BATCH, MICRO_BATCH, list_micro_batches
from benchmarks.by_the_clock.script.sleeping_job import SleepingJob, make_adapter, make_whole_model
from benchmarks.by_the_clock.script.traffic import count_words
from benchmarks.by_the_clock.tables import format_report, format_summary
from gradientmail_core.job.verdict import Verdict
from tests.core.hosts.lab import can_isolate
from tests.forked_python import ForkedPython

ALONE = Trial("time", "whole", "alone")


@pytest.mark.parametrize("speeds", FLEETS.values())
def test_peers_train_each_sample_once_and_finish_together(speeds):
    parts = [list_micro_batches(speeds, machine) for machine in range(len(speeds))]
    assert [sample for part in parts for samples in part for sample in samples] == list(range(BATCH))
    assert len({sum(map(len, part)) / speed for part, speed in zip(parts, speeds, strict=True)}) == 1
    assert all(len(part[-1]) == max(map(len, part)) == MICRO_BATCH for part in parts)


def test_only_other_methods_are_shortened_and_to_whole_periods():
    for trial in list_trials():
        steps = make_settings(trial).steps
        assert make_settings(trial, is_whole=True).steps == trial.steps
        assert steps % METHODS[trial.method].cycle == 0
        if trial.measure == "time" and trial.method != "ours":
            assert count_unsteady_steps(trial) < steps <= trial.steps
        else:
            assert steps == trial.steps


def test_short_run_is_extended_by_its_steady_steps():
    marks = [105, 145, 185, 190, 192, 194, 196]
    result = summarize(Trial("time", "whole", "powersgd-1", "two", 100), [marks, marks], 100, 199)
    assert result.added_seconds == 2 * 594
    assert result.seconds == 99 + 2 * 594
    assert (result.first_seconds, result.last_seconds) == (5, 3)


def test_ours_is_never_extended_and_a_host_may_not_train():
    result = summarize(Trial("time", "whole", "ours", "two", 100), [[104, 105, 106], []], 100, 110)
    assert result == Result(10, first_steps=[4, None], last_seconds=4, machine_steps=[2, 0])


def test_claim_is_read_from_the_closing_line():
    assert find_claim(f"GradientMail: {Verdict(100, 100, 1.84)}.") == 1.8


@pytest.mark.parametrize("workload", WORKLOADS.values())
def test_models_have_the_stated_size(workload):
    with torch.device("meta"):
        model = {"lora": make_adapter, "whole": make_whole_model}[workload.model](workload.layers)
    assert sum(parameter.numel() for parameter in model.parameters()) == workload.parameters


def test_our_updates_are_dense_and_differ_between_steps():
    settings = make_settings(Trial("time", "lora-long", "ours", "two", 100), is_quick=True)
    job = SleepingJob(replace(settings, step_seconds=0), 1)
    weights = []
    for step in range(3):
        job(step, range(BATCH)).backward()
        job.update()
        weights.append(torch.nn.utils.parameters_to_vector(job.trained.values()).detach())
    updates = torch.stack(weights).diff(dim=0)
    assert updates.count_nonzero() > 0.99 * updates.numel()
    assert abs(torch.corrcoef(updates)[0, 1]) < 0.1


# A process of its own never has to destroy gloo's group, which can hang or abort while a callback of PowerSGD returns.
COUNT_POWERSGD = """
import json, os, sys, torch, torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook

dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
ddp = torch.nn.parallel.DistributedDataParallel(torch.nn.Sequential(torch.nn.Linear(200, 16), torch.nn.Linear(16, 6)))
state = PowerSGDState(None, int(sys.argv[1]), start_powerSGD_iter=2)
ddp.register_comm_hook(state, powerSGD_hook)
for _ in range(3):
    ddp(torch.ones(200)).sum().backward()
print(json.dumps([[one.shape for one in ddp.parameters()], state.total_numel_after_compression]), flush=True)
os._exit(0)
"""


@pytest.mark.parametrize("name", ["powersgd-1", "powersgd-4"])
def test_powersgd_is_charged_what_pytorch_sends(name):
    output, _ = ForkedPython(["-c", COUNT_POWERSGD, str(METHODS[name].rank)], stdout=subprocess.PIPE).communicate(120)
    shapes, sent = json.loads(output.splitlines()[-1])
    assert count_words(METHODS[name], map(torch.Size, shapes)) == sent


def make_rows(**methods):
    """Rows of one comparison, from each method's seconds and loss. One machine's limit is 1.1."""
    rows = {
        ALONE: Result(600, first_steps=[4]),
        ALONE.loss_trial: Result(1, loss=1.0, accuracy=0.5),
        replace(ALONE.loss_trial, share=0.9): Result(1, loss=1.1, accuracy=0.5),
    }
    for method, (seconds, loss) in methods.items():
        trial = Trial("time", "whole", method, "two", 100)
        rows[trial] = Result(seconds, added_seconds=0 if method == "ours" else 1, first_steps=[5, None])
        if loss is not None:
            rows[trial.loss_trial] = Result(1, loss=loss, accuracy=0.5)
    return rows


@pytest.mark.parametrize(
    ("ours", "peer", "is_lost"),
    [
        ((300, 1.05), (400, 1.0), False),
        ((400, 1.05), (300, 1.0), True),
        ((400, 1.05), (300, 1.2), False),
        ((400, 1.05), (300, None), True),
        ((300, 1.2), (400, 1.0), True),
        ((700, 1.0), (800, 1.0), True),
    ],
)
def test_row_is_lost_by_time_or_by_quality(ours, peer, is_lost):
    (comparison,) = list_comparisons(make_rows(ours=ours, fp16=peer))
    assert comparison.is_lost == is_lost


@pytest.mark.parametrize(
    ("steps", "loss", "is_as_good"), [([400, 200], 1.0, True), ([580, 20], 1.0, None), ([580, 20], 1.2, False)]
)
def test_model_that_one_machine_trained_vouches_for_no_shared_run(steps, loss, is_as_good):
    rows = make_rows(ours=(300, loss))
    trial = Trial("time", "whole", "ours", "two", 100)
    rows[trial] = replace(rows[trial], machine_steps=[300, 300])
    rows[trial.loss_trial] = replace(rows[trial.loss_trial], machine_steps=steps)
    (comparison,) = list_comparisons(rows)
    assert comparison.ours.is_as_good is is_as_good


def test_times_of_different_processors_are_not_compared():
    rows = make_rows(ours=(300, 1.0), fp16=(400, 1.0))
    peer = Trial("time", "whole", "fp16", "two", 100)
    (comparison,) = list_comparisons(rows | {peer: replace(rows[peer], processor="another")})
    assert [entry.method.name for entry in comparison.entries] == ["ours"]


def test_report_shows_lost_rows_and_marks_its_figures():
    report = format_report(make_rows(ours=(400, 1.0), ddp=(375, None), fp16=(300, 1.2)))
    assert "| two | 100 Mbit/s | 1.50 | 1.60?† | DDP |" in report
    assert "| two | 100 Mbit/s | 1.50 | 1.60?† | ~~2.00~~† |" in report
    assert "| DDP, fp16 | ~~1.200, 50.0%~~ |" in report


def test_summary_says_in_words_that_a_model_is_worse():
    summary = format_summary(make_rows(ours=(300, 1.2), ddp=(600, 1.0), fp16=(400, 1.0)))
    assert "| 100 Mbit/s | 2.00, **worse model** | 1.50 | DDP, fp16 |" in summary


def test_finished_rows_are_skipped(tmp_path):
    path = tmp_path / "rows.jsonl"
    words = f"--rows {path} --measure time --workload whole --fleet four --link 100 --method alone ours".split()
    ours = Trial("time", "whole", "ours", "four", 100)
    append_row(ALONE, Result(600), path)
    assert list(command.select_trials(command.parse_options(words))) == [ours]
    assert list(command.select_trials(command.parse_options([*words, "--again"]))) == [ALONE, ours]


@pytest.mark.parametrize(("loads", "error"), [([1.5], SystemExit), ([0.0, 1.5], TrialFailed)])
def test_busy_computer_records_nothing(tmp_path, monkeypatch, loads, error):
    readings = iter(loads)
    monkeypatch.setattr(command, "wait_for_quiet", lambda *_: next(readings))
    monkeypatch.setattr(command, "run_trial", lambda *_: Result(600))
    options = command.parse_options(["--rows", str(tmp_path / "rows.jsonl")])
    with pytest.raises(error, match=r"1\.5 cores busy"):
        command.record(ALONE, make_settings(ALONE), options, tmp_path)
    assert not read_rows(options.rows)

    readings = iter([0.0, 0.1])
    command.record(ALONE, make_settings(ALONE), options, tmp_path)
    assert read_rows(options.rows)[ALONE].load == 0.1


@pytest.mark.skipif(not can_isolate() or not shutil.which("tc"), reason="needs root's rights and iproute2")
def test_network_is_apart_and_ends_after_ctrl_c():
    interfaces = socket.if_nameindex()
    with pytest.raises(KeyboardInterrupt), open_network(2) as network:
        network.limit(1e8)
        assert socket.if_nameindex() == interfaces
        raise KeyboardInterrupt
    assert not any(Path(f"/proc/{one.holder}").exists() for one in (network.switch, *network.machines))
