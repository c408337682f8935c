"""A test that hangs ends the run, and is named."""

import subprocess
import sys
from pathlib import Path

HANGING = """
import threading
from concurrent.futures import ThreadPoolExecutor

def wait_for_a_second_machine():
    threading.Event().wait()

def test_pair():
    with ThreadPoolExecutor() as pool:
        pool.submit(wait_for_a_second_machine).result()
"""


def test_thread_that_outlasts_the_timeout_is_shown(tmp_path):
    (tmp_path / "test_pair.py").write_text(HANGING)
    options = ["--disable-plugin-autoload", "-p", "pytest_timeout", "-p", "tests.watchdog", "--timeout=2"]
    command = [sys.executable, "-m", "pytest", *options, str(tmp_path)]

    ended = subprocess.run(
        command, cwd=Path(__file__).parents[1], capture_output=True, text=True, timeout=60, check=False
    )

    assert ended.returncode == 1
    assert "in wait_for_a_second_machine" in ended.stderr
    assert "in test_pair" in ended.stderr
