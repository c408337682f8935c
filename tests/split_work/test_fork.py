"""The way back, with real processes."""

import json
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from torch.utils.data import DataLoader

from gradientmail_core import Session, load_latest
from gradientmail_core.session.admin.download import download_model
from gradientmail_core.session.admin.forking import fork_run
from gradientmail_core.tools.cli.main import run_command
from tests.forked_python import ForkedPython
from tests.simulator.node import ToyModel
from tests.split_work import diverging
from tests.toys.job import Job
from tests.toys.plugins import PLUGINS
from tests.toys.record import assert_common_end


def find_final_loss(mailbox, seed, diverges_at=diverging.STEPS):
    command = ["-m", diverging.__name__, str(mailbox)]
    nodes = [ForkedPython([*command, name, str(diverges_at), str(seed)]) for name in "ab"]
    assert [node.wait(200) for node in nodes] == [0, 0]
    model = diverging.make_model()
    assert load_latest(model, mailbox=mailbox) == diverging.STEPS
    return diverging.compute_loss(model, 10**6, 10_000).item()


def read_kept(mailbox):
    run_command(["status", str(mailbox), "--json", f"{mailbox}.json"])
    return json.loads(mailbox.with_suffix(".json").read_text())["kept_models"]


@pytest.mark.essential
@pytest.mark.parametrize("plugin", ["hf"])
def test_store_keeps_as_many_models_as_the_script(job):
    job.configure(epochs=2, every=0, save_every=3, kept_checkpoints=2)
    for step in (3, 6, 9, 12):  # a node that leaves merges at once
        job.run_here(f"until-{step}", leaves_at=step + 1)

    assert len([model for model in read_kept(job.mailbox) if model["step"] > 0]) == 2


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.soak) for seed in (1, 2))])
def test_fork_of_a_diverged_run_ends_like_an_undisturbed_one(seed, tmp_path):
    good, bad = find_final_loss(tmp_path / "good", seed), find_final_loss(tmp_path / "bad", seed, diverges_at=85)
    step = max(model["step"] for model in read_kept(tmp_path / "bad") if model["merged"] < 75)
    assert run_command(["fork", str(tmp_path / "bad"), str(tmp_path / "fork"), "--step", str(step)]) == 0
    forked = find_final_loss(tmp_path / "fork", seed)
    print(f"held-out loss: undisturbed {good:.4f}, diverged {bad:.4g}, forked at step {step} {forked:.4f}")
    assert bad > 10 * good and forked < 1.1 * good


@pytest.mark.soak
@pytest.mark.parametrize("plugin", PLUGINS)
def test_fork_trains_the_remaining_batches_at_their_rates(plugin, tmp_path):
    options = {"samples": 120, "batch_seconds": 0.08}
    with Job(plugin, tmp_path / "old", **options) as old, Job(plugin, tmp_path / "new", **options) as new:
        before = old.run_fleet(a={}, b={})
        steps = [model["step"] for model in read_kept(old.mailbox) if 0 < model["step"] < 90]
        assert steps == ([18, 36, 54, 72] if plugin == "plain" else [30, 60])
        fork = fork_run(old.mailbox, new.mailbox, step=steps[1])
        after = new.run_fleet(a={}, b={})

    assert_common_end(after, 90)
    first, second = ([one for node in nodes for one in node.find("batch")] for nodes in (before, after))
    trained = {tuple(batch["samples"]) for batch in second}
    # mlx-lm has the same batches in each epoch, and the steps that are left may belong to two.
    assert len(second if plugin == "mlx" else trained) == fork.left
    assert trained <= {tuple(batch["samples"]) for batch in first}
    # In a plain loop, a late node learns from its first step how the script moves the schedule.
    rates = [rate for node in after for rate in node.get("batch", "rate")[plugin == "plain" :]]
    assert max(rates) == pytest.approx(0.1 * fork.left / 90, abs=0.005)


@pytest.mark.soak
def test_fork_continues_a_divided_stream_with_the_samples_that_its_model_lacks(tmp_path):
    from datasets import Dataset

    def train(mailbox, node):
        stream, model, seen = Dataset.from_dict({"id": range(400)}).to_iterable_dataset(4), ToyModel(1, 400), []
        with Session(model, mailbox=mailbox, node=node, split_work=True, min_nodes=2) as session:
            for batch in session.split(DataLoader(stream, 4), steps=100):
                seen += batch["id"].tolist()
                model.values["block.0.weight"][batch["id"].numpy()] += 1
                time.sleep(0.05)
                session.step()
        return seen

    with ThreadPoolExecutor() as pool:
        list(pool.map(train, [tmp_path / "old"] * 2, "ab"))
        fork_run(tmp_path / "old", tmp_path / "new", step=40)
        one, other = pool.map(train, [tmp_path / "new"] * 2, "ab")
    values = download_model(tmp_path / "old", step=40).tensors["block.0.weight"]
    assert (tmp_path / "old/job/shards").exists()
    assert {*one, *other} == {sample for sample in range(400) if not values[sample]}
