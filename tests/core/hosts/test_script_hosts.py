"""``on=`` in a script, through real ssh servers."""

import json
import os
import signal
import sys
from pathlib import Path

import pytest

from tests.core.hosts.user import PYTHON

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _script(user):
    user.write("train.py", Path(__file__).with_name("script_with_hosts.py").read_text())


def on(*names, **options):
    return {"names": names, "python": sys.prefix, **options}


def command(*trainings):
    return "python", "train.py", json.dumps(trainings)


def assert_shared(user, *hosts):
    """Each training has had every sample once, every machine has trained, and all have the same model."""
    for machines in zip(*(user.read_result(name) for name in (None, *hosts)), strict=True):
        assert sorted(sample for machine in machines for sample in machine["trained"]) == sorted(machines[0]["data"])
        assert all(machine["trained"] and machine["weights"] == machines[0]["weights"] for machine in machines)


@pytest.mark.essential
def test_trainings_of_a_script_share_its_hosts(lab, user):
    host = lab.add("gpu")
    user.write("old.ckpt", "")
    user.write("keys/run.secret", "correct horse battery staple")
    common = {"on": on("gpu", exclude="*.ckpt", env="NAMED", when_done="touch done"), "min_nodes": 2}
    common |= {"secret": "keys/run.secret", "node": "laptop"}
    trainings = [common, common | {"mailbox": "runs/2"}, common]

    output = user.start(*command(*trainings), NAMED="value").finish()

    assert not lab.find_leftovers(0.5), "the script has waited for its launcher"
    assert_shared(user, "gpu")
    assert output.count("gpu: starts the script") == 1 and " on gpu." in output and "warning" not in output
    assert (user.project / "starts.txt").read_text() == "started\n"
    assert user.read_result("gpu")[0]["named"] == "value" and (host.home / "done").exists()
    assert not {"old.ckpt", "runs"} & {*os.listdir(user.find_copy("gpu"))}


ONLY_CONSTRUCTS = """
import os, sys, time
from gradientmail_core import Hosts
from gradientmail_hf import GradientMailCallback

GradientMailCallback(on=Hosts("gpu", python=sys.argv[1]))
while os.path.exists("wait"):
    time.sleep(0.05)
"""


def test_hosts_start_while_the_script_still_loads(lab, user):
    lab.add("gpu")
    user.write("train.py", ONLY_CONSTRUCTS)
    user.write("wait", "")
    script = user.start("python", "train.py", sys.prefix)
    script.wait_for("gpu: starts the script")
    (user.project / "wait").unlink()

    script.finish()
    assert not lab.find_leftovers()


SETS_VARIABLE_LATE = """
import json, os, sys, torch
from transformers import Trainer, TrainingArguments
from gradientmail_hf import GradientMailCallback, Hosts

class Model(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).sum()}

callback = GradientMailCallback(on=Hosts("gpu", python=sys.argv[1], env="LATE"), min_nodes=2)
if os.path.exists(".env"):
    os.environ["LATE"] = "loaded"
os.makedirs("out", exist_ok=True)
json.dump(os.environ["LATE"], open("out/result.json", "w"))
args = TrainingArguments("out", max_steps=8, save_strategy="no", use_cpu=True)
Trainer(Model(1, 1), args, train_dataset=[{"x": [1.0]}] * 64, callbacks=[callback]).train()
"""


def test_host_gets_a_variable_as_it_is_when_the_training_begins(lab, user):
    lab.add("gpu")
    user.write("train.py", SETS_VARIABLE_LATE)
    user.write(".env", "")
    user.start("python", "train.py", sys.prefix, LATE="default").finish()

    assert user.read_result("gpu") == "loaded"


@pytest.mark.parametrize("end", ["ctrl-c", "kill", "kill the group", "exception"])
def test_end_of_the_script_frees_the_hosts_and_a_restart_continues(lab, user, end):
    host = lab.add("gpu")
    user.write("slow", "")
    words = command({"on": on("gpu", when_done="touch done")})
    first = user.start(*words)
    first.wait_for("gpu: has joined", "First merge")

    if end == "exception":
        user.write("fail", "")
    elif end == "kill":
        first.process.kill()
    else:
        os.killpg(first.process.pid, signal.SIGINT if end == "ctrl-c" else signal.SIGKILL)

    first.finish({"ctrl-c": -signal.SIGINT, "exception": 1}.get(end, -signal.SIGKILL))
    assert not lab.find_leftovers(30) and not (host.home / "done").exists()
    assert "gpu: stopped after" in first.output and "start again with GRADIENTMAIL_RESUME=1" in first.output
    if end == "ctrl-c":
        user.let_go(None)
        output = user.start(*words, GRADIENTMAIL_RESUME="1").finish()
        assert "All 40 steps are merged" in output and len(user.read_result()[0]["trained"]) < 40


def test_ctrl_c_frees_the_hosts_even_if_the_script_goes_on(lab, user):
    host = lab.add("gpu")
    user.write("slow", "")
    script = user.start(*command({"on": on("gpu")}))
    script.wait_for("gpu: has joined")
    user.write("linger", "")

    script.process.send_signal(signal.SIGINT)

    script.wait_for("gpu: stopped after", "lingering")
    script.wait_until(lambda: not host.processes, 30)


