"""Deleting old objects, so that the two newest versions of every fragment can always be loaded."""

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import pytest

from gradientmail_core.membership.run import Host, Run
from gradientmail_core.membership.run_view import RunView
from gradientmail_core.node.ledger.latest_commit import LatestCommit
from gradientmail_core.node.syncer.old_version_cleanup import GarbageCollector, delete_orphans
from gradientmail_core.protocol.commit_log import CommittedRound
from gradientmail_core.protocol.keys import (
    ClaimKey,
    CommitHintKey,
    HeartbeatKey,
    SnapshotKey,
    blob_key,
    commit_key,
    parse_live_key,
)
from gradientmail_core.protocol.records import Section, digest
from tests.core.membership.parts import TIMEOUTS, Place, create_test_run, make_latest_commit, make_next_record
from tests.simulator.virtual_time import VirtualLoop


class Chain:
    """Versions of fragment 0 in a mailbox, whose garbage is collected after each commit."""

    def __init__(self, place: Place, host: Host, run: Run) -> None:
        self.place, self.host, self.run = place, host, run
        self.run_view = RunView(host)
        self.run_view.update_from_listing([])
        self.collector = GarbageCollector(host, run, self.run_view)
        self.latest: LatestCommit = make_latest_commit(run, now=host.clock.now())
        self.sections_by_version: list[tuple[Section, ...]] = [self.latest.sections]
        self.run_view.open_rounds.update(
            {fragment: run.fragment_count + fragment for fragment in range(run.fragment_count)}
        )

    async def commit(self, *, void: bool = False, collect: bool = True, reported: Sequence[str] = ()) -> None:
        """Commit the next version, with payloads unless it is void, and collect garbage."""
        round = self.latest.next_round
        record = make_next_record(
            self.latest, self.run, nodes=() if void else ("a",), sections=self.sections(round, void)
        )
        for section in () if void else record.sections:
            await self.place.mailbox.put(section.key, b"payload")
        await self.place.mailbox.create(commit_key(round, 0), record.encode())
        commit = CommittedRound(record, digest(record.encode()))
        self.latest = self.latest.advance(commit, self.host.clock.now())
        self.sections_by_version.append(record.sections)
        self.run_view.open_rounds[0] = self.latest.next_round
        if collect:
            await self.collector.collect_after_commit(self.latest, reported)

    def sections(self, round: int, void: bool) -> tuple[Section, ...]:
        if void:
            return self.latest.sections
        digests = (("parameters", f"{round:064x}"), ("outer_state", f"{round + 2**200:064x}"))
        return tuple(Section(name, blob_key(round, "a", sha), sha, "F32") for name, sha in digests)  # type: ignore[arg-type]  # one of two names

    def is_complete(self, version: int) -> bool:
        """Return whether every payload that a version names exists."""
        return {section.key for section in self.sections_by_version[version]} <= set(self.place.listed("blobs/"))

    def complete_versions(self) -> list[int]:
        return [version for version in range(len(self.sections_by_version)) if self.is_complete(version)]

    async def list(self) -> None:
        """Let the node list the mailbox."""
        self.run_view.update_from_listing(
            [key for key in map(parse_live_key, self.place.listed("live/")) if key is not None]
        )


@pytest.fixture
def chain(loop: VirtualLoop, place: Place) -> Chain:
    """A new run."""
    host = place.host()
    return Chain(place, host, loop.run_until_complete(create_test_run(host)))


async def test_first_and_two_newest_versions_are_kept(chain: Chain) -> None:
    for version in range(1, 9):
        await chain.commit()
        assert chain.complete_versions() == sorted({0, max(version - 1, 0), version})
    assert len(chain.place.listed("commits/")) == 8, "records are never deleted"


async def test_payloads_of_void_round_are_kept(chain: Chain) -> None:
    await chain.commit()
    await chain.commit()
    await chain.commit(void=True)
    await chain.commit(void=True)
    assert chain.sections_by_version[4] == chain.sections_by_version[2] and chain.is_complete(4)
    await chain.commit()
    assert chain.is_complete(4) and chain.is_complete(5)
    await chain.commit()
    assert chain.complete_versions() == [0, 5, 6]


