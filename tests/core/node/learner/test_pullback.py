"""A node trains without the excess of its own delta while a slow merge is under way, and loses nothing by that."""

import math
from dataclasses import replace
from unittest.mock import patch

import numpy as np
import pytest
import torch
from torch import nn

from gradientmail_core import DiLoCo
from gradientmail_core.adapters.torch.model import TorchModel
from gradientmail_core.algorithms.alignment import Carry
from gradientmail_core.algorithms.job.rules import RULES
from gradientmail_core.algorithms.partition import ByBytes
from gradientmail_core.node.learner.aligner import Aligner, AlignmentPolicy
from gradientmail_core.node.learner.pullback import Pullback, compute_pullback
from gradientmail_core.tensors.model_formats import read_fragment
from tests.core.node.jobs import Cluster
from tests.simulator.node import ToyModel, wait_until_done
from tests.simulator.store import NetworkConditions
from tests.simulator.virtual_time import run_virtually


class Bench:
    """A layer that has trained from 1 to 1 + ``move``, and has published that."""

    def __init__(self, dtype=torch.float32, move=0.5):
        self.layer = nn.BatchNorm1d(3).to(dtype)
        model = TorchModel(self.layer)
        (self.layout,) = ByBytes().layouts(model.schema, 1)
        self.aligner = Aligner(model, self.layout, self.fill(1.0), AlignmentPolicy(Carry(), rebase=True))
        self.train(move)
        snapshot = np.empty(self.layout.size, self.aligner.snapshot_dtype)
        read_fragment(model, self.layout, snapshot)
        self.aligner.record_snapshot(snapshot, 0)
        values = compute_pullback(self.layout, self.aligner.base, snapshot, self.aligner.rounded_spans, 0.5)
        self.pullback = Pullback(0, 0, values)

    def fill(self, value):
        return np.full(self.layout.size, value, np.float32)

    def train(self, move):
        self.layer.weight.data += move
        self.layer.running_var += move

    @property
    def weight(self):
        return self.layer.weight[0].item()


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16])
@pytest.mark.parametrize("prepared", ["never", "before", "after"])
@pytest.mark.parametrize(("merged", "expected"), [(True, 2.125), (False, 2.625)])
def test_commit_ends_the_pullback(dtype, prepared, merged, expected):
    bench = Bench(dtype)
    commit = bench.fill(2.0)
    change = bench.aligner.prepare_change(commit, merged=merged) if prepared == "before" else None
    assert bench.aligner.pull_back(bench.pullback)
    assert (bench.weight, bench.layer.bias[0].item(), bench.layer.running_var[0].item()) == (1.25, 1.0, 1.5)

    bench.train(0.125)
    if prepared == "after":
        change = bench.aligner.prepare_change(commit, merged=merged)
    bench.aligner.apply_commit(commit, merged=merged, cosine=None, change=change)
    assert bench.weight == expected


def test_commit_and_end_of_the_pullback_share_one_write():
    bench = Bench()
    bench.aligner.pull_back(bench.pullback)
    with patch.object(TorchModel, "write", autospec=True, side_effect=TorchModel.write) as write:
        bench.aligner.apply_commit(bench.fill(2.0), merged=True, cosine=None)
    assert (write.call_count, bench.weight) == (1, 2.0)


@pytest.mark.parametrize("units", [1, 3, 5, 7])
def test_smallest_steps_of_bf16_are_not_rounded_away(units):
    bench = Bench(torch.bfloat16, units / 128)
    bench.aligner.pull_back(bench.pullback)
    bench.aligner.apply_commit(bench.fill(1.0), merged=False, cosine=None)
    assert bench.weight == 1 + units / 128


def test_pullback_is_void_after_a_rollback():
    bench = Bench()
    bench.aligner.pull_back(bench.pullback)
    change = bench.aligner.prepare_change(bench.fill(2.0), merged=False)
    bench.aligner.roll_back()
    assert not bench.aligner.pull_back(bench.pullback)

    bench.aligner.apply_commit(bench.fill(2.0), merged=False, cosine=None, change=change)
    assert bench.weight == 2.0


class Valley(ToyModel):
    """Each step adds noise, and corrects the share ``steepness`` of the weights' distance from zero."""

    def __init__(self, steepness):
        super().__init__(2, 256)
        self.steepness = steepness
        self.losses = []

    def train_step_of_job(self, step, noise):
        self.losses.append(float(np.mean(self._flat**2)))
        self._flat += np.random.default_rng(step).standard_normal(self._flat.size) - self.steepness * self._flat


def train(steepness, latency, slow_lag=RULES.slow_lag, crashes=False):
    models = [Valley(steepness) for _ in range(2)]
    rules = replace(RULES, slow_lag=slow_lag, continued_gain=0.0)
    settings = DiLoCo(overlap_steps=None, compression=None, delta_codec="F32", prefer="speed")

    async def run(loop):
        cluster = Cluster(loop, 200, settings)
        nodes = [cluster.start(f"n{n}", model=model, min_nodes=2, rules=rules) for n, model in enumerate(models)]
        for store in cluster.stores.values():
            store.network = NetworkConditions(latency=latency)
        if crashes:
            await nodes[0].clock.sleep(60)
            await nodes.pop().kill()
        await wait_until_done(nodes)

    run_virtually(run)
    return models[0]


@pytest.mark.parametrize("crashes", [False, True])
def test_steps_that_ignore_the_weights_give_the_same_model(crashes):
    pulled = train(0.0, 0.5, crashes=crashes)
    plain = train(0.0, 0.5, math.inf, crashes)
    assert pulled.losses != pytest.approx(plain.losses, rel=1e-3)
    assert pulled._flat == pytest.approx(plain._flat, abs=1e-2)


def test_nodes_stay_closer_to_the_bottom_of_a_steep_valley():
    assert np.mean(train(0.8, 0.5).losses) < 0.9 * np.mean(train(0.8, 0.5, math.inf).losses)


def test_merges_within_a_step_need_no_pullback():
    assert train(0.8, 0.01).losses == train(0.8, 0.01, math.inf).losses
