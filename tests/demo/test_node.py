"""One node as a process."""

import subprocess
from pathlib import Path

from demo.messages import Ended, Evaluated, Started, Stepped, from_line
from tests.forked_python import ForkedPython

REPOSITORY = Path(__file__).parents[2]
SMALL = ["--steps=10", "--width=32", "--layers=1", "--batch=2", "--context=16", "--evaluate-every=5"]


def run_node(*arguments: str) -> tuple[int | None, str, str]:
    """The exit code of a node, and what it printed to its two streams."""
    command = ["-m", "demo.node", "--name=a", *arguments, *SMALL]
    node = ForkedPython(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, cwd=REPOSITORY)
    out, err = node.communicate(timeout=100)
    return node.returncode, out, err


def test_node_reports_steps_and_losses() -> None:
    code, out, err = run_node("--curve")
    assert code == 0, err
    messages = [message for line in out.splitlines() if (message := from_line(line)) is not None]
    assert isinstance(messages[0], Started) and isinstance(messages[-3], Ended), "evaluating isn't timed"
    assert [message.step for message in messages if isinstance(message, Stepped)] == list(range(1, 11))
    assert [message.step for message in messages if isinstance(message, Evaluated)] == [5, 10]


def test_invalid_mailbox_is_explained() -> None:
    code, _, err = run_node("--mailbox=gopher://x")
    assert code == 1
    assert "gopher" in err and "Traceback" not in err
