"""What ``split_work`` promises about data, with each plugin."""

import json

import pytest

from gradientmail_core.errors import RunMismatch
from tests.toys.plugins import PLUGINS, TORCH, soak, soak_except
from tests.toys.record import assert_common_end, count_samples

SHARDS = {"stream": True, "shards": 8, "epochs": 1, "save_every": 1000}


@pytest.mark.parametrize("plugin", PLUGINS)
def test_other_data_is_refused_without_harm_unless_it_continues_the_job(job, monkeypatch):
    job.configure(samples=20, epochs=2)
    job.run_here("same", epochs=1)
    monkeypatch.setenv("GRADIENTMAIL_RESUME", "1")
    monkeypatch.setenv("GRADIENTMAIL_JOIN_ANYWAY", "1")
    before = {*job.mailbox.glob("job/assignments/*")}
    for data in ("reordered", "own"):
        with pytest.raises(RunMismatch, match="differs from the run's in 20 of 20 compared samples"):
            job.run_here(data, data=data)
    assert {*job.mailbox.glob("job/assignments/*")} == before

    monkeypatch.setenv("GRADIENTMAIL_CONTINUE_PREVIOUS", "1")
    assert count_samples(job.run_here("continues", data="own")).total() == 20


@pytest.mark.parametrize(
    ("plugin", "options"),
    [(plugin, {"data": "augmented"}) for plugin in PLUGINS]
    + [(plugin, options) for plugin in TORCH for options in ({"packs": 7}, SHARDS | {"epochs": 2, "every": 4})]
    + [
        soak(plugin, options | {"workers": 2})
        for plugin in TORCH
        for options in ({}, SHARDS | {"every": 4, "samples": 256})
    ],
    ids=str,
)
def test_one_node_has_the_stock_batches_and_noise(job, options):
    job.configure(samples=32, epochs=2, seed=1, dropout=True, draws_noise=True)
    job.configure(**options | {"save_every": 12})
    kinds = ["log", "end"] if job.plugin == "mlx" else ["batch", "noise", "end"]

    assert job.run_here("alone").describe(*kinds) == job.run_stock().describe(*kinds)


@pytest.mark.essential
@pytest.mark.parametrize("plugin", ["hf"])
def test_replacement_with_the_same_seed_repeats_no_noise(job):
    job.configure(epochs=1, seed=1, draws_noise=True)
    draws = job.run_here("first", leaves_at=5).get("noise", "draws") + job.run_here("late").get("noise", "draws")

    assert [len(set(of_generator)) for of_generator in zip(*draws, strict=True)] == [10] * 3


@pytest.mark.parametrize("packs", [9, soak(11)])
@pytest.mark.parametrize("plugin", TORCH)
def test_node_with_another_number_of_packs_takes_the_runs(job, packs, monkeypatch):
    job.run_here("first", packs=10, epochs=1)
    monkeypatch.setenv("GRADIENTMAIL_CONTINUE_PREVIOUS", "1")
    second = job.run_here("second", packs=packs, epochs=3)

    assert second.count("batch") == 2 * min(packs, 10)
    assert second.end["step"] == 30


@pytest.mark.parametrize(("workers", "steps"), [(0, 60), soak(2, 160)])
@pytest.mark.parametrize("plugin", soak_except("hf", TORCH))
def test_late_node_divides_the_rest_of_a_stream(job, workers, steps):
    job.configure(samples=4 * steps, batch_seconds=0.1, workers=workers, every=steps // 2, **SHARDS)
    a, late = job.run_fleet(a={"is_slow_without": "late"}, late={"joins_after": ("a", 5, "batch")})

    assert count_samples(a, late) == dict.fromkeys(range(4 * steps), 1)
    assert late.count("batch") > 5
    assert_common_end([a, late], steps)
    assert any(job.mailbox.glob("job/shards/*"))


@pytest.mark.soak
@pytest.mark.parametrize("plugin", TORCH)
def test_late_node_catches_up_with_any_stream_before_it_claims(job):
    job.configure(stream=True, samples=320, epochs=1, batch_seconds=0.1, every=40)
    a, late = job.run_fleet(a={"is_slow_without": "late"}, late={"joins_after": ("a", 20, "batch")})

    assert late.get("catching up", "has_claimed") == [False]
    assert late.count("batch") > 0
    assert count_samples(a, late) == dict.fromkeys(range(320), 1)


@pytest.mark.soak
@pytest.mark.parametrize("plugin", TORCH)
def test_others_continue_the_shards_of_a_killed_node(job):
    job.configure(samples=480, batch_seconds=0.1, lease=6.0, every=60, **SHARDS)
    a, b, _ = job.run_fleet(a={}, b={"workers": 1}, killed={"trouble": "crash", "trouble_after": 2})

    assert_common_end([a, b], 120)
    assert set(count_samples(a, b).values()) == {1}


@pytest.mark.soak
@pytest.mark.parametrize("plugin", TORCH)
def test_nodes_with_two_processes_divide_a_stream(job):
    job.configure(samples=320, batch_seconds=0.1, ranks=2, every=20, seed=1, **SHARDS)
    nodes = job.run_fleet(a={}, b={})

    assert count_samples(*nodes) == dict.fromkeys(range(320), 1)
    assert any(job.mailbox.glob("job/shards/*"))
    assert_common_end(nodes, 40)


@pytest.mark.parametrize("plugin", soak_except("plain", TORCH))
def test_nodes_with_workers_rest_and_train_each_sample_once(job):
    job.configure(workers=2, samples=160, epochs=1, batch_seconds=0.1)
    nodes = job.run_fleet(a={}, b={}, c={}, d={})

    assert count_samples(*nodes) == dict.fromkeys(range(160), 1)
    assert_common_end(nodes, 40)
    assignments = [json.loads(path.read_text()) for path in job.mailbox.glob("job/assignments/*")]
    assert any(holder["since"] is None for one in assignments for holder in one["holders"])
