"""Runs one trial, in a new process. Trials with several real nodes get an S3 server and a slow link for each."""

import contextlib
import json
import logging
import multiprocessing
import os
import platform
import subprocess
import tempfile
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Final

from benchmarks.finetune.jobs import Job, has_bf16
from benchmarks.finetune.link import throttle
from benchmarks.finetune.one_process import train_alone, train_and_average
from benchmarks.finetune.processes import run_nodes
from benchmarks.finetune.rows import BUCKET, PREFIX, Result, Rows, Trial, parse_result
from benchmarks.finetune.speed_up import compute_bits_per_second, find_step_seconds
from benchmarks.finetune.tasks import TASKS
from benchmarks.finetune.trainers import Script, prepare
from benchmarks.finetune.virtual import train_virtually
from benchmarks.stolen_time import read_ticks
from gradientmail_core.sim.processor_speed import measure_slowdown
from tests.core.mailbox import servers

ROOT: Final = Path(__file__).parents[2]
PRELOADED: Final = [__name__, "gradientmail_hf", "gradientmail_lightning", "peft", "trl.trainer.sft_trainer"]


@dataclass(frozen=True, slots=True)
class Setup:
    """The folder with the ``data`` (None for the hub), the ``peer``'s Python, and the folder for the ``logs``."""

    data: Path | None
    peer: Path | None
    logs: Path

    def find_log(self, trial: Trial) -> Path:
        return self.logs / ("-".join(map(str, asdict(trial).values())).replace(" ", "-") + ".log")


def run_trial(trial: Trial, rows: Rows, setup: Setup) -> Result:
    """Return the trial's result. ``rows`` are needed for the duration of a step, which sets the link."""
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(PRELOADED)
    commit, slowdown, ticks = _find_commit(), round(measure_slowdown(), 1), read_ticks()
    with contextlib.ExitStack() as stack:
        endpoints = []
        if trial.steps_per_bit and trial.timing != "virtual":
            server, rate = stack.enter_context(servers.seaweedfs()), compute_bits_per_second(trial, rows)
            endpoints = [stack.enter_context(throttle(server.endpoint_url, rate)) for _ in range(trial.nodes)]
        pool = stack.enter_context(ProcessPoolExecutor(1, context))
        result = pool.submit(_run_in_process, trial, rows, setup, endpoints).result()
    if trial.steps_per_bit:
        result = replace(result, step_seconds=find_step_seconds(trial.task, rows))
    stolen_share = round(read_ticks().find_stolen_share(ticks), 2)
    return replace(result, hardware=_describe_hardware(), commit=commit, slowdown=slowdown, stolen_share=stolen_share)


def _run_in_process(trial: Trial, rows: Rows, setup: Setup, endpoints: Sequence[str]) -> Result:
    with _isolate(setup.find_log(trial)) as folder:
        match trial:
            case Trial(method="alone" | "synchronous"):
                return train_alone(trial, setup.data)
            case Trial(method="average"):
                return train_and_average(trial, setup.data)
            case Trial(method="peer"):
                return _train_with_peer(trial, setup, endpoints, folder / "result.json")
            case Trial(timing="virtual"):
                step_seconds, rate = find_step_seconds(trial.task, rows), compute_bits_per_second(trial, rows)
                return train_virtually(trial, setup.data, step_seconds, rate)
            case _:
                return run_nodes(_prepare_node, trial, endpoints, setup.data)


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


def _prepare_node(trial: Trial, job: Job, number: int, endpoint: str) -> Callable[[], object]:
    options = {
        "mailbox": f"s3://{BUCKET}/{PREFIX}?endpoint_url={endpoint}",
        "split_work": True,
        "min_nodes": trial.nodes,
    }
    return prepare(Script(TASKS[trial.task], trial.steps, trial.rate, trial.seed, options=options), job)


def _train_with_peer(trial: Trial, setup: Setup, endpoints: Sequence[str], output: Path) -> Result:
    request = json.dumps([asdict(trial), endpoints, setup.data, output], default=str)
    subprocess.run([str(setup.peer), "-m", "benchmarks.finetune.peer", request], cwd=ROOT, check=True)
    return parse_result(json.loads(output.read_text(encoding="utf-8")))


def _find_commit() -> str:
    command = ["git", "rev-parse", "--short", "HEAD"]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False).stdout.strip()


def _describe_hardware() -> str:
    info = Path("/proc/cpuinfo")
    lines = info.read_text(encoding="utf-8").splitlines() if info.exists() else []
    names = (line.partition(":")[2].strip() for line in lines if line.startswith("model name"))
    return f"{next(names, platform.machine())}, {os.cpu_count()} cores, {'bf16' if has_bf16() else 'fp32'}"
