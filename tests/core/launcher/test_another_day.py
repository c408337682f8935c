"""What the launcher keeps equal on all machines, and the flags that reach a plain loop."""

import subprocess
import sys

import pytest

from tests.core.launcher.commands import START, launch, make_environment
from tests.forked_python import ForkedPython

SHUFFLES = """
import pickle, random, datasets, numpy, pandas
random.seed(); numpy.random.set_bit_generator(numpy.random.MT19937())
pickle.dumps([random.seed, numpy.random.shuffle])
for _ in range(2):
    random.shuffle(rows := list(range(20)))
    print(rows, numpy.random.permutation(20), list(pandas.Series(range(20)).sample(frac=1)))
print(*datasets.Dataset.from_dict({"n": range(20)}).to_iterable_dataset().shuffle())
random.seed(5)
assert random.sample(rows, 9) == random.Random(5).sample(rows, 9)
"""
DATE = """
import time; time.tzset()
from transformers.utils.chat_template_utils import _compile_jinja_template
print(_compile_jinja_template("{{ strftime_now('%F %T') }}").render())
"""
OWN_LINE = "import gradientmail_hf; gradientmail_hf.GradientMailCallback()"


def run(program, folder, **variables):
    variables = make_environment(GRADIENTMAIL_MAILBOX=str(folder), GRADIENTMAIL_SPLIT_WORK="1", **variables)
    process = ForkedPython(["-c", START + program], env=variables, stdout=subprocess.PIPE)
    output, _ = process.communicate(60)
    assert process.returncode == 0
    return output.splitlines()


def test_unseeded_shuffles_are_equal_on_all_machines(tmp_path):
    first, second = (run(SHUFFLES, tmp_path, _GRADIENTMAIL_RUN="") for _ in range(2))
    assert first == second and first[0] != first[1]


def test_templates_get_the_first_machines_date(tmp_path):
    secret = {"GRADIENTMAIL_SECRET": "s" * 40}
    first = run(DATE, tmp_path, TZ="WEST+12", _GRADIENTMAIL_RUN="", **secret)
    assert run(OWN_LINE + DATE, tmp_path, TZ="EAST-12", **secret) == first != run(DATE, tmp_path, TZ="EAST-12")


@pytest.mark.soak
def test_flags_reach_a_plain_loop(tmp_path):
    program = """
import torch, gradientmail_core
with gradientmail_core.Session(torch.nn.Linear(1, 1), mailbox="run") as session:
    leader = session.participant
    print(session.node, leader._parts.algorithm.prefer, leader._own_order, leader._host.timeouts.lease)
"""
    flags = "--node a --prefer speed --max-cost 3/day --no-own-order --lease-timeout 2m"
    output, errors = launch(tmp_path, *flags.split(), "--", sys.executable, "-c", program).communicate(timeout=120)
    assert "a speed False 120" in output and "no effect" not in errors, errors
