import signal
import subprocess
import sys

import pytest

START = """
import signal, sys
from gradientmail_core import Session
from tests.simulator.node import ToyModel

sys.excepthook = lambda *error: print("the script's hook") or sys.__excepthook__(*error)

def train(session, stop=lambda: signal.raise_signal(signal.SIGINT)):
    for _ in session.split(range(9)):
        session.step()
        stop()

signal.signal(signal.SIGINT, signal.default_int_handler)
session = Session(ToyModel(), mailbox="run", split_work=True)
"""


def run(program, folder):
    return subprocess.run([sys.executable, "-c", START + program], cwd=folder, capture_output=True, text=True)


@pytest.mark.parametrize("program", ["with session: train(session)", "train(session.join())"])
def test_ctrl_c_has_no_traceback(program, tmp_path):
    done = run(program, tmp_path)
    assert (done.returncode, done.stdout) == (-signal.SIGINT, "the script's hook\n")
    assert "Traceback" not in done.stderr and "KeyboardInterrupt" in done.stderr
    assert "This machine trained 1 step of the job" in done.stderr


def test_script_can_catch_it_and_other_errors_keep_their_traceback(tmp_path):
    done = run("try:\n    with session: train(session)\nexcept KeyboardInterrupt:\n    1 / 0", tmp_path)
    assert done.returncode == 1 and "Traceback" in done.stderr and "ZeroDivisionError" in done.stderr


@pytest.mark.parametrize(("call", "has_ours"), [("session.step()", False), ("session.split(None)", True)])
def test_our_frames_show_only_if_the_error_is_raised_in_them(call, has_ours, tmp_path):
    program = f"""
with session:
    loader = session.split(range(9))
    loader.evaluate(lambda: typo, every=2)
    for _ in loader:
        {call}
"""
    traceback = run(program, tmp_path).stderr.partition("Traceback")[2]
    assert ("gradientmail_core/" in traceback, "NameError" in traceback) == (has_ours, not has_ours)
