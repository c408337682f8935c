"""Trainings that need one process: one machine, synchronous training, and one average at the end."""

import random
import time
from dataclasses import replace
from pathlib import Path

import torch

from benchmarks.finetune.jobs import Job, evaluate, load_job
from benchmarks.finetune.rows import Result, Trial
from benchmarks.finetune.tasks import TASKS
from benchmarks.finetune.trainers import Script, prepare


def train_alone(trial: Trial, folder: Path | None) -> Result:
    """Train without this library. Accumulating the batches of all nodes computes the same as synchronous training."""
    task = TASKS[trial.task]
    job = load_job(task, trial.seed, folder)
    train = prepare(Script(task, trial.steps // trial.nodes, trial.rate, trial.seed, trial.nodes), job)
    # On a busy machine, the processor's time is the best estimate of a step's duration.
    clock = time.monotonic if trial.timing == "clock" else time.process_time
    started = clock()
    train()
    seconds = clock() - started
    result = replace(measure(job), step_seconds=round(seconds / trial.steps, 4))
    return replace(result, seconds=round(seconds, 1)) if trial.timing == "clock" else result


def train_and_average(trial: Trial, folder: Path | None) -> Result:
    """Train each node alone on its share of the samples and steps, then average their models."""
    task = TASKS[trial.task]
    jobs = [load_job(task, trial.seed, folder) for _ in range(trial.nodes)]
    samples = random.Random(trial.seed).sample(jobs[0].samples, len(jobs[0].samples))
    for node, job in enumerate(jobs):
        script = Script(task, trial.steps // trial.nodes, trial.rate, trial.seed + node)
        prepare(script, replace(job, samples=samples[node :: trial.nodes]))()
    states = [job.model.state_dict() for job in jobs]
    floats = [name for name, value in states[0].items() if value.is_floating_point()]
    jobs[0].model.load_state_dict(
        {name: torch.stack([state[name] for state in states]).mean(0) for name in floats}, strict=False
    )
    return measure(jobs[0])


def measure(job: Job) -> Result:
    """Return the quality and size of the job's model."""
    return Result(*evaluate(job), parameters=sum(parameter.numel() for parameter in job.trained))