def test_flags_and_further_terminals_add_to_the_script(lab, user):
    own, rented, _ = map(lab.add, ("own", "rented", "late"))
    user.write("private.txt", "")
    words = command({"on": {"names": "own", "exclude": "private.txt"}, "min_nodes": 4})
    flags = ["--on", "rented", *PYTHON, "--env", "NAMED=flag", "--when-done", "touch done"]
    first = user.run(*flags, "--", *words)
    first.wait_for("own: starts the script")

    user.run("--on", "late", *PYTHON, "--", *words).finish()

    assert first.finish().count("starts the script") == 3 and not lab.find_leftovers()
    assert_shared(user, "own", "rented", "late")
    assert user.read_result("own")[0]["named"] == "flag" and not (user.find_copy("own") / "private.txt").exists()
    assert (rented.home / "done").exists() and not (own.home / "done").exists()


def test_second_terminal_adds_a_host_with_the_options_of_the_script(lab, user):
    lab.add("late")
    words = command({"on": on("missing", exclude="data"), "min_nodes": 2})
    first = user.start(*words)
    first.wait_for("missing: ")

    assert "trained" not in user.start(*words).finish(1).partition("Traceback")[0]
    user.run("--on", "late", "--", *words).finish()

    first.finish()
    assert_shared(user, "late")
    assert not (user.find_copy("late") / "data").exists() and not lab.find_leftovers()


@pytest.mark.parametrize("flags", [[], ["--leave-if-spare"]])
def test_command_without_hosts_starts_none(lab, user, flags):
    host = lab.add("gpu")
    output = user.run("./run", *flags, "--", *command({"on": "gpu"})).finish()
    assert output.count("on= starts nothing") == 1 and not any(host.home.iterdir())
    assert len(user.read_result()[0]["trained"]) == 40


@pytest.mark.parametrize("mailbox", ["runs/1", "runs/{random}", "../outside"])
def test_host_trains_in_the_mailbox_that_the_script_names_here(lab, user, mailbox):
    lab.add("gpu")
    output = user.run("--on", "gpu", *PYTHON, "--", *command({"mailbox": mailbox, "min_nodes": 2})).finish()
    assert_shared(user, "gpu")
    assert "so the hosts train there too" in output and not lab.find_leftovers()
    assert not list(user.find_copy("gpu").parent.rglob("manifest.json"))


def test_hosts_alone_train_in_the_mailbox_of_the_command(lab, user):
    lab.add("first"), lab.add("second")
    words = command({"mailbox": "runs/1", "min_nodes": 2})
    user.run("--on", "first,second", *PYTHON, "--no-local", "--", *words).finish()
    (first,), (second,) = user.read_result("first"), user.read_result("second")
    assert sorted(first["trained"] + second["trained"]) == sorted(first["data"])
    assert (user.project / ".gradientmail/run/manifest.json").exists()


def test_host_does_not_train_in_a_mailbox_that_it_cannot_reach(lab, user):
    lab.add("gpu")
    user.write("slow", "")
    script = user.run("--on", "gpu", *PYTHON, "--", *command({"mailbox": "memory://run"}))
    script.wait_for("trains in none that this host could use")
    user.let_go(None)
    assert "gpu: has joined" not in script.finish() and not lab.find_leftovers()


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"on": {"names": "gpu", "include": "../missing"}}, "that is on=Hosts(NAMES, include=...)"),
        ({"on": {"names": "gpu", "env": "UNSET"}}, "UNSET, but that isn't set"),
        ({"on": "gpu", "mailbox": "memory://run"}, "exists in one process only"),
        ({"on": "-oProxyCommand=x"}, "ConfigurationError"),
    ],
)
def test_bad_options_stop_the_script_before_anything_starts(lab, user, options, message):
    host = lab.add("gpu")
    output = user.start(*command(options)).finish(1)
    assert message in output and "trained" not in output.partition("Traceback")[0]
    assert not any(host.home.iterdir()) and not lab.find_leftovers()


def test_code_without_a_script_is_refused(lab, user):
    code = "import gradientmail_core as gm; gm.Session(None, on='gpu')"
    assert "Save it as a file" in user.start("python", "-c", code).finish(1)
    notebook = "import IPython; IPython.InteractiveShell.instance().run_line_magic('run', 'cell.py')"
    user.write("cell.py", code)
    assert "Save it as a file" in user.start("python", "-c", notebook, IPYTHONDIR=str(lab.folder / "ipython")).finish()
    assert not (user.project / ".gradientmail").exists()


def test_module_that_changes_its_folder_is_started_as_it_was(lab, user):
    lab.add("gpu")
    script = (user.project / "train.py").read_text().replace("results = []", "results = []\nos.chdir('data')")
    user.write("package/__main__.py", script.replace("out", "../out"))
    user.start("python", "-m", "package", json.dumps([{"on": on("gpu"), "min_nodes": 2}])).finish()
    assert_shared(user, "gpu")
    assert (user.project / ".gradientmail/run/manifest.json").exists()
