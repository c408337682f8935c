"""What must work on Linux, macOS and Windows. On Linux, the limits of Windows are imitated."""

import errno
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from gradientmail_core import DiLoCo, Session
from gradientmail_core.adapters.file_claims import claim_file
from gradientmail_core.mailbox import directory_files
from gradientmail_core.session import load_latest
from gradientmail_core.session.runtime.signals import sigterm

ROOT = Path(__file__).parents[1]
# Hosted Macs report a GPU on which PyTorch can't allocate.
WITHOUT_MPS = """
import runpy, sys, torch
torch.backends.mps.is_available = lambda: False
del sys.argv[0]
runpy.run_path(sys.argv[0], run_name="__main__")
"""


@pytest.fixture
def open_files_are_fixed(monkeypatch):
    """Open files can't be renamed or deleted."""

    def refusing(stock):
        def call(*paths, **options):
            held = {os.path.realpath(entry) for entry in Path("/proc/self/fd").iterdir()}
            if held & set(map(os.path.realpath, paths)):
                raise PermissionError(errno.EACCES, "in use", paths[0])
            return stock(*paths, **options)

        return call

    if sys.platform == "linux":
        for name in ("replace", "rename", "unlink"):
            monkeypatch.setattr(os, name, refusing(getattr(os, name)))
        monkeypatch.setattr(directory_files, "sys", type("sys", (), {"platform": "win32"}))


def test_node_trains_through_a_directory(tmp_path, open_files_are_fixed):
    model = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.zeros_(model.weight)
    with Session(model, mailbox=tmp_path, algorithm=DiLoCo(sync_every=2, overlap_steps=0), callbacks=[]) as session:
        for _ in range(20):
            model.weight.data += 1
            session.step()
    load_latest(copy := torch.nn.Linear(1, 1, bias=False), mailbox=tmp_path)
    assert copy.weight.item() == 20
    assert not list(tmp_path.rglob("*.tmp"))


def test_claim_is_released(tmp_path, open_files_are_fixed):
    claim_file(tmp_path / "lock").release()
    assert not list(tmp_path.iterdir())


def test_sigterm_is_sent_without_pthread_kill(monkeypatch):
    monkeypatch.delattr(signal, "pthread_kill", raising=False)
    received = []
    before = signal.signal(signal.SIGTERM, lambda number, frame: received.append(number))
    try:
        sigterm.send_sigterm()
    finally:
        signal.signal(signal.SIGTERM, before)
    assert received == [signal.SIGTERM]


@pytest.mark.soak
def test_example_of_the_readme_runs_twice_at_once(tmp_path):
    command = [sys.executable, "-c", WITHOUT_MPS, str(ROOT / "examples" / "lightning_text.py")]
    variables = {**os.environ, "GRADIENTMAIL_MAILBOX": str(tmp_path / "run"), "GRADIENTMAIL_SPLIT_WORK": "1"}
    nodes = [subprocess.Popen(command, cwd=tmp_path, env=variables) for _ in range(2)]
    try:
        assert [node.wait() for node in nodes] == [0, 0]
    finally:
        for node in nodes:
            node.kill()
