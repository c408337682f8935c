"""Starts a method's commands on the machines of a network, and times them."""

import contextlib
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from benchmarks.by_the_clock.network import INTERFACE, Network, get_address, open_network
from benchmarks.by_the_clock.script.methods import METHODS, Method
from benchmarks.by_the_clock.script.settings import RESULT, SPEED, TIMELINE, Settings
from benchmarks.by_the_clock.torchft_venv import prepare_torchft
from tests.core.hosts.lab import MARK, ROOT, SSHD, Lab, open_lab

SENT_PACKAGES: Final = ("benchmarks/by_the_clock/script", "benchmarks/finetune")
STORE_PORT: Final = 29500
LIGHTHOUSE_PORT: Final = 29510
OFFLINE: Final = {"UV_OFFLINE": "1", "PIP_NO_INDEX": "1", "HF_HUB_OFFLINE": "1"}
POLL_SECONDS: Final = 0.02


class TrialFailed(Exception):
    """A command has failed or hung, or the machines didn't do the job."""


@dataclass(frozen=True, slots=True)
class Start:
    """One run of a method's commands. ``timelines`` has each machine's marks, as the script writes them."""

    started_at: float
    ended_at: float
    timelines: Sequence[Sequence[float]]
    sent_bytes: int

    @property
    def seconds(self) -> float:
        return self.ended_at - self.started_at


class Fleet:
    """Machines with a home each, and a ``project`` with the training script on the first one."""

    def __init__(self, lab: Lab, network: Network, homes: Sequence[Path]) -> None:
        self._lab = lab
        self._homes = homes
        self.network = network
        self.project = lab.folder / "project"
        for package in SENT_PACKAGES:
            shutil.copytree(ROOT / package, self.project / package, ignore=shutil.ignore_patterns("*.jsonl", "__*__"))
        shutil.move(self.project / SENT_PACKAGES[0] / "train.py", self.project)

    def start(self, settings: Settings, log: Path, timeout: float) -> Start:
        """Run a new job of this benchmark to its end. See :meth:`run`."""
        settings.write(self.project)
        return self.run(self._list_commands(METHODS[settings.method]), log, timeout)

    def run(self, commands: Sequence[Sequence[str]], log: Path, timeout: float) -> Start:
        """Run a command on each of the first machines to its end, with their output in ``log``.

        Raises:
            TrialFailed: If a command fails, or takes over ``timeout`` seconds.
        """
        self._forget_last_job()
        sent_before = self.network.count_sent_bytes()
        with contextlib.ExitStack() as stack:
            output = stack.enter_context(log.open("w"))
            processes = []
            started_at = time.time()
            for machine, command in enumerate(commands):
                process = subprocess.Popen(
                    [*self.network.machines[machine].enter, *command],
                    cwd=self.project,
                    env=self._make_environment(machine),
                    stdin=subprocess.DEVNULL,
                    stdout=output,
                    stderr=output,
                )
                processes.append(stack.enter_context(process))
                stack.callback(process.kill)
            while any(codes := [process.poll() for process in processes]) or None in codes:
                if any(codes) or time.time() > started_at + timeout:
                    raise TrialFailed(f"The commands' exit codes are {codes}. See {log}.")
                time.sleep(POLL_SECONDS)
            ended_at = time.time()
        paths = [home / TIMELINE for home in self._homes]
        timelines = [[*map(float, path.read_text().split())] if path.exists() else [] for path in paths]
        return Start(started_at, ended_at, timelines, self.network.count_sent_bytes() - sent_before)

    def _forget_last_job(self) -> None:
        shutil.rmtree(self.project / ".gradientmail" / "run", ignore_errors=True)
        for path in (self.project / RESULT, *(home / TIMELINE for home in self._homes)):
            path.unlink(missing_ok=True)

    def _list_commands(self, method: Method) -> list[list[str]]:
        """Return the command that a user types on each machine, as far as there is one."""
        if method.kind == "alone":
            return [[sys.executable, "train.py"]]
        if method.kind == "ours":
            run = [sys.executable, "-m", "gradientmail_core.tools.cli.main", "run"]
            return [[*run, "--on", ",".join(self._lab.hosts), "--python", sys.prefix, "--", "python", "train.py"]]
        python = prepare_torchft() if method.kind == "diloco" else sys.executable
        commands = []
        for machine in range(len(self._homes)):
            if method.kind == "diloco":
                flags = [f"--master-addr={get_address(machine)}"]
            else:
                flags = [f"--master-addr={get_address(0)}", f"--nnodes={len(self._homes)}", f"--node-rank={machine}"]
            commands.append([python, "-m", "torch.distributed.run", *flags, f"--master-port={STORE_PORT}", "train.py"])
        return commands

    def _make_environment(self, machine: int) -> dict[str, str]:
        return OFFLINE | {
            MARK: str(self._lab.folder),  # by this, the lab ends what the commands have left running
            "PATH": self._lab.path,
            "HOME": str(self._homes[machine]),
            "TMPDIR": str(self._homes[machine]),
            "MACHINE": str(machine),
            "OMP_NUM_THREADS": "1",
            "GLOO_SOCKET_IFNAME": INTERFACE,
            "TORCHFT_LIGHTHOUSE": f"http://{get_address(0)}:{LIGHTHOUSE_PORT}",
        }


@contextlib.contextmanager
def open_fleet(speeds: Sequence[float], has_ssh: bool) -> Iterator[Fleet]:
    """Make a machine for each speed. With ``has_ssh``, all but the first are hosts that can't see its files."""
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="clock-")))
        network = stack.enter_context(open_network(len(speeds)))
        lab = stack.enter_context(open_lab(folder))
        homes = []
        for machine, speed in enumerate(speeds):
            home = folder / f"gpu-{machine + 1}" / "home"
            if has_ssh and machine:
                stack.enter_context(_serve_ssh(lab, network, machine))
            home.mkdir(parents=True, exist_ok=True)
            (home / SPEED).write_text(str(speed))
            homes.append(home)
        yield Fleet(lab, network, homes)


@contextlib.contextmanager
def _serve_ssh(lab: Lab, network: Network, machine: int) -> Iterator[None]:
    """Add a host to the lab whose server listens on its link, so that ssh's traffic is limited as gloo's is."""
    name = f"gpu-{machine + 1}"
    address = get_address(machine)
    host = lab.add(name, has_network=True)  # it gets the machine's network below
    host.configure(f"ListenAddress {address}", "PidFile none", "PasswordAuthentication no", **OFFLINE)
    config = lab.folder / "config"
    config.write_text(f"Host {name}\nHostName {address}\nProxyCommand none\nHost *\n{config.read_text()}")
    namespace = network.machines[machine]
    server = [str(SSHD), "-D", "-e", "-f", str(host.folder / "sshd_config")]
    with subprocess.Popen([*namespace.enter, *host.enter, *server], env={"PATH": os.environ["PATH"]}) as process:
        try:
            while not subprocess.check_output([*namespace.enter, "ss", "--listening", "--tcp", "--no-header"]):
                if process.poll() is not None:
                    raise TrialFailed(f"The ssh server of {name} has ended with code {process.returncode}.")
                time.sleep(POLL_SECONDS)
            yield
        finally:
            host.kill()  # the server is among the processes that end with the host
