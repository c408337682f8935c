"""What ``gradientmail status`` says about a shared job."""

import itertools
import re

import pytest

from gradientmail_core import Session
from gradientmail_core.cli.main import run_command
from gradientmail_core.sim.node import ToyModel


@pytest.mark.parametrize(("trained", "start"), [(12, "Finished"), (7, "No node is training")])
def test_status_counts_the_steps_of_the_job(trained, start, tmp_path, capsys):
    with Session(ToyModel(), mailbox=tmp_path, split_work=True, callbacks=()) as session:
        for step in session.split(range(12)):
            session.step()
            if step + 1 == trained < 12:
                break
    run_command(["status", str(tmp_path)])
    output = capsys.readouterr().out
    assert start in output and f"{trained} of the job's 12 steps are merged" in output


def test_status_counts_the_steps_of_each_node(tmp_path, capsys):
    for node, steps in (("first", 9), ("second", 3)):
        with Session(ToyModel(), mailbox=tmp_path, split_work=True, node=node, callbacks=()) as session:
            for _ in itertools.islice(session.split(range(12)), steps):
                session.step()
    run_command(["status", str(tmp_path)])
    assert re.findall(r"(first|second): .*trained (\d+) steps", capsys.readouterr().out) == [
        ("first", "9"),
        ("second", "3"),
    ]
