"""Runs the nodes of a trial as processes that start at the same moment, and times them by the clock."""

import hashlib
import multiprocessing
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from multiprocessing.connection import Connection, wait
from pathlib import Path
from typing import Any, TypeAlias

from torch.optim.optimizer import register_optimizer_step_post_hook

from benchmarks.finetune.job import Job
from benchmarks.finetune.jobs import load_job
from benchmarks.finetune.losses import evaluate
from benchmarks.finetune.rows import Result, Trial
from benchmarks.finetune.tasks import TASKS

PrepareNode: TypeAlias = Callable[[Trial, Job, str], Callable[[], object]]
"""Takes the trial, the job and a node's address of the S3 server. Returns a function that joins, trains and leaves."""


class NodeFailed(Exception):
    """A node's process ended too early."""


def run_nodes(prepare_node: PrepareNode, trial: Trial, endpoints: Sequence[str], folder: Path | None) -> Result:
    """Return the time until the last node has left, and the quality of the first node's model.

    Nodes are forks, so the calling process must not have started any threads.
    """
    context = multiprocessing.get_context("fork")
    pipes = []
    processes = []
    try:
        for number, endpoint in enumerate(endpoints):
            here, there = context.Pipe()
            arguments = prepare_node, trial, number, endpoint, folder, there
            processes.append(context.Process(target=_run_node, args=arguments))
            processes[-1].start()
            there.close()
            pipes.append(here)
        _receive_all(pipes)
        started = time.monotonic()
        for pipe in pipes:
            pipe.send("train")
        steps = _receive_all(pipes)
        seconds = time.monotonic() - started
        for pipe in pipes:
            pipe.send("measure")
        results, digests = zip(*_receive_all(pipes), strict=True)
    finally:
        for process in processes:
            process.kill()
            process.join()
    first: Result = results[0]
    return replace(first, seconds=round(seconds, 1), node_steps=tuple(steps), is_one_model=len(set(digests)) == 1)


def compute_digest(job: Job) -> bytes:
    """Return a hash of the trained parameters."""
    return hashlib.sha256(b"".join(parameter.detach().float().numpy().tobytes() for parameter in job.trained)).digest()


class _Padding:
    """Sleeps in each optimizer step until the task's time has passed since the forward pass began, as for a GPU."""

    def __init__(self, job: Job) -> None:
        self._seconds = job.task.step_seconds
        self._ends_at = 0.0
        self.steps = 0
        job.model.register_forward_pre_hook(self._begin)
        register_optimizer_step_post_hook(self._end)

    def _begin(self, *_: object) -> None:
        self._ends_at = self._ends_at or time.monotonic() + self._seconds

    def _end(self, *_: object) -> None:
        assert self._ends_at, "the trainer has called the model"
        time.sleep(max(self._ends_at - time.monotonic(), 0.0))
        self._ends_at = 0.0
        self.steps += 1


def _run_node(
    prepare_node: PrepareNode, trial: Trial, number: int, endpoint: str, folder: Path | None, pipe: Connection
) -> None:
    job = load_job(TASKS[trial.task], trial.seed, folder)
    train = prepare_node(trial, job, endpoint)
    padding = _Padding(job)
    pipe.send("ready")
    pipe.recv()
    train()
    pipe.send(padding.steps)
    pipe.recv()
    pipe.send((Result(*evaluate(job)) if number == 0 else None, compute_digest(job)))


def _receive_all(pipes: Sequence[Connection]) -> list[Any]:
    """Return the next message of each node. Notices at once if any of them has ended."""
    messages: dict[object, Any] = {}
    while len(messages) < len(pipes):
        for ready in wait([pipe for pipe in pipes if pipe not in messages]):
            assert isinstance(ready, Connection)
            try:
                messages[ready] = ready.recv()
            except EOFError:
                raise NodeFailed(f"Node {pipes.index(ready)} has failed.") from None
    return [messages[pipe] for pipe in pipes]
