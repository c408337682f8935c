"""Runs the tests for CUDA on its emulation. Repeat one that fails with ``python -m tests.cuda PATH::NAME``."""

import pytest

from tests.cuda.emulation.build import find_obstacle
from tests.cuda.suite import QUICK, WHOLE, run_tests

PARTS = {"quick": QUICK, "whole": WHOLE, "commands": ["tests/cuda/on_device", "-m", "soak"]}


@pytest.mark.skipif(bool(find_obstacle()), reason=find_obstacle())
@pytest.mark.slow
@pytest.mark.timeout(0)  # each of the inner tests has its own
@pytest.mark.sweep(first=1)
@pytest.mark.parametrize("part", PARTS)
def test_on_emulated_cuda(part, tmp_path):
    # A worker is a fork, so the frameworks are imported only once.
    assert run_tests([*PARTS[part], "-n1", f"--basetemp={tmp_path}"]) == 0
