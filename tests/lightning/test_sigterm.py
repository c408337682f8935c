"""SIGTERM interrupts a wait, but not other work."""

import os
import signal
import sys
import threading

import pytest

from gradientmail_lightning.sigterm import interruptible_waits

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
