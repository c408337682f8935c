"""Gossip runs compared with DiLoCo and with published bounds, and in real processes."""

import asyncio
import json
import os
import signal
import subprocess
import time
from pathlib import Path

import numpy as np
import pytest

from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.algorithms.gossip import FactoredGossip
from gradientmail_core.algorithms.gossip_partners import All, Nothing, Pair, Peers
from gradientmail_core.algorithms.merge import WeightedMean
from gradientmail_core.algorithms.outer_optimizers import SGD, HeavyBall, Nesterov
from gradientmail_core.mailbox import MemoryMailbox
from gradientmail_core.modes.gossip.learner import GossipLearner, MixedGradients, MixedStart, Rejoin
from tests.core.algorithms.mixing_theory import contraction_factor, mixing_matrix
from tests.forked_python import ForkedPython
from tests.simulator.gossip_node import NoisyQuadratic, SimulatedGossipNode
from tests.simulator.node import SimulatedNode
from tests.simulator.store import SimulatedStore
from tests.simulator.virtual_time import VirtualClock
from tests.virtual import in_virtual_time

SCRIPT = Path(__file__).with_name("gossip_node.py")
PATIENCE = 60.0
ROUNDS = 10


@in_virtual_time
async def train_nodes(loop, node_class, settings, count=4):
    """Simulate nodes for ten rounds of ten steps, and return the parameters of each."""
    mailbox, nodes = MemoryMailbox("run"), []
    for number in range(count):
        clock = VirtualClock(loop)
        store = SimulatedStore(mailbox, clock, number)
        options = {"steps": 10 * ROUNDS, "min_nodes": count, "model": NoisyQuadratic()}
        nodes.append(node_class(f"n{number}", store, settings, clock, number, **options).launch())
    await asyncio.gather(*(node.task for node in nodes))
    return [node.model.flatten() for node in nodes]


@pytest.mark.parametrize("fragments", [1, 3])
def test_full_mixes_equal_diloco(fragments):
    gossip = FactoredGossip(
        sync_every=10, fragments=fragments, mix2=All(), follow=False, delta_codec="F32", mean_codec="F32"
    )
    gossip_results = train_nodes(SimulatedGossipNode, gossip)
    diloco = DiLoCo(
        sync_every=10,
        fragments=1,
        overlap_steps=0,
        follow=False,
        quorum_size=4,
        merge=WeightedMean(),
        outer=gossip.outer,
        delta_codec="F32",
    )
    diloco_result = train_nodes(SimulatedNode, diloco)[0]
    assert np.ptp(diloco_result) > 1e-3
    for parameters in gossip_results:
        assert np.abs(parameters - diloco_result).max() <= 4 * np.spacing(np.abs(diloco_result)).max()


ETA, SIGMA, STEPS, NODES = 0.05, 1.0, 20, 8


def steady_distance(mix1, mix2, rounds=40, first=12):
    """The mean distance of the nodes at the ends of rounds from ``first`` on, with outer SGD and a rate of 1."""
    return float(np.mean(measure_distances(mix1, mix2, rounds, SGD(1.0), 0.05, at_starts=False)[first:]))


def measure_distances(mix1, mix2, rounds, outer, curvature, at_starts):
    """The mean squared distance of the parameters from the nodes' mean, at the ends or starts of all rounds."""
    settings = FactoredGossip(sync_every=STEPS, fragments=1, mix1=mix1, mix2=All(), outer=outer, follow=False)
    models = [NoisyQuadratic(rate=ETA, curvature=curvature, sigma=SIGMA, elements=64) for _ in range(NODES)]
    layout = settings.partition.layouts(models[0].schema, 1)[0]
    round_starts, round_ends = [None] * NODES, [None] * NODES
    learners = [
        GossipLearner(
            model,
            (layout,),
            settings,
            Rejoin(0, (np.zeros(layout.size, np.float32),)),
            on_round_start=lambda value, number=number: round_starts.__setitem__(number, value),
            on_round_end=lambda value, number=number: round_ends.__setitem__(number, value),
            on_outer_step=lambda step: None,
        )
        for number, model in enumerate(models)
    ]
    rngs, names, distances = [np.random.default_rng(n) for n in range(NODES)], [f"n{n}" for n in range(NODES)], []
    for learner in learners:
        learner.start_first_round()
    for round in range(rounds):
        own = np.stack([value.starts[0] for value in round_starts])
        starts = mixing_matrix(mix1, names, f"{round:x}", 0) @ own
        for learner, model, rng in zip(learners, models, rngs, strict=True):
            for _ in range(STEPS):
                model.train(rng)
                learner.step(1)
        parameters = own if at_starts else np.stack([model.flatten() for model in models])
        distances.append(float(((parameters - parameters.mean(0)) ** 2).mean()))
        gradients = mixing_matrix(mix2, names, f"{round:x}", 1) @ np.stack([value.gradients[0] for value in round_ends])
        for number, learner in enumerate(learners):
            learner.deliver(MixedStart(round, 0, starts[number].astype(np.float32)))
            learner.deliver(MixedGradients(round, (gradients[number].astype(np.float32),), (), 0.0))
            learner.align()
    return distances


