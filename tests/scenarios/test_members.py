"""Invited machines train without the run's secret, and can be expelled while the others continue."""

import asyncio
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random

import pytest

import gradientmail_core as gm
from gradientmail_core.errors import ConfigurationError, MailboxUnavailable, RunMismatch
from gradientmail_core.events import Event, SessionSummary
from gradientmail_core.mailbox import CreateOutcome, DirectoryMailbox, MemoryMailbox
from gradientmail_core.mailbox.invitations_and_keys import Invitation, parse_invitation
from gradientmail_core.mailbox.protected import COPIES, ProtectedMailbox
from gradientmail_core.mailbox.signing_and_encryption import seal, tag_name
from gradientmail_core.membership.membership import Membership
from gradientmail_core.membership.run import Host
from gradientmail_core.protocol.heartbeats_and_node_timeouts import Timeouts
from gradientmail_core.protocol.keys import HeartbeatKey, parse_live_key
from gradientmail_core.protocol.node_names import name_node
from gradientmail_core.session.admin.command_connection import run_connected
from gradientmail_core.session.admin.members import invite
from gradientmail_core.session.runtime.signed_objects import RUN_CONTENTS
from gradientmail_core.utils.clock import SystemClock
from tests.simulator.node import ToyModel
from tests.simulator.stored_run import read_commit_log

SECRET = "correct horse battery"
RECORD = "commits/000000/0000000001-0"


class Run:
    """The mailbox of a run with two members, alice and bob."""

    def __init__(self, encrypt: bool) -> None:
        self.store = MemoryMailbox()
        self.reports: list[str] = []
        self.owner = self.open(SECRET, encrypt=encrypt)

    def open(self, secret: str, encrypt: bool = False) -> ProtectedMailbox:
        return ProtectedMailbox(
            self.store,
            secret,
            SystemClock(),
            lambda event: self.reports.append(str(event)),
            contents=RUN_CONTENTS,
            encrypt=encrypt,
        )

    async def invite(self, member: str) -> ProtectedMailbox:
        """Return the mailbox of a new member, after there is a commit."""
        await self.owner.create("manifest.json", b"manifest")
        await self.owner.create(RECORD, b"record")
        return self.open((await self.owner.toggle_membership(member)).encode())


async def keys(mailbox: ProtectedMailbox, prefix: str = "") -> list[str]:
    return [entry.key async for entry in mailbox.list(prefix)]


@pytest.fixture(params=[False, True], ids=["signed", "encrypted"])
def run(request: pytest.FixtureRequest) -> Run:
    return Run(encrypt=request.param)


async def test_member_reads_commits_and_writes_only_its_own_updates(run: Run) -> None:
    alice, bob = await run.invite("alice"), await run.invite("bob")
    assert await alice.get("manifest.json") == b"manifest" and await alice.get(RECORD) == b"record"
    for member, node in ((alice, "alice"), (bob, "bob.gpu-1")):
        await member.put(f"live/heartbeats/{node}/0000000000-t0-{'0f' * 8}", b"{}")
        await member.put(f"live/deltas/0000000002/{node}", b"update")
        assert await run.owner.get(f"live/deltas/0000000002/{node}") == b"update"
    for mailbox in (run.owner, alice, bob):
        assert len(await keys(mailbox, "live/heartbeats/")) == 2
    for foreign in (RECORD, "live/deltas/0000000002/bob", "live/claims/0000000002/000", "live/members/eve/000001"):
        with pytest.raises(RunMismatch, match="doesn't allow"):
            await alice.create(foreign, b"forged")
    assert alice.sign("bob", "text") == "" != alice.sign("alice", "text") == run.owner.sign("alice.2", "text")
    assert run.reports == []


async def test_member_can_not_forge_a_commit(run: Run) -> None:
    """Not even where it could write: in the copies, from which other members read."""
    alice, bob = await run.invite("alice"), await run.invite("bob")
    await alice.get(RECORD)
    assert alice._keys is not None
    (name,) = [entry.key async for entry in run.store.list(COPIES + RECORD)]
    await run.store.put(name, seal(alice._keys.shared, RECORD, b"0" * 64 + b"forged"))
    assert await run.owner.get(RECORD) == b"record"
    with pytest.raises(MailboxUnavailable, match="altered"):
        await bob.get(RECORD)


