"""What ``split_work`` promises, with real processes and each plugin."""

import importlib.util
import json
import signal
from collections import Counter
from pathlib import Path

import pytest

from gradientmail_core.errors import RunFinished, RunMismatch
from gradientmail_core.protocol.records import parse_round
from tests.forked_python import ForkedPython
from tests.split_work.trainings import PLUGINS, Training, train

ROOT = Path(__file__).parents[2]
AVAILABLE = [plugin for plugin in PLUGINS if plugin != "mlx" or importlib.util.find_spec("mlx_lm")]
TORCH = ["plain", "hf", "lightning"]


def run_nodes(folder, common, ranks=None, program="trainings", **nodes):
    """Run a process for each node, and return what each one wrote."""
    processes = {}
    for name, settings in nodes.items():
        with (folder / f"{name}.log").open("w") as log:
            command = ["-m", f"tests.split_work.{program}", str(folder), name, json.dumps(common | settings)]
            processes[name] = ForkedPython(command, cwd=ROOT, stdout=log, stderr=log, ranks=(ranks or {}).get(name))
    for name, process in processes.items():
        expected = -signal.SIGKILL if nodes[name].get("dies_after") else 0
        assert process.wait(120) == expected, (folder / f"{name}.log").read_text()
    return {name: read_lines(folder, name) for name in nodes}


def read_lines(folder, name):
    return [json.loads(line) for line in (folder / f"{name}.jsonl").read_text().splitlines()]


def select(lines, kind):
    return [line for line in lines if line["kind"] == kind]


def count_samples(*nodes):
    return Counter(sample for lines in nodes for line in select(lines, "batch") for sample in line["samples"])


def assert_common_end(nodes, steps):
    ends = [end for lines in nodes for end in select(lines, "end")]
    assert len(ends) >= len(nodes)
    assert all(end["weights"] == ends[0]["weights"] for end in ends)
    assert min(ends[0]["weights"]) > 0
    assert {(end["step"], end["rate"]) for end in ends} == {(steps, 0.0)}


@pytest.mark.parametrize("plugin", AVAILABLE)
def test_three_nodes_of_different_speeds_train_each_sample_once_in_each_epoch(plugin, tmp_path):
    # Nodes may wait 5 s for the merges of so small a model. At the slowest one's pace, the job must outlast that.
    speeds = {"a": {"batch_seconds": 0.06}, "b": {"batch_seconds": 0.12, "workers": 2}, "c": {"batch_seconds": 0.36}}
    nodes = run_nodes(tmp_path, {"plugin": plugin, "min_nodes": 3}, **speeds)

    assert count_samples(*nodes.values()) == dict.fromkeys(range(120), 3)
    assert_common_end(nodes.values(), 90)
    batches = {name: select(lines, "batch") for name, lines in nodes.items()}
    assert len(batches["a"]) > len(batches["c"]) > 0
    for name, own in batches.items():
        rates = [batch["rate"] for batch in own]
        assert rates == sorted(rates, reverse=True)
        assert rates[-1] == pytest.approx(0.1 / 90)
        assert f"trained {len(own)} of the " in select(nodes[name], "summary")[0]["text"]
    if plugin != "plain":
        evaluated = {line["step"] for lines in nodes.values() for line in select(lines, "evaluation")}
        assert evaluated >= set(range(10, 91, 10))
        assert {line["loss"] for line in select(nodes["a"], "log")} <= {5.0}
        saved = " ".join(path.name for path in (tmp_path / "a").iterdir())
        assert all(str(step) in saved for step in (30, 60, 90))
    if plugin != "mlx":
        assert len(select(nodes["a"], "epoch")) == 3


def test_slow_first_step_leaves_the_learning_rate_on_its_schedule(tmp_path):
    common = {"plugin": "hf", "min_nodes": 2, "batch_seconds": 0.03}
    nodes = run_nodes(tmp_path, common, a={"compile_seconds": 6.0}, b={"compile_seconds": 5.5})

    assert count_samples(*nodes.values()) == dict.fromkeys(range(120), 3)
    rates = [batch["rate"] for lines in nodes.values() for batch in select(lines, "batch")]
    assert sum(rates) / len(rates) == pytest.approx(0.1 / 2, rel=0.15)


@pytest.mark.parametrize("plugin", AVAILABLE)
def test_late_join_and_sigkill_repeat_only_unmerged_samples(plugin, tmp_path):
    common = {"plugin": plugin, "epochs": 1, "samples": 400, "batch_seconds": 0.04, "lease": 3.0}
    first = {"min_nodes": 2}
    nodes = run_nodes(tmp_path, common, a=first, killed=first | {"dies_after": 20}, late={"joins_after": "killed"})

    assert_common_end([nodes["a"], nodes["late"]], 100)
    run = json.loads((tmp_path / "run/manifest.json").read_text())["run"]
    records = [parse_round(path.read_bytes(), run, int(path.name[:10])) for path in tmp_path.glob("run/commits/*/*")]
    merged = sum(one.steps for record in records for one in record.participants if one.node == "killed")
    assert count_samples(select(nodes["killed"], "batch")[:merged], nodes["a"], nodes["late"]) == dict.fromkeys(
        range(400), 1
    )
    assert select(nodes["late"], "batch")


