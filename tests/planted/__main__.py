"""Plants each fault of ``faults.toml`` in the source, and checks that ``make test`` notices it.

It runs the tests that a fault is ``noticed_by``, as far as they belong to ``make test``. Without any, it runs all.
The files of this checkout are changed meanwhile, so run nothing else in it.
"""

import argparse
import re
import signal
import subprocess
import sys
import tomllib
from contextlib import contextmanager
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
FAULTS = tomllib.loads(Path(__file__).with_name("faults.toml").read_text(encoding="utf-8"))


@contextmanager
def planted(fault):
    path = ROOT / fault["file"]
    source = path.read_text(encoding="utf-8")
    if source.count(fault["right"]) != 1:
        sys.exit(f"{fault['file']} has changed. Adapt the fault that replaces this:\n{fault['right']}")
    try:
        path.write_text(source.replace(fault["right"], fault["wrong"]), encoding="utf-8")
        yield
    finally:
        path.write_text(source, encoding="utf-8")


def find_failure(tests, marks):
    """Return pytest's line about the first test that fails, or None."""
    command = [sys.executable, "-m", "pytest", "-qx", "-n1", "-rfE", "--tb=no", "-m", marks, *tests]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    if failure := re.search(r"^(?:FAILED|ERROR) (\S+::.*)", done.stdout, re.MULTILINE):
        return failure[1]
    if done.returncode not in (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED):
        sys.exit(f"pytest has run no test:\n{done.stdout}{done.stderr}")
    return None


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.planted", description=__doc__)
    parser.add_argument("names", nargs="*", default=list(FAULTS), help="the faults; by default all")
    parser.add_argument("--long", action="store_true", help="count the tests of `make test-long`, too")
    options = parser.parse_args()
    if unknown := {*options.names} - FAULTS.keys():
        parser.error(f"faults.toml doesn't have {', '.join(unknown)}")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the source is restored
    marks = "not soak" if options.long else "not long and not soak"
    noticed = 0
    for name in options.names:
        with planted(FAULTS[name]):
            failure = find_failure(FAULTS[name].get("noticed_by", []), marks)
        noticed += failure is not None
        print(f"{name}: {failure or 'MISSED. ' + FAULTS[name]['harm']}", flush=True)
    print(f"The tests have noticed {noticed} of {len(options.names)} faults.")
    return int(noticed < len(options.names))


if __name__ == "__main__":
    sys.exit(main())
