"""What a second start skips or overlaps, and when it doesn't."""

import os
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from gradientmail_core.hosts.agent.files.host_folder import HostFolder
from gradientmail_core.hosts.agent.installing import gpu_trials
from gradientmail_core.hosts.agent.installing.gpu_facts import Card, GpuFacts
from gradientmail_core.hosts.agent.tools import Tools

GPUS = GpuFacts((Card("0", "Tesla V100", 7.0),), 12)


class GpuHost:
    """Has a stand-in for PyTorch that counts its imports, and a driver that works until it is deleted."""

    def __init__(self, folder, monkeypatch):
        self.site, self.driver, self.imports = folder, folder / "version", folder / "imports"
        self.versions, self.gpus = {"torch": "2.8.0"}, GPUS
        (folder / "torch").mkdir()
        self.install("ones = lambda *_, **__: type('T', (), {'__add__': lambda s, _: s, 'item': lambda s: 2})()")
        self.driver.write_text("570.86")
        (folder / "loaded").touch()
        monkeypatch.setenv("PYTHONPATH", str(folder))
        monkeypatch.setattr(gpu_trials, "DRIVER_VERSION", self.driver)
        monkeypatch.setattr(gpu_trials, "USE_DRIVER", f"open({str(folder / 'loaded')!r})")

    def install(self, source):
        (self.site / "torch" / "__init__.py").write_text(f"open({str(self.imports)!r}, 'a').write('.')\n{source}")

    def start(self):
        trials = gpu_trials.GpuTrials(Tools(), Path(sys.executable), self.site / "stamp")
        return trials.find_error("torch", self.site, self.versions, self.gpus), len(self.imports.read_text())


@pytest.mark.parametrize(
    "change",
    [
        pytest.param(lambda host, _: host.driver.write_text("580.65"), id="new driver"),
        pytest.param(lambda host, _: host.driver.unlink(), id="unknown driver"),
        pytest.param(lambda host, _: (host.site / "loaded").unlink(), id="broken driver"),
        pytest.param(lambda host, _: os.utime(host.site / "torch" / "__init__.py", (1, 1)), id="other build"),
        pytest.param(lambda host, _: host.versions.update({"nvidia-cublas": "13"}), id="other library"),
        pytest.param(lambda host, _: setattr(host, "gpus", replace(GPUS, cards=(Card("0", "H100"),))), id="other card"),
        pytest.param(lambda _, patch: patch.setenv("LD_LIBRARY_PATH", "/other"), id="other variable"),
    ],
)
def test_pytorch_is_tried_again_only_after_a_change(change, tmp_path, monkeypatch):
    host = GpuHost(tmp_path, monkeypatch)
    assert [host.start(), host.start()] == [("", 1), ("", 1)]
    change(host, monkeypatch)
    assert host.start() == ("", 2)


def test_failed_trial_is_repeated(tmp_path, monkeypatch):
    host = GpuHost(tmp_path, monkeypatch)
    host.install("raise SystemExit('no kernel image')")
    assert [host.start(), host.start()] == [("no kernel image", 1), ("no kernel image", 2)]


def test_size_on_the_host_has_the_installation_from_before_and_the_new_outputs(tmp_path):
    slot = tmp_path / ".gradientmail" / "project-01234567" / "gpu"
    folder = HostFolder(slot.parent.parent)
    folder.claim(slot)
    (slot / "environment").mkdir()
    (slot / "environment" / "library").write_bytes(bytes(1000))
    os.link(slot / "environment" / "library", folder.path / "cache" / "library")
    size, _ = folder.measure_project(slot, 60)

    folder.measure_installation(slot)
    (slot / "model").write_bytes(bytes(50))
    (slot / "environment" / "unread").write_bytes(bytes(7))
    assert folder.measure_project(slot, 60) == (size + 50, True)
