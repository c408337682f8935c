"""What ``split_work`` promises about data, with each plugin."""

import importlib
import json

import pytest

from gradientmail_core.errors import RunMismatch
from tests.split_work.test_plugins import (
    AVAILABLE,
    TORCH,
    assert_common_end,
    count_samples,
    read_lines,
    run_nodes,
    select,
)
from tests.split_work.trainings import Training, train

SHARDS = {"stream": True, "shards": 8, "epochs": 1, "every": 1000}


def soak_except(quick, plugins):
    return [pytest.param(plugin, marks=() if plugin == quick else pytest.mark.soak) for plugin in plugins]


@pytest.mark.parametrize("plugin", AVAILABLE)
def test_other_order_is_refused_without_harm_and_own_data_is_not(plugin, tmp_path, caplog):
    def start(name, epochs):
        train(Training(plugin, str(tmp_path), name, samples=20, epochs=epochs, data=name))

    start("same", 1)
    before = {*tmp_path.glob("run/job/assignments/*")}
    with pytest.raises(RunMismatch, match="differs from the run's in 20 of 20 compared samples"):
        start("reordered", 2)
    assert {*tmp_path.glob("run/job/assignments/*")} == before

    start("own", 2)
    assert "each trains a part of its own data" in caplog.text
    assert count_samples(read_lines(tmp_path, "own")).total() == 20


@pytest.mark.parametrize("plugin", soak_except("plain", AVAILABLE))
def test_augmented_data_is_shared_and_each_step_has_its_own_noise(plugin, tmp_path):
    common = {"plugin": plugin, "min_nodes": 2, "epochs": 1, "batch_seconds": 0.05, "seed": 1}
    nodes = run_nodes(tmp_path, common | {"data": "augmented", "draws_noise": True}, a={}, b={})

    assert count_samples(*nodes.values()) == dict.fromkeys(range(120), 1)
    assert all(select(lines, "batch") for lines in nodes.values())
    assert not any(word in path.read_text() for path in tmp_path.glob("*.log") for word in ("differs", "same data"))
    lines = nodes["a"] + nodes["b"]
    draws = (
        [[one["loss"]] for one in select(lines, "log")]
        if plugin == "mlx"
        else [one["draws"] for one in select(lines, "noise")]
    )
    assert {len(set(of_generator)) for of_generator in zip(*draws, strict=True)} == {30}


@pytest.mark.parametrize(
    ("plugin", "settings"),
    [(plugin, {"data": "augmented"}) for plugin in AVAILABLE]
    + [(plugin, settings) for plugin in TORCH for settings in ({"packs": 7}, SHARDS | {"epochs": 2, "every": 4})]
    + [
        pytest.param(plugin, settings | {"workers": 2}, marks=pytest.mark.soak)
        for plugin in TORCH
        for settings in ({}, SHARDS | {"every": 4, "samples": 256})
    ],
    ids=str,
)
def test_one_node_has_the_stock_batches_and_noise(plugin, settings, tmp_path):
    importlib.import_module("lightning")  # that draws random numbers
    settings = {"samples": 32, "epochs": 2, "seed": 1, "dropout": True, "draws_noise": True} | settings
    for name, has_run in (("stock", False), ("alone", True)):
        train(Training(plugin, str(tmp_path), name, has_run=has_run, **settings))
    stock, alone = (read_lines(tmp_path, name) for name in ("stock", "alone"))

    for kind in ["log", "end"] if plugin == "mlx" else ["batch", "noise", "end"]:
        assert [line | {"at": 0} for line in select(alone, kind)] == [line | {"at": 0} for line in select(stock, kind)]


@pytest.mark.parametrize("packs", [9, pytest.param(11, marks=pytest.mark.soak)])
@pytest.mark.parametrize("plugin", TORCH)
def test_node_with_another_number_of_packs_takes_the_runs(plugin, packs, tmp_path):
    train(Training(plugin, str(tmp_path), "first", packs=10, epochs=1))
    train(Training(plugin, str(tmp_path), "second", packs=packs, epochs=3))

    lines = read_lines(tmp_path, "second")
    assert len(select(lines, "batch")) == 2 * min(packs, 10)
    assert select(lines, "end")[0]["step"] == 30


@pytest.mark.parametrize("workers", [0, pytest.param(2, marks=pytest.mark.soak)])
@pytest.mark.parametrize("plugin", soak_except("hf", TORCH))
def test_late_node_divides_the_rest_of_a_stream(plugin, workers, tmp_path):
    common = SHARDS | {"plugin": plugin, "samples": 640, "batch_seconds": 0.1, "workers": workers, "every": 80}
    nodes = run_nodes(tmp_path, common, a={}, late={"joins_after": "a", "joins_at": 10})

    assert count_samples(*nodes.values()) == dict.fromkeys(range(640), 1)
    assert len(select(nodes["late"], "batch")) > 5
    assert_common_end(nodes.values(), 160)
    assert any(tmp_path.glob("run/job/shards/*"))


@pytest.mark.soak
@pytest.mark.parametrize("plugin", TORCH)
def test_late_node_catches_up_with_any_stream_before_it_claims(plugin, tmp_path):
    common = {"plugin": plugin, "stream": True, "samples": 640, "epochs": 1, "batch_seconds": 0.1, "every": 80}
    nodes = run_nodes(tmp_path, common, a={}, late={"joins_after": "a", "joins_at": 20})

    assert [line["has_claimed"] for line in select(nodes["late"], "catching up")] == [False]
    assert select(nodes["late"], "batch")
    assert count_samples(*nodes.values()) == dict.fromkeys(range(640), 1)


@pytest.mark.soak
@pytest.mark.parametrize("plugin", TORCH)
def test_others_continue_the_shards_of_a_killed_node(plugin, tmp_path):
    common = SHARDS | {
        "plugin": plugin,
        "samples": 480,
        "batch_seconds": 0.1,
        "min_nodes": 3,
        "lease": 6.0,
        "every": 60,
    }
    nodes = run_nodes(tmp_path, common, a={}, b={"workers": 1}, killed={"dies_after": 3})

    assert_common_end([nodes["a"], nodes["b"]], 120)
    assert set(count_samples(nodes["a"], nodes["b"]).values()) == {1}


@pytest.mark.soak
@pytest.mark.parametrize("plugin", TORCH)
def test_nodes_with_two_processes_divide_a_stream(plugin, tmp_path):
    common = SHARDS | {"plugin": plugin, "samples": 320, "batch_seconds": 0.1, "min_nodes": 2, "every": 20, "seed": 1}
    nodes = run_nodes(tmp_path, common, ranks={"a": 2, "b": 2}, a={}, b={})

    assert count_samples(*nodes.values()) == dict.fromkeys(range(320), 1)
    assert any(tmp_path.glob("run/job/shards/*"))
    assert_common_end(nodes.values(), 40)


@pytest.mark.parametrize("plugin", soak_except("plain", TORCH))
def test_nodes_with_workers_rest_and_train_each_sample_once(plugin, tmp_path):
    common = {"plugin": plugin, "min_nodes": 4, "workers": 2, "samples": 240, "epochs": 1, "batch_seconds": 0.1}
    nodes = run_nodes(tmp_path, common, a={}, b={}, c={}, d={})

    assert count_samples(*nodes.values()) == dict.fromkeys(range(240), 1)
    assert_common_end(nodes.values(), 60)
    assignments = [json.loads(path.read_text()) for path in tmp_path.glob("run/job/assignments/*")]
    assert any(holder["since"] is None for one in assignments for holder in one["holders"])
