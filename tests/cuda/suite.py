"""The tests that run on a ``cuda`` device. They need a process of their own, which has it from its start."""

import os
import subprocess
import sys
from collections.abc import Sequence

from tests.cuda.emulation.build import ROOT, make_variables

PLUGINS = "tests/split_work/test_plugins.py"
GENERATED = "tests/generated/test_examples.py"
QUICK = [
    "tests/cuda/on_device",
    f"{PLUGINS}::test_short_last_steps_and_workers",
    f"{PLUGINS}::test_node_with_two_processes_and_one_that_accumulates",
    f"{GENERATED}::test_script_agrees_in_all_rows",
]
WHOLE = [
    "tests/cuda/on_device",
    PLUGINS,
    "tests/split_work/test_overflows.py",
    "tests/split_work/test_decisions.py",
    "tests/split_work/test_contract.py",
    f"{GENERATED}::test_script_agrees_in_all_rows",
    f"{GENERATED}::test_fault_that_the_generator_found_stays_mended",
]


def run_tests(arguments: Sequence[str], gpus: Sequence[str] = ()) -> int:
    """Run pytest on the real ``gpus``, or else on two emulated devices, and return its exit code."""
    variables = {} if gpus else make_variables()
    devices = gpus or ["0", "1"]
    variables |= {"TEST_DEVICE": "cuda", "TEST_GPUS": ",".join(devices), "CUDA_VISIBLE_DEVICES": devices[0]}
    command = [sys.executable, "-m", "pytest", "-q", "-rfEs", "-k", "not mlx", *arguments]
    return subprocess.run(command, cwd=ROOT, env=os.environ | variables, check=False).returncode