@pytest.mark.sweep
@pytest.mark.parametrize("mix1", [All(), Peers(2), Pair()])
@pytest.mark.parametrize("mix2", [Nothing(), Pair(), Peers(2), All()])
def test_distance_stays_within_the_published_bound(mix1, mix2):
    rho1, rho2 = contraction_factor(mix1, NODES), contraction_factor(mix2, NODES)
    bound = 2 * ETA**2 * SIGMA**2 * STEPS * (1 + rho2 / (1 - rho1))
    measured = steady_distance(mix1, mix2)
    assert 0.2 * bound < measured <= bound


def test_distance_grows_without_mix1():
    bound = 2 * ETA**2 * SIGMA**2 * STEPS
    assert steady_distance(Nothing(), All()) <= bound
    assert steady_distance(Nothing(), Pair(), 90, 75) > 2 * steady_distance(Pair(), Pair(), 40)


STEEP = 5.0
"""A curvature for which one round covers 99.7 % of the distance to the optimum."""


@pytest.mark.soak
def test_heavy_ball_is_stable_where_nesterov_is_not():
    def measure(outer, mix2):
        return measure_distances(All(), mix2, 120, outer, STEEP, at_starts=True)

    inner_noise = ETA**2 * SIGMA**2 / (1 - (1 - ETA * STEEP) ** 2)
    nesterov = measure(Nesterov(0.7, 0.9, warmup=0.0), Nothing())
    assert np.mean(nesterov[100:]) > 10 * np.mean(nesterov[20:40])
    assert np.mean(measure(HeavyBall(1.0, 0.9, warmup=0.0), Nothing())[20:]) < 1.3 * inner_noise
    assert np.mean(measure(Nesterov(0.6, 0.9, warmup=0.0), Nothing())[100:]) < 10 * inner_noise
    assert max(measure(Nesterov(0.7, 0.9, warmup=0.0), All())) < 1e-12


class NodeProcesses:
    """Processes that share one directory."""

    def __init__(self, directory):
        self.directory, self.processes = directory, {}

    def start(self, name, steps):
        command = [str(SCRIPT), name, str(self.directory), str(steps)]
        environment = {**os.environ, "OMP_NUM_THREADS": "1"}
        self.processes[name] = ForkedPython(command, stdout=subprocess.PIPE, env=environment)

    def wait_for_round(self, round):
        deadline = time.monotonic() + PATIENCE
        while time.monotonic() < deadline:
            if list(self.directory.glob(f"live/gossip/*{round:04d}/mix1-*")):
                return
            time.sleep(0.05)
        raise AssertionError(f"no mean of round {round} after {PATIENCE} s")

    def result(self, name):
        output, _ = self.processes[name].communicate(timeout=PATIENCE)
        assert self.processes[name].returncode == 0, output
        return json.loads(output.strip().splitlines()[-1])


def test_killed_process_does_not_stop_the_others(tmp_path):
    nodes = NodeProcesses(tmp_path / "run")
    try:
        for name in ("a", "b", "victim"):
            nodes.start(name, 400)  # until the late node has joined, also on a slow machine
        nodes.wait_for_round(3)
        nodes.processes["victim"].send_signal(signal.SIGKILL)
        nodes.start("late", 100)
        results = {name: nodes.result(name) for name in ("a", "b", "late")}
    finally:
        for process in nodes.processes.values():
            process.kill()
            process.wait()
    assert results["a"]["rounds"] >= 10 and all(result["distance"] < 0.3 for result in results.values())
    assert "late" in results["a"]["partners"] + results["b"]["partners"]
