"""A node that runs out of memory starts again with smaller batches, as long as that can help."""

import os
import subprocess
import sys
import time
from dataclasses import replace

import pytest

from gradientmail_core.hosts.agent import node as node_module
from gradientmail_core.hosts.agent.gpus import divide_by_gpu
from gradientmail_core.hosts.agent.node import Node, NodeCommand
from gradientmail_core.hosts.agent.node_state import MAX_SHORTAGES, NodeState
from gradientmail_core.hosts.terminal.lines import Lines
from gradientmail_core.plugin import memory_shortage
from tests.core.hosts.lab import ROOT
from tests.core.hosts.user import PYTHON, TRAIN

SCRIPT = """
import json, os, sys, time

def report(**changes):
    with open(os.environ["_GRADIENTMAIL_REPORT"], "a") as file:
        print(json.dumps(changes), file=file)

report(has_joined=True, is_job_open=True, name="small", steps=1)
for work, batch, room in {needs}:
    batch = -(-batch // 2 ** os.environ["_GRADIENTMAIL_HALVINGS"].split().count(work))
    if batch > room:
        report(shortage=dict(work=work, batch=batch))
        {failure}
report(is_job_open=False, has_left=True)
"""


def make_command(folder, *needs, failure="sys.exit(1)"):
    words = [sys.executable, "-S", "-c", SCRIPT.format(needs=needs, failure=failure)]
    return NodeCommand(words, {}, str(folder), 1, folder / "log", restarts=True, halves_batch=True)


def run(command):
    node = Node(command)
    try:
        while node.state.is_running:
            time.sleep(0.02)
    finally:
        node.stop(9)
    return node.state


def show(state, log, capsys):
    Lines("gpu-2").follow(NodeState(), state, log)
    return capsys.readouterr().err


@pytest.mark.parametrize("failure", ["sys.exit(1)", "sys.exit(0)", "os.kill(os.getpid(), 9)", "time.sleep(600)"])
def test_each_kind_of_batch_is_halved_until_it_fits(tmp_path, capsys, monkeypatch, failure):
    monkeypatch.setattr(node_module, "SHORTAGE_SECONDS", 0.1)
    state = run(make_command(tmp_path, ("training", 6, 1), ("evaluation", 8, 4), failure=failure))
    assert state.has_result and state.steps == 5 and not state.restarts
    lines = show(state, tmp_path / "log", capsys).splitlines()
    assert "with 6 samples at once. It starts again with at most 3" in lines[0] and "at most 1" in lines[2]
    assert "evaluating 8 samples" in lines[3] and not any("killed" in line for line in lines)


def test_model_that_does_not_fit_ends_after_one_sample(tmp_path, capsys):
    state = run(make_command(tmp_path, ("training", 4, 0)))
    assert state.code == 1 and [shortage["batch"] for shortage in state.earlier_shortages] == [4, 2]
    assert "too small even for one sample" in show(state, tmp_path / "log", capsys)


def test_script_that_ignores_the_limit_does_not_start_for_ever(tmp_path):
    state = run(make_command(tmp_path, ("training", 2**100, 0)))
    assert state.code == 1 and len(state.earlier_shortages) == MAX_SHORTAGES


def test_only_further_cards_of_this_computer_halve_their_batch(tmp_path):
    command = replace(make_command(tmp_path, ("training", 2, 1)), restarts=False, halves_batch=False)
    first, second = map(run, divide_by_gpu(command, ["0", "1"], tmp_path))
    assert first.code == 1 and not first.earlier_shortages and second.has_result


def test_memory_that_is_full_before_the_training_is_named(tmp_path, capsys):
    (tmp_path / "log").write_text("torch.OutOfMemoryError: CUDA out of memory. Tried to allocate 2.00 GiB.\n")
    assert "full before the training began" in show(NodeState(code=1), tmp_path / "log", capsys)


def test_variable_has_the_name_that_trainers_read():
    assert node_module.HALVINGS == memory_shortage.HALVINGS


RANKS = """
import os, sys, torch
from pathlib import Path
from tests.split_work import test_small_batches as toys

folder, is_shared = Path.cwd(), sys.argv[2] == "shared"
room = 2 if is_shared and os.environ.get("LOCAL_RANK") == "1" else 100
if sys.argv[1] == "hf":
    model, _ = toys.train(folder, "stock", is_shared=is_shared, batch=4, limits=(room, room), ddp_backend="gloo")
else:
    from gradientmail_lightning import GradientMailDDPStrategy

    strategy = GradientMailDDPStrategy(folder / "run", split_work=True) if is_shared else "ddp"
    model = toys.fit(None, toys.Module("labels", room), 4, strategy=strategy, devices=2)
if os.environ.get("LOCAL_RANK", "0") == "0":
    torch.save(torch.cat([part.detach().flatten() for part in model.parameters()]), sys.argv[2])
"""


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("trainer", ["hf", "lightning"])
def test_all_processes_halve_if_one_runs_out(tmp_path, trainer):
    import torch

    (tmp_path / "train.py").write_text(RANKS)
    launcher = ["-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"] if trainer == "hf" else []
    variables = os.environ | {"PYTHONPATH": str(ROOT), "OMP_NUM_THREADS": "1", "GRADIENTMAIL_NODE": "small"}
    words = [sys.executable, *launcher, "train.py", trainer]
    state = run(NodeCommand([*words, "shared"], variables, str(tmp_path), 5, tmp_path / "log", halves_batch=True))
    assert state.has_result, (tmp_path / "log").read_text()[-5000:]
    assert state.earlier_shortages == [{"work": "training", "batch": 4}]
    subprocess.run([*words, "stock"], cwd=tmp_path, env=variables, check=True)
    assert torch.allclose(torch.load(tmp_path / "shared"), torch.load(tmp_path / "stock"), atol=1e-5)


LOOP = """
import os, time, torch
from gradientmail_core import Session

model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
loader = torch.utils.data.DataLoader(torch.linspace(0, 1, 160)[:, None], batch_size=4)
loader = Session(model, split_work=True).attach(optimizer).split(loader, epochs=1)
for batch in loader:
    if len(batch) > int(os.environ.get("ROOM", 4)):
        raise torch.OutOfMemoryError("CUDA out of memory.")
    while os.path.exists("slow") and "ROOM" not in os.environ:
        time.sleep(0.1)
    model(batch).square().mean().backward()
    optimizer.step(); optimizer.zero_grad()
    open("trained", "w").close()
"""


@pytest.mark.long
@pytest.mark.timeout(900)
def test_loop_trains_after_its_advice_is_followed(lab, user):
    lab.add("gpu-2").configure(ROOM="2")
    user.write("train.py", LOOP)
    user.write("slow", "")
    command = user.run("--on", "gpu-2", *PYTHON, *TRAIN)
    command.wait_for("halve the batch size", "pass accumulate=2 to split()", "step only under `if loader.ends_step:`")
    command.process.send_signal(2)
    command.process.wait()

    mended = LOOP.replace("batch_size=4", "batch_size=2").replace("epochs=1", "epochs=1, accumulate=2")
    mended = mended.replace("mean()", "mean().div(2)").replace("optimizer.step", "if loader.ends_step: optimizer.step")
    user.write("train.py", mended)
    command = user.run("--on", "gpu-2", *PYTHON, *TRAIN)
    command.wait_until((user.find_copy("gpu-2") / "trained").exists)
    user.let_go(None)
    assert " on gpu-2." in command.finish()
