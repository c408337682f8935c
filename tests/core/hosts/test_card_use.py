"""Which commands get a node for each card of a host, and that a node's signals reach all of its ranks."""

import os
import signal
import sys
import time
from pathlib import Path

import pytest

from gradientmail_core.hosts.agent.node import Node, NodeCommand
from gradientmail_core.hosts.card_use import uses_one_card
from gradientmail_core.hosts.options.settings import Settings
from gradientmail_core.launcher.process import STARTUP

LAUNCHER = """
import os, subprocess, sys
rank = "import os, time; open('rank', 'w').write(str(os.getpid())); time.sleep(60)"
subprocess.run([sys.executable, "-S", "-c", rank], env={**os.environ, "LOCAL_RANK": "0"}, start_new_session=True)
"""
SLOW_TO_LEAVE = """
import pathlib, signal, time
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
pathlib.Path("ready").touch()
signal.sigwait([signal.SIGTERM])
time.sleep(6)
pathlib.Path("left").touch()
"""


@pytest.mark.parametrize(
    ("command", "cards", "trains_here", "expected"),
    [
        ("python train.py", "0", True, True),
        ("trl sft --config a.yaml", "", True, True),
        ("python train.py", "0,1", True, False),
        ("python train.py", "0", False, False),
        ("uv run /env/bin/torchrun train.py", "0", True, False),
        ("python -m accelerate.commands.launch train.py", "0", True, False),
        ("./train.sh", "0", True, False),
    ],
)
def test_only_one_process_on_one_card_is_repeated(command, cards, trains_here, expected):
    settings = Settings(command.split(), {"CUDA_VISIBLE_DEVICES": cards}, trains_here=trains_here)
    assert uses_one_card(settings) == expected


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux shows the variables of other processes")
def test_pause_and_kill_reach_a_rank_in_a_session_of_its_own(tmp_path):
    def wait_until(condition):
        deadline = time.monotonic() + 30
        while not condition():
            assert time.monotonic() < deadline
            time.sleep(0.02)

    def read_state():
        try:
            return Path("/proc", rank.read_text(), "stat").read_text().rpartition(")")[2].split()[0]
        except OSError:
            return "Z"

    rank = tmp_path / "rank"
    node = Node(NodeCommand([sys.executable, "-S", "-c", LAUNCHER], {}, str(tmp_path), 25, tmp_path / "log"))
    try:
        wait_until(lambda: rank.exists() and rank.read_text())
        node.pause(True)
        wait_until(lambda: read_state() == "T")
    finally:
        node.stop(signal.SIGKILL)
    wait_until(lambda: read_state() == "Z")


def test_torchrun_is_told_to_wait_for_the_whole_grace_period(tmp_path):
    words = ["/bin/sh", "-c", "echo $TORCH_ELASTIC_SHUTDOWN_TIMEOUT"]
    node = Node(NodeCommand(words, {}, str(tmp_path), 120, tmp_path / "log"))
    while node.state.is_running:
        time.sleep(0.02)
    assert (tmp_path / "log").read_text() == "125\n"


@pytest.mark.long
def test_script_under_accelerate_launch_gets_the_whole_grace_period(tmp_path):
    (tmp_path / "train.py").write_text(SLOW_TO_LEAVE)
    words = [str(Path(sys.executable).with_name("accelerate")), "launch", "--cpu", "train.py"]
    node = Node(NodeCommand(words, {**os.environ, "PYTHONPATH": str(STARTUP)}, str(tmp_path), 60, tmp_path / "log"))
    while node.state.is_running:
        if (tmp_path / "ready").exists():
            node.stop()
        time.sleep(0.05)
    assert (tmp_path / "left").exists(), (tmp_path / "log").read_text()
