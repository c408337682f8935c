"""A Hugging Face Trainer and mlx-lm train one Llama.

The MLX node is killed and restarted, and both end with equal parameters. The new MLX process has imported everything
before the old one is killed. Otherwise the other node would train alone for long, and refuse the large steps of the
restarted optimizer as outliers. Imports can take minutes on a busy machine, so waits have no timeout of their own.
"""

import asyncio
import json
import os
import signal
import subprocess
import time
from pathlib import Path

import pytest

pytest.importorskip("mlx.core", reason="mlx has no wheel for this platform")
pytest.importorskip("mlx_lm", reason="mlx-lm is not installed")

from gradientmail_core.mailbox import DirectoryMailbox
from tests.forked_python import ForkedPython
from tests.simulator.stored_run import find_broken_links, read_commit_log

ROOT = Path(__file__).parents[2]


class Run:
    """Processes that share a mailbox."""

    def __init__(self, home: Path) -> None:
        self.home = home
        self.mailbox = DirectoryMailbox(home / "run")
        self.processes: dict[str, ForkedPython] = {}
        self.started: list[ForkedPython] = []

    def start(self, framework: str, min_nodes: int, *, held: bool = False) -> None:
        """Start a node named after its framework. With ``held`` it waits for the file ``go`` before it joins."""
        options = {"framework": framework, "node": framework, "min_nodes": min_nodes, "out": str(self.home)}
        options["held"] = held
        options["mailbox"] = (self.home / "run").as_uri()
        command = ["-m", "tests.mlx.mixed_program", json.dumps(options)]
        places = os.pathsep.join([str(ROOT / "core"), str(ROOT)])
        environment = {**os.environ, "PYTHONPATH": places, "OMP_NUM_THREADS": "1"}
        self.processes[framework] = ForkedPython(command, cwd=ROOT, stdout=subprocess.PIPE, env=environment)
        self.started.append(self.processes[framework])

    def rounds_of(self, node: str, after: int = -1) -> list[int]:
        """The rounds after ``after`` in which the node took part."""
        if not (self.home / "run" / "manifest.json").exists():
            return []
        records = asyncio.run(read_commit_log(self.mailbox))
        return [
            record.round
            for record in records
            if record.round > after and node in {participant.node for participant in record.participants}
        ]

    def wait(self, node: str, count: int, after: int = -1) -> int:
        """Wait until the node has taken part in ``count`` rounds, and return the last one."""
        while len(found := self.rounds_of(node, after)) < count:
            gone = {name: process.returncode for name, process in self.processes.items() if process.poll() is not None}
            assert not gone or set(gone.values()) == {-signal.SIGKILL}, gone
            time.sleep(0.3)
        return max(found)

    def wait_for(self, file: str) -> None:
        """Wait until a node has written ``file``."""
        while not (self.home / file).exists():
            assert all(process.poll() is None for process in self.processes.values())
            time.sleep(0.1)

    def result(self, node: str) -> dict[str, float | str]:
        """Wait for the end of the node, and return the results that it printed."""
        output, _ = self.processes[node].communicate()
        assert self.processes[node].returncode == 0, output
        found: dict[str, float | str] = json.loads(output.strip().splitlines()[-1])
        return found


@pytest.fixture
def run(tmp_path):
    run = Run(tmp_path)
    yield run
    for process in run.started:
        process.kill()
        process.wait()
        assert process.stdout is not None
        process.stdout.close()


@pytest.mark.soak
@pytest.mark.slow
@pytest.mark.timeout(600)
def test_torch_and_mlx_train_one_model(run):
    for framework in ("torch", "mlx"):
        run.start(framework, min_nodes=2)
    run.wait("mlx", 6)
    first = run.processes["mlx"]
    run.start("mlx", min_nodes=1, held=True)
    run.wait_for("ready")
    killed_after = max(run.rounds_of("mlx"))
    first.send_signal(signal.SIGKILL)
    first.communicate()
    run.wait("torch", 2, killed_after)
    (run.home / "go").touch()
    back = run.wait("mlx", 6, killed_after + 2)
    step = max(record.step for record in asyncio.run(read_commit_log(run.mailbox)) if record.round <= back)
    (run.home / "stop").write_text(str(step + 64))
    results = {framework: run.result(framework) for framework in ("torch", "mlx")}
    assert results["torch"]["digest"] == results["mlx"]["digest"]
    assert results["torch"]["after"] == pytest.approx(results["mlx"]["after"], rel=1e-4)
    assert results["torch"]["after"] < 0.7 * results["torch"]["before"]
    assert results["mlx"]["after"] < results["mlx"]["before"]
    assert asyncio.run(find_broken_links(run.mailbox)) == []
