"""Many nodes in one process: real training and the library's engine, on virtual time.

Steps, transfers and merges take as long as in the job on a GPU for which the task stands.
"""

import asyncio
import math
import random
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path
from statistics import fmean
from typing import Final

import numpy as np
import torch

from benchmarks.finetune.grid import BUDGETS, PRICED_JOBS, PRICED_SECONDS, PRICED_SHARE
from benchmarks.finetune.job import Job
from benchmarks.finetune.jobs import load_job, measure_distance
from benchmarks.finetune.link import R2
from benchmarks.finetune.losses import evaluate
from benchmarks.finetune.plain_loop import PlainLoop
from benchmarks.finetune.processes import compute_digest
from benchmarks.finetune.rows import Result, Trial
from benchmarks.finetune.signals import Signals
from benchmarks.finetune.tasks import TASKS
from benchmarks.finetune.trainers import Script
from gradientmail_core import DiLoCo, FactoredGossip, WeightedMean
from gradientmail_core.adapters.torch.model import TorchModel
from gradientmail_core.adapters.torch.optimizers import ModelOptimizers
from gradientmail_core.adapters.torch.step_scaling import ScaledOptimizers
from gradientmail_core.algorithms.job.rules import RULES, WITHOUT
from gradientmail_core.mailbox import prices
from gradientmail_core.mailbox.base import Body
from gradientmail_core.mailbox.memory import MemoryMailbox
from gradientmail_core.mailbox.retries_and_timeouts import RetryPolicy
from gradientmail_core.protocol.job_records import Job as SharedSteps
from gradientmail_core.protocol.upload_compression import PayloadUploader
from gradientmail_core.tensors.model import FlatArray
from gradientmail_core.tensors.schema import FragmentLayout
from tests.simulator.computing import ComputingClock
from tests.simulator.gossip_node import SimulatedGossipNode
from tests.simulator.node import SimulatedNode, ToyModel, TrainedStep, wait_until_done
from tests.simulator.store import NetworkConditions, SimulatedStore, Traffic
from tests.simulator.virtual_time import VirtualClock, VirtualLoop, run_virtually

SPEED_SPREAD: Final = 0.01  # machines of one type differ in speed by about this share
PUBLISHED_ROUNDS: Final = 10
"""The number of rounds for DiLoCo as published, and for gossip.

The papers' intervals of 100 to 500 steps are longer than a node's share of these jobs.
"""
JOINS_AT, LEAVES_AT, CRASHES_AT = 0.08, 0.14, 0.18
"""When a changing fleet changes, as shares of one machine's time for the job.

It begins with two nodes. Then the others join, one leaves, and one crashes.
"""
FASTER: Final = 3
"""In an unequal fleet, the last node starts after the others, and is this many times as fast."""


