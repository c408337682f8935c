"""A finished script with ``on=`` that is run again keeps its result."""

import pytest

from tests.core.hosts.test_script_hosts import _script, command, on  # noqa: F401

pytestmark = pytest.mark.slow


def test_result_is_kept_and_the_terminal_says_so(lab, user):
    lab.add("gpu")
    # Without a seed, each start after the end has other data, and is another training.
    seeds = "import random, numpy; random.seed(0); numpy.random.seed(0)\n"
    user.write("train.py", seeds + (user.project / "train.py").read_text())
    words = command({"on": on("gpu"), "min_nodes": 2})
    user.start(*words).finish()
    result = user.read_result()

    output = user.start(*words, GRADIENTMAIL_RESUME="1").finish()

    assert user.read_result(file=".result.json.earlier") == result and "out/.result.json.earlier" in output
    assert not user.read_result()[0]["trained"]
