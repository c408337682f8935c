from pathlib import Path

import numpy as np
import pytest

import gradientmail_core as gm
from gradientmail_core.errors import ConfigurationError, RunMismatch
from gradientmail_core.mailbox import MemoryMailbox
from gradientmail_core.mailbox.protected import ProtectedMailbox
from gradientmail_core.session.admin.download import download_model, load_latest
from gradientmail_core.session.runtime.signed_objects import protect_mailbox
from gradientmail_core.session.trainings.stage import Stage
from gradientmail_core.utils.clock import SystemClock
from tests.simulator.node import ToyModel

SECRET = "correct horse battery"


def train(mailbox: object, *, fill: float = 3.0, **options: object) -> ToyModel:
    """Train one node for a moment."""
    model = ToyModel(fill=fill)
    options = {"algorithm": gm.DiLoCo.standard(sync_every=2), "callbacks": [], **options}
    with gm.Session(model, mailbox=mailbox, **options) as session:  # type: ignore[arg-type]  # a session's arguments
        for _ in range(4):
            session.step()
    return model


def test_encryption_needs_a_secret(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("GRADIENTMAIL_SECRET", raising=False)
    mailbox = MemoryMailbox()
    assert protect_mailbox(mailbox, None, SystemClock(), print) is mailbox
    assert isinstance(protect_mailbox(mailbox, SECRET, SystemClock(), print), ProtectedMailbox)
    with pytest.raises(ConfigurationError, match="Encryption needs a secret"):
        protect_mailbox(mailbox, None, SystemClock(), print, encrypt=True)


@pytest.mark.parametrize("encrypt", [False, True])
def test_only_nodes_with_the_secret_can_read_a_run(encrypt: bool) -> None:
    mailbox = MemoryMailbox()
    train(mailbox, secret=SECRET, encrypt=encrypt)
    assert download_model(mailbox, SECRET).step == 4
    assert load_latest(ToyModel(), mailbox=mailbox, secret=SECRET) == 4
    with pytest.raises(RunMismatch, match=r"is protected by a secret\. Pass secret="):
        download_model(mailbox)
    with pytest.raises(RunMismatch, match="The secret is not that of the run"):
        train(mailbox, secret="something else entirely")


def test_gossip_works_with_a_secret() -> None:
    mailbox = MemoryMailbox()
    settings = gm.FactoredGossip.global_m1(sync_every=2, fragments=1)
    model = train(mailbox, secret=SECRET, algorithm=settings)
    assert np.array_equal(download_model(mailbox, SECRET).tensors["block.0.weight"], model.values["block.0.weight"])


@pytest.mark.parametrize("secret", [None, SECRET])
def test_newest_stage_is_exported(secret: str | None) -> None:
    """After an unfreezing, the run continues in a folder with keys of its own."""
    mailbox, schema = MemoryMailbox(), ToyModel().schema
    for number in range(3):
        model = train(Stage(number).mailbox(mailbox, schema), secret=secret, fill=number)
    assert np.array_equal(download_model(mailbox, secret).tensors["block.0.weight"], model.values["block.0.weight"])


def test_secret_does_not_fit_a_run_without_one() -> None:
    mailbox = MemoryMailbox()
    train(mailbox)
    with pytest.raises(RunMismatch, match="was created without a secret"):
        train(mailbox, secret=SECRET)


@pytest.mark.parametrize("literal", [f"\ufeff{SECRET}", f'"{SECRET}"', f"{SECRET}\u00a0u\u0308"])
async def test_run_that_was_created_with_the_literal_secret_still_opens(literal: str, tmp_path: Path) -> None:
    (tmp_path / "secret").write_text(literal, "utf-8")
    mailbox, clock = MemoryMailbox(), SystemClock()
    await ProtectedMailbox(mailbox, literal, clock).put("a", b"1")
    assert await protect_mailbox(mailbox, tmp_path / "secret", clock, print).get("a") == b"1"
