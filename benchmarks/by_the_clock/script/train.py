"""The training script of every method. It reads its settings from the project, and its speed from the home folder."""

import contextlib
import os
import time
from collections.abc import Iterable
from pathlib import Path

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from benchmarks.by_the_clock.script.job import Job
from benchmarks.by_the_clock.script.methods import METHODS
from benchmarks.by_the_clock.script.settings import BATCH, RESULT, SPEED, TIMELINE, Settings, list_micro_batches


def accumulate(module: torch.nn.Module, step: int, micro_batches: list[range], factor: float = 1.0) -> None:
    """Compute the gradient of a step's micro-batches, times ``factor``. DDP sends only after the last one."""
    for samples in micro_batches:
        with contextlib.ExitStack() as stack:
            if isinstance(module, DistributedDataParallel) and samples != micro_batches[-1]:
                stack.enter_context(module.no_sync())
            (factor * module(step, samples)).backward()


def mark_time() -> None:
    """Note the first step's start, or a step's end. It is written at once, because a host's script may be stopped."""
    with (Path.home() / TIMELINE).open("a") as timeline:
        print(time.time(), file=timeline)


def train_whole_steps(job: Job, settings: Settings) -> None:
    """Train alone, or with GradientMail's defaults."""
    steps: Iterable[int] = range(settings.steps)
    if settings.method == "ours":
        from gradientmail_core import Session

        steps = Session(job.model, split_work=True, min_nodes=settings.min_nodes).attach(job.optimizer).split(steps)
    for step in steps:
        if not (Path.home() / TIMELINE).exists():
            mark_time()
        accumulate(job, step, list_micro_batches([1.0], 0))
        job.update()
        mark_time()


def train_divided_steps(job: Job, settings: Settings, machine: int) -> None:
    """Train a part of each step with a peer, so that batch, steps and learning rate stay those of one machine."""
    from benchmarks.by_the_clock.script.pytorch_peers import make_averager, wrap_in_ddp

    method = METHODS[settings.method]
    micro_batches = list_micro_batches(settings.speeds, machine)
    module: torch.nn.Module = job
    factor = BATCH / sum(map(len, micro_batches))  # gives the mean of this machine's samples
    average = None
    with contextlib.ExitStack() as stack:
        if method.kind == "diloco":
            from benchmarks.by_the_clock.script.torchft_peer import run_diloco

            stack.enter_context(run_diloco(job, settings, machine))
        else:
            dist.init_process_group("gloo")
            if method.kind == "local":
                average = make_averager(job, settings)
            else:
                module = wrap_in_ddp(job, settings)
                factor = len(settings.speeds)  # DDP divides by this, and unequal parts keep their weights
        mark_time()
        for step in range(settings.steps):
            accumulate(module, step, micro_batches, factor)
            job.update()
            if average and (step + 1) % method.period == 0:
                average()
            mark_time()


def load_job(settings: Settings, speed: float) -> Job:
    if settings.is_real:
        from benchmarks.by_the_clock.script.real_job import RealJob

        return RealJob(settings, speed)
    from benchmarks.by_the_clock.script.sleeping_job import SleepingJob

    return SleepingJob(settings, speed)


def main() -> None:
    settings = Settings.read(Path())
    job = load_job(settings, float((Path.home() / SPEED).read_text()))
    machine = 0  # under GradientMail, an unchanged script saves on every machine
    is_peer = METHODS[settings.method].is_peer
    if is_peer:
        machine = int(os.environ["MACHINE"])
        train_divided_steps(job, settings, machine)
    else:
        train_whole_steps(job, settings)
    if machine == 0:
        torch.save({name: parameter.detach() for name, parameter in job.trained.items()}, RESULT)
    if is_peer:
        os._exit(0)  # destroying gloo's group can hang: it holds the GIL, and waits for a thread that needs it


if __name__ == "__main__":
    main()
