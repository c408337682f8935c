"""A comparison fits into the memory and the disk, or says so early."""

import sys
from unittest.mock import Mock

from gradientmail_core.cli.compare import room
from gradientmail_core.cli.compare.fleet import run_stock
from gradientmail_core.cli.run.startup.gradientmail_observer.peak_memory import PeakMemory
from tests.compare.test_command import LOOP
from tests.generated.examples import fork_command


def test_peaks_of_all_devices_outlast_a_reset(monkeypatch):
    peaks = {0: 10, 1: 70}
    torch = Mock()
    torch.cuda.device_count.return_value = 2
    torch.cuda.get_device_properties.return_value.total_memory = 100
    torch.cuda.max_memory_reserved = lambda index: peaks.get(index, 0)
    torch.cuda.reset_peak_memory_stats = peaks.clear
    torch.mps.driver_allocated_memory.side_effect = [2**50, 0]
    monkeypatch.setitem(sys.modules, "torch", torch)
    memory = PeakMemory()
    memory.watch_resets(torch)
    torch.cuda.reset_peak_memory_stats()

    measured = memory.measure()
    assert not peaks
    assert measured["gpu_share"] == 0.7
    assert measured["host_bytes"] > 2**50


def test_nodes_take_turns_at_a_vllm_server(tmp_path):
    program = f"""{LOOP}
import contextlib, trl.generation.vllm_client
with contextlib.suppress(TypeError):
    trl.generation.vllm_client.VLLMClient(connects_to_nothing=True)
"""
    (project := tmp_path / "project").mkdir()
    assert "vLLM" in room.find_reason_for_turns(run_stock(fork_command(program, project), tmp_path / "stock", 200))
