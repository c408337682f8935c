"""Gossip on a host, through a real ssh server."""

import sys

import pytest

from tests.core.hosts.user import PYTHON, TRAIN

pytestmark = pytest.mark.slow

SCRIPT = """
import os, sys, time
import gradientmail_core as gm
from tests.simulator.node import ToyModel

model = ToyModel()
with gm.Session(model, min_nodes=2, {options}) as session:
    for step in range(30):
        time.sleep(0.1)
        model._flat += os.getpid() % 7
        session.step()
"""
WITH_ON = "on=gm.Hosts('far', python=sys.prefix), algorithm=gm.FactoredGossip(sync_every=10)"


def check(output, lab):
    assert "each machine makes all steps" in output and "2 machines took part" in output
    assert "far: finished, and has trained 30 steps" in output and "trained alone" not in output
    assert not lab.find_leftovers()


def test_flag_reaches_the_host(lab, user):
    lab.add("far")
    user.write("train.py", SCRIPT.format(options=""))
    check(user.run("--on", "far", *PYTHON, "--algorithm", "gossip", *TRAIN, GRADIENTMAIL_SYNC_EVERY="10").finish(), lab)


def test_script_with_hosts_and_gossip_needs_nothing_else(lab, user):
    lab.add("far")
    user.write("train.py", SCRIPT.format(options=WITH_ON))
    check(user.start(sys.executable, "train.py").finish(), lab)
