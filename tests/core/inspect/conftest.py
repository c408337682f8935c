import pytest

from tests.core.inspect.simulated_runs import InspectedStore
from tests.simulator.virtual_time import VirtualLoop


@pytest.fixture
def store(loop: VirtualLoop) -> InspectedStore:
    """A store with simulated nodes on virtual time."""
    return InspectedStore(loop)
