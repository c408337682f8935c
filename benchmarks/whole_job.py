"""Takes a job of a real size to its end, replaces a machine on the way, and holds ``gradientmail plan`` against it.

    python -m benchmarks.whole_job [--width 960] [--steps 36] [--step-seconds 75] [--mbit 200]

Two processes share a bf16 model with the shapes of SmolLM2-360M, each with its own link to an S3 server. A step adds
noise, and sleeps for the rest of its time, as if a GPU worked. After two thirds of its steps, one process is killed,
and a new one joins two steps later. In the end, ``gc`` runs, and the store must still give the nodes' last model.

This needs Linux, SeaweedFS, 14 GiB of memory and 30 GB of disk. A smaller ``--width`` makes a quick trial.
"""

import argparse
import asyncio
import contextlib
import ctypes
import json
import multiprocessing
import os
import resource
import shutil
import tempfile
import threading
import time
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from multiprocessing.process import BaseProcess
from pathlib import Path
from statistics import fmean
from typing import Any
from unittest.mock import patch

import torch

from benchmarks.big_model import GIB, MIN_DISK_BYTES, run_server
from benchmarks.finetune.link import ROUND_TRIP_SECONDS, throttle
from benchmarks.memory import read_memory
from gradientmail_core import Session, load_latest
from gradientmail_core.adapters.torch.model import TorchModel
from gradientmail_core.mailbox import MeteredMailbox, open_mailbox
from gradientmail_core.tools.cli.main import run_command
from tests.core.mailbox import servers

LAYERS = 32
UPDATE_SIZE = 3e-4
"""The size of the noise that a step adds: a few times the rounding of a weight in bf16."""
DOWN_STEPS = 2
POLL_SECONDS = 0.5
MS_SYNC = 4
MADV_PAGEOUT = 21
NODE_SHARE = 0.42
"""Each node's share of ``--most-gib``.

The rest is for the server, and for what a node allocates while its files are being written.
"""


