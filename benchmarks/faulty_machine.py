"""Measures whether a faulty machine harms a shared job, and whether healthy ones raise an alarm.

    python -m benchmarks.faulty_machine faulty --nodes 2 4 8
    python -m benchmarks.faulty_machine healthy

Real optimizers train a small regression through the library's engine, on virtual time.
"""

import argparse
import asyncio
import math
import random
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from statistics import fmean
from typing import Final

import numpy as np
import torch

from gradientmail_core import DiLoCo
from gradientmail_core.adapters.torch.model import TorchModel
from gradientmail_core.adapters.torch.optimizers import ModelOptimizers
from gradientmail_core.adapters.torch.step_scaling import ScaledOptimizers
from gradientmail_core.errors import SessionFailed
from gradientmail_core.events import NodeFaulty, SnapshotRefused, UpdateUnchecked
from gradientmail_core.mailbox.memory import MemoryMailbox
from gradientmail_core.protocol.job_records import Job
from gradientmail_core.tensors.error_feedback import RESET_REASONS
from gradientmail_core.tensors.model import FlatArray
from gradientmail_core.tensors.schema import FragmentLayout
from tests.simulator.node import SimulatedNode, ToyModel, TrainedStep
from tests.simulator.store import NetworkConditions, SimulatedStore
from tests.simulator.virtual_time import VirtualClock, VirtualLoop, run_virtually

RATE = 1e-2
TOKENS = 2000
CONTROLS = 5
SCHEDULES: Final[Mapping[str, Callable[[float], float]]] = {
    "linear": lambda done: 1 - done,
    "constant": lambda done: 1.0,
    "warm-up": lambda done: min(done / 0.2, (1 - done) / 0.8),
    "restarts": lambda done: (1 + math.cos(math.pi * (4 * done % 1))) / 2,
}


@dataclass(frozen=True, slots=True)
class Trial:
    """The settings of a simulated job, in which one node may be faulty.

    Node 0 creates the run and aggregates first. ``begins``, ``joins`` and ``leave`` are shares of the job's steps.

    Attributes:
        noise: The size of the noise that the faulty node adds to its weights in each step, in learning rates.
        faulty: The number of the faulty node.
        begins: When the fault begins.
        joins: When the last node joins.
        leave: When all nodes but the first one leave.
        hardness: The factor by which the labels of one batch in 50 are too large.
        easy_share: The share of the batches after the first quarter that has next to no gradient, as in a classifier
            that fits.
    """

    nodes: int
    seed: int = 0
    steps: int = 400
    noise: float = 0.0
    faulty: int = 0
    begins: float = 0.0
    joins: float = 0.0
    leave: float = math.inf
    hardness: float = 1.0
    easy_share: float = 0.0
    schedule: str = "linear"
    optimizer: str = "AdamW"
    has_embedding: bool = False
    fragments: int = 1
    latency: float = 0.2


@dataclass(frozen=True, slots=True)
class Outcome:
    """The final loss, how many updates were refused, and which nodes were named in an alarm or left with an error."""

    loss: float
    refusals: int
    named: frozenset[str]
    failed: frozenset[str]
    seconds: float


HEALTHY: Final = {
    "plain": Trial(0),
    "hard batches": Trial(0, hardness=30),
    "warm-up": Trial(0, schedule="warm-up", fragments=2),
    "restarts": Trial(0, schedule="restarts"),
    "late joiner": Trial(0, joins=0.6, schedule="constant"),
    "slow link, resting nodes": Trial(0, latency=2.0),
    "sparse embedding": Trial(0, has_embedding=True, joins=0.5, fragments=2),
    "one stays": Trial(0, leave=0.4, schedule="restarts", hardness=30),
    "SGD": Trial(0, optimizer="SGD", schedule="restarts", hardness=5),
    "SGD, mostly easy batches": Trial(0, optimizer="SGD", easy_share=0.85),
    "mostly easy batches": Trial(0, easy_share=0.85, joins=0.5),
    "RMSprop": Trial(0, optimizer="RMSprop", joins=0.6),
}