@pytest.mark.parametrize(
    ("plugin", "settings"),
    [(plugin, {}) for plugin in AVAILABLE]
    + [(plugin, {"accumulate": 4, "samples": 118}) for plugin in ("hf", "lightning")]
    + [(plugin, {"accumulate": 2}) for plugin in AVAILABLE if plugin in ("plain", "mlx")]
    + [(plugin, {name: True}) for plugin in TORCH for name in ("stream", "adam")],
    ids=str,
)
def test_one_node_trains_as_without_a_run(plugin, settings, tmp_path):
    for name, has_run in (("stock", False), ("alone", True)):
        train(Training(plugin, str(tmp_path), name, seed=1, dropout=True, has_run=has_run, **settings))
    stock, alone = (read_lines(tmp_path, name) for name in ("stock", "alone"))

    kinds = ["evaluation", "log", "end"] + ["batch"] * (plugin != "mlx") + ["epoch"] * ("stream" not in settings)
    for kind in kinds:
        assert [line | {"at": 0} for line in select(alone, kind)] == [line | {"at": 0} for line in select(stock, kind)]


@pytest.mark.parametrize("plugin", ["hf", "lightning"])
def test_short_last_steps_and_workers(plugin, tmp_path):
    common = {"plugin": plugin, "min_nodes": 2, "samples": 118, "accumulate": 4, "every": 4, "batch_seconds": 0.01}
    nodes = run_nodes(tmp_path, common, a={"workers": 1}, b={})

    assert count_samples(*nodes.values()) == dict.fromkeys(range(118), 3)
    assert_common_end(nodes.values(), 24)


@pytest.mark.sweep(first=1)
@pytest.mark.parametrize("plugin", TORCH)
def test_momentum_fades_with_the_steps_of_both_nodes(plugin, tmp_path):
    common = {"plugin": plugin, "min_nodes": 2, "adam": True, "epochs": 1, "samples": 160, "batch_seconds": 0.04}
    for lines in run_nodes(tmp_path, common, a={}, b={}).values():
        assert 0.9**2 in [line["beta"] for line in select(lines, "beta in step")]
        assert [line["beta"] for line in select(lines, "beta at end")] == [0.9]


@pytest.mark.sweep(first=1)
@pytest.mark.parametrize("plugin", TORCH)
def test_streams_are_shared(plugin, tmp_path):
    nodes = run_nodes(tmp_path, {"plugin": plugin, "min_nodes": 2, "stream": True, "batch_seconds": 0.01}, a={}, b={})

    assert count_samples(*nodes.values()) == dict.fromkeys(range(120), 3)
    assert all(select(lines, "batch") for lines in nodes.values())
    assert_common_end(nodes.values(), 90)


@pytest.mark.parametrize("plugin", ["plain", *(pytest.param(plugin, marks=pytest.mark.soak) for plugin in TORCH[1:])])
def test_node_with_two_processes_and_one_that_accumulates(plugin, tmp_path):
    common = {"plugin": plugin, "min_nodes": 2, "batch_seconds": 0.02, "seed": 1}
    nodes = run_nodes(tmp_path, common, ranks={"a": 2}, a={}, b={"accumulate": 2})

    assert count_samples(*nodes.values()) == dict.fromkeys(range(120), 3)
    assert all(select(lines, "batch") for lines in nodes.values())
    assert_common_end(nodes.values(), 45)


@pytest.mark.parametrize("plugin", AVAILABLE)
def test_finished_job_continues_only_with_more_epochs(plugin, tmp_path):
    def start(name, **settings):
        train(Training(plugin, str(tmp_path), name, **{"epochs": 1, "samples": 40} | settings))

    start("first")
    with pytest.raises(RunFinished, match="Nothing is left to train"):
        start("again")
    if plugin != "mlx":
        with pytest.raises(RunMismatch, match=r"this job has 4 samples .* this machine's has 2 samples"):
            start("other", batch=2)
    with pytest.raises(RunMismatch, match="split_work is False here, and True in the run"):
        start("whole", split_work=False)
    start("longer", epochs=2)

    assert count_samples(read_lines(tmp_path, "longer")) == dict.fromkeys(range(40), 1)
    assert select(read_lines(tmp_path, "longer"), "end")[0]["step"] == 20
