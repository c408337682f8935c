"""Starts, watches and ends the node processes of one experiment."""

import os
import queue
import subprocess
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from types import TracebackType
from typing import Self, TextIO

from demo.messages import Message, from_line
from gradientmail_core.errors import GradientMailError

LEAVE_SECONDS = 15.0


class NodeFailed(GradientMailError):
    """A node process failed. The message quotes the last line of its log."""


@dataclass(frozen=True, slots=True)
class Arrival:
    """A node's message, ``seconds`` after the experiment started. ``message`` is None when the node has ended."""

    node: str
    seconds: float
    message: Message | None


@dataclass(slots=True)
class NodeProcesses:
    """The processes of one experiment, by node name. They start in ``project``, and write their errors to ``logs``.

    Use it as a context manager: on exit, nodes that still run are asked to leave (SIGTERM) and killed if they don't.
    """

    logs: Path
    project: Path
    _running: dict[str, subprocess.Popen[str]] = field(default_factory=dict)
    _arrivals: queue.SimpleQueue[Arrival] = field(default_factory=queue.SimpleQueue)
    _readers: list[threading.Thread] = field(default_factory=list)
    _killed: set[str] = field(default_factory=set)
    started_at: float = field(default_factory=time.time)

    def __enter__(self) -> Self:
        self.logs.mkdir(parents=True, exist_ok=True)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for process in self._running.values():
            if process.poll() is None:
                process.terminate()
        for process in self._running.values():
            _end_process(process)
        for reader in self._readers:
            reader.join()

    def start(self, node: str, command: Sequence[str], variables: Mapping[str, str]) -> int:
        """Start a node's command with these further environment ``variables``, and return its pid."""
        with (self.logs / f"{node}.log").open("w", encoding="utf-8") as log:
            process = subprocess.Popen(
                command,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                text=True,
                encoding="utf-8",
                cwd=self.project,
                env={**os.environ, **variables},
                start_new_session=True,  # Ctrl-C reaches the demo only, which then ends its nodes
            )
        assert process.stdout is not None
        self._running[node] = process
        self._readers.append(threading.Thread(target=self._read, args=(node, process.stdout), daemon=True))
        self._readers[-1].start()
        return process.pid

    def let_join(self, node: str) -> None:
        """Tell a node that was started with ``--late`` to join."""
        stdin = self._running[node].stdin
        assert stdin is not None
        with suppress(BrokenPipeError):
            stdin.write("\n")
            stdin.flush()

    def kill(self, node: str) -> int:
        """Kill a node with SIGKILL and return its pid."""
        self._killed.add(node)
        self._running[node].kill()
        return self._running[node].pid

    def arrivals(self) -> Iterator[Arrival]:
        """Yield every message as it arrives, until all nodes have ended.

        Raises :class:`NodeFailed` if a node ends with an error and wasn't killed by :meth:`kill`.
        """
        ended: set[str] = set()
        while ended < self._running.keys():
            arrival = self._arrivals.get()
            if arrival.message is None:
                ended.add(arrival.node)
                self._check_exit(arrival.node)
            yield arrival

    def _read(self, node: str, output: TextIO) -> None:
        """Queue each message in a node's output, and a None at its end. This runs in a thread for each node."""
        with output:
            for line in output:
                message = from_line(line)
                if message is not None:
                    self._add_arrival(node, message)
        self._add_arrival(node, None)

    def _add_arrival(self, node: str, message: Message | None) -> None:
        self._arrivals.put(Arrival(node, time.time() - self.started_at, message))

    def _check_exit(self, node: str) -> None:
        code = self._running[node].wait()
        if code != 0 and node not in self._killed:
            log = self.logs / f"{node}.log"
            lines = log.read_text(encoding="utf-8", errors="replace").strip().splitlines()
            raise NodeFailed(
                f"Node {node} ended with exit code {code}: {lines[-1] if lines else 'its log is empty'}",
                f"See {log}.",
            )


def _end_process(process: subprocess.Popen[str]) -> None:
    """Wait for a process to end, and kill it if that takes more than ``LEAVE_SECONDS``."""
    try:
        process.wait(LEAVE_SECONDS)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()
    if process.stdin is not None:
        process.stdin.close()
