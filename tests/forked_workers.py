"""Starts the workers of ``pytest -n`` as forks, too, so that a whole run imports the frameworks only once."""

import subprocess

import pytest
from execnet import gateway_io

from tests.forked_python import START_METHOD, ForkedPython

# A fork ends without its exit handlers, which kill the programs that a failed test has left.
WORKER = """
import atexit
try:
    {}
finally:
    atexit._run_exitfuncs()
"""


class ForkedWorker(gateway_io.Popen2IOMaster):
    def __init__(self, args, execmodel):
        self.popen = ForkedPython(["-c", WORKER.format(args[-1])], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        gateway_io.Popen2IO.__init__(self, self.popen.stdin.buffer, self.popen.stdout.buffer, execmodel)


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_setupnodes():
    if START_METHOD == "forkserver":
        gateway_io.Popen2IOMaster = ForkedWorker
