import subprocess
import sys

import pytest

PROGRAM = """
import signal, sys
from gradientmail_core import Session
from tests.simulator.node import ToyModel

with Session(ToyModel(), mailbox=sys.argv[1], split_work=True) as session:
    for batch in session.split("abcde", epochs=1):
        {line}
        session.step()
"""


@pytest.mark.parametrize(("line", "code"), [("pass", 0), ("break", 75), ("signal.raise_signal(signal.SIGTERM)", 143)])
def test_exit_code_says_why_the_loop_has_ended(tmp_path, line, code):
    command = [sys.executable, "-c", PROGRAM.format(line=line), str(tmp_path)]
    ended = subprocess.run(command, capture_output=True, text=True, check=False)
    assert ended.returncode == code, ended.stderr
