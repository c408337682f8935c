"""A finished job shrinks by itself to its final and kept models."""

import asyncio
import json
import os
import subprocess
import sys
import time
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

from gradientmail_core import DiLoCo, Session
from gradientmail_core.mailbox import DirectoryMailbox
from gradientmail_core.session import leaving
from gradientmail_core.session.admin import shrinking
from gradientmail_core.tools.cli.main import run_command
from tests.simulator.node import ToyModel

PARAMETERS = 2**14


@pytest.fixture(autouse=True)
def patient(monkeypatch, tmp_path):
    monkeypatch.setattr(shrinking, "LEAVING_SECONDS", 20.0)
    monkeypatch.chdir(tmp_path)


def train(url, steps=40, meanwhile=lambda: None, **options):
    """Train a job whose best model is that of step 20, and return the final weights."""
    model = ToyModel(2, PARAMETERS // 2)
    scores = iter([3.0, 1.0, 2.0, 2.5])
    algorithm = DiLoCo(sync_every=2, fragments=2, commit_codec="auto")
    with Session(model, mailbox=url, split_work=True, algorithm=algorithm, callbacks=(), **options) as session:
        loader = session.split(range(steps))
        loader.evaluate(lambda: next(scores), every=10, monitor="loss")
        for sample in loader:
            model._flat += np.random.default_rng(sample).normal(0, 1e-3, PARAMETERS).astype(np.float32)
            session.step()
        meanwhile()
    return model._flat.copy()


def list_payloads(folder):
    return {path: path.stat().st_size for path in folder.glob("blobs/*/*")}


def export_all(url):
    """Return the bytes of the final, the best and each kept model."""
    run_command(["status", str(url), "--json", "status.json"])
    with open("status.json") as file:
        kept = [["--step", str(model["step"])] for model in json.load(file)["kept_models"]]
    models = []
    for number, choice in enumerate([[], ["--best"], *kept]):
        name = f"{time.monotonic_ns()}-{number}.safetensors"
        assert run_command(["export", str(url), name, *choice]) == 0
        models.append(b"".join(values.tobytes() for values in load_file(name).values()))
    return models


@pytest.mark.parametrize("is_small", [True, False])
def test_finished_job_keeps_only_its_models(tmp_path, monkeypatch, capsys, is_small):
    monkeypatch.setattr(shrinking, "MOST_COPIED_PARAMETERS", PARAMETERS if is_small else PARAMETERS - 1)
    folder = tmp_path / "run"
    before = {}

    async def look_and_shrink(*arguments):
        before.update(payloads=list_payloads(folder), models=await asyncio.to_thread(export_all, folder))
        await shrinking.shrink_own_run(*arguments)

    monkeypatch.setattr(leaving, "shrink_own_run", look_and_shrink)
    final = train(folder, node="a")

    if is_small:  # the outer optimizer's state takes as much as a model
        assert sum(list_payloads(folder).values()) <= 4.7 * PARAMETERS * (len({*before["models"]}) + 1)
    else:
        assert list_payloads(folder).items() < before["payloads"].items(), "it deletes, and uploads nothing"
    assert not list(folder.glob("blobs/0000000000/*")) or not is_small
    assert export_all(folder) == before["models"] and before["models"][0] == final.tobytes()
    assert "a: left, trained 40 steps" in capsys.readouterr().out
    assert run_command(["fork", str(folder), str(tmp_path / "fork"), "--best"]) == 0


def test_job_with_another_machine_is_left_alone(tmp_path):
    folder = tmp_path / "run"

    def let_a_machine_load():
        (folder / "live/heartbeats/late").mkdir()
        (folder / "live/heartbeats/late/0000000001-j0-0123456789abcdef").write_text("{}")

    train(folder, meanwhile=let_a_machine_load)
    assert list(folder.glob("blobs/0000000000/*"))


@pytest.mark.parametrize("secret", [None, "0123456789abcdef" * 4])
def test_next_training_does_what_a_slow_store_has_left(tmp_path, monkeypatch, secret):
    folder = tmp_path / "run"
    delete = DirectoryMailbox.delete

    async def delete_slowly(mailbox, key):
        await asyncio.sleep(60 if key.startswith("blobs/0000000000/") else 0)
        await delete(mailbox, key)

    with monkeypatch.context() as patch:
        patch.setattr(shrinking, "LEAVING_SECONDS", 0.5)
        patch.setattr(DirectoryMailbox, "delete", delete_slowly)
        started_at = time.monotonic()
        train(folder, secret=secret)
    assert time.monotonic() - started_at < 30 and list(folder.glob("blobs/0000000000/*"))

    def wait_until_shrunk():
        deadline = time.monotonic() + 30
        while list(folder.glob("blobs/0000000000/*")):
            assert time.monotonic() < deadline
            time.sleep(0.05)

    train(folder, steps=12, meanwhile=wait_until_shrunk, secret=secret)


def test_resumed_start_gets_the_model_of_a_shrunk_job(tmp_path):
    program = "from tests.split_work.test_shrinking import train; print(train('run').tolist())"
    variables = os.environ | {"GRADIENTMAIL_RESUME": "1", "PYTHONPATH": str(Path(__file__).parents[2])}
    first = subprocess.check_output([sys.executable, "-c", program], env=variables)
    payloads = list_payloads(tmp_path / "run")
    assert not list(tmp_path.glob("run/blobs/0000000000/*"))

    assert subprocess.check_output([sys.executable, "-c", program], env=variables) == first
    assert list_payloads(tmp_path / "run") == payloads and not list(tmp_path.glob("run/stage-*"))
