"""The report of a crash begins with its error."""

import subprocess
import sys

import pytest

from gradientmail_core.tools.compare.crash import summarize_crash

LAUNCHER = 'Traceback (most recent call last):\n  File "/env/bin/torchrun", line 8, in <module>\nChildFailedError:\n'


@pytest.mark.parametrize("prefix", ["", "[rank0]: "])
def test_error_comes_first_and_then_the_line_of_the_script(tmp_path, prefix):
    (tmp_path / "train.py").write_text("import json\nprint('loading')\njson.loads('')\n")
    output = subprocess.run([sys.executable, "train.py"], cwd=tmp_path, capture_output=True, text=True).stderr
    output = "".join(prefix + line for line in output.splitlines(keepends=True)) + LAUNCHER
    error, _, place, _ = summarize_crash(output, str(tmp_path.resolve())).splitlines()
    assert error.startswith("JSONDecodeError: Expecting value")
    assert place == "That was in train.py, line 3: json.loads('')"


@pytest.mark.parametrize("output", ["Killed", LAUNCHER])
def test_output_without_a_line_of_the_script_is_not_shortened(output):
    assert summarize_crash(output, "/project") == ""
