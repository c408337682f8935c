"""Two nodes of two ranks each train with the real DeepSpeed, on its CPU accelerator."""

import functools
import importlib.util
import json
import os
import time
from pathlib import Path

import pytest

from tests import forked_python
from tests.forked_python import ForkedPython

pytestmark = [
    pytest.mark.soak,
    pytest.mark.skipif(importlib.util.find_spec("deepspeed") is None, reason="make soak installs DeepSpeed"),
]

ROOT = Path(__file__).parents[2]
ENVIRONMENT = {"DS_ACCELERATOR": "cpu", "GLOO_SOCKET_IFNAME": "lo", "TORCHDYNAMO_DISABLE": "1", "OMP_NUM_THREADS": "1"}


@pytest.fixture(scope="module", autouse=True)
def preloaded_deepspeed():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(forked_python, "PRELOADED", [*forked_python.PRELOADED, "deepspeed"])
        patch.setenv("DS_ACCELERATOR", "cpu")
        yield


def train(folder, **settings):
    """Return the results of the four ranks, which must have equal weights."""
    settings = {"loop": "plain", "short": 0} | dict.fromkeys(("bf16", "split", "evaluate", "offload"), False) | settings
    nodes = []
    for name in "ab":
        with (folder / f"{name}.log").open("w") as log:
            # A folder that a command names counts by its content, so it mustn't be the one with the growing logs.
            command = ["-m", "tests.zero.training", str(folder / "run"), name, json.dumps(settings)]
            nodes.append(ForkedPython(command, cwd=ROOT, env=os.environ | ENVIRONMENT, stdout=log, stderr=log, ranks=2))
    try:
        while None in (codes := [node.poll() for node in nodes]) and not any(codes):
            time.sleep(0.1)
    finally:
        for node in nodes:
            node.terminate()
    assert codes == [0, 0], "\n".join(log.read_text() for log in folder.glob("*.log"))
    ranks = [json.loads((folder / f"{name}-{rank}.json").read_text()) for name in "ab" for rank in (0, 1)]
    assert len({(rank["masters"], rank["weights"], rank["loss"]) for rank in ranks}) == 1
    assert {rank["steps"] for rank in ranks} == {24} or settings["split"]
    print(settings, "loss", ranks[0]["loss"])
    return ranks


@pytest.fixture(scope="module")
def loss_with_ddp(tmp_path_factory):
    return functools.cache(lambda loop: train(tmp_path_factory.mktemp("ddp"), loop=loop, stage=None)[0]["loss"])


@pytest.mark.parametrize("stage", [1, 2, 3])
@pytest.mark.parametrize(
    ("loop", "bf16"), [("plain", False), ("plain", True), ("accelerate", False), ("hf", False), ("lightning", False)]
)
def test_nodes_train_as_with_ddp(tmp_path, loss_with_ddp, loop, bf16, stage):
    loss = train(tmp_path, loop=loop, stage=stage, bf16=bf16)[0]["loss"]
    assert loss == pytest.approx(loss_with_ddp(loop), rel=0.02)
    assert loss < 0.8, "guessing gives 1.1"


@pytest.mark.parametrize("stage", [2, 3])
def test_offloading_changes_nothing(tmp_path, loss_with_ddp, stage):
    loss = train(tmp_path, stage=stage, bf16=True, offload=True, evaluate=True)[0]["loss"]
    assert loss == pytest.approx(loss_with_ddp("plain"), rel=0.02)


@pytest.mark.parametrize("stage", [2, 3])
def test_own_weights_return_after_evaluating_the_merged_ones(tmp_path, loss_with_ddp, stage):
    loss = train(tmp_path, stage=stage, bf16=True, evaluate=True)[0]["loss"]
    assert loss == pytest.approx(loss_with_ddp("plain"), rel=0.02)


@pytest.fixture(scope="module")
def loss_after_a_third():
    from tests.zero.training import STEPS, train_reference

    return train_reference(STEPS // 3)


@pytest.mark.parametrize(("loop", "stage", "short"), [("plain", 2, 0), ("hf", 3, 1), ("lightning", 1, 1)])
def test_split_work_trains_each_sample_once_and_finishes_the_schedule(tmp_path, loss_after_a_third, loop, stage, short):
    ranks = train(tmp_path, loop=loop, stage=stage, split=True, short=short)
    assert sorted(sample for rank in ranks for sample in rank["seen"]) == list(range(32 * (48 - short)))
    assert all(rank["seen"] for rank in ranks)
    assert len({rank["rate"] for rank in ranks}) == 1
    assert ranks[0]["rate"] < 0.001
    # So short a job gains about as much as either node's half of it, and timing decides who trains which steps.
    assert ranks[0]["loss"] < loss_after_a_third