async def test_false_record_deletes_no_payload_of_other_fragments(chain: Chain) -> None:
    """Payloads that an old version names are deleted, but it may name any."""
    others = [Section("outer_state", blob_key(round, "b", "e" * 64), "e" * 64, "F32") for round in (0, 1, 5)]
    for section in others:
        await chain.place.mailbox.put(section.key, b"payload")
    honest = chain.sections
    chain.sections = lambda round, void: (*honest(round, void), *others)  # type: ignore[method-assign]
    await chain.commit()
    chain.sections = honest  # type: ignore[method-assign]
    for _ in range(4):
        await chain.commit()
    assert {section.key for section in others} <= set(chain.place.listed("blobs/"))


async def test_initial_parameters_are_kept(chain: Chain) -> None:
    await chain.commit(void=True)
    await chain.commit(void=True)
    for _ in range(6):
        await chain.commit()
    assert chain.complete_versions()[0] == 0


async def test_new_aggregator_deletes_older_versions(chain: Chain) -> None:
    for _ in range(3):
        await chain.commit()
    chain.collector = GarbageCollector(chain.host, chain.run, chain.run_view)
    await chain.commit()
    assert chain.complete_versions() == [0, 3, 4]
    await chain.commit()
    assert chain.complete_versions() == [0, 4, 5]


async def test_missing_record_deletes_nothing(chain: Chain) -> None:
    await chain.commit()
    await chain.commit()
    await chain.commit(void=True, collect=False)

    class Forgetful:
        """Misses the record of version 3 once."""

        missing = commit_key(3 * chain.run.fragment_count, 0)

        async def get(self, key: str, *, limit: int | None = None) -> bytes | None:
            if key == self.missing:
                self.missing = ""
                return None
            return await chain.place.mailbox.get(key, limit=limit)

        def __getattr__(self, name: str) -> Any:
            return getattr(chain.place.mailbox, name)

    forgetful: Any = Forgetful()
    chain.collector = GarbageCollector(replace(chain.host, mailbox=forgetful), chain.run, chain.run_view)
    await chain.commit()
    assert chain.is_complete(3) and chain.is_complete(4)


async def test_only_closed_rounds_are_deleted(chain: Chain) -> None:
    closed, other, later = 2, 3, 4
    gone = [SnapshotKey(closed, "a").path, SnapshotKey(closed, "late").path, ClaimKey(closed, 0).path]
    kept = [SnapshotKey(other, "a").path, SnapshotKey(later, "a").path, ClaimKey(other, 0).path]
    for key in (*gone, *kept, SnapshotKey(closed, "unseen").path):
        await chain.place.mailbox.put(key, b"snapshot")
    await chain.place.mailbox.delete(SnapshotKey(closed, "unseen").path)
    await chain.list()
    await chain.place.mailbox.put(SnapshotKey(closed, "unseen").path, b"snapshot")
    await chain.commit(reported=["a"])
    left = chain.place.listed("live/deltas/") + chain.place.listed("live/claims/")
    assert sorted(left) == sorted([*kept, SnapshotKey(closed, "unseen").path])
    await chain.list()
    await chain.collector.delete_closed_rounds(0)
    assert SnapshotKey(closed, "unseen").path not in chain.place.listed("live/")


async def test_unlisted_snapshot_is_deleted(chain: Chain) -> None:
    await chain.place.mailbox.put(SnapshotKey(2, "b").path, b"snapshot")
    await chain.commit(reported=["b"])
    assert not chain.place.listed("live/deltas/")


async def test_payloads_wait_while_node_joins(chain: Chain) -> None:
    joiner = HeartbeatKey("z", 0, "j", 0, "0" * 16)
    for _ in range(2):
        await chain.commit()
    chain.run_view.update_from_listing([joiner])
    for _ in range(3):
        await chain.commit(reported=["a"])
    assert chain.complete_versions() == [0, 1, 2, 3, 4, 5]
    chain.run_view.update_from_listing([replace(joiner, number=1, state="t")])
    await chain.commit()
    assert chain.complete_versions() == [0, 5, 6]


async def test_deletion_stops_when_node_joins(chain: Chain) -> None:
    joiner = HeartbeatKey("z", 0, "j", 0, "0" * 16)
    chain.run_view.update_from_listing([joiner])
    for _ in range(12):
        await chain.commit()
    chain.run_view.update_from_listing([replace(joiner, number=1, state="t")])
    deletion = asyncio.ensure_future(chain.collector.delete_pending())
    await asyncio.sleep(0)
    chain.run_view.update_from_listing([replace(joiner, node="y")])
    await deletion
    left = chain.complete_versions()
    assert 0 < len(left) - 3 < 10, left


