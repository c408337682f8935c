"""The device memory that ``docs/results.md`` tells users to leave free."""

import subprocess

import pytest

from tests.forked_python import ForkedPython

FP32_MIB = 64
STAGING_MIB = 40
"""What the two staging buffers are copying in fp32, and the next group of small tensors in bf16."""


@pytest.mark.sweep(first=1)
@pytest.mark.parametrize(("tensors", "fragments"), [(16, 1), (16, 2), (1, 1)])
@pytest.mark.parametrize("ranks", [None, 2])
def test_session_needs_little_device_memory(ranks, tensors, fragments, tmp_path):
    command = ["-m", "tests.cuda.device_memory", str(tmp_path), str(tensors), str(fragments)]
    process = ForkedPython(command, stdout=subprocess.PIPE, ranks=ranks)
    output, _ = process.communicate(200)
    assert process.returncode == 0
    added = [int(word) for word in output.split()]
    print(f"{tensors} tensor(s), {fragments} fragment(s): {added} MiB")
    assert max(added) <= max(STAGING_MIB, FP32_MIB / (fragments if ranks else tensors))