def make_model(width: int) -> torch.nn.Module:
    """Return the same weights in every process, as if they were pretrained."""
    torch.manual_seed(0)
    inner = width * 8 // 3
    layer = [(width, width), (width // 3, width), (inner, width), (width,)] * 2 + [(width, inner)]
    model = torch.nn.Module()
    model.embedding = torch.nn.Embedding(width * 256 // 5, width, dtype=torch.bfloat16)
    model.layers = torch.nn.ParameterList(torch.empty(shape, dtype=torch.bfloat16) for shape in layer * LAYERS)
    for parameter in model.parameters():
        parameter.data.copy_(torch.empty(parameter.shape).normal_(std=0.02))
    return model


def list_temporary_files(pid: int) -> list[range]:
    """Return the addresses at which a process has mapped nameless files."""
    try:
        lines = Path(f"/proc/{pid}/maps").read_text().splitlines()
    except OSError:
        return []
    spans = (line.split()[0] for line in lines if " rw-s " in line and line.endswith("(deleted)"))
    return [range(*(int(address, 16) for address in span.split("-"))) for span in spans]


def measure_memory(pid: int) -> int:
    """Return the bytes of a process's own memory and of its temporary files, also if these are on the disk."""
    return read_memory(pid)[0] + sum(map(len, list_temporary_files(pid)))


def keep_memory_below(size: float) -> None:
    """Page this process's temporary files out to the disk whenever it uses more than ``size`` bytes. Never returns.

    A machine with that amount of memory would do the same.
    """
    libc = ctypes.CDLL(None)
    while True:
        time.sleep(POLL_SECONDS)
        for span in list_temporary_files(os.getpid()):
            if sum(read_memory(os.getpid())) <= size:
                break
            pages = ctypes.c_void_p(span.start), ctypes.c_size_t(len(span))
            libc.msync(*pages, MS_SYNC)
            libc.madvise(*pages, MADV_PAGEOUT)


def train(options: argparse.Namespace, url: str, log: Path, min_nodes: int) -> None:
    """Train one node once its file ``*.go`` exists. Log its state at the start, before each step, and at the end."""
    os.setsid()  # Linux shares a busy processor among sessions, and this process stands for a machine
    torch.set_num_threads(1)
    model = make_model(options.width)
    torch.manual_seed(ord(log.name))
    noise = torch.randn(2**22).bfloat16()
    meter = MeteredMailbox(open_mailbox(url))

    def write(**more: object) -> None:
        with log.open("a") as file:
            print(json.dumps({"at": time.time(), "cpu": time.process_time(), **asdict(meter.usage), **more}), file=file)

    threading.Thread(target=keep_memory_below, args=(NODE_SHARE * options.most_gib * GIB,), daemon=True).start()
    write(memory=measure_memory(os.getpid()))
    while not log.with_suffix(".go").exists():
        time.sleep(POLL_SECONDS / 10)
    with patch("gradientmail_core.session.participant.is_on_cpu", return_value=False):
        session = Session(model, mailbox=meter, node=log.name, split_work=True, min_nodes=min_nodes)
    with session:
        for _ in session.split(range(options.steps), epochs=1):
            write()
            ends_at = time.monotonic() + options.step_seconds
            for parameter in model.parameters():
                for part in torch.split(parameter.data.view(-1), len(noise) // 2):
                    part.add_(noise[int(torch.randint(len(noise) // 2, ())) :][: len(part)], alpha=UPDATE_SIZE)
            time.sleep(max(ends_at - time.monotonic(), 0.0))
            session.step()
    write(at=time.time(), merges=min(session.versions), fingerprint=TorchModel(model).fingerprint)


@dataclass(frozen=True)
class Machine:
    """A node's process, with samples of its memory."""

    process: BaseProcess
    log: Path
    samples: list[int]

    def read_log(self) -> list[dict[str, Any]]:
        return [json.loads(line) for line in self.log.read_text().split("\n")[:-1]]

    def join_run(self) -> None:
        self.log.with_suffix(".go").touch()

    @property
    def added_bytes(self) -> int:
        return max(self.samples) - int(self.read_log()[0]["memory"])


@contextlib.contextmanager
def start_machine(options: argparse.Namespace, endpoint: str, log: Path, min_nodes: int) -> Iterator[Machine]:
    """Run a process behind a link of its own."""
    log.touch()
    with throttle(endpoint, options.mbit * 1e6) as link:
        arguments = options, make_url(link), log, min_nodes
        process = multiprocessing.get_context("spawn").Process(target=train, args=arguments)
        process.start()
        try:
            yield Machine(process, log, [])
        finally:
            process.kill()
            process.join()


def make_url(endpoint: str) -> str:
    return f"s3://{servers.BUCKET}/whole?endpoint_url={endpoint}"


def run_job(options: argparse.Namespace, endpoint: str, folder: Path) -> dict[str, Any]:
    """Run the job, replace one machine on the way, and return the measurements.

    Traffic is the mean of two machines. The lost process and its replacement count as one of them.
    """
    loads = []
    resident = []

    def watch(*machines: Machine) -> None:
        time.sleep(POLL_SECONDS)
        loads.append(os.getloadavg()[0])
        for machine in machines:
            machine.samples.append(measure_memory(machine.process.pid or 0))
        if any(machine.process.exitcode for machine in machines):
            raise SystemExit("A node failed.")
        resident.append(sum(sum(read_memory(machine.process.pid or 0)) for machine in machines))
        if resident[-1] > options.most_gib * GIB:
            raise SystemExit("The nodes need more memory than --most-gib.")
        if shutil.disk_usage(folder).free < MIN_DISK_BYTES:
            raise SystemExit("The disk is nearly full.")

    with start_machine(options, endpoint, folder / "a", 2) as staying:
        with start_machine(options, endpoint, folder / "b", 2) as lost:
            while not (staying.read_log() and lost.read_log()):
                watch(staying, lost)
            started_at = time.time()
            staying.join_run()
            lost.join_run()
            while len(lost.read_log()) <= 1 + options.steps // 3 and lost.process.is_alive():
                watch(staying, lost)
        lost_at = time.time()
        with start_machine(options, endpoint, folder / "c", 1) as new:
            while time.time() < lost_at + DOWN_STEPS * options.step_seconds or not new.read_log():
                watch(staying, new)
            replaced_at = time.time()
            new.join_run()
            while staying.process.is_alive() or new.process.is_alive():
                watch(staying, new)
    machines = staying, lost, new
    ends = [machine.read_log()[-1] for machine in machines]
    return {
        "seconds": max(end["at"] for end in ends) - started_at,
        "upload_bytes_per_node": sum(end["bytes_up"] for end in ends) / 2,
        "download_bytes_per_node": sum(end["bytes_down"] for end in ends) / 2,
        "host_memory_bytes_per_node": max(machine.added_bytes for machine in machines),
        "download_bytes_per_replacement": new.read_log()[1]["bytes_down"],
        "merges": ends[0]["merges"],
        "added_bytes": [machine.added_bytes for machine in machines],
        "down_seconds": replaced_at - lost_at,
        "rejoining_seconds": new.read_log()[1]["at"] - replaced_at,
        "steps_of_replacement": len(new.read_log()) - 2,
        "most_resident_bytes": max(resident),
        "mean_load": fmean(loads),
        "cpu_seconds_of_nodes": sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]),
        "fingerprints": [ends[0]["fingerprint"], ends[2]["fingerprint"]],
    }


def ask(command: str, folder: Path) -> Any:
    """Return the JSON of a ``gradientmail`` command."""
    run_command([*command.split(), "--json", str(folder / "answer.json")])
    return json.loads((folder / "answer.json").read_text())


def compare_with_plan(options: argparse.Namespace, parameters: int, job: dict[str, Any], folder: Path) -> None:
    """Print the job's figures beside those that ``gradientmail plan`` predicts.

    The plan's mean time between failures is the whole job's time on one machine: the machines together train that long,
    and one of them fails.
    """
    plan = ask(
        f"plan --parameters {parameters} --dtype BF16 --steps {options.steps} --step-seconds {options.step_seconds} "
        f"--bandwidth {options.mbit}Mbit --latency {ROUND_TRIP_SECONDS}s --store own "
        f"--mtbf {options.steps * options.step_seconds}s --down {job['down_seconds']:.0f}s",
        folder,
    )
    print("| figure | job | plan | error |\n| --- | ---: | ---: | ---: |")
    for name in filter(plan.__contains__, job):
        print(f"| {name} | {job[name]:,.0f} | {plan[name]:,.0f} | {plan[name] / job[name] - 1:+.0%} |", flush=True)


async def count_stored_bytes(url: str) -> int:
    """Return the size of all objects."""
    mailbox = open_mailbox(url)
    try:
        return sum([entry.size async for entry in mailbox.list("")])
    finally:
        await mailbox.close()


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--width", type=int, default=960, help="half of it gives a quarter of the parameters")
    parser.add_argument("--steps", type=int, default=36, help="of all machines together")
    parser.add_argument("--step-seconds", type=float, default=75.0)
    parser.add_argument("--mbit", type=float, default=200.0)
    parser.add_argument("--most-gib", type=float, default=14.0, help="memory for both nodes together")
    options = parser.parse_args()
    os.environ.update(servers.environment(), AWS_EC2_METADATA_DISABLED="true", GRADIENTMAIL_THREADS="1")
    with tempfile.TemporaryDirectory() as name, run_server(name) as server:
        folder = Path(name)
        os.environ["GRADIENTMAIL_PREEMPTION_FILE"] = str(folder / "no-notice")
        url = make_url(server.endpoint_url)
        job = run_job(options, server.endpoint_url, folder)
        print(json.dumps(job, indent=1), flush=True)
        model = make_model(options.width)
        parameters = sum(parameter.numel() for parameter in model.parameters())
        compare_with_plan(options, parameters, job, folder)
        before = asyncio.run(count_stored_bytes(url)) / parameters
        run_command(["gc", url, "--older-than", "1s", "--lease-timeout", "10s"])
        after = asyncio.run(count_stored_bytes(url)) / parameters
        run_command(["status", url])
        print(f"For each of {parameters:,} parameters, the store held {before:.1f} bytes, and {after:.1f} after gc.")
        load_latest(model, mailbox=url)
    if set(job["fingerprints"]) != {TorchModel(model).fingerprint}:
        raise SystemExit("The nodes and the store ended with different parameters.")


if __name__ == "__main__":
    main()
