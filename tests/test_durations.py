"""The division of the tests between ``make test`` and ``make test-long``."""

import json
import os
import subprocess

from tests.forked_python import ForkedPython

TESTS = """
import pytest, tests.durations

def spend(seconds):
    tests.durations.time.now += seconds

@pytest.fixture(scope="session")
def server(): spend(1000)

@pytest.fixture(scope="module")
def fleet(): spend(100)

def test_first(server, fleet): pass
def test_second(fleet): pass
@pytest.mark.essential
def test_essential(fleet): pass
def test_quick(server): pass
"""
PROGRAM = """
import pathlib, sys, types, pytest, tests.durations as plugin
plugin.FILE, plugin.LEAST_SECONDS = pathlib.Path("durations.json"), 50
plugin.time = types.SimpleNamespace(now=0, monotonic=lambda: plugin.time.now)
sys.exit(pytest.main(["-rp", *sys.argv[1:]], [plugin]))
"""


def test_recorded_durations_divide_the_tests(tmp_path):
    def run(*arguments):
        variables = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        program = ForkedPython(["-c", PROGRAM, *arguments], cwd=tmp_path, env=variables, stdout=subprocess.PIPE)
        lines = program.communicate()[0].splitlines()
        return [line.partition("::test_")[2] for line in lines if line.startswith("PASSED")]

    (tmp_path / "test_some.py").write_text(TESTS)
    (file := tmp_path / "durations.json").write_text("{}")

    assert run("-m", "not long", "--record-durations=durations.json") == ["first", "second", "essential", "quick"]
    assert [round(seconds, -2) for seconds in json.loads(file.read_text()).values()] == [100] * 3
    assert run("-m", "not long") == ["essential", "quick"]
    assert run("-m", "long") == ["first", "second"]
