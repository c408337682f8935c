"""Loops with ``session.split`` that have the same output folder, and upload their result."""

from collections import namedtuple

import pytest
import torch

from gradientmail_core import ConfigurationError, Session
from tests.core.launcher.commands import OUTLIVE, finish, fork

LOOP = """
import argparse, os, pathlib, time, accelerate, torch
from gradientmail_core import Session
from gradientmail_core.session.outputs import shared_outputs

shared_outputs.HEAD_START_SECONDS = 3
args = argparse.Namespace(output_dir=pathlib.Path("out"), push_to_hub=True)
args.output_dir.mkdir(exist_ok=True)
accelerator, model = accelerate.Accelerator(cpu=True), torch.nn.Linear(1, 4)
optimizer, loader = torch.optim.SGD(model.parameters(), 0.01), torch.utils.data.DataLoader(torch.ones(40))
model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
session = Session(model, mailbox="run").attach(optimizer)
loader = session.split(loader, steps=16, args={args})
for batch in loader:
    accelerator.backward(model(batch).sum())
    time.sleep(0.04)
    optimizer.step()
    optimizer.zero_grad()
    (args.output_dir / f"{{session.node}}.{{accelerator.process_index}}.pt").touch()
    {ending}
if args.push_to_hub:
    print("UPLOAD")
session.close()
"""
BREAK = "if loader.position >= 16: break"


def run(folder, nodes=2, args="args", ending=BREAK, ranks=None, after=""):
    (path := folder / "loop.py").write_text(LOOP.format(args=args, ending=ending))
    program = f"import runpy; runpy.run_path({str(path)!r}){after}"
    return "".join(finish(*[fork(folder, program, nodes=nodes, ranks=ranks) for _ in range(nodes)]))


@pytest.mark.parametrize(("ending", "ranks"), [(BREAK, None), pytest.param("", 2, marks=pytest.mark.soak)])
def test_one_machine_keeps_the_folder_and_the_upload(ending, ranks, tmp_path):
    printed = run(tmp_path, ending=ending, ranks=ranks, after=OUTLIVE.format(count=2 * (ranks or 1)))
    assert printed.count("UPLOAD") == (ranks or 1) and "give split() args" not in printed
    assert printed.count("Another machine uploads the result") == 1
    assert [len([*one.glob("*.pt")]) for one in tmp_path.glob("out*")] == [ranks or 1] * 2


@pytest.mark.soak
@pytest.mark.parametrize("ending", [BREAK, ""])
@pytest.mark.usefixtures("resumes")
def test_survivor_uploads_and_a_latecomer_does_not(ending, tmp_path):
    ending = f"if args.push_to_hub and loader.position < 16: os._exit(0)\n    {ending}"
    assert run(tmp_path, ending=ending).count("UPLOAD") == 1
    assert "UPLOAD" not in run(tmp_path, 1, ending=ending)


def test_loop_without_args_is_warned_and_left_alone(tmp_path):
    printed = run(tmp_path, args=None)
    assert printed.count("UPLOAD") == printed.count("args.push_to_hub is set") == 2
    assert printed.count("Another node has the output_dir out") == 1
    assert [one.suffix for one in (tmp_path / "out").iterdir()] == [".pt"] * 2


@pytest.mark.parametrize("args", [{"output_dir": "out"}, namedtuple("Frozen", "output_dir")("out")])
def test_args_that_cannot_be_changed_are_refused(args, tmp_path):
    session = Session(torch.nn.Linear(1, 1), mailbox=tmp_path, split_work=True)
    with pytest.raises(ConfigurationError, match="args"), session:
        session.split(range(3), args=args)
