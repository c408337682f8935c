"""A node that crashes, hangs, slows down, pauses or is terminated, with real processes."""

import json

import pytest

from gradientmail_core import load_latest
from tests.forked_python import ForkedPython
from tests.split_work.test_plugins import AVAILABLE, ROOT, TORCH, count_samples, read_lines, select
from tests.split_work.trainings import Table, Training


@pytest.fixture
def start(tmp_path):
    """Return a function that starts a node. Its result waits for an exit code, and returns what the node wrote."""
    processes = []

    def start_node(name, ranks=None, **settings):
        with (path := tmp_path / f"{name}.log").open("w") as log:
            command = ["-m", "tests.split_work.troubled", str(tmp_path), name, json.dumps({"epochs": 1} | settings)]
            processes.append(process := ForkedPython(command, cwd=ROOT, stdout=log, stderr=log, ranks=ranks))

        def wait(code=0):
            assert process.wait(200) == code, path.read_text()
            return read_lines(tmp_path, name)

        return wait

    yield start_node
    for process in processes:
        if process.poll() is None:
            process.kill()


@pytest.mark.parametrize("plugin", TORCH)
@pytest.mark.parametrize("accumulate", [1, pytest.param(8, marks=pytest.mark.soak)])  # 8: the step lacks batches
def test_sigterm_that_reaches_the_workers_first_loses_no_step(start, tmp_path, plugin, accumulate):
    settings = {"samples": 400, "workers": 2, "batch_seconds": 0.05, "accumulate": accumulate, "every": 1000}
    start("a", plugin=plugin, trouble="sigterm", after=16, **settings)(143)

    merged = Table(Training(plugin, "", "", 400))
    load_latest(merged, mailbox=f"{tmp_path}/run")
    assert (merged.weights > 0).sum() >= 16 * 4


def test_endless_pause_publishes_its_steps_and_holds_up_nobody(start, tmp_path):
    common = {"plugin": "pausing", "min_nodes": 2, "batch_seconds": 0.1, "workers": 1}
    start("stuck", after=4, seconds=600, **common)
    lines = start("healthy", **common)()

    assert count_samples(lines, read_lines(tmp_path, "stuck")) == dict.fromkeys(range(120), 1)
    assert min(select(lines, "end")[0]["weights"]) > 0


def test_pause_does_not_publish_weights_that_the_script_has_swapped_in(start):
    common = {"plugin": "pausing", "min_nodes": 2, "batch_seconds": 0.1}
    start("swapping", trouble="swap", after=4, seconds=600, **common)

    assert min(select(start("healthy", **common)(), "end")[0]["weights"]) > 0


@pytest.mark.soak
@pytest.mark.parametrize("trouble", ["crash", "hang", "slow"])
def test_job_ends_long_before_any_timeout(start, tmp_path, trouble):
    common = {"plugin": "plain", "min_nodes": 2, "batch_seconds": 1.0, "samples": 160}
    start("b", trouble=trouble, after=17, seconds=600, **common)
    lines, troubled = start("a", **common)(), read_lines(tmp_path, "b")

    end, began = select(lines, "end")[0], select(troubled, "trouble")[0]["at"]
    left = 40 - 17 - sum(line["at"] < began for line in select(lines, "batch"))
    print(f"{trouble}: {(beyond := end['at'] - began - left):.0f} s beyond the {left} s of the remaining steps")
    assert min(end["weights"]) > 0 and beyond < 60


@pytest.mark.soak
@pytest.mark.parametrize("plugin", AVAILABLE)
def test_trainer_that_wakes_up_after_the_end_gets_the_result(start, plugin):
    common = {"plugin": plugin, "min_nodes": 2, "batch_seconds": 0.2, "workers": 1, "every": 1000}
    waits = start("a", **common), start("b", trouble="hang", after=6, seconds=30, **common)
    first, second = (select(wait(), "end")[0] for wait in waits)

    assert first["weights"] == second["weights"] and min(first["weights"]) > 0
    assert first["step"] == second["step"] == 30 and first["at"] < second["at"]