async def test_commit_whose_copy_is_missing_reaches_members(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its writer may have crashed in between."""
    monkeypatch.setattr("gradientmail_core.mailbox.protected.SEARCH_SECONDS", 0.0)
    alice = await run.invite("alice")
    (name,) = [entry.key async for entry in run.store.list(COPIES + RECORD)]
    await run.store.delete(name)
    assert await alice.get(RECORD) == b"record"
    assert await run.owner.create(RECORD, b"other") is CreateOutcome.TAKEN
    assert [entry.key async for entry in run.store.list(COPIES + RECORD)] == [name]


async def test_expelled_member_is_ignored(run: Run) -> None:
    alice, bob = await run.invite("alice"), await run.invite("bob")
    await alice.put("live/deltas/0000000002/alice", b"update")
    watching = run.open(SECRET)
    assert await keys(watching, "live/deltas/") == ["live/deltas/0000000002/alice"]
    await run.owner.toggle_membership("alice")
    with pytest.raises(RunMismatch, match="alice was expelled"):
        await keys(alice, "live/")
    await run.store.put("live/x", b"")
    await keys(watching, "live/")  # as nodes do all the time
    assert await keys(watching, "live/deltas/") == await keys(run.open(SECRET), "live/deltas/") == []
    assert "ignored alice: it was expelled from this run" in run.reports
    await bob.put("live/deltas/0000000002/bob", b"update")
    assert await keys(watching, "live/deltas/") == ["live/deltas/0000000002/bob"]
    again = await run.invite("alice")
    await again.put("live/deltas/0000000003/alice", b"update")
    assert "live/deltas/0000000003/alice" in await keys(run.open(SECRET), "live/deltas/")


async def test_member_can_not_expel_another(run: Run) -> None:
    alice, bob = await run.invite("alice"), await run.invite("bob")
    await alice.get(RECORD)
    assert alice._keys is not None
    notice = "live/members/bob/000002"
    await run.store.put(f"{notice}.{tag_name(alice._keys.shared, notice)}{'0' * 16}", b"{}")
    assert await bob.get(RECORD) == b"record" and await keys(bob, "live/") == []
    assert (await run.owner.read_members())["bob"] == 1


async def test_member_can_not_pose_as_the_syncer(run: Run) -> None:
    """All nodes would wait for it to merge."""
    alice = await run.invite("alice")
    for node, state in (("alice", "s"), ("alice.2", "t"), ("alice.3", "l")):
        await alice.put(f"live/heartbeats/{node}/0000000000-{state}0-{'0f' * 8}", b"{}")
    await run.owner.put(f"live/heartbeats/lab/0000000000-t0-{'0f' * 8}", b"{}")
    listed = [key for name in await keys(run.owner, "live/") if isinstance(key := parse_live_key(name), HeartbeatKey)]
    host = Host(
        "b", "0f" * 8, run.owner, SystemClock(), Random(0), Timeouts(60.0), lambda event: None, signer=run.owner
    )
    nodes = Membership(host)
    nodes.add_listing(listed, ())
    assert nodes.live_aggregators() == ("lab",) and nodes.live_learners() == ("alice.3", "lab")


def test_member_trains_where_only_preempted_nodes_were(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It can't take their optimizer state, and nobody merges its steps, but nothing fails."""
    monkeypatch.setenv("GRADIENTMAIL_SECRET", SECRET)

    def train(secret: str) -> SessionSummary:
        events: list[Event] = []
        session = gm.Session(
            ToyModel(), mailbox=tmp_path, secret=secret, algorithm=gm.DiLoCo(sync_every=10), callbacks=[events.append]
        )
        with session:
            for _ in range(15):
                session.step()
            session.close(within=2)
        return next(event for event in events if isinstance(event, SessionSummary))

    assert train(SECRET).merges > 0
    invitation = asyncio.run(run_connected(str(tmp_path), 60.0, True, lambda connection: invite(connection, "alice")))
    assert train(invitation).merges == 0
    with pytest.raises(ConfigurationError, match="that of an invited member"):
        gm.Session(ToyModel(), mailbox=tmp_path, node="alice.2").join()


def test_damaged_invitation_is_explained() -> None:
    invitation = Invitation("alice", 1, False, b"a" * 32, b"b" * 32, b"c" * 32)
    text = invitation.encode()
    assert parse_invitation(text) == invitation and parse_invitation(SECRET) is None
    for damaged in (text[:-1], text[:60], text.replace("alice", "bob"), "invitation:"):
        with pytest.raises(ConfigurationError, match="invitation is damaged"):
            parse_invitation(damaged)
    assert name_node("gpu-1", text) == ("alice.gpu-1", True) and name_node("alice.2", text) == ("alice.2", True)
    assert len(name_node("x" * 64, text)[0]) == 64 and name_node("gpu-1", SECRET) == ("gpu-1", False)


# -- real processes ----------------------------------------------------------------------------------------


@contextmanager
def train(directory: Path, name: str, secret: str, log: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Train in another process until the block ends."""
    command = [sys.executable, str(Path(__file__).with_name("numpy_node.py")), name, str(directory), "100000", "1"]
    environment = {**os.environ, "OMP_NUM_THREADS": "1", "GRADIENTMAIL_SECRET": secret}
    with log.open("w") as file, subprocess.Popen(command, stdout=file, stderr=file, env=environment) as node:
        try:
            yield node
        finally:
            node.kill()


def run_command(*arguments: str) -> str:
    environment = {**os.environ, "GRADIENTMAIL_SECRET": SECRET}
    command = [sys.executable, "-m", "gradientmail_core.tools.cli.main", *arguments]
    return subprocess.run(command, env=environment, check=True, capture_output=True, text=True).stdout.strip()


def wait_for_merges(directory: Path, expected: list[str]) -> None:
    """Wait until these nodes took part in each of the last three merges."""
    deadline, merged = time.monotonic() + 60, list[list[str]]()
    while merged != [expected] * 3:
        assert time.monotonic() < deadline, merged
        time.sleep(0.3)
        if (directory / "commits").exists():
            mailbox = ProtectedMailbox(DirectoryMailbox(directory), SECRET, SystemClock(), contents=RUN_CONTENTS)
            records = asyncio.run(read_commit_log(mailbox))
            merged = [[one.node for one in record.participants] for record in records[-3:]]


@pytest.mark.soak
@pytest.mark.slow
def test_volunteer_is_invited_and_expelled_while_others_train(tmp_path: Path) -> None:
    directory, log = tmp_path / "run", tmp_path / "volunteer.log"
    with train(directory, "lab", SECRET, tmp_path / "lab.log") as lab:
        wait_for_merges(directory, ["lab"])
        invitation = run_command("invite", str(directory), "alice")
        assert run_command("invite", str(directory), "alice") == invitation, "it can be shown again"
        with train(directory, "gpu-1", invitation, log) as volunteer:
            wait_for_merges(directory, ["alice.gpu-1", "lab"])
            run_command("expel", str(directory), "alice")
            assert volunteer.wait(60) == 1
        assert "alice was expelled from the run" in log.read_text().splitlines()[-1]
        wait_for_merges(directory, ["lab"])
        assert lab.poll() is None
