"""Starts each example twice at the same time, and measures how many of its rounds merge both nodes.

The nodes wait for each other, but one may rest or finish first.
"""

import asyncio
import subprocess
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from gradientmail_core.mailbox import DirectoryMailbox
from gradientmail_core.protocol.keys import HeartbeatKey, commit_key, parse_live_key
from tests.examples.test_examples import ENVIRONMENT, EXAMPLES, SEVERAL_PROCESSES, UNCHANGED, name_mailbox
from tests.simulator.stored_run import read_commit_log

POLL_SECONDS = 0.05
NODE_ENVIRONMENT = {**ENVIRONMENT, "LT_DEVICES": "1", "GRADIENTMAIL_MIN_NODES": "2"}
TORCHRUN = ["-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "1"]


@dataclass
class Observer:
    """Notes when each node of a run started to train, and when it began to leave."""

    mailbox: Path
    started: dict[str, float] = field(default_factory=dict)
    finished: dict[str, float] = field(default_factory=dict)

    def watch_until(self, is_over: Callable[[], bool]) -> None:
        while not is_over():
            for path in self.mailbox.glob("live/heartbeats/*/*"):
                key = parse_live_key(path.relative_to(self.mailbox).as_posix())
                if isinstance(key, HeartbeatKey):
                    times = self.finished if key.state in ("d", "x") else self.started if key.state == "t" else {}
                    times.setdefault(key.node, time.time())
            time.sleep(POLL_SECONDS)

    def common_seconds(self) -> tuple[float, float]:
        """From when to when both nodes trained."""
        if len(self.started) < 2:
            return 0.0, 0.0
        return max(self.started.values()), min(self.finished.values(), default=time.time())


def train_twice(name: str, folder: Path) -> tuple[list[int], list[int]]:
    """Run an example as two nodes.

    Returns the number of participants of each round, and of those that were committed while both nodes trained.
    """
    launcher = TORCHRUN if name in SEVERAL_PROCESSES else []
    mailbox, nodes = folder / "run", list[subprocess.Popen[bytes]]()
    if name == UNCHANGED:
        launcher = ["-m", "gradientmail_core.tools.cli.main", "run", mailbox.as_uri(), "--", sys.executable]
    arguments, variables = name_mailbox(EXAMPLES / name, mailbox)
    observer = Observer(mailbox)
    for number in range(2):
        with (folder / f"{number}.log").open("w") as log:
            command = [sys.executable, *launcher, str(EXAMPLES / name), *arguments]
            nodes.append(
                subprocess.Popen(command, stdout=log, stderr=log, env=NODE_ENVIRONMENT | variables, cwd=folder)
            )
    observer.watch_until(lambda: all(node.poll() is not None for node in nodes))
    assert [node.returncode for node in nodes] == [0, 0], (folder / "1.log").read_text()[-2000:]
    records = asyncio.run(read_commit_log(DirectoryMailbox(mailbox)))
    first, last = observer.common_seconds()
    common = [record for record in records if first <= (mailbox / commit_key(record.round, 0)).stat().st_mtime <= last]
    return [len(record.participants) for record in records], [len(record.participants) for record in common]


@pytest.mark.soak
@pytest.mark.timeout(300)
@pytest.mark.parametrize("name", sorted(path.name for path in EXAMPLES.glob("*.py")))
def test_nodes_merge(name: str, tmp_path: Path) -> None:
    everything, common = train_twice(name, tmp_path)
    print(
        f"{name}: {everything.count(2)} of {len(everything)} rounds merged both nodes, "
        f"and {common.count(2)} of the {len(common)} while both trained"
    )
    assert 2 in everything, "no round has merged both nodes"
