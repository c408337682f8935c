"""What steps and further trainings mean is the same in every plugin, if each node makes all the steps."""

import re

import pytest

from gradientmail_core import ConfigurationError, Session
from gradientmail_core.session.download_without_joining import download_model
from tests.split_work.test_plugins import AVAILABLE, read_lines, run_nodes, select
from tests.split_work.trainings import Training, train

pytestmark = pytest.mark.parametrize("plugin", [plugin for plugin in AVAILABLE if plugin != "plain"])


def test_last_step_counts_optimizer_steps(plugin, tmp_path, monkeypatch):
    told: list[int] = []
    monkeypatch.setattr(Session, "expect_last_step", lambda session, step: told.append(step))
    train(Training(plugin, str(tmp_path), "a", samples=24, accumulate=3, split_work=False))
    assert told[-1] == download_model(tmp_path / "run").step == 6


def test_second_model_starts_from_its_own_weights(plugin, tmp_path):
    for epochs in (1, 3):
        train(Training(plugin, str(tmp_path), "a", samples=8, batch=8, epochs=epochs, split_work=False))
    first, second = (end["weights"] for end in select(read_lines(tmp_path, "a"), "end"))
    assert first == pytest.approx([0.1] * 8, abs=0.01)
    assert second == pytest.approx([0.2] * 8, abs=0.04)
    (exported,) = download_model(tmp_path / "run").tensors.values()
    assert exported.tolist() == second


@pytest.mark.soak
def test_slow_node_ends_when_the_run_has_reached_the_last_step(plugin, tmp_path):
    common = {"plugin": plugin, "min_nodes": 2, "split_work": False, "every": 1000}
    nodes = run_nodes(tmp_path, common, fast={"batch_seconds": 0.005}, slow={"batch_seconds": 0.3})
    fast, slow = (select(nodes[name], "batch") for name in ("fast", "slow"))
    assert len(fast) == 90
    assert sum(batch["at"] > fast[-1]["at"] for batch in slow) < 30
    assert min(select(nodes["slow"], "end")[0]["weights"]) > 0


@pytest.mark.soak
@pytest.mark.parametrize("seconds", [0.05, 0.3])
def test_late_node_continues_where_the_run_is(plugin, seconds, tmp_path):
    common = {"plugin": plugin, "split_work": False, "every": 1000, "epochs": 6, "batch_seconds": 0.05}
    late = {"joins_after": "early", "joins_at": 50, "batch_seconds": seconds}
    nodes = run_nodes(tmp_path, common, early={}, late=late)
    rates = [batch["rate"] for batch in select(nodes["late"], "batch")]
    assert 0 < len(rates) < 160
    # A slow or busy node falls so far behind that the run ends before its own last step.
    overtaken = re.search(r"to step 180, so this one ends at its step (\d+)", (tmp_path / "late.log").read_text())
    last = int(overtaken[1]) if overtaken else 180
    if overtaken:  # the other node must have been at its end too, apart from steps that this one made ahead of it
        ended_at = select(nodes["late"], "end")[0]["at"]
        assert sum(batch["at"] < ended_at for batch in select(nodes["early"], "batch")) > 170
    assert rates == pytest.approx([0.1 * (1 - step / 180) for step in range(last - len(rates), last)], abs=1e-6)


@pytest.mark.soak
def test_nodes_that_count_samples_and_tokens_end_with_one_model(plugin, tmp_path):
    common = {"plugin": plugin, "min_nodes": 2, "split_work": False, "every": 1000}
    slower = {"batch_seconds": 0.03 + 0.2 / 90}  # it stops 0.2 s later
    for folder, counts in (("first", (512, 0)), ("second", (0, 512))):
        (tmp_path / folder).mkdir()
        a, b = {"batch_seconds": 0.03, "tokens": counts[0]}, {**slower, "tokens": counts[1]}
        ends = [select(lines, "end")[0]["weights"] for lines in run_nodes(tmp_path / folder, common, a=a, b=b).values()]
        (exported,) = download_model(tmp_path / folder / "run").tensors.values()
        assert ends[0] == ends[1] == exported.tolist()


@pytest.mark.soak
def test_node_waits_for_the_last_validation_of_another(plugin, tmp_path):
    common = {"plugin": plugin, "min_nodes": 2, "split_work": False, "every": 90, "batch_seconds": 0.03}
    nodes = run_nodes(tmp_path, common, a={"validation_seconds": 2.0}, b={"validation_seconds": 4.0})
    a, b = (select(lines, "end")[0]["weights"] for lines in nodes.values())
    (exported,) = download_model(tmp_path / "run").tensors.values()
    assert a == b == exported.tolist()


def test_wrong_option_is_refused_before_anything_is_written(plugin, tmp_path):
    with pytest.raises(ConfigurationError, match="min_nodes is 0"):
        train(Training(plugin, str(tmp_path), "a", min_nodes=0))
    assert not (tmp_path / "run").exists()
