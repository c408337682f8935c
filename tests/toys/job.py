"""Runs the nodes of a toy training."""

import functools
import json
import os
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any, Self

from tests.forked_python import ForkedPython
from tests.toys.node import TOYS_VARIABLE, Node
from tests.toys.record import Record
from tests.toys.toy import Toy

HANG_SECONDS = 200  # below the timeout of a test
BATCH_SECONDS = 0.04  # in a fleet, so that merges happen between the steps


def start_process(
    toys: Sequence[Toy],
    log: Path,
    environment: Mapping[str, str] = os.environ,
    prologue: str = "",
    arguments: Sequence[str] = (),
) -> ForkedPython:
    """Train ``toys`` in turn, in the folder of the ``log``. A run takes only the ``arguments`` for the command."""
    program = f"{prologue}\nfrom tests.toys.node import train_toys; train_toys()"
    variables = {**environment, TOYS_VARIABLE: json.dumps([asdict(toy) for toy in toys])}
    ranks = toys[0].ranks if toys[0].ranks > 1 else None
    with log.open("w") as file:
        return ForkedPython(
            ["-c", program, *arguments], cwd=log.parent, env=variables, stdout=file, stderr=file, ranks=ranks
        )


class Job:
    """Nodes that share a mailbox in ``folder``. A node's own options of ``Toy`` replace the ``common`` ones."""

    def __init__(self, plugin: str, folder: Path, **common: Any) -> None:
        self.plugin = plugin
        self.folder = folder
        self.mailbox = folder / "run"
        self._common = common
        self._started: dict[str, tuple[Toy, ForkedPython]] = {}
        folder.mkdir(exist_ok=True)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for _toy, process in self._started.values():
            process.kill()

    def configure(self, **common: Any) -> None:
        """Add options for all further nodes."""
        self._common |= common

    def make_toy(self, name: str, **options: Any) -> Toy:
        return Toy(self.plugin, str(self.folder), name, **self._common | options)

    def run_stock(self) -> Record:
        """Train without a run. Tests with equal options share the record, so don't use this under a patch."""
        return _run_stock(self.plugin, json.dumps(self._common, sort_keys=True))

    def run_here(self, name: str, **options: Any) -> Record:
        """Train in this process."""
        Node(self.make_toy(name, **options)).train()
        return self.read(name)

    def run(self, name: str, *, fails: bool = False, **options: Any) -> Record:
        """Train in a new process."""
        self.start(name, **options)
        return self.wait(name, fails=fails)

    def run_fleet(self, **nodes: Mapping[str, Any]) -> list[Record]:
        self.start_fleet(**nodes)
        return [self.wait(name) for name in nodes]

    def start_fleet(self, **nodes: Mapping[str, Any]) -> None:
        """Start a process for each node. Those without ``joins_after`` wait for each other.

        A late node for which another one slows down also gets ``min_nodes``. Without that, it would take over the last
        steps of that node if it is still known as slow, and some samples would be trained twice.
        """
        first = [name for name, own in nodes.items() if "joins_after" not in own]
        awaited = {own.get("is_slow_without") for own in nodes.values()}
        for name, own in nodes.items():
            founders = first if name in first else [name]
            min_nodes = max(len(founders), 2 if name in awaited else 1)
            defaults = {"min_nodes": min_nodes, "founders": founders, "batch_seconds": BATCH_SECONDS}
            self.start(name, **{**defaults, **self._common, **own})

    def start(self, name: str, **options: Any) -> None:
        toy = self.make_toy(name, **options)
        self._started[name] = (toy, start_process([toy], self.folder / f"{name}.log"))

    def wait(self, name: str, *, fails: bool = False) -> Record:
        """Wait for the end of a node, and check its exit code."""
        toy, process = self._started[name]
        code = process.wait(HANG_SECONDS)
        record = self.read(name)
        assert code == (1 if fails else toy.exit_code), f"{name} has exited with {code}:\n{record.output}"
        return record

    def read(self, name: str) -> Record:
        return Record.read(self.folder, name)


@functools.cache
def _run_stock(plugin: str, options: str) -> Record:
    with tempfile.TemporaryDirectory() as folder:
        return Job(plugin, Path(folder), **json.loads(options)).run_here("stock", has_run=False, batch_seconds=0)
