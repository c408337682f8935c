"""The way back, with real processes."""

import json

import pytest

from gradientmail_core import load_latest
from gradientmail_core.cli.main import run_command
from gradientmail_core.session.forking import fork_run
from tests.forked_python import ForkedPython
from tests.split_work import diverging
from tests.split_work.test_plugins import AVAILABLE, ROOT, assert_common_end, run_nodes, select


def find_final_loss(mailbox, seed, diverges_at=diverging.STEPS):
    command = ["-m", diverging.__name__, str(mailbox)]
    nodes = [ForkedPython([*command, name, str(diverges_at), str(seed)], cwd=ROOT) for name in "ab"]
    assert [node.wait(200) for node in nodes] == [0, 0]
    model = diverging.make_model()
    assert load_latest(model, mailbox=mailbox) == diverging.STEPS
    return diverging.compute_loss(model, 10**6, 10_000).item()


def read_kept(mailbox):
    run_command(["status", str(mailbox), "--json", f"{mailbox}.json"])
    return json.loads(mailbox.with_suffix(".json").read_text())["kept_models"]


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.soak) for seed in (1, 2))])
def test_fork_of_a_diverged_run_ends_like_an_undisturbed_one(seed, tmp_path):
    good, bad = find_final_loss(tmp_path / "good", seed), find_final_loss(tmp_path / "bad", seed, diverges_at=85)
    step = max(model["step"] for model in read_kept(tmp_path / "bad") if model["merged"] < 75)
    assert run_command(["fork", str(tmp_path / "bad"), str(tmp_path / "fork"), "--step", str(step)]) == 0
    forked = find_final_loss(tmp_path / "fork", seed)
    print(f"held-out loss: undisturbed {good:.4f}, diverged {bad:.4g}, forked at step {step} {forked:.4f}")
    assert bad > 10 * good and forked < 1.1 * good


@pytest.mark.soak
@pytest.mark.parametrize("plugin", AVAILABLE)
def test_fork_trains_the_remaining_batches_at_their_rates(plugin, tmp_path):
    common, (old, new) = {"plugin": plugin, "min_nodes": 2, "batch_seconds": 0.08}, (tmp_path / "1", tmp_path / "2")
    old.mkdir()
    new.mkdir()
    before = run_nodes(old, common, a={}, b={})
    steps = [model["step"] for model in read_kept(old / "run")]
    assert steps == ([18, 36, 54, 72] if plugin == "plain" else [30, 60])
    fork = fork_run(old / "run", new / "run", step=steps[1])
    after = run_nodes(new, common, a={}, b={})

    assert_common_end(after.values(), 90)
    first, second = ([one for lines in run.values() for one in select(lines, "batch")] for run in (before, after))
    trained = {tuple(batch["samples"]) for batch in second}
    assert len(trained) == fork.left and trained < {tuple(batch["samples"]) for batch in first}
    assert max(batch["rate"] for batch in second) == pytest.approx(0.1 * fork.left / 90, abs=0.005)