class TrainedModel(ToyModel):
    """The real model that one simulated node trains. ``steps`` counts the steps that this node has made."""

    def __init__(self, trial: Trial, job: Job, number: int, signals: Signals) -> None:
        self.job = job
        self.steps = 0
        self._number = number
        self._nodes = trial.nodes
        self.loop = PlainLoop(Script(job.task, trial.steps, trial.rate, trial.seed), job)
        self._adapter = TorchModel(job.model)
        self._step = TrainedStep(0, 0, 0)
        self._scaled = ScaledOptimizers(ModelOptimizers(job.model, lambda: self.loop.optimizers))
        self.schema = self._adapter.schema
        self.frozen_fingerprint = self._adapter.frozen_fingerprint
        self.signals = signals
        self.traffic = Traffic()
        self._views: dict[int, list[torch.Tensor]] = {}

    def read(self, layout: FragmentLayout, out: FlatArray) -> None:
        torch.cat(self._find_views(layout), out=torch.from_numpy(out))

    def write(self, layout: FragmentLayout, values: FlatArray) -> None:
        views = self._find_views(layout)
        torch._foreach_copy_(views, torch.tensor(values).split_with_sizes([view.numel() for view in views]))

    def _find_views(self, layout: FragmentLayout) -> list[torch.Tensor]:
        """Return flat views of the parameters in a fragment.

        They bypass the adapter, whose checks cost more than its copies with models this small.
        """
        if layout.fragment not in self._views:
            pieces = ((self._adapter.parameter(piece.name).data, piece.rows) for piece in layout.pieces)
            self._views[layout.fragment] = [
                (tensor[slice(*rows)] if rows else tensor).view(-1) for tensor, rows in pieces
            ]
        return self._views[layout.fragment]

    def reset_optimizer(self) -> None:
        for optimizer in self.loop.optimizers:
            optimizer.state.clear()

    def follow_job(self, step: TrainedStep) -> None:
        """Note how far the job is, which decides the next step's learning rate, and how that step is scaled."""
        self._step = step

    def train_step_of_job(self, step: int, noise: np.random.Generator) -> None:
        position = self._step.position - 1
        scaling = self._step.scaling
        signals = self.signals
        self._scaled.begin_step(scaling)
        loss = self.loop.step([step], position)
        self.rate = self._scaled.find_rate()
        self._scaled.end_step()
        self.steps += 1
        signals.add(step, training_loss=loss)
        signals.add(position, rate_factor=scaling.choose_rate_factor(), nodes=scaling.nodes)

    def train(self, noise: np.random.Generator) -> None:
        """Train this node's next step in a run that shares no job. Of n nodes, each takes every n-th batch."""
        step = self.steps * self._nodes + self._number
        self.loop.step([step], step)
        self.steps += 1


def train_virtually(trial: Trial, folder: Path | None, traffic: list[Traffic] | None = None) -> Result:
    """Return the result of the trial's nodes, each behind a link of its own to a store like Cloudflare R2.

    The list ``traffic`` gets each node's uploads and downloads. With gossip, they are zero.
    """
    task = TASKS[trial.task]
    signals = Signals(trial.steps)
    models = [TrainedModel(trial, load_job(task, trial.seed, folder), number, signals) for number in range(trial.nodes)]
    simulate = _simulate_gossip if trial.method == "gossip" else _simulate
    seconds = run_virtually(lambda loop: simulate(loop, trial, models))
    if traffic is not None:
        traffic.extend(model.traffic for model in models)
    stayed = models[2:] if trial.method == "changing" else models
    is_one_model = len({compute_digest(model.job) for model in stayed}) == 1
    stayed[0].loop.finish()
    return Result(
        *evaluate(stayed[0].job),
        seconds=round(seconds, 1),
        node_steps=tuple(model.steps for model in models),
        is_one_model=is_one_model,
        alarms=signals.alarms,
        moved=measure_distance(stayed[0].job, trial.seed, folder),
        warning=signals.warning,
        merges=round(len(signals.bits) / _choose_settings(trial).for_model(models[0].schema).fragments, 1),
        bits=round(fmean(signals.bits.values() or [0.0]), 1),
        signals=signals.average(),
    )


def _describe_real_job(trial: Trial) -> tuple[int, float, prices.Prices]:
    """Return the trained parameters, the seconds of a step and the prices of the job for which a trial stands."""
    if trial.like:
        fields = asdict(prices.S3)
        fields.update({name: PRICED_SHARE * price for name, price in fields.items() if isinstance(price, float)})
        return PRICED_JOBS[trial.like], PRICED_SHARE * PRICED_SECONDS / trial.steps, prices.Prices(**fields)
    return TASKS[trial.task].parameters, TASKS[trial.task].step_seconds, prices.R2


def _describe_link(trial: Trial, parameters: int) -> NetworkConditions:
    bits_per_second = parameters / trial.steps_per_bit / _describe_real_job(trial)[1]
    return NetworkConditions(R2.read, bits_per_second / 8, ordered=True, write_latency=R2.write)


def _choose_settings(trial: Trial) -> DiLoCo:
    """Return the DiLoCo settings that a model of the real job's size would get. zstd is off: it takes real time."""
    if trial.method == "diloco":
        # In fp32, as in the paper, its transfers would take twice as long.
        rounded = {"delta_codec": "BF16", "momentum_dtype": "auto", "residual_dtype": "auto", "merge": WeightedMean()}
        return DiLoCo.standard(sync_every=_choose_published_interval(trial), compression=None, **rounded)
    settings = DiLoCo(
        prefer="speed" if trial.method == "speed" else "quality", compression=None, max_cost=BUDGETS.get(trial.like)
    )
    return settings.for_size(_describe_real_job(trial)[0])


