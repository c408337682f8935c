import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

import gradientmail_core as gm
from gradientmail_core.tools.cli.main import run_command
from tests.simulator.node import ToyModel

PROGRAM = """
import sys
for framework in ("torch", "mlx", "lightning", "transformers"):
    sys.modules[framework] = None
from gradientmail_core.tools.cli.main import run_command
sys.exit(run_command(["syncer", *sys.argv[1:]]))
"""


def heartbeat_states(run: Path) -> list[str]:
    return sorted(path.name.split("-")[1][0] for path in (run / "live/heartbeats/s").glob("[!.]*"))


def wait_until(condition, process: subprocess.Popen) -> None:
    deadline = time.monotonic() + 60
    while not condition() and process.poll() is None and time.monotonic() < deadline:
        time.sleep(0.05)
    assert condition(), process.communicate(timeout=10)[1] if process.poll() is not None else "nothing happened"


def test_sigterm_stops_a_syncer_cleanly(tmp_path: Path) -> None:
    run = tmp_path / "run"
    session = gm.Session(ToyModel(), mailbox=run, algorithm=gm.DiLoCo(), node="a", callbacks=[])
    session.join()
    process = subprocess.Popen(
        [sys.executable, "-c", PROGRAM, str(run), "--node", "s"], stderr=subprocess.PIPE, text=True
    )
    try:
        wait_until(lambda: "s" in heartbeat_states(run), process)
        process.send_signal(signal.SIGTERM)
        log = process.communicate(timeout=60)[1]
        assert process.returncode == 0, log
        assert heartbeat_states(run)[-1] == "x" and "node s left the run" in log
    finally:
        process.kill()
        session.abort()


def test_missing_directory(tmp_path: Path) -> None:
    with pytest.raises(gm.GradientMailError):
        run_command(["syncer", str(tmp_path / "typo")])
