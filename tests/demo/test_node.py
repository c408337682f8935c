"""One node as a process."""

import subprocess
from pathlib import Path

import torch

from demo.messages import Ended, Started, Stepped, from_line
from demo.node import COPIES, TOKENS
from tests.forked_python import ForkedPython

REPOSITORY = Path(__file__).parents[2]
SMALL = ["--steps=10", "--width=32", "--layers=1", "--batch=2", "--context=16", "--curve-points=2"]


def run_node(folder: Path, *arguments: str) -> tuple[int | None, str, str]:
    """The exit code of a node, and what it printed to its two streams."""
    torch.save(torch.arange(200, dtype=torch.uint8), folder / TOKENS)
    (folder / "demo").symlink_to(REPOSITORY / "demo")
    command = ["-m", "demo.node", "--name=a", *arguments, *SMALL]
    node = ForkedPython(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, cwd=folder)
    out, err = node.communicate(timeout=100)
    return node.returncode, out, err


def test_node_reports_steps_and_saves_copies(tmp_path) -> None:
    code, out, err = run_node(tmp_path, "--save")
    assert code == 0, err
    messages = [message for line in out.splitlines() if (message := from_line(line)) is not None]
    assert isinstance(messages[0], Started) and messages[-1] == Ended(10)
    assert [message.step for message in messages if isinstance(message, Stepped)] == list(range(1, 11))
    assert [step for step, _, _ in torch.load(tmp_path / COPIES)] == [5, 10]


def test_invalid_mailbox_is_explained(tmp_path) -> None:
    code, _, err = run_node(tmp_path, "--mailbox=gopher://x")
    assert code == 1
    assert "gopher" in err and "Traceback" not in err