async def test_hanging_node_delays_deletion_for_limited_time(chain: Chain) -> None:
    for number in range(62):
        chain.run_view.update_from_listing([HeartbeatKey("z", number, "j", 0, "0" * 16)])
        await chain.host.clock.sleep(TIMEOUTS.lease / 6)
        await chain.commit()
    assert chain.complete_versions() == [0, 61, 62]


async def test_hints_are_rare_and_replaced(chain: Chain) -> None:
    for _ in range(20):
        await chain.commit()
        await chain.list()
        await chain.host.clock.sleep(1.0)
    hints = [int(key.rsplit("/", 1)[1]) // chain.run.fragment_count for key in chain.place.listed("live/latest/")]
    assert 20 - 4 <= max(hints) < 20 and len(hints) <= 2
    await chain.collector.write_hint(chain.latest, force=True)
    await chain.list()
    await chain.commit()
    assert chain.place.listed("live/latest/") == [CommitHintKey(0, 20 * chain.run.fragment_count).path]


def orphan_key(round: int) -> str:
    return blob_key(round, "dead", f"{round:064x}")


async def test_old_orphans_are_deleted(chain: Chain) -> None:
    for _ in range(6):
        await chain.commit()
    await chain.commit(void=True)
    orphans = [orphan_key(round) for round in range(2, 20, chain.run.fragment_count)]
    first = blob_key(0, "dead", "0" * 64)
    unknown = {"blobs/unknown", "blobs/0000000004x/a", "blobs/0000000004/notes"}
    for key in (*orphans, first, *unknown):
        await chain.place.mailbox.put(key, b"payload")
    await delete_orphans(chain.host, chain.run, chain.run_view)
    left = chain.place.listed("blobs/")
    assert [key for key in orphans if key in left] == [key for key in orphans if int(key.split("/")[1]) >= 12]
    assert {first, *unknown} <= set(left)
    assert chain.complete_versions() == [0, 6, 7]


async def test_orphans_are_kept_if_record_is_missing(chain: Chain) -> None:
    for version in range(1, 8):
        await chain.commit(void=3 < version < 7)
    assert chain.sections_by_version[6] == chain.sections_by_version[3]
    record = commit_key(6 * chain.run.fragment_count, 0)
    body = await chain.place.mailbox.get(record) or b""
    await chain.place.mailbox.delete(record)
    await delete_orphans(chain.host, chain.run, chain.run_view)
    await chain.place.mailbox.put(record, body)
    assert chain.is_complete(6) and chain.is_complete(7)


async def test_orphans_are_kept_while_node_joins(chain: Chain) -> None:
    for _ in range(6):
        await chain.commit()
    await chain.place.mailbox.put(orphan_key(2), b"payload")
    chain.run_view.update_from_listing([HeartbeatKey("z", 0, "j", 0, "0" * 16)])
    await delete_orphans(chain.host, chain.run, chain.run_view)
    assert orphan_key(2) in chain.place.listed("blobs/")


async def test_slow_run_writes_hint_every_fourth_commit(chain: Chain) -> None:
    written = 0
    for _ in range(20):
        before = set(chain.place.listed("live/latest/"))
        await chain.commit()
        written += bool(set(chain.place.listed("live/latest/")) - before)
        await chain.list()
        await chain.host.clock.sleep(60.0)
    assert 5 <= written <= 6


async def test_many_deletions_run_in_parallel(place: Place) -> None:
    """One after the other, they would delay the next listing until the other nodes seem dead."""

    class SlowMailbox:
        def __init__(self, place: Place) -> None:
            self._place = place

        def __getattr__(self, name: str) -> Any:
            return getattr(self._place.mailbox, name)

        async def delete(self, key: str) -> None:
            await asyncio.sleep(1.0)
            await self._place.mailbox.delete(key)

    run = await create_test_run(place.host())
    chain = Chain(place, place.host("b", SlowMailbox(place)), run)
    late = HeartbeatKey("late", 0, "j", 0, "0" * 16).path
    await place.mailbox.put(late, b"{}")
    await chain.list()
    for _ in range(20):
        await chain.commit()
    await place.mailbox.delete(late)
    await asyncio.sleep(2 * TIMEOUTS.lease)
    await chain.list()
    before = place.loop.time()
    await chain.collector.delete_pending()
    assert chain.complete_versions() == [0, 19, 20]
    assert place.loop.time() - before < TIMEOUTS.lease
