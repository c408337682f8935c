import asyncio
import errno
import hashlib
import os
import random
import secrets
from collections.abc import Callable
from pathlib import Path

import pytest

from gradientmail_core.mailbox import (
    DirectoryMailbox,
    Mailbox,
    MemoryMailbox,
    MeteredMailbox,
    RetryingMailbox,
    open_mailbox,
)
from gradientmail_core.mailbox.nested import NestedMailbox
from gradientmail_core.mailbox.protected import ProtectedMailbox
from gradientmail_core.utils.clock import SystemClock
from tests.core.mailbox import contract
from tests.core.mailbox.contract import Open, Scenario
from tests.core.mailbox.servers import WEED, AzureServer, S3Server
from tests.core.mailbox.simulated_faults import Faults, FaultyMailbox

Wrap = Callable[[Mailbox], Mailbox]

SECRET = "correct horse battery"


def directory(request: pytest.FixtureRequest) -> Open:
    path = request.getfixturevalue("tmp_path") / "mailbox"
    return lambda: DirectoryMailbox(path)


def directory_without_hard_links(request: pytest.FixtureRequest) -> Open:
    def refuse(*arguments: object, **options: object) -> None:
        raise OSError(errno.EPERM, os.strerror(errno.EPERM))

    request.getfixturevalue("monkeypatch").setattr(os, "link", refuse)
    return directory(request)


def over_ssh(request: pytest.FixtureRequest) -> Open:
    request.getfixturevalue("lab").add("store")
    return lambda: open_mailbox("ssh://store/~/mailbox")


def memory(request: pytest.FixtureRequest) -> Open:
    mailbox = MemoryMailbox()
    return lambda: mailbox


def wrapped(wrap: Wrap) -> Callable[[pytest.FixtureRequest], Open]:
    def over_memory(request: pytest.FixtureRequest) -> Open:
        shared = memory(request)
        return lambda: wrap(shared())

    return over_memory


def over_s3(server: str) -> Callable[[pytest.FixtureRequest], Open]:
    def open_s3(request: pytest.FixtureRequest) -> Open:
        running: S3Server = request.getfixturevalue(f"{server}_server")
        prefix = f"contract-{secrets.token_hex(4)}"
        return lambda: running.mailbox(prefix)

    return open_s3


def over_azure() -> Callable[[pytest.FixtureRequest], Open]:
    def open_azure(request: pytest.FixtureRequest) -> Open:
        server: AzureServer = request.getfixturevalue("azure_server")
        request.getfixturevalue("monkeypatch").setenv("AZURE_STORAGE_ACCOUNT_KEY", server.key)
        url = server.url(f"contract-{secrets.token_hex(4)}")
        return lambda: open_mailbox(url)

    return open_azure


MAILBOXES: dict[str, Callable[[pytest.FixtureRequest], Open]] = {
    "memory": memory,
    "directory": directory,
    "directory-without-hard-links": directory_without_hard_links,
    "ssh": over_ssh,
    "nested": wrapped(lambda inner: NestedMailbox(inner, "folder")),
    "metered": wrapped(MeteredMailbox),
    "signed": wrapped(lambda mailbox: ProtectedMailbox(mailbox, SECRET, SystemClock())),
    "encrypted": wrapped(lambda mailbox: ProtectedMailbox(mailbox, SECRET, SystemClock(), encrypt=True)),
    "faultless": wrapped(lambda inner: FaultyMailbox(inner, SystemClock(), random.Random(0), Faults())),
    "retrying": wrapped(lambda inner: RetryingMailbox(inner, SystemClock(), random.Random(0))),
    "s3fs-seaweedfs": over_s3("seaweedfs"),
    "s3fs-moto": over_s3("moto"),
    "obstore-azurite": over_azure(),
}


# SeaweedFS is the stricter one of the two S3 servers.
@pytest.fixture(
    params=[pytest.param(name, marks=[pytest.mark.soak] * bool(WEED and "moto" in name)) for name in MAILBOXES]
)
def open_fresh(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Open:
    scrypt = hashlib.scrypt  # each racer derives keys from a salt of its own, which is slow on purpose
    monkeypatch.setattr(hashlib, "scrypt", lambda secret, **settings: scrypt(secret, **settings | {"n": 16}))
    return MAILBOXES[request.param](request)


@pytest.mark.parametrize("scenario", contract.SCENARIOS, ids=lambda scenario: scenario.__name__)
def test_contract(scenario: Scenario, open_fresh: Open) -> None:
    if scenario is contract.valid_and_invalid_keys and isinstance(open_fresh(), ProtectedMailbox):
        pytest.skip("the longest keys are 17 characters shorter, because names are signed")
    asyncio.run(scenario(open_fresh))


def test_race_has_one_winner_although_answers_get_lost() -> None:
    faulty = FaultyMailbox(MemoryMailbox(), SystemClock(), random.Random(1), Faults(lost_answer=0.3))
    asyncio.run(contract.concurrent_creates_have_one_winner(lambda: faulty))


def test_closed_directory(tmp_path: Path) -> None:
    asyncio.run(contract.closed_mailbox_raises(lambda: DirectoryMailbox(tmp_path)))


def test_closed_object_store(moto_server: S3Server) -> None:
    asyncio.run(contract.closed_mailbox_raises(lambda: moto_server.mailbox("closed")))