def build_network(trial: Trial, seed: int) -> torch.nn.Module:
    torch.manual_seed(seed)
    first = torch.nn.Embedding(TOKENS, 32) if trial.has_embedding else torch.nn.Linear(16, 32)
    return torch.nn.Sequential(first, torch.nn.Tanh(), torch.nn.Linear(32, 4))


class Student(ToyModel):
    """The model of one node, which learns the outputs of a teacher."""

    def __init__(self, trial: Trial, noise: float) -> None:
        self._trial = trial
        self._noise = noise
        self.step = TrainedStep(0, 0, 0)
        self._teacher = build_network(trial, 1).requires_grad_(False)
        self._network = build_network(trial, 0)
        self._optimizer = getattr(torch.optim, trial.optimizer)(self._network.parameters(), RATE)
        self._adapter = TorchModel(self._network)
        self._scaled = ScaledOptimizers(ModelOptimizers(self._network, lambda: [self._optimizer]))
        self.schema = self._adapter.schema
        self.frozen_fingerprint = None

    def read(self, layout: FragmentLayout, out: FlatArray) -> None:
        self._adapter.read(layout, out)

    def write(self, layout: FragmentLayout, values: FlatArray) -> None:
        self._adapter.write(layout, values)

    def reset_optimizer(self) -> None:
        self._optimizer.state.clear()

    def follow_job(self, step: TrainedStep) -> None:
        self.step = step

    def compute_loss(self, count: int, seed: int, hardness: float = 1.0) -> torch.Tensor:
        rng = np.random.default_rng(seed)
        has_tokens = self._trial.has_embedding
        inputs = rng.zipf(1.3, count) % TOKENS if has_tokens else 2 * rng.standard_normal((count, 16), np.float32)
        batch = torch.from_numpy(inputs)
        return torch.nn.functional.mse_loss(self._network(batch), hardness * self._teacher(batch))

    def train_step_of_job(self, step: int, noise: np.random.Generator) -> None:
        trial = self._trial
        done = (self.step.position - 1) / self._trial.steps
        hardness = trial.hardness if step % 50 == 49 else 1.0
        loss_factor = 1e-4 if 4 * step > trial.steps and random.Random(step).random() < trial.easy_share else 1.0
        torch.autograd.backward(loss_factor * self.compute_loss(32, 1 + step + trial.seed * 10**6, hardness))
        self._optimizer.param_groups[0]["lr"] = RATE * SCHEDULES[trial.schedule](done)
        self._scaled.begin_step(self.step.scaling)
        self._optimizer.step()
        self.rate = self._scaled.find_rate()
        self._scaled.end_step()
        self._optimizer.zero_grad()
        for weight in self._network.parameters() if self._noise and done >= trial.begins else ():
            weight.data += self._noise * RATE * torch.from_numpy(noise.standard_normal(weight.shape, np.float32))


def run_trial(trial: Trial) -> Outcome:
    return run_virtually(lambda loop: _simulate(loop, trial))


