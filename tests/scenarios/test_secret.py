"""A run with a secret ends on the same bytes, whatever an attacker without the secret writes.

With ``overlap_steps=0`` and a quorum of all three nodes, the result of a round doesn't depend on timing. So the commits
of two runs can be compared.
"""

import asyncio
import os
import subprocess
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, TypeAlias

import pytest

from gradientmail_core.events import CommitSkipped, ObjectIgnored, PayloadRestored
from gradientmail_core.mailbox import DirectoryMailbox, MemoryMailbox
from gradientmail_core.mailbox.protected import PROTECTION, ProtectedMailbox
from gradientmail_core.session.runtime.signed_objects import RUN_CONTENTS
from gradientmail_core.tensors.payload import Malformed
from gradientmail_core.tensors.zstd_compression import decompress_if_needed
from gradientmail_core.utils.clock import SystemClock
from tests.core.membership.parts import SETTINGS, Place
from tests.forked_python import ForkedPython
from tests.simulator.node import SimulatedNode, wait_until_done
from tests.simulator.stored_run import read_commit_log
from tests.simulator.virtual_time import VirtualClock, VirtualLoop
from tests.virtual import in_virtual_time

SECRET = "correct horse battery"
TOGETHER = replace(SETTINGS, fragments=1, overlap_steps=0, quorum_size=3, sync_every=10, follow=False)
STEPS = 120

Commits: TypeAlias = list[tuple[int, list[str], list[str]]]


@dataclass(slots=True)
class ProtectedRun:
    """Three nodes with a secret on a store that an attacker can change."""

    loop: VirtualLoop
    encrypt: bool = False
    place: Place = field(init=False)
    reports: list[str] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.place = Place(self.loop)

    @property
    def store(self) -> MemoryMailbox:
        """What the attacker sees and writes."""
        return self.place.mailbox

    def protect(self) -> ProtectedMailbox:
        clock = VirtualClock(self.loop)
        return ProtectedMailbox(self.store, SECRET, clock, encrypt=self.encrypt, contents=RUN_CONTENTS)

    def launch(self, name: str) -> SimulatedNode:
        node = self.place.launch(name, settings=TOGETHER, steps=STEPS, min_nodes=3)
        node.mailbox = ProtectedMailbox(
            node.mailbox, SECRET, node.clock, self.report, encrypt=self.encrypt, contents=RUN_CONTENTS
        )
        return node

    def report(self, event: ObjectIgnored) -> None:
        self.reports.append(str(event))

    @property
    def all_reports(self) -> list[str]:
        """What the nodes and their mailboxes reported as ignored."""
        return [*self.reports, *map(str, self.place.events(ObjectIgnored))]

    async def committed(self) -> Commits:
        """For each round, its number, its participants, and the digests of its payloads."""
        return [
            (record.round, [one.node for one in record.participants], [section.sha256 for section in record.sections])
            for record in await read_commit_log(self.protect())
        ]


Attack = Callable[[ProtectedRun, "Target"], Awaitable[None]]


@dataclass(frozen=True, slots=True)
class Target:
    """An object that was just written, and one that was written before with a similar key."""

    name: str
    earlier: str | None


