import pytest

from tests.core.modes.patterns.node_group import NodeGroup
from tests.simulator.virtual_time import VirtualLoop


@pytest.fixture
def group(loop: VirtualLoop) -> NodeGroup:
    """Nodes that share a mailbox, on virtual time."""
    return NodeGroup(loop)
