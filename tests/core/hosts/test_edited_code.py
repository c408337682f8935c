"""With ``on=``, hosts run the code that this computer has loaded, whatever is edited while the script starts."""

import os
import sys

import pytest

pytestmark = pytest.mark.slow

WAIT = """
print("loading", flush=True)
while os.path.exists("wait"):
    time.sleep(0.05)
"""
SCRIPT = f"""
import json, os, sys, time
import losses
#EARLY
from gradientmail_core import Hosts, Session
from tests.simulator.node import ToyModel
import schedule
settings = ["old", losses.NAME, schedule.NAME, json.load(open("config.json"))]
#LATE
steps = 0
with Session(ToyModel(), on=Hosts("gpu", python={sys.prefix!r}), min_nodes=int(sys.argv[1])) as session:
    for _ in session.split(range(40)):
        time.sleep(0.01)
        session.step()
        steps += 1
os.makedirs("out", exist_ok=True)
json.dump([steps, settings], open("out/result.json", "w"))
"""


def start_and_edit(user, moment, names, min_nodes):
    files = {"losses.py": 'NAME = "old"', "schedule.py": 'NAME = "old"', "config.json": '"old"', "wait": ""}
    files["train.py"] = SCRIPT.replace(moment, WAIT)
    for name, text in files.items():
        user.write(name, text)
        os.utime(user.project / name, (1e9, 1e9))  # Python's bytecode misses an edit within the same second
    command = user.start("python", "train.py", min_nodes)
    command.wait_for("loading")
    for name in names:
        user.write(name, files[name].replace('"old"', '"new"'))
    (user.project / "wait").unlink()
    return command


def test_host_trains_the_started_version_and_the_next_start_the_edit(lab, user):
    lab.add("gpu")
    start_and_edit(user, "#LATE", ["train.py", "losses.py", "schedule.py", "config.json"], 2).finish()

    for steps, settings in map(user.read_result, [None, "gpu"]):
        assert steps and settings == ["old"] * 4

    user.forget_run()
    user.start("python", "train.py", 2).finish()

    for steps, settings in map(user.read_result, [None, "gpu"]):
        assert steps and settings == ["new"] * 4


@pytest.mark.parametrize("name", ["train.py", "losses.py"])
def test_computer_trains_alone_after_an_edit_before_the_import(lab, user, name):
    host = lab.add("gpu")
    output = start_and_edit(user, "#EARLY", [name], 1).finish()

    assert user.read_result() == [40, ["old"] * 4] and not any(host.home.iterdir())
    assert output.count(f"gpu: left out. {name} was edited") == 1 and "start again" in output
    assert not lab.find_leftovers()


def test_start_that_needs_the_host_stops_after_such_an_edit(lab, user):
    lab.add("gpu")

    assert "train.py was edited" in start_and_edit(user, "#EARLY", ["train.py"], 2).finish(code=1)
