"""Trains with gradientmail 0.0.2, another project of that name. Runs in that package's environment.

It has no trainer plugins and doesn't split a job, so each node gets its share of the samples and steps by hand.
"""

import json
import random
import sys
from collections.abc import Callable
from dataclasses import asdict
from pathlib import Path

import torch
from gradientmail import DiLoCo, S3Mailbox, Session
from gradientmail.algorithms import Carry

from benchmarks.finetune.jobs import Job
from benchmarks.finetune.plain_loop import PlainLoop
from benchmarks.finetune.processes import run_nodes
from benchmarks.finetune.rows import BUCKET, PREFIX, Trial
from benchmarks.finetune.tasks import TASKS
from benchmarks.finetune.trainers import Script


def prepare_node(trial: Trial, job: Job, number: int, endpoint: str) -> Callable[[], object]:
    """Return the function that trains one node's share."""
    task, steps = TASKS[trial.task], trial.steps // trial.nodes
    loop = PlainLoop(Script(task, steps, trial.rate, trial.seed), job)
    share = random.Random(trial.seed).sample(range(len(job.samples)), trial.steps * task.batch)[number :: trial.nodes]
    # The interval has no default, and the 100 steps of its README would mean one or two merges. The other options are
    # those that it offers for slow links and for losing no step.
    algorithm = DiLoCo(
        sync_every=20,
        fragments=4,
        quorum_size=trial.nodes,
        alignment=Carry(),
        delta_dtype="F4",
        commit_dtype="F8_E4M3",
        flush_on_close=True,
    )
    mailbox = S3Mailbox(bucket=BUCKET, prefix=PREFIX, endpoint_url=endpoint)
    # It merges all parameters of a module, also frozen ones.
    session = Session(torch.nn.ParameterList(job.trained), algorithm=algorithm, mailbox=mailbox)

    def step(done: int) -> int:
        loop.step(share[done * task.batch : (done + 1) * task.batch], done)
        return task.batch

    return lambda: session.run(step, range(steps))


def main(request: str) -> None:
    """Run the trial that ``request`` describes in JSON, and write its result to the file that it names."""
    trial, endpoints, folder, output = json.loads(request)
    result = run_nodes(prepare_node, Trial(**trial), endpoints, Path(folder) if folder else None)
    Path(output).write_text(json.dumps(asdict(result)), encoding="utf-8")


if __name__ == "__main__":
    main(sys.argv[1])
