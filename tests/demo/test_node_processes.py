"""Node processes that fail or are killed."""

from pathlib import Path

import pytest

from demo.node_processes import NodeFailed, NodeProcesses


@pytest.mark.usefixtures("forked_nodes")
def test_failure_quotes_the_log(tmp_path: Path) -> None:
    with (
        pytest.raises(NodeFailed, match=r"exit code 2: .*unrecognized"),
        NodeProcesses(tmp_path) as nodes,
    ):
        nodes.start("a", ["--no-such-flag"])
        list(nodes.arrivals())


@pytest.mark.usefixtures("forked_nodes")
def test_killed_node_is_not_a_failure(tmp_path: Path) -> None:
    with NodeProcesses(tmp_path) as nodes:
        nodes.start("a", ["--late"])
        pid = nodes.kill("a")
        assert [arrival.message for arrival in nodes.arrivals()] == [None]
    assert not Path(f"/proc/{pid}/exe").exists()
