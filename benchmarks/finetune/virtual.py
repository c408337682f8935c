"""Many nodes in one process: real training and the library's engine, on virtual time."""

import random
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np

from benchmarks.finetune.jobs import Job, load_job
from benchmarks.finetune.link import ROUND_TRIP_SECONDS
from benchmarks.finetune.one_process import measure
from benchmarks.finetune.plain_loop import PlainLoop
from benchmarks.finetune.processes import compute_digest
from benchmarks.finetune.rows import Result, Trial
from benchmarks.finetune.tasks import TASKS
from benchmarks.finetune.trainers import Script
from gradientmail_core.adapters.torch import TorchModel
from gradientmail_core.adapters.torch_adam_momentum import set_stride
from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.mailbox.memory import MemoryMailbox
from gradientmail_core.protocol.job_records import Job as SharedSteps
from gradientmail_core.sim.computing import ComputingClock
from gradientmail_core.sim.node import SimulatedNode, ToyModel, TrainedStep, wait_until_done
from gradientmail_core.sim.store import NetworkConditions, SimulatedStore
from gradientmail_core.sim.virtual_time import VirtualLoop, run_virtually
from gradientmail_core.tensors.model import FlatArray
from gradientmail_core.tensors.schema import FragmentLayout


class TrainedModel(ToyModel):
    """A job's model in a simulated node. ``steps`` counts those that it has made."""

    def __init__(self, script: Script, job: Job) -> None:
        self._loop, self._adapter = PlainLoop(script, job), TorchModel(job.model)
        self._order = random.Random(script.seed).sample(range(len(job.samples)), script.steps * script.task.batch)
        self._batch, self._position, self._stride = script.task.batch, 0, 1
        self.schema, self.frozen_fingerprint, self.steps = self._adapter.schema, None, 0

    def read(self, layout: FragmentLayout, out: FlatArray) -> None:
        self._adapter.read(layout, out)

    def write(self, layout: FragmentLayout, values: FlatArray) -> None:
        self._adapter.write(layout, values)

    def reset_optimizer(self) -> None:
        self._loop.optimizer.state.clear()

    def follow_job(self, step: TrainedStep) -> None:
        """Note how far the job is, which decides the next step's learning rate, and how fast it moves."""
        self._position, self._stride = step.position, step.stride

    def train_step_of_job(self, step: int, noise: np.random.Generator) -> None:
        set_stride(self._stride)
        self._loop.step(self._order[step * self._batch : (step + 1) * self._batch], self._position - 1)
        set_stride(1)
        self.steps += 1


def train_virtually(trial: Trial, folder: Path | None, step_seconds: float, bits_per_second: float) -> Result:
    """Return the result of nodes whose steps take ``step_seconds``, each with a link of this bandwidth."""
    task = TASKS[trial.task]
    jobs = [load_job(task, trial.seed, folder) for _ in range(trial.nodes)]
    models = [TrainedModel(Script(task, trial.steps, trial.rate, trial.seed), job) for job in jobs]
    network = NetworkConditions(ROUND_TRIP_SECONDS, bits_per_second / 8, ordered=True)
    seconds = run_virtually(lambda loop: _simulate(loop, trial, models, step_seconds, network))
    return replace(
        measure(jobs[0]),
        seconds=round(seconds, 1),
        node_steps=tuple(model.steps for model in models),
        is_one_model=len(set(map(compute_digest, jobs))) == 1,
    )


async def _simulate(
    loop: VirtualLoop, trial: Trial, models: Sequence[TrainedModel], step_seconds: float, network: NetworkConditions
) -> float:
    store, started, nodes = MemoryMailbox("run"), loop.time(), []
    for number, model in enumerate(models):
        fragment_size = model.schema.elements / DiLoCo().for_model(model.schema).fragments
        clock, seed = ComputingClock(loop, fragment_size), 100 * trial.seed + 10 * number
        node = SimulatedNode(
            f"node-{number}", SimulatedStore(store, clock, seed, network), DiLoCo(), clock, seed, trial.steps,
            step_seconds=step_seconds, tokens=TASKS[trial.task].batch, min_nodes=trial.nodes, model=model,
            job=SharedSteps(trial.steps), on_job_step=model.follow_job, has_free_requests=True,
        )  # fmt: skip
        nodes.append(node.launch())
    await wait_until_done(nodes)
    return loop.time() - started