def _choose_published_interval(trial: Trial) -> int:
    return max(trial.steps // trial.nodes // PUBLISHED_ROUNDS, 1)


async def _simulate(loop: VirtualLoop, trial: Trial, models: Sequence[TrainedModel]) -> float:
    task = TASKS[trial.task]
    store = MemoryMailbox("run")
    settings = _choose_settings(trial)
    parameters, step_seconds, store_prices = _describe_real_job(trial)
    signals = models[0].signals
    scale = parameters / models[0].schema.elements
    link = _describe_link(trial, parameters)
    samples = len(models[0].job.samples)
    initial_nodes = {"changing": 2, "unequal": trial.nodes - 1}.get(trial.method, trial.nodes)
    job = None if trial.method == "diloco" else SharedSteps(trial.steps, math.ceil(samples / task.batch), samples)

    def count_bytes(key: str, body: Body) -> int:
        header = 8 + int.from_bytes(body[:8], "little")  # of a payload; the text of a record gives a huge number
        return header + round(scale * (len(body) - header)) if header < len(body) else len(body)

    def launch(number: int, speed: int = 1) -> SimulatedNode:
        clock = ComputingClock(loop, parameters / settings.fragments)
        seed = 100 * trial.seed + 10 * number
        connection = SimulatedStore(store, clock, seed, link, count_bytes)
        models[number].traffic = connection.traffic
        return SimulatedNode(
            f"node-{number}", connection, settings, clock, seed,
            trial.steps // trial.nodes, step_seconds / speed * random.Random(seed).uniform(1, 1 + SPEED_SPREAD),
            task.batch, prices=store_prices, scale=scale, min_nodes=initial_nodes, model=models[number], job=job,
            on_job_step=models[number].follow_job, policy=RetryPolicy(deadline=math.inf), records_events=False,
            uploader=PayloadUploader(simulated_size=count_bytes), expects_preemption=False,
            rest_seconds=step_seconds / 4, on_event=signals.note_event,
            on_commit=signals.note_commit, rules=WITHOUT[trial.without] if trial.without else RULES,
        ).launch()  # fmt: skip

    nodes = list(map(launch, range(initial_nodes)))
    if trial.method == "changing":
        alone_seconds = trial.steps * step_seconds
        await asyncio.sleep(JOINS_AT * alone_seconds)
        nodes += map(launch, range(initial_nodes, trial.nodes))
        await asyncio.sleep((LEAVES_AT - JOINS_AT) * alone_seconds)
        nodes[1].notice_preemption(30.0)
        await asyncio.sleep((CRASHES_AT - LEAVES_AT) * alone_seconds)
        await nodes.pop(0).kill()
    if trial.method == "unequal":
        await asyncio.sleep(JOINS_AT * trial.steps * step_seconds)
        nodes.append(launch(initial_nodes, FASTER))
    await wait_until_done(nodes)
    return loop.time() * task.step_seconds / step_seconds  # as one machine's row counts it


async def _simulate_gossip(loop: VirtualLoop, trial: Trial, models: Sequence[TrainedModel]) -> float:
    store = MemoryMailbox("run")
    link = _describe_link(trial, models[0].schema.elements)
    settings = FactoredGossip(sync_every=_choose_published_interval(trial))
    clock = VirtualClock(loop)
    nodes = [
        SimulatedGossipNode(
            f"node-{number}", SimulatedStore(store, clock, number, link), settings, clock,
            100 * trial.seed + 10 * number, trial.steps // trial.nodes, TASKS[trial.task].step_seconds,
            min_nodes=trial.nodes, model=model,
        )
        for number, model in enumerate(models)
    ]  # fmt: skip
    await asyncio.gather(*(node.run() for node in nodes))
    return loop.time()
