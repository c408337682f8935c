from pathlib import Path

import numpy as np
import pytest

import gradientmail_core as gm
from gradientmail_core.clock import SystemClock
from gradientmail_core.errors import ConfigurationError, RunMismatch
from gradientmail_core.mailbox import MemoryMailbox
from gradientmail_core.mailbox.protected import ProtectedMailbox
from gradientmail_core.session.download_without_joining import download_model, load_latest
from gradientmail_core.session.secret import protect_mailbox, resolve_secret
from gradientmail_core.session.unfreezing import Stage
from gradientmail_core.sim.node import ToyModel

SECRET = "correct horse battery"


def train(mailbox: object, *, fill: float = 3.0, **options: object) -> ToyModel:
    """Train one node for a moment."""
    model = ToyModel(fill=fill)
    options = {"algorithm": gm.DiLoCo.standard(sync_every=2), "callbacks": [], **options}
    with gm.Session(model, mailbox=mailbox, **options) as session:  # type: ignore[arg-type]  # a session's arguments
        for _ in range(4):
            session.step()
    return model


def test_secret_comes_from_argument_environment_or_file(tmp_path: Path) -> None:
    file = tmp_path / "secret"
    file.write_text(f"{SECRET}\n")
    environment = {"GRADIENTMAIL_SECRET": "from the environment"}
    assert resolve_secret(SECRET, environment) == SECRET
    assert resolve_secret(None, environment) == "from the environment"
    assert resolve_secret(file, {}) == resolve_secret(str(file), {}) == SECRET
    assert resolve_secret(None, {"GRADIENTMAIL_SECRET": str(file)}) == SECRET
    assert resolve_secret(f"{SECRET}\n", {}) == SECRET
    assert resolve_secret(None, {}) is None


@pytest.mark.parametrize("path", ["/missing", "~/missing.secret", "./missing-secret", "secrets/missing.secret"])
def test_mistyped_path_is_not_a_secret(path: str) -> None:
    for missing in (path, Path(path)):
        with pytest.raises(ConfigurationError, match=r"can't be read from .*missing.*: No such file"):
            resolve_secret(missing, {})


@pytest.mark.parametrize("secret", ["/3q2+7w/CYq8fM0Zr1u3Hn5c9sWm2Kd4Tg6Vb8Xe0A=", "0123456789abcdef" * 20])
def test_random_secret_is_not_a_path(secret: str) -> None:
    assert resolve_secret(secret, {}) == secret


def test_empty_secret_does_not_start_a_public_run() -> None:
    for argument, environment in (("", {}), ("\n", {}), (None, {"GRADIENTMAIL_SECRET": ""})):
        with pytest.raises(ConfigurationError, match="The secret is empty"):
            resolve_secret(argument, environment)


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


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le"])
def test_secret_from_windows_is_the_clean_one(encoding: str, tmp_path: Path) -> None:
    file = tmp_path / "secret"
    file.write_bytes(f"{SECRET}\r\n".encode(encoding))
    for value in (str(file), f'"{file}"\r', f'"{SECRET}"\r', f"\ufeff{SECRET}"):
        assert resolve_secret(None, {"GRADIENTMAIL_SECRET": value}) == SECRET
    file.write_bytes("\r\n".encode(encoding))
    with pytest.raises(ConfigurationError, match="The secret is empty"):
        resolve_secret(file, {})


@pytest.mark.parametrize("literal", [f"\ufeff{SECRET}", f'"{SECRET}"', f"{SECRET}\u00a0u\u0308"])
async def test_run_that_was_created_with_the_literal_secret_still_opens(literal: str, tmp_path: Path) -> None:
    (tmp_path / "secret").write_text(literal, "utf-8")
    mailbox, clock = MemoryMailbox(), SystemClock()
    await ProtectedMailbox(mailbox, literal, clock).put("a", b"1")
    assert await protect_mailbox(mailbox, tmp_path / "secret", clock, print).get("a") == b"1"


def test_secret_that_looks_the_same_is_the_same() -> None:
    assert resolve_secret("gru\u0308n\u00a0horse battery", {}) == "gr\u00fcn horse battery"
