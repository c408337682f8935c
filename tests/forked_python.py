"""Starts Python programs as forks of a process that has imported the training frameworks.

A program that imports them itself needs ten seconds before its first step. Otherwise these programs are like others:
each is a process with its own pid, signals, environment and output. Only exceptions and Ctrl-C end them in another way,
so tests of those start Python itself.
"""

import atexit
import contextlib
import multiprocessing
import os
import runpy
import signal
import subprocess
import sys
import threading
import unittest
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from multiprocessing import forkserver
from multiprocessing.connection import Connection
from pathlib import Path
from typing import IO, Any
from uuid import uuid4

from gradientmail_core.adapters import instances
from tests.device import GPUS, IS_CPU, IS_EMULATED
from tests.unfused_mlx import stop_fusing

# Other systems have no safe way to fork a process with these libraries, so there each program imports them itself.
# The same holds for a real CUDA driver, which an import may start.
START_METHOD = "forkserver" if sys.platform == "linux" and (IS_CPU or IS_EMULATED) else "spawn"
PRELOADED = ["tests.preloaded"]
_SERVER: Any = forkserver._forkserver
_POLLING = threading.RLock()
"""Starting a process polls all others. If two threads read one exit code, the second gets 255."""


class ForkedPython:
    """What tests use of :class:`subprocess.Popen`, in text mode.

    ``command`` is what would follow ``python``: a script, ``-m MODULE`` or ``-c PROGRAM``, and arguments. With
    ``ranks`` it runs in several processes, as with ``torchrun --standalone --nproc-per-node RANKS``.
    """

    def __init__(
        self,
        command: Sequence[str],
        *,
        cwd: Path | str | None = None,
        env: Mapping[str, str] | None = None,
        stdin: int | IO[Any] | None = None,
        stdout: int | IO[Any] | None = None,
        stderr: int | IO[Any] | None = None,
        ranks: int | None = None,
    ) -> None:
        environment = dict(os.environ if env is None else env)
        if ranks is not None and not IS_CPU:
            if ranks > len(GPUS):
                raise unittest.SkipTest(f"needs {ranks} GPUs")
            environment["CUDA_VISIBLE_DEVICES"] = ",".join(GPUS[:ranks])
        inputs, self.stdin = _connect(stdin, 0)
        outputs, self.stdout = _connect(stdout, 1)
        errors, self.stderr = (os.dup(outputs), None) if stderr == subprocess.STDOUT else _connect(stderr, 2)
        streams = [Connection(stream) for stream in (inputs, outputs, errors)]
        context: Any = multiprocessing.get_context(START_METHOD)
        if START_METHOD == "forkserver":
            context.set_forkserver_preload(PRELOADED)
            with contextlib.chdir(Path(__file__).parents[1]):  # the server imports from its own folder
                _SERVER.ensure_running()
        arguments = (list(command), ranks, str(cwd or "."), environment, streams, _SERVER._forkserver_address)
        self._process = context.Process(target=_run, args=arguments)
        with _POLLING:
            self._process.start()
        atexit.register(self.kill)  # otherwise multiprocessing waits for the program at exit
        for stream in streams:
            stream.close()
        self.pid: int = self._process.pid

    @property
    def returncode(self) -> int | None:
        """None while the program runs, and ``-N`` if signal N has ended it."""
        with _POLLING:
            code: int | None = self._process.exitcode
        if code is not None:
            atexit.unregister(self.kill)  # that would keep its two pipes open, and mlx-lm allows only 2,048 files
        return code

    def poll(self) -> int | None:
        """Return ``returncode``."""
        return self.returncode

    def send_signal(self, number: int) -> None:
        """Send a signal, unless the program has ended."""
        if self.returncode is None:
            os.kill(self.pid, number)

    def kill(self) -> None:
        """Send SIGKILL."""
        self.send_signal(signal.SIGKILL)

    def terminate(self) -> None:
        """Send SIGTERM."""
        self.send_signal(signal.SIGTERM)

    def wait(self, timeout: float | None = None) -> int:
        """Wait for the end of the program, and return its exit code."""
        self._process.join(timeout)
        if self.returncode is None:
            raise subprocess.TimeoutExpired("python", timeout or 0.0)
        return self.returncode

    def communicate(self, timeout: float | None = None) -> tuple[str, str]:
        """Wait for the end of the program, and return what it printed to its two streams."""
        if self.stdin is not None:
            self.stdin.close()
        pool = ThreadPoolExecutor(2)
        out, err = (pool.submit(_read_all, stream) for stream in (self.stdout, self.stderr))
        pool.shutdown(wait=False)
        self.wait(timeout)
        return out.result(timeout), err.result(timeout)


