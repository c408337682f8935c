"""Simulated nodes whose steps have a known common part, and what their merges measure of it."""

import copy
from dataclasses import replace
from statistics import fmean
from types import SimpleNamespace
from unittest.mock import patch

import numpy as np
import pytest
import torch

from gradientmail_core import DiLoCo, Session
from gradientmail_core.algorithms.job_rules import RULES
from gradientmail_core.diloco import node
from gradientmail_core.diloco.ledger.job_measures import limit_continuation
from gradientmail_core.protocol.update_checks import Rate
from gradientmail_core.tensors.codec_float import round_like_bf16
from gradientmail_core.tensors.schema import Schema
from gradientmail_core.tools.sim.node import ToyModel, wait_until_done
from tests.core.diloco.jobs import Cluster

SHAPE, SIZE, STEPS = (4, 512), 2048, 160


class Walk(ToyModel):
    """A matrix that follows noise, of which all nodes share the part ``common``, and an embedding that drifts."""

    def __init__(self, common, momentum):
        super().__init__(2, SIZE)
        roles = zip(self.schema.tensors, ("matrix", "embedding"), strict=True)
        self.schema = Schema.of(replace(one, shape=SHAPE, role=role) for one, role in roles)
        self.values = {name: values.reshape(SHAPE) for name, values in self.values.items()}
        self.common, self.rate, self.mean, self.shared = common, Rate(9.0, True, momentum), 0, np.random.default_rng(0)

    def train_step_of_job(self, step, noise):
        own, shared = np.random.default_rng([1, step]).standard_normal(SIZE), self.shared.standard_normal(SIZE)
        self.mean = self.rate.momentum * self.mean + (1 - self.common) ** 0.5 * own + self.common**0.5 * shared
        self._flat += np.concatenate([self.mean, np.ones(SIZE)])


@pytest.mark.parametrize(("common", "momentum"), [(0.0, 0.0), (0.0, 0.5), (0.3, 0.0)])
async def test_noise_has_no_trend_even_if_nodes_share_a_part_of_it(loop, common, momentum):
    cluster, commits = Cluster(loop, STEPS, DiLoCo(overlap_steps=None, compression=None, prefer="speed")), []
    nodes = [
        cluster.start(name, 4.0, model=Walk(common, momentum), min_nodes=4, on_commit=commits.append) for name in "abcd"
    ]
    await wait_until_done(nodes)

    measures = [one.latest.measures for one in commits[len(commits) // 2 :] if one.latest.measures.trend is not None]
    assert fmean(one.trend for one in measures) == pytest.approx(0, abs=0.02)


class WalkInBf16(Walk):
    """Most of its weights are too large for a step to change them."""

    def __init__(self):
        super().__init__(0.0, 0.65)
        self._flat[:] = np.random.default_rng(0).normal(0, 3000, 2 * SIZE)
        round_like_bf16(self._flat)

    def write(self, layout, values):
        super().write(layout, values)
        round_like_bf16(self._flat)

    def train_step_of_job(self, step, noise):
        super().train_step_of_job(step, noise)
        round_like_bf16(self._flat)


async def test_noise_has_no_trend_if_the_weights_round_most_steps_away(loop):
    cluster = Cluster(loop, 80, DiLoCo(overlap_steps=None, compression=None, prefer="speed"))
    commits = []
    await wait_until_done(
        [cluster.start(name, 4.0, model=WalkInBf16(), min_nodes=2, on_commit=commits.append) for name in "ab"]
    )
    trends = [one.latest.measures.trend for one in commits[len(commits) // 2 :]]
    assert fmean(trend for trend in trends if trend is not None) == pytest.approx(0, abs=0.04)


@pytest.mark.parametrize(("lag", "progress", "share"), [(1, 0.0, 1), (2, 0.15, 0), (9, 0.225, 0.5), (2, 0.3, 1)])
def test_slow_merges_are_continued_only_after_the_warm_up(lag, progress, share):
    accepted = [SimpleNamespace(record=SimpleNamespace(steps=9, lag_steps=lag))] * 2
    rules = limit_continuation(RULES, accepted, progress, has_frozen_base=True)
    assert rules.continued_gain == pytest.approx(share * RULES.continued_gain)
    assert rules.unwhitened_share == pytest.approx(share * RULES.unwhitened_share)


@pytest.mark.parametrize(("progress", "share"), [(0.0, 0), (0.225, 0.5), (0.3, 1)])
def test_fast_merges_of_a_whole_model_are_continued_only_after_the_warm_up(progress, share):
    accepted = [SimpleNamespace(record=SimpleNamespace(steps=1, lag_steps=0))] * 2
    rules = limit_continuation(RULES, accepted, progress, has_frozen_base=False)
    assert rules.continued_gain == pytest.approx(share * RULES.continued_gain)
    assert rules.unwhitened_share == pytest.approx(share * RULES.unwhitened_share)


@pytest.mark.parametrize(("frozen", "is_adapter"), [("", False), ("small", False), ("large", True)])
def test_session_knows_whether_most_of_its_model_is_frozen(frozen, is_adapter, tmp_path):
    model = torch.nn.ModuleDict({"small": torch.nn.Linear(2, 3), "large": torch.nn.Linear(8, 8)})
    if frozen:
        model[frozen].requires_grad_(False)
    model["average"] = copy.deepcopy(model).requires_grad_(False)
    with patch.object(node, "check_split_work") as check, Session(model, mailbox=str(tmp_path)):
        assert check.call_args.args[1].has_frozen_base == is_adapter
