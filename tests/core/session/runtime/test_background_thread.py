import asyncio
import os
import signal
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from gradientmail_core.session.runtime.background_thread import BackgroundLoop


def test_results_and_errors_are_returned() -> None:
    async def where() -> str:
        return threading.current_thread().name

    async def broken() -> None:
        raise ZeroDivisionError("inside")

    loop = BackgroundLoop()
    assert loop.run(where()) == "gradientmail" != threading.current_thread().name
    with pytest.raises(ZeroDivisionError, match="inside"):
        loop.run(broken())
    loop.stop()
    loop.stop()


def test_interrupt_cancels_the_work() -> None:
    started, cancelled = threading.Event(), threading.Event()
    loop = BackgroundLoop()

    async def endless() -> None:
        started.set()
        try:
            await asyncio.sleep(3600)
        except asyncio.CancelledError:
            cancelled.set()
            raise

    def interrupt() -> None:
        started.wait(30)
        signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGINT)

    interrupter = threading.Thread(target=interrupt)
    interrupter.start()
    with pytest.raises(KeyboardInterrupt):
        loop.run(endless())
    interrupter.join()
    assert cancelled.wait(30)
    loop.stop()


PROGRAM = """
import sys
import gradientmail_core as gm
from tests.simulator.node import ToyModel
session = gm.Session(ToyModel(), mailbox=sys.argv[1], algorithm=gm.DiLoCo(), node="a", callbacks=[])
session.join()
session.step()
"""


def test_unclosed_session_releases_its_lease_at_exit(tmp_path: Path) -> None:
    run = subprocess.run([sys.executable, "-c", PROGRAM, str(tmp_path / "run")], capture_output=True, text=True)
    assert (run.returncode, run.stderr) == (0, "")
    states = sorted(path.name.split("-")[1][0] for path in (tmp_path / "run/live/heartbeats/a").iterdir())
    assert "x" in states


FORKING_PROGRAM = """
import os, sys
import gradientmail_core as gm
from tests.simulator.node import ToyModel

session = gm.Session(ToyModel(), mailbox="memory://fork", algorithm=gm.DiLoCo(), node="a", callbacks=())
session.join()
child = os.fork()
if not child:
    for use in (session.step, lambda: session.shared_queue(4)):
        try:
            use()
        except gm.SessionClosed as error:
            print(error, flush=True)
    session.close()
    sys.exit(7)  # runs all exit handlers
status = os.waitpid(child, 0)[1]
session.step()
session.close()
print("child:", os.waitstatus_to_exitcode(status))
"""


@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs os.fork")
def test_forked_process_ends_and_cannot_use_the_session() -> None:
    program = [sys.executable, "-W", "ignore", "-c", FORKING_PROGRAM]
    done = subprocess.run(program, capture_output=True, text=True, timeout=120)
    message = (
        "This session belongs to the process that joined the run, and this is a forked copy of that process. "
        "Use the session only where it was joined, or give this process a Session of its own."
    )
    assert (done.stdout.splitlines(), done.returncode) == ([message, message, "child: 7"], 0), done.stderr
