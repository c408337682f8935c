"""SIGTERM interrupts a wait, but not other work, and the node publishes its last steps."""

import asyncio
import os
import signal
import subprocess
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

import pytest

from gradientmail_core import DiLoCo
from gradientmail_core.events import NodePreempted
from gradientmail_core.mailbox import DirectoryMailbox
from gradientmail_lightning.internals import interruptible_waits
from tests.simulator.stored_run import read_commit_log

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="no SIGTERM")


@pytest.fixture
def received():
    """The signals that a handler like Lightning's has received."""
    calls = []
    before = signal.signal(signal.SIGTERM, lambda number, frame: calls.append(number))
    yield calls
    signal.signal(signal.SIGTERM, before)


def soon(action):
    threading.Timer(0.1, action).start()


def test_sigterm_interrupts_a_wait(received):
    soon(lambda: os.kill(os.getpid(), signal.SIGTERM))
    with pytest.raises(SystemExit) as ended, interruptible_waits():
        threading.Event().wait(60)
    assert ended.value.code == 143
    assert received == [signal.SIGTERM]


def test_sigterm_does_not_interrupt_work(received):
    done = []
    with interruptible_waits():
        signal.raise_signal(signal.SIGTERM)
        done.append(1)
    assert done
    assert received == [signal.SIGTERM]


def test_previous_handler_is_restored(received):
    before = signal.getsignal(signal.SIGTERM)
    with interruptible_waits():
        assert signal.getsignal(signal.SIGTERM) is not before
    assert signal.getsignal(signal.SIGTERM) is before
    with pytest.raises(ValueError, match="oh"), interruptible_waits():
        raise ValueError("oh")
    assert signal.getsignal(signal.SIGTERM) is before


def test_other_threads_keep_the_handler(received):
    before = signal.getsignal(signal.SIGTERM)
    seen = []

    def work():
        with interruptible_waits():
            seen.append(signal.getsignal(signal.SIGTERM))

    thread = threading.Thread(target=work)
    thread.start()
    thread.join()
    assert seen == [before]


def merged_steps(place):
    records = asyncio.run(read_commit_log(DirectoryMailbox(place)))
    return sum(participant.steps for record in records for participant in record.participants)


def test_grace_period_starts_with_the_signal(pl, tmp_path, monkeypatch):
    def training_step(self, batch, batch_idx):
        if batch_idx == 5:
            signal.raise_signal(signal.SIGTERM)
            later = SimpleNamespace(monotonic=lambda: time.monotonic() + 10)
            monkeypatch.setattr("gradientmail_core.session.runtime.signals.sigterm.time", later)
        return self.loss(batch[0])

    events = []
    strategy = pl.gm.GradientMailStrategy(
        tmp_path, DiLoCo(sync_every=100, fragments=1), callbacks=[events.append], split_work=False
    )
    with pytest.raises(SystemExit) as ended:
        pl.fit(pl.Module(training_step=training_step), strategy)
    assert ended.value.code == 143 and merged_steps(tmp_path) == 5
    assert [event.seconds <= 15 for event in events if isinstance(event, NodePreempted)] == [True]


@pytest.mark.soak
@pytest.mark.parametrize("moment", ["batch", "session"])
def test_node_of_several_processes_publishes(tmp_path, moment):
    command = [sys.executable, "-m", "tests.lightning.terminated_node", str(tmp_path), moment]
    node = subprocess.Popen(command, cwd=Path(__file__).parents[2], start_new_session=True)
    try:
        assert node.wait(180) == 143  # the two processes import Lightning one after the other
    finally:
        with suppress(ProcessLookupError):
            os.killpg(node.pid, signal.SIGKILL)
    assert merged_steps(tmp_path) == 5
