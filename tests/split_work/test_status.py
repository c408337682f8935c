"""What ``gradientmail status`` says about a shared job."""

import itertools
import re
import threading
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

from gradientmail_core import Session
from gradientmail_core.events import JobSummary
from gradientmail_core.tools.cli import status
from gradientmail_core.tools.cli.live_view import render_report
from gradientmail_core.tools.cli.main import run_command
from tests.simulator.node import ToyModel


@pytest.mark.parametrize(("trained", "start"), [(12, "Finished"), (7, "No machine is training")])
def test_status_counts_the_steps_of_the_job(trained, start, tmp_path, capsys, caplog):
    with Session(ToyModel(), mailbox=tmp_path, split_work=True, callbacks=()) as session:
        for step in session.split(range(12)):
            session.step()
            if step + 1 == trained < 12:
                break
    run_command(["status", str(tmp_path)])
    output = capsys.readouterr().out
    assert start in output and f"{trained} of the job's 12 steps are merged" in output
    assert output.removeprefix("Finished: ").startswith(f"{trained} of the job's 12 steps are merged")
    assert ("NOT FINISHED" in caplog.text) == (trained < 12)


@pytest.mark.parametrize(
    ("store", "expected"),
    [
        (lambda values: values, "The 2 machines that have ended so far have the same merged weights"),
        (lambda values: values * np.float32(1.001), "different weights: a against b"),
        (lambda values: values.astype(np.float16).astype(np.float32), "different number formats"),
    ],
)
def test_finished_job_compares_the_weights_in_its_models(store, expected, tmp_path, capsys):
    class Other(ToyModel):
        def write(self, layout, values):
            super().write(layout, store(values))

    def train(node, model):
        with Session(
            model, mailbox=tmp_path, split_work=True, node=node, min_nodes=2, callbacks=[events.append]
        ) as run:
            loader = run.split(range(12))
            loader.evaluate(lambda: 1.0, every=6)
            both.wait(60)
            for _ in loader:
                for values in model.values.values():
                    values += np.float32(0.1)
                run.step()

    events, both = [], threading.Barrier(2)
    with ThreadPoolExecutor() as pool:
        list(pool.map(train, "ab", (ToyModel(), Other())))
    (tmp_path / "job/endings/0000000012-c").write_text("damaged")
    run_command(["status", str(tmp_path)])
    summaries = " ".join(str(event) for event in events if isinstance(event, JobSummary))
    assert summaries.count("All 12 steps are merged. 2 of 2 evaluations made") == 2
    assert expected in summaries and expected in " ".join(capsys.readouterr().out.split())


def test_watch_follows_the_job_to_its_end(tmp_path, capsys, monkeypatch):
    def train(steps):
        with Session(ToyModel(), mailbox=tmp_path, split_work=True, node=f"of-{steps}", callbacks=()) as session:
            for _ in itertools.islice(session.split(range(12)), steps):
                session.step()

    def render(report, *size):
        pictures.append(render_report(report, *size))
        if len(pictures) == 2:  # the second one has found nothing new
            with ThreadPoolExecutor() as pool:
                pool.submit(train, 5).result()
        if len(pictures) == 4:
            raise KeyboardInterrupt
        return pictures[-1]

    pictures = []
    train(7)
    monkeypatch.setattr(status, "render_report", render)
    monkeypatch.setattr(status, "REFRESH_SECONDS", 0.0)
    with pytest.raises(KeyboardInterrupt):
        run_command(["status", str(tmp_path), "--watch"])
    shown = re.findall(r"(.*?)(\d+) of the job's 12 steps are merged", capsys.readouterr().out)
    assert shown == [("", "7")] * 2 + [("Finished: ", "12")]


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
