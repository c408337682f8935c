"""Runs the Python examples of the documents, with small models and a directory in place of the bucket."""

import os
import re
import subprocess
import sys
import textwrap
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import lightning
import pytest
import torch
from lightning.pytorch import LightningModule
from torch.utils.data import DataLoader, TensorDataset
from transformers import AutoConfig, Trainer

from docs.update import list_documents
from gradientmail_core import DiLoCo, Session
from gradientmail_core.mailbox import Mailbox, open_mailbox
from gradientmail_core.session.runtime import borrowed_mailbox
from tests.hf.nodes import arguments, llama, rows

ROOT = Path(__file__).resolve().parents[2]
SHARED = "s3://my-bucket"
STEPS = 150

# Examples that need more than this computer, by a text in them.
NOT_RUN = {"vault.read": "a store that hands out credentials"}
WHOLE_SCRIPT = "reviews.csv"
"""A text in the README's ``train.py``, which has its own test."""


class Model(LightningModule):
    """A model that stops long before the example's ``max_steps``."""

    def __init__(self) -> None:
        super().__init__()
        self.net = torch.nn.Linear(3, 8)

    def forward(self, batch: Any) -> torch.Tensor:
        rows = batch[0] if isinstance(batch, list | tuple) else batch
        return self.net(rows)

    def training_step(self, batch: list[torch.Tensor], index: int) -> torch.Tensor:
        self.trainer.should_stop = self.global_step >= STEPS
        return self(batch).square().mean()

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=0.1)


def lightning_names(folder: Path) -> dict[str, Any]:
    data = TensorDataset(torch.rand(64, 3))
    return {"model": Model(), "data": DataLoader(data, batch_size=4), "DataLoader": DataLoader, "L": lightning}


def dataset_names(folder: Path) -> dict[str, Any]:
    return {"data": TensorDataset(torch.rand(64, 3)), "DataLoader": DataLoader}


def hf_names(folder: Path) -> dict[str, Any]:
    return {"model": llama(), "args": arguments(folder / "out"), "data": rows(), "Trainer": Trainer}


def loop_names(folder: Path) -> dict[str, Any]:
    model = Model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    names: dict[str, Any] = {"model": model, "optimizer": optimizer, "data": [torch.rand(4, 3) for _ in range(60)]}
    rows: Any = torch.rand(80, 3)
    names["loader"] = torch.utils.data.DataLoader(rows, batch_size=4, shuffle=True)
    names["validate"] = lambda model: model(rows).square().mean().item()
    names["upload"] = lambda model: None
    return {**names, "loss": lambda model, batch: model(batch).square().mean(), "train_step": lambda batch: None}


def mlx_names(folder: Path) -> dict[str, Any]:
    pytest.importorskip("mlx_lm", reason="mlx-lm is not installed")
    from tests.mlx.nodes import Node, counting

    node = Node(folder)
    return {"model": node.model, "optimizer": node.optimizer, "data": counting(), "args": node.args}


def stored_names(folder: Path) -> dict[str, Any]:
    """The names for examples that load a model: there is a run, and a file with its parameters."""
    from safetensors.torch import save_file

    names = loop_names(folder)
    with Session(names["model"], mailbox=folder / "run-1", algorithm=DiLoCo(fragments=1)) as session:
        for _ in range(40):
            session.step(4)
    save_file(names["model"].state_dict(), folder / "model.safetensors")
    return names


def choose_names(example: str) -> Callable[[Path], dict[str, Any]]:
    """What an example expects to be there, by the packages that it uses."""
    uses = {
        "gradientmail_mlx": mlx_names,
        "gradientmail_hf": hf_names,
        "load_file": stored_names,
        "load_latest": stored_names,
        "GradientMailStrategy": lightning_names,
        "SharedQueueDataset": dataset_names,
    }
    return next((names for text, names in uses.items() if text in example), loop_names)


def find_examples() -> list[Any]:
    found = []
    for page in list_documents():
        text = page.read_text(encoding="utf-8")
        for number, block in enumerate(re.findall(r"```python\n(.*?)```", text, re.DOTALL)):
            if WHOLE_SCRIPT in block:
                continue
            skipped = [reason for part, reason in NOT_RUN.items() if part in block]
            marks = [pytest.mark.skip(reason=f"needs {reason}") for reason in skipped]
            name = f"{page.relative_to(ROOT)}-{number}"
            found.append(pytest.param(textwrap.dedent(block), id=name, marks=marks))
    return found


@pytest.fixture(autouse=True)
def _closed_sessions(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Close the sessions that an example leaves open, as the end of its program would."""
    joined: list[Session] = []
    join = Session.join

    def join_and_remember(session: Session) -> Session:
        joined.append(session)
        return join(session)

    monkeypatch.setattr(Session, "join", join_and_remember)
    yield
    for session in joined:
        session.close()


@pytest.mark.parametrize("example", find_examples())
def test_example_runs(example: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, request) -> None:

    def open_local(url: str | Path, **options: Any) -> Mailbox:
        return open_mailbox(str(url).replace(SHARED, tmp_path.as_uri()), **options)

    monkeypatch.setattr(borrowed_mailbox, "open_mailbox", open_local)
    monkeypatch.chdir(tmp_path)
    names = choose_names(example)(tmp_path)
    if re.search(r"\bon=", example):  # tests/core/hosts starts real ones
        request.getfixturevalue("as_host")
    if "gradientmail_lightning" not in example and "GradientMailStrategy" in example:
        example = f"from gradientmail_lightning import GradientMailStrategy\n{example}"
    exec(compile(example.replace("/mnt/shared", str(tmp_path)), "example", "exec"), names)
    trained = re.search(r"\.fit\(|\.train\(\)|session\.step\(|^train\(", example, re.MULTILINE)
    if trained:
        assert list((tmp_path / "run-1" / "commits").rglob("*-0")), "nothing was merged"


@pytest.mark.long
def test_script_of_the_readme_runs_as_it_stands(tmp_path: Path) -> None:
    blocks = re.findall(r"```python\n(.*?)```", (ROOT / "README.md").read_text(encoding="utf-8"), re.DOTALL)
    (script,) = [block for block in blocks if WHOLE_SCRIPT in block]
    (model,) = re.findall(r'^name = "(.+)"', script, re.MULTILINE)
    try:
        AutoConfig.from_pretrained(model)
    except OSError:
        pytest.skip(f"needs {model} from the hub")

    (tmp_path / "train.py").write_text(script)
    reviews = [f"I give it {stars} of 16 stars.,{int(stars > 8)}" for stars in range(1, 17)]
    (tmp_path / "reviews.csv").write_text("\n".join(["text,label", *reviews]))
    environment = {
        **os.environ,
        "PYTHONPATH": os.pathsep.join([str(ROOT / "core"), str(ROOT)]),
        "HF_DATASETS_CACHE": str(tmp_path / "datasets"),
        "HF_UPDATE_DOWNLOAD_COUNTS": "0",  # `datasets` would report each load to its makers
    }
    # A directory stands for the host; tests/core/hosts starts real ones.
    run = [sys.executable, "-m", "gradientmail_core.tools.cli.main", "run", str(tmp_path / "run-1")]
    command = [*run, "--", sys.executable, "train.py"]
    result = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)

    assert result.returncode == 0, result.stderr[-3000:]
    assert (tmp_path / "out" / "model.safetensors").exists()
    assert list((tmp_path / "run-1" / "commits").rglob("*-0")), "nothing was merged"
