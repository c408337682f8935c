"""Hosts for ``--on`` that are this computer, so that the demo needs no second machine and no ssh server."""

import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import torch
from torch import Tensor

from demo.messages import Message, from_line
from demo.node import TOKENS

HOST_FOLDER = "../hosts"
"""The folder in which the hosts keep their files, relative to the temporary project."""
_SSH = """#!/bin/sh
# Skips the options and the host's name, and runs the command here.
while [ "${1#-}" != "$1" ]; do shift; done
shift
exec sh -c "$*"
"""


@dataclass(frozen=True, slots=True)
class StandInHosts:
    """A temporary project in which ``ssh`` runs its commands on this computer. All else about the hosts is real.

    A script must start in the folder ``project`` and with the environment ``variables`` to find this ``ssh``.
    """

    project: Path
    variables: dict[str, str]

    def read_messages(self, host: str) -> list[Message]:
        """Return the messages that a host's node has printed; none if the job ended before that node had started."""
        log = self.project / ".gradientmail" / "logs" / f"{host}.log"
        lines = log.read_text(encoding="utf-8").splitlines() if log.exists() else []
        return [message for message in map(from_line, lines) if message is not None]


@contextmanager
def open_stand_in_hosts(logs: Path, tokens: Tensor) -> Iterator[StandInHosts]:
    """Make a temporary project with the demo's code and ``tokens``. The hosts' output is later copied to ``logs``."""
    with tempfile.TemporaryDirectory(prefix="gradientmail-demo-", ignore_cleanup_errors=True) as temporary:
        project = Path(temporary, "project")
        programs = Path(temporary, "bin")
        shutil.copytree(Path(__file__).parent, project / "demo", ignore=shutil.ignore_patterns("__pycache__"))
        torch.save(tokens, project / TOKENS)
        programs.mkdir()
        (programs / "ssh").write_text(_SSH)
        (programs / "ssh").chmod(0o755)
        try:
            yield StandInHosts(project, {"PATH": f"{programs}{os.pathsep}{os.environ['PATH']}"})
        finally:
            for log in project.glob(".gradientmail/logs/*.log"):
                shutil.copy(log, logs)