def _read_all(stream: IO[str] | None) -> str:
    if stream is None or stream.closed:
        return ""
    with stream:
        return stream.read()


def _connect(stream: int | IO[Any] | None, inherited: int) -> tuple[int, IO[str] | None]:
    """The program's end of a stream, and for a pipe, the end of the test."""
    if stream == subprocess.PIPE:
        read, write = os.pipe()
        ends = (read, write) if inherited == 0 else (write, read)
        return ends[0], open(ends[1], "w" if inherited == 0 else "r", encoding="utf-8")
    if stream == subprocess.DEVNULL:
        return os.open(os.devnull, os.O_RDWR), None
    return os.dup(inherited if stream is None else stream if isinstance(stream, int) else stream.fileno()), None


def _run(
    command: list[str],
    ranks: int | None,
    folder: str,
    environment: dict[str, str],
    streams: list[Connection],
    server: str | None,
) -> None:
    """Run a program in this new process."""
    instances.has_program_frozen = lambda: False  # what was preloaded has no optimizers
    multiprocessing.set_start_method(None, force=True)  # the system's default, instead of the one that started it
    if server is not None:  # its own programs come from the same server
        _SERVER._forkserver_address = server
        _SERVER.ensure_running = lambda: None
    for number, stream in enumerate(streams):
        os.dup2(stream.fileno(), number)
        stream.close()
    # multiprocessing has closed the standard input, and these programs are read line by line.
    sys.stdin = open(0, encoding="utf-8", closefd=False)  # noqa: SIM115
    sys.stdout = open(1, "w", buffering=1, encoding="utf-8", closefd=False)  # noqa: SIM115
    sys.stderr = open(2, "w", buffering=1, encoding="utf-8", closefd=False)  # noqa: SIM115
    os.chdir(folder)
    os.environ.clear()
    os.environ.update(environment)
    stop_fusing()
    if ranks is None:
        _run_as_main(command)
    else:
        _launch_ranks(ranks, command)


_variables: dict[str, Any] = {"__name__": "__main__"}
"""The global variables of the program. They exist until the process ends."""


def _run_as_main(command: Sequence[str]) -> None:
    try:
        match command:
            case ["-m", module, *_]:
                sys.argv = [*command[1:]]
                _variables.update(runpy.run_module(module, run_name="__main__", alter_sys=True))
            case ["-c", program, *arguments]:
                sys.argv = ["-c", *arguments]
                exec(program, _variables)
            case [script, *_]:
                sys.argv = [*command]
                sys.path.insert(0, str(Path(script).parent))
                _variables.update(runpy.run_path(script, run_name="__main__"))
    except Exception:
        sys.excepthook(*sys.exc_info())  # torch reports only the first rank that ended, which may be another one
        sys.exit(1)


def _launch_ranks(count: int, command: list[str]) -> None:
    from torch.distributed.elastic.rendezvous import dynamic_rendezvous
    from torch.distributed.launcher.api import LaunchConfig, elastic_launch

    dynamic_rendezvous.get_method_name = lambda *_: ""  # for a log line, it searches all modules, which takes seconds
    config = LaunchConfig(
        min_nodes=1,
        max_nodes=1,
        nproc_per_node=count,
        run_id=uuid4().hex,
        rdzv_backend="c10d",
        rdzv_endpoint="localhost:0",
        start_method="fork" if START_METHOD == "forkserver" else "spawn",
        max_restarts=0,
        monitor_interval=0.1,
    )
    elastic_launch(config, _run_as_main)(command)