async def _simulate(loop: VirtualLoop, trial: Trial) -> Outcome:
    store = MemoryMailbox("run")
    clock = VirtualClock(loop)
    link = NetworkConditions(trial.latency)
    models = [Student(trial, trial.noise * (number == trial.faulty)) for number in range(trial.nodes)]
    initial_nodes = trial.nodes - bool(trial.joins)

    def launch(number: int) -> SimulatedNode:
        seed = 100 * trial.seed + 10 * number
        return SimulatedNode(
            str(number), SimulatedStore(store, clock, seed, link), DiLoCo(fragments=trial.fragments, compression=None),
            clock, seed, 0, random.Random(seed).uniform(1, 1.1), min_nodes=initial_nodes, model=models[number],
            job=Job(trial.steps), on_job_step=models[number].follow_job, expects_preemption=False, rest_seconds=0.5,
        ).launch()  # fmt: skip

    async def reach(share: float) -> None:
        while max(model.step.position for model in models) < share * trial.steps:
            await clock.sleep(1.0)

    nodes = [launch(0)]
    await clock.sleep(20 * trial.latency)
    nodes += map(launch, range(1, initial_nodes))
    await reach(trial.joins)
    nodes += map(launch, range(initial_nodes, trial.nodes))
    if trial.leave < 1:
        await reach(trial.leave)
        for node in nodes[1:]:
            node.notice_preemption(30.0)
    if (await asyncio.wait([node.task for node in nodes if node.task], timeout=10 * trial.steps))[1]:
        raise TimeoutError(f"{trial} did not end")
    for node in nodes:
        if node.failure is not None and not isinstance(node.failure, SessionFailed):
            raise node.failure
    events = [event for node in nodes for _, event in node.events]
    finished = [model for model, node in zip(models, nodes, strict=True) if node.has_left and node.ends_at is None]
    return Outcome(
        max((model.compute_loss(4096, 0).item() for model in finished), default=math.nan),
        sum(isinstance(event, SnapshotRefused) and event.reason in RESET_REASONS for event in events),
        frozenset(event.node for event in events if isinstance(event, NodeFaulty | UpdateUnchecked)),
        frozenset(node.name for node in nodes if node.failure),
        loop.time(),
    )


def find_highest_good_loss(nodes: int) -> float:
    """Return the highest final loss that still counts as good for a job on ``nodes`` machines.

    It is the mean loss of healthy jobs plus the margin of the fine-tune benchmark. Healthy jobs run with and without
    the machine that would be faulty, and the higher limit counts.
    """
    fleets = [[run_trial(Trial(count, seed)).loss for seed in range(CONTROLS)] for count in (nodes - 1, nodes)]
    shorter = run_trial(Trial(1, steps=360)).loss - run_trial(Trial(1)).loss
    return max(fmean(losses) + max(max(losses) - min(losses), shorter) for losses in fleets)


def measure_faulty(nodes: int, runs: int) -> bool:
    limit = find_highest_good_loss(nodes)
    good = 0
    for seed in range(runs):
        noise = (10, 10, 30, 1000)[seed % 4]
        begins = (0, 0.1, 0.5, 0.8, 0.95)[seed % 5]
        trial = Trial(nodes, seed, noise=noise, faulty=seed // 2 % nodes, begins=begins, fragments=1 + (seed % 3 == 2))
        outcome = run_trial(trial)
        good += outcome.loss <= limit and outcome.named | outcome.failed <= {str(trial.faulty)}
        print(f"node {trial.faulty} of {nodes}, noise {noise} from {begins:.0%}: {_describe(outcome)}")
    print(f"{nodes} nodes: {good} of {runs} runs are as good as without the fault (a loss of at most {limit:.5f})")
    return good == runs


def measure_healthy(nodes: int, runs: int) -> bool:
    alarms = 0
    for name, trial in HEALTHY.items():
        for seed in range(runs):
            outcome = run_trial(replace(trial, nodes=nodes, seed=seed))
            alarms += bool(outcome.named | outcome.failed)
            print(f"{nodes} nodes, {name}: {_describe(outcome)}")
    print(f"{nodes} nodes: {alarms} of {runs * len(HEALTHY)} healthy runs raised an alarm")
    return not alarms


def _describe(outcome: Outcome) -> str:
    return (
        f"loss {outcome.loss:.5f} after {outcome.seconds:.0f} s, {outcome.refusals} refused, "
        f"named {sorted(outcome.named)}, left {sorted(outcome.failed)}"
    )


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("machines", choices=("faulty", "healthy"))
    parser.add_argument("--nodes", type=int, nargs="+", default=(2, 4, 8))
    parser.add_argument("--runs", type=int, help="for each fleet: 20 with a fault, and 1 of each healthy kind")
    options = parser.parse_args()
    measure, runs = (measure_faulty, 20) if options.machines == "faulty" else (measure_healthy, 1)
    return sum(not measure(nodes, options.runs or runs) for nodes in options.nodes)


if __name__ == "__main__":
    raise SystemExit(main())
