"""A machine trains only if it computes the job's step, and all machines end with the same buffers."""

import csv
import json
import os
from dataclasses import dataclass

import pytest
import safetensors.torch
import torch

from gradientmail_core.plugin.memory_shortage import HALVINGS
from gradientmail_core.tools.cli.export import export_model
from gradientmail_core.utils.launch_environment import REPORT
from tests.forked_python import ForkedPython
from tests.split_work.differing import STEPS

pytestmark = pytest.mark.slow
LONG = pytest.mark.long


@dataclass
class End:
    code: int
    output: str
    calls: int
    passes: list[int]
    state: dict[str, torch.Tensor]


def run(folder, **nodes):
    """Start a process for each node, with its options and ``variables``, and return how each has ended."""
    processes = {}
    folder.mkdir(exist_ok=True)
    for name, options in nodes.items():
        variables = os.environ | options.get("variables", {}) | {"TEST_OPTIONS": json.dumps(options | {"name": name})}
        with (folder / f"{name}.log").open("w") as log:
            program = ["-c", "from tests.split_work.differing import main; main()"]
            processes[name] = ForkedPython(program, cwd=folder, env=variables, stdout=log, stderr=log)
    try:
        codes = {name: process.wait(200) for name, process in processes.items()}
    finally:
        for process in processes.values():
            process.kill()
    return [
        End(codes[name], (folder / f"{name}.log").read_text(), **torch.load(folder / f"{name}.pt")) for name in nodes
    ]


def run_late(folder, second, **common):
    """The second node comes when the first has trained, so that their weights and scripts' states differ."""
    common |= {"min_nodes": 1}
    return run(folder, a=common, b=common | {"comes_after": 2} | second)


def are_equal(state, other):
    return state.keys() == other.keys() and all(torch.equal(state[name], other[name]) for name in state)


@pytest.mark.parametrize(
    ("plugin", "difference", "words"),
    [
        ("lightning", {"smoothing": 0.05}, "computes another step"),
        ("hf", {"masked": 1}, "computes another step"),
        pytest.param("hf", {"weight": 0.2}, "computes another step", marks=LONG),
        pytest.param("lightning", {"decay": 0.1}, "weight.decay", marks=LONG),
    ],
)
def test_machine_that_differs_is_refused_and_leaves_no_trace(tmp_path, plugin, difference, words):
    first, second = run_late(tmp_path / "shared", difference, plugin=plugin)
    assert second.code == 1 and second.calls == 0 and not second.passes, second.output
    assert words in second.output.replace("weight_decay", "weight.decay").replace("weight decay", "weight.decay")

    (stock,) = run(tmp_path / "stock", a={"plugin": plugin, "has_run": False})
    assert (first.code, first.calls, first.passes) == (0, STEPS, stock.passes), first.output
    assert first.output.count("a pass") == STEPS
    torch.testing.assert_close(first.state, stock.state, atol=0.02, rtol=0)  # the rounding of its merges


@pytest.mark.parametrize(
    ("common", "second"),
    [
        ({"plugin": "hf"}, {"dtype": "bfloat16"}),
        ({"state": "preview"}, {"variables": {HALVINGS: "training training training"}}),
        pytest.param({"dtype": "bfloat16"}, {"dtype": "float32"}, marks=LONG),
        pytest.param({"loss": "noisy"}, {"variables": {HALVINGS: "training"}, "loss": "noisy"}, marks=LONG),
        pytest.param({}, {"smoothing": 0.1, "variables": {"GRADIENTMAIL_JOIN_ANYWAY": "1"}}, marks=LONG),
    ],
)
def test_machine_that_only_rounds_or_cuts_differently_joins(tmp_path, common, second):
    nodes = run_late(tmp_path, second, **common)
    assert all(node.code == 0 and node.calls for node in nodes), [node.output for node in nodes]
    assert are_equal(nodes[0].state, nodes[1].state)


@pytest.mark.long
def test_single_samples_do_not_replace_a_batch_with_negatives(tmp_path):
    first, second = run_late(tmp_path, {"variables": {HALVINGS: "training " * 3}}, loss="negatives")
    assert (first.code, first.calls, second.calls) == (0, STEPS, 0) and "computes another step" in second.output


@pytest.mark.parametrize(
    ("state", "words"),
    [
        ("bank", "results of earlier batches"),
        pytest.param("average", "moving average", marks=LONG),
        pytest.param("monitor", "ModelCheckpoint follows train_loss", marks=LONG),
    ],
)
def test_state_that_cannot_be_shared_leaves_the_job_to_one_machine(tmp_path, state, words):
    (report := tmp_path / "report").touch()
    first, second = run_late(tmp_path / "shared", {"variables": {REPORT: str(report)}}, state=state)
    assert (first.code, first.calls, second.calls) == (0, STEPS, 0), first.output + second.output
    assert first.output.count(words) == 1 and "only one can" in second.output
    assert '"is_released": true' in report.read_text()


@pytest.mark.long
@pytest.mark.parametrize("step", [2, STEPS - 1])
def test_machine_that_stays_tells_the_reason_of_one_that_came_and_left_within_a_step(tmp_path, step):
    first, second = run_late(tmp_path, {"comes_after": step}, state="bank", stays_in=step)
    assert (first.code, first.calls, second.calls) == (0, STEPS, 0), first.output + second.output
    assert first.output.count("results of earlier batches") == 1, first.output


@pytest.mark.long
def test_of_two_machines_that_begin_together_one_keeps_its_bank(tmp_path):
    nodes = run(tmp_path, a={"state": "bank"}, b={"state": "bank"})
    assert sorted((node.code, node.calls) for node in nodes) == [(0, STEPS), (1, 0)]


def test_machine_that_comes_after_the_ranges_are_frozen_gets_them(tmp_path):
    common = {"state": "ranges", "min_nodes": 1}
    (stopped,) = run(tmp_path, a=common | {"stops_at": STEPS - 5})
    (late,) = run(tmp_path, b=common | {"variables": {"GRADIENTMAIL_CONTINUE_PREVIOUS": "1"}})
    ranges = [name for name in stopped.state if name.endswith(("min_val", "max_val", "scale", "zero_point"))]
    assert late.code == 0 and 0 < late.calls < STEPS // 2, late.output
    assert ranges and all(torch.equal(late.state[name], stopped.state[name]) for name in ranges)


@pytest.mark.parametrize("plugin", ["hf", pytest.param("lightning", marks=LONG)])
def test_all_machines_end_with_the_same_ranges(tmp_path, plugin):
    first, second = run_late(tmp_path, {}, state="ranges", plugin=plugin)
    assert first.calls and second.calls and are_equal(first.state, second.state), first.output + second.output
    assert "buffers" not in first.output + second.output

    export_model(str(tmp_path / "run"), str(tmp_path / "model.safetensors"))
    exported = safetensors.torch.load_file(tmp_path / "model.safetensors")
    exported = {name.removeprefix("net."): tensor for name, tensor in exported.items()}
    ranges = [name for name in first.state if name.endswith(("min_val", "max_val", "scale"))]
    assert all(torch.equal(exported[name], first.state[name]) for name in ranges if first.state[name].isfinite().all())


@pytest.mark.long
def test_logged_sum_has_the_samples_of_all_machines(tmp_path):
    assert all(0 < node.calls < STEPS for node in run_late(tmp_path, {}))
    for name in "ab":
        rows = csv.DictReader((tmp_path / name / "metrics.csv").read_text().splitlines())
        assert [float(row["samples"]) for row in rows if row["samples"]] == [8 * STEPS]
