"""A job trains with each type that a public argument accepts. Names alone don't show that."""

import asyncio
import random

import pytest
from accelerate import Accelerator
from torch.utils.data import DataLoader

import gradientmail_core as gm
from gradientmail_core import mailbox as stores
from gradientmail_core.session.admin.download import download_model
from gradientmail_core.session.trainings.stage import Stage
from gradientmail_core.utils.clock import SystemClock
from gradientmail_hf.accelerate import SharedLoop
from tests.released import job_program
from tests.simulator.node import ToyModel

STEPS = 2
SECRET = "the secret of a short job"
TRAINERS = (*job_program.TRAINERS, "accelerate")
WRAPPERS = {
    "ListBeforeReadMailbox": stores.ListBeforeReadMailbox,
    "MeteredMailbox": stores.MeteredMailbox,
    "ReadBackMailbox": lambda inner: stores.ReadBackMailbox(inner, SystemClock()),
    "RetryingMailbox": lambda inner: stores.RetryingMailbox(inner, SystemClock(), random.Random(0)),
}


def wrap(mailbox):
    for wrapper in WRAPPERS.values():
        mailbox = wrapper(mailbox)
    return mailbox


def write_secret(path):
    path.write_text(SECRET)
    return path


ARGUMENTS = {
    "texts": lambda path: {"mailbox": path.as_uri(), "secret": SECRET, "max_cost": "20/day", "callbacks": []},
    "paths": lambda path: {"mailbox": path, "secret": write_secret(path.with_name("secret")), "max_cost": 20.0},
    "memory": lambda path: {"mailbox": gm.MemoryMailbox(), "algorithm": gm.DiLoCo(), "callbacks": (gm.log_event,)},
    "directory": lambda path: {"mailbox": gm.DirectoryMailbox(path), "node": "a", "remote_checkpoint_every": 1},
    "wrappers": lambda path: {"mailbox": wrap(gm.DirectoryMailbox(path)), "max_cost": 20},
}


def train_accelerate(options, folder, resumes, on_batch):
    accelerator = Accelerator(cpu=True)
    table = job_program.Table(on_batch)
    data = DataLoader(range(job_program.SAMPLES), job_program.BATCH)
    model, optimizer, loader, scheduler = accelerator.prepare(table, table.optimizer, data, table.scheduler)
    del options["split_work"], options["remote_checkpoint_every"]
    for _ in (loop := SharedLoop(accelerator, loader, range(1), **options)):
        for _, _, batch in loop.enumerate(loader):
            for _ in loop.accumulate(model):
                accelerator.backward(model(batch)["loss"])
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()


@pytest.fixture
def train(tmp_path, monkeypatch):
    """Trains, and checks through the same ``mailbox`` argument that the run has every sample."""
    monkeypatch.setattr(job_program, "STEPS", STEPS)
    monkeypatch.setattr(job_program, "SAMPLES", STEPS * job_program.BATCH)
    monkeypatch.setattr("gradientmail_core.mailbox.store_workarounds.SETTLE_SECONDS", 0.0)

    def train(trainer, **options):
        if trainer == "mlx":
            pytest.importorskip("mlx_lm")
        function = train_accelerate if trainer == "accelerate" else getattr(job_program, f"train_{trainer}")
        function({"split_work": True, "remote_checkpoint_every": None} | options, tmp_path, False, lambda *_: None)
        model = download_model(options["mailbox"], options.get("secret"))
        assert model.step == STEPS and all(values.all() for values in model.tensors.values())

    return train


@pytest.mark.parametrize("kind", ARGUMENTS)
@pytest.mark.parametrize("trainer", TRAINERS)
def test_job_trains(trainer, kind, train, tmp_path):
    train(trainer, **ARGUMENTS[kind](tmp_path / "run"))


@pytest.mark.parametrize(
    ("trainer", "options"),
    [
        ("plain", {"grace": 30.0, "start_step": 0}),
        ("plain", {"grace": "30s"}),
        ("lightning", {"algorithm": {"fragments": 2}, "tokens": len}),
    ],
)
def test_job_trains_with_arguments_of_one_trainer(trainer, options, train, tmp_path):
    train(trainer, mailbox=gm.open_mailbox(tmp_path / "run"), **options)


def test_job_trains_with_a_bucket_object(train, moto_server):
    mailbox = moto_server.mailbox("object")
    train("hf", mailbox=mailbox)
    asyncio.run(mailbox.close())


@pytest.mark.parametrize("options", [{"algorithm": gm.FactoredGossip(fragments=1)}, {"syncer": "a"}])
def test_one_object_serves_several_stages(options, tmp_path):
    mailbox = gm.open_mailbox(tmp_path)
    if "syncer" in options:
        mailbox = stores.SingleWriterMailbox(mailbox)
    for number in range(2):
        model = ToyModel()
        with gm.Session(model, mailbox=Stage(number).mailbox(mailbox, model.schema), node="a", **options) as session:
            session.step()
    assert gm.is_first("upload", mailbox=mailbox)


def test_every_exported_mailbox_is_tried():
    others = {"Mailbox", "DirectoryMailbox", "MemoryMailbox", "SingleWriterMailbox"}
    assert {name for name in stores.__all__ if name.endswith("Mailbox")} == {*WRAPPERS, *others}
