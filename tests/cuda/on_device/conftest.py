import pytest
import torch

from tests.device import IS_EMULATED


@pytest.fixture
def emulation():
    """The counters of the emulation."""
    if not IS_EMULATED:
        pytest.skip("looks into the emulation")
    from tests.cuda.emulation.compiled import STATE

    return STATE


@pytest.fixture
def queued_kernels(emulation):
    """A list of functions, which run only when something waits for the default stream."""
    yield torch.cuda.default_stream().pending
    torch.cuda.synchronize()
