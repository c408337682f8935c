"""Node processes that fail or are killed."""

import sys
from pathlib import Path

import pytest

from demo.node_processes import NodeFailed, NodeProcesses

REPOSITORY = Path(__file__).parents[2]
NODE = [sys.executable, "-m", "demo.node"]


@pytest.mark.usefixtures("forked_nodes")
def test_failure_quotes_the_log(tmp_path: Path) -> None:
    with (
        pytest.raises(NodeFailed, match=r"exit code 2: .*unrecognized"),
        NodeProcesses(tmp_path, REPOSITORY) as nodes,
    ):
        nodes.start("a", [*NODE, "--no-such-flag"], {})
        list(nodes.arrivals())


@pytest.mark.usefixtures("forked_nodes")
def test_killed_node_is_not_a_failure(tmp_path: Path) -> None:
    with NodeProcesses(tmp_path, REPOSITORY) as nodes:
        nodes.start("a", [*NODE, "--late"], {})
        pid = nodes.kill("a")
        assert [arrival.message for arrival in nodes.arrivals()] == [None]
    assert not Path(f"/proc/{pid}/exe").exists()