async def flip(run: ProtectedRun, target: Target) -> None:
    body = bytearray(await run.store.get(target.name) or b"")
    body[len(body) // 2] ^= 1
    await run.store.put(target.name, body)


async def truncate(run: ProtectedRun, target: Target) -> None:
    await run.store.put(target.name, (await run.store.get(target.name) or b"")[:-1])


async def enlarge(run: ProtectedRun, target: Target) -> None:
    """Make the object larger than any that nodes read."""
    await run.store.put(target.name, (await run.store.get(target.name) or b"") + bytes(2**21))


async def delete(run: ProtectedRun, target: Target) -> None:
    await run.store.delete(target.name)


async def replay(run: ProtectedRun, target: Target) -> None:
    """Write the object of an earlier round, or of another node, in the place of this one."""
    if target.earlier is not None:
        await run.store.put(target.name, await run.store.get(target.earlier) or b"")


async def play(run: ProtectedRun, prefix: str = "", attack: Attack | None = None) -> None:
    """Train, and attack some objects below ``prefix`` as soon as they are written."""
    nodes = [run.launch(name) for name in "abc"]
    attacker = asyncio.ensure_future(attack_new_objects(run, prefix, attack)) if attack is not None else None
    await wait_until_done(nodes)
    if attacker is not None:
        attacker.cancel()
        await asyncio.gather(attacker, return_exceptions=True)


async def attack_new_objects(run: ProtectedRun, prefix: str, attack: Attack) -> None:
    seen: list[str] = []
    while True:
        for name in run.place.listed(prefix):
            if name not in seen and name != PROTECTION:
                seen.append(name)
                if len(seen) % 3 == 1 or prefix.startswith("blobs/"):  # a payload and the optimizer's state
                    await attack(run, Target(name, seen[-2] if len(seen) > 1 else None))
        await asyncio.sleep(0.01)


@in_virtual_time
async def play_clean(loop: VirtualLoop) -> Commits:
    run = ProtectedRun(loop)
    await play(run)
    assert run.reports == []
    return await run.committed()


@pytest.fixture(scope="module")
def clean() -> Commits:
    committed = play_clean()
    assert len(committed) >= STEPS // TOGETHER.sync_every and all(nodes == ["a", "b", "c"] for _, nodes, _ in committed)
    return committed


@pytest.mark.sweep
@pytest.mark.parametrize("attack", [flip, truncate, enlarge, replay])
@pytest.mark.parametrize("prefix", ["commits/", "live/deltas/", "blobs/0000000003", "manifest", "creation/"])
async def test_altered_objects_change_nothing(loop: VirtualLoop, clean: Commits, prefix: str, attack: Attack) -> None:
    run = ProtectedRun(loop)
    await play(run, prefix, attack)
    assert await run.committed() == clean
    assert run.all_reports or prefix == "creation/" or attack is replay, "not every object is read again"


async def test_last_parameters_are_restored_before_their_writer_leaves(loop: VirtualLoop, clean: Commits) -> None:
    run = ProtectedRun(loop)
    await play(run, f"blobs/{len(clean):010d}", flip)
    assert run.place.events(PayloadRestored) and not run.place.events(CommitSkipped)


@pytest.mark.parametrize("prefix", ["commits/", "blobs/0000000003", "manifest", "live/heartbeats/"])
async def test_deleted_objects_change_nothing(loop: VirtualLoop, clean: Commits, prefix: str) -> None:
    run = ProtectedRun(loop)
    await play(run, prefix, delete)
    assert await run.committed() == clean


@pytest.mark.parametrize("prefix", ["commits/", "live/deltas/", "blobs/0000000003"])
async def test_altered_encrypted_objects_change_nothing(loop: VirtualLoop, clean: Commits, prefix: str) -> None:
    run = ProtectedRun(loop, encrypt=True)
    await play(run, prefix, flip)
    assert await run.committed() == clean and run.all_reports


async def test_foreign_objects_change_nothing(loop: VirtualLoop, clean: Commits) -> None:
    """Neither forged ones, nor those of another run with the same secret and the same nodes."""
    other, run = ProtectedRun(loop), ProtectedRun(loop)
    await play(other)
    foreign = {name: await other.store.get(name) or b"" for name in other.place.listed() if name != PROTECTION}

    async def add_foreign_objects(run: ProtectedRun, target: Target) -> None:
        for name, body in foreign.items():
            await run.store.put(name, body)
            await run.store.put(name.rpartition(".")[0], body)
        await run.store.put(f"live/heartbeats/b/0000000999-x9-{'0f' * 8}", b"{}")

    await play(run, "manifest", add_foreign_objects)
    assert await run.committed() == clean
    assert any("live/heartbeats/b" in report and "not signed" in report for report in run.reports)


@pytest.mark.parametrize("encrypt", [False, True], ids=["signed", "encrypted"])
async def test_encrypted_store_holds_no_tensor(loop: VirtualLoop, encrypt: bool) -> None:
    run, written = ProtectedRun(loop, encrypt), list[bytes]()
    put = run.store.put

    async def remember(key: str, body: bytes) -> None:
        written.append(bytes(body))
        await put(key, body)

    run.store.put = remember  # type: ignore[assignment, method-assign]
    await play(run)
    mailbox, windows = run.protect(), set[bytes]()
    async for entry in mailbox.list("blobs/"):
        plain = decompress_if_needed(await mailbox.get(entry.key) or b"", 2**20)
        assert not isinstance(plain, Malformed)
        data = bytes(plain)[8 + int.from_bytes(bytes(plain)[:8], "little") :]
        windows |= {data[start : start + 16] for start in range(0, len(data) - 15, 4)}
    windows.discard(bytes(16))
    found = sum(window in body for window in windows for body in written)
    assert len(windows) > 100 and (found == 0) is encrypt


# -- real processes ----------------------------------------------------------------------------------------


def train_in_processes(directory: Path, attack: Callable[[Path], None] | None = None) -> tuple[Any, str]:
    """Let three processes train, and return the digests of their models and of all payloads, and what they print."""
    command = [str(Path(__file__).with_name("numpy_node.py"))]
    environment = {**os.environ, "OMP_NUM_THREADS": "1", "GRADIENTMAIL_SECRET": SECRET}
    processes = [
        ForkedPython(
            [*command, name, str(directory), "60", "3"],
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            env=environment,
        )
        for name in "abc"
    ]
    try:
        if attack is not None:
            attack(directory)
        outputs = [process.communicate(timeout=100)[0] for process in processes]
    finally:
        for process in processes:
            process.kill()
    assert [process.returncode for process in processes] == [0, 0, 0], outputs
    digests = [output.strip().splitlines()[-1] for output in outputs]
    mailbox = ProtectedMailbox(DirectoryMailbox(directory), SECRET, SystemClock(), contents=RUN_CONTENTS)
    sections = [[section.sha256 for section in one.sections] for one in asyncio.run(read_commit_log(mailbox))]
    return (digests, sections), "\n".join(outputs)


def attack_each_kind_once(directory: Path) -> None:
    """Alter the next snapshot, commit and payload that appear, and add forged objects."""
    for folder in ("live/deltas", "commits", "blobs"):
        path = wait_for_new_file(directory / folder)
        with suppress(FileNotFoundError):
            body = bytearray(path.read_bytes())
            body[len(body) // 2] ^= 1
            path.write_bytes(body)
    forged_heartbeat = directory / f"live/heartbeats/b/0000000999-x9-{'0f' * 8}"
    for forged in (forged_heartbeat, directory / "commits/000000/0000000005-0"):
        forged.write_bytes(b"{}")


def wait_for_new_file(folder: Path) -> Path:
    """Return the first file that appears below ``folder`` from now on."""
    known = set(folder.rglob("*"))
    while True:
        for path in set(folder.rglob("*")) - known:
            if path.is_file() and path.suffix != ".tmp":
                return path
        time.sleep(0.002)


@pytest.mark.slow
@pytest.mark.soak
def test_attacked_processes_end_on_same_bytes(tmp_path: Path) -> None:
    clean, _ = train_in_processes(tmp_path / "clean")
    attacked, output = train_in_processes(tmp_path / "attacked", attack_each_kind_once)
    assert attacked == clean
    assert "it was altered" in output and "not signed" in output
