"""Runs one trial. A trial timed by the clock gets a new process, an S3 server, and a slow link for each node."""

import contextlib
import gc
import logging
import multiprocessing
import os
import platform
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import astuple, replace
from pathlib import Path
from typing import Final

from benchmarks.finetune.job import Job
from benchmarks.finetune.jobs import load_job
from benchmarks.finetune.link import R2, throttle
from benchmarks.finetune.plain_loop import train_synchronously
from benchmarks.finetune.processes import run_nodes
from benchmarks.finetune.rows import Result, Trial
from benchmarks.finetune.tasks import TASKS
from benchmarks.finetune.trainers import Script, prepare
from benchmarks.finetune.virtual import train_virtually
from tests.core.mailbox import servers

ROOT: Final = Path(__file__).parents[2]
PRELOADED: Final = [__name__, "gradientmail_hf", "gradientmail_lightning", "peft", "trl.trainer.sft_trainer"]


def run_trial(trial: Trial, folder: Path | None, logs: Path) -> Result:
    """Return the trial's result. The data is in ``folder``, or on the hub. Trainers write their output to ``logs``."""
    commit = _find_commit()
    started = time.process_time()
    gc.collect()  # the last trial's nodes
    gc.set_threshold(100_000)  # with the default, collections take a twentieth of the time
    if trial.timing == "clock":
        result = _run_by_clock(trial, folder, logs / ("-".join(map(str, astuple(trial))) + ".log"))
    elif trial.method in ("alone", "synchronous"):
        result = train_synchronously(trial, folder)
    else:
        result = train_virtually(trial, folder)
    cpu_seconds = round(time.process_time() - started, 1)
    return replace(result, hardware=_describe_hardware(), commit=commit, cpu_seconds=cpu_seconds)


def _run_by_clock(trial: Trial, folder: Path | None, log: Path) -> Result:
    context = multiprocessing.get_context("forkserver")
    task = TASKS[trial.task]
    context.set_forkserver_preload(PRELOADED)
    with contextlib.ExitStack() as stack:
        endpoints = [""]
        if trial.method != "alone":
            parameters = sum(parameter.numel() for parameter in load_job(task, trial.seed, folder).trained)
            server = stack.enter_context(servers.seaweedfs())
            rate = parameters / trial.steps_per_bit / task.step_seconds
            endpoints = [stack.enter_context(throttle(server.endpoint_url, rate, R2)) for _ in range(trial.nodes)]
        pool = stack.enter_context(ProcessPoolExecutor(1, context))
        return pool.submit(_run_in_process, trial, endpoints, folder, log).result()


def _run_in_process(trial: Trial, endpoints: Sequence[str], folder: Path | None, log: Path) -> Result:
    with _isolate(log):
        return run_nodes(_prepare_node, trial, endpoints, folder)


@contextlib.contextmanager
def _isolate(log: Path) -> Iterator[Path]:
    """Give this process a log, the S3 server's keys, one thread for merging, and a temporary folder."""
    with log.open("w") as file:
        os.dup2(file.fileno(), 1)
        os.dup2(file.fileno(), 2)
    logging.basicConfig(format="%(asctime)s %(process)d %(message)s")
    logging.getLogger("gradientmail").setLevel(logging.INFO)
    os.environ.update(servers.environment(), AWS_EC2_METADATA_DISABLED="true", GRADIENTMAIL_THREADS="1")
    with tempfile.TemporaryDirectory() as folder:
        tempfile.tempdir = folder
        yield Path(folder)


def _prepare_node(trial: Trial, job: Job, endpoint: str) -> Callable[[], object]:
    options = {"mailbox": f"s3://mailbox/run?endpoint_url={endpoint}", "min_nodes": trial.nodes}
    return prepare(Script(job.task, trial.steps, trial.rate, trial.seed, options if endpoint else None), job)


def _find_commit() -> str:
    command = ["git", "rev-parse", "--short", "HEAD"]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False).stdout.strip()


def _describe_hardware() -> str:
    info = Path("/proc/cpuinfo")
    lines = info.read_text(encoding="utf-8").splitlines() if info.exists() else []
    names = (line.partition(":")[2].strip() for line in lines if line.startswith("model name"))
    return f"{next(names, platform.machine())}, {os.cpu_count()} cores"
