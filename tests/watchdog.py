"""Ends the run if a test hangs beyond its timeout, and prints where each thread is.

The timeout only raises an exception in the main thread. A test that then waits for its threads would hang for good,
without a word.
"""

import faulthandler
import os

import pytest

STDERR = pytest.StashKey[int]()
CLEANUP_SHARE = 0.2
"""The share of its timeout that a test has in addition, to end by itself."""


def pytest_configure(config):
    config.stash[STDERR] = os.dup(2)  # tests run with another one, which is lost when the process ends


def watch(item):
    marker = item.get_closest_marker("timeout")
    seconds = float(marker.args[0] if marker else item.config.getoption("timeout") or item.config.getini("timeout"))
    if seconds and not item.config.getoption("usepdb"):
        faulthandler.dump_traceback_later((1 + CLEANUP_SHARE) * seconds, file=item.config.stash[STDERR], exit=True)
    try:
        return (yield)
    finally:
        faulthandler.cancel_dump_traceback_later()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_setup(item):
    return (yield from watch(item))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item):
    return (yield from watch(item))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item):
    return (yield from watch(item))
