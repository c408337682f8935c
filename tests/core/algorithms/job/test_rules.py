"""The rules together: simulated nodes train a noisy quadratic with Adam, and are compared with one machine."""

import math
from dataclasses import replace
from functools import cache
from pathlib import Path
from statistics import median

import numpy as np
import pytest

from gradientmail_core import DiLoCo
from gradientmail_core.algorithms.job.rules import RULES, WITHOUT
from gradientmail_core.protocol.update_checks import Rate
from gradientmail_core.tensors.schema import Schema
from tests.core.node.jobs import Cluster
from tests.simulator.node import ToyModel, TrainedStep, wait_until_done
from tests.simulator.store import NetworkConditions
from tests.simulator.virtual_time import run_virtually

STEPS, NODES, SHAPE = 160, 4, (4, 64)
TARGET = np.random.default_rng(0).choice([-1.0, 1.0], 2 * math.prod(SHAPE))
LOW_RATE, HIGH_RATE = 0.005, 0.5


class Quadratic(ToyModel):
    def __init__(self, rate, length=STEPS):
        super().__init__(2, math.prod(SHAPE))
        roles = zip(self.schema.tensors, ("matrix", "embedding"), strict=True)
        self.schema = Schema.of(replace(one, shape=SHAPE, role=role) for one, role in roles)
        self.values = {name: values.reshape(SHAPE) for name, values in self.values.items()}
        self.length = length
        self.peak, self.steps, self.mean, self.square = rate, [], 0.0, 0.0

    @property
    def loss(self):
        return np.mean((self._flat - TARGET) ** 2)

    @property
    def progress(self):
        """How far the matrix has moved to its target."""
        return np.mean((self._flat * TARGET)[: math.prod(SHAPE)])

    def train_step_of_job(self, step, noise):
        scaling, position, count = self.steps[-1].scaling, self.steps[-1].position, len(self.steps)
        gradient = self._flat - np.random.default_rng(step).normal(TARGET)
        beta = scaling.fade_momentum(0.9)
        self.mean = beta * self.mean + (1 - beta) * gradient
        self.square += (gradient**2 - self.square) / count
        rate = self.peak * (1 - (position - 1) / self.length) * scaling.choose_rate_factor()
        self._flat -= rate * self.mean / (1 - beta**count) / np.sqrt(self.square)


def train_alone(rate, steps=STEPS):
    model = Quadratic(rate, steps)
    for step in range(steps):
        model.steps.append(TrainedStep(step, step, step + 1))
        model.train_step_of_job(step, None)
    return model


@cache
def train_shared(rate, rules=RULES, nodes=NODES, latency=0.03, steps=STEPS, parameters=0, is_game=False, **settings):
    """Return the merged model, and the scalings in the middle of the job."""
    models = [Quadratic(rate, steps) for _ in range(nodes)]
    for model in models if is_game else ():
        model.rate = Rate(9.0, True, is_game=True)

    async def train(loop):
        cluster = Cluster(loop, steps, DiLoCo(overlap_steps=None, compression=None, **settings))
        options = {"min_nodes": nodes, "rules": rules, "rest_seconds": 0.5}
        if parameters:
            options |= {"scale": parameters / models[0].schema.elements, "trains_on_cpu": True}
        started = [
            cluster.start(f"node-{number}", model=model, on_job_step=model.steps.append, **options)
            for number, model in enumerate(models)
        ]
        for store in cluster.stores.values():
            store.network = NetworkConditions(latency=latency)
        await wait_until_done(started)

    run_virtually(train)
    return models[0], [one.scaling for model in models for one in model.steps if 0.3 < one.position / steps < 0.7]


@pytest.mark.parametrize("rate", [LOW_RATE, 0.02, 0.1])
def test_four_offered_nodes_get_as_far_as_one_machine(rate):
    model, scalings = train_shared(rate)
    assert 0.95 < model.progress / train_alone(rate).progress < 1.1
    assert model.loss < train_alone(rate, round(0.8 * STEPS)).loss
    assert median(one.choose_rate_factor() for one in scalings) == pytest.approx(math.sqrt(2))


def test_nodes_settle_even_if_each_step_is_half_as_long_as_the_whole_way():
    assert train_shared(HIGH_RATE)[0].loss < train_alone(HIGH_RATE, STEPS // 2).loss


@pytest.mark.soak
@pytest.mark.parametrize("rule", WITHOUT)
def test_switching_a_rule_off_changes_the_model(rule):
    job = {
        "independent_sum": {"rate": HIGH_RATE},
        "merge_limit": {"steps": 3000, "latency": 6.0},
        "pullback": {"latency": 0.5},
        "length_limit": {"steps": 600},
        "first_steps": {"steps": 3000},
        "games": {"is_game": True},
        "few_merges": {"nodes": 2, "parameters": 60e6},
    }.get(rule, {})
    job = {"rate": LOW_RATE, "steps": 40, "nodes": 3} | job
    assert train_shared(rules=WITHOUT[rule], **job)[0].loss != train_shared(**job)[0].loss


def test_page_names_each_rule():
    page = (Path(__file__).parents[4] / "docs" / "job-rules.md").read_text(encoding="utf-8")
    assert [rule for rule in WITHOUT if f"[{rule}]" not in page] == []
