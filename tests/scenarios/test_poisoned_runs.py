"""Runs with a bad node, or with garbage in the store, commit the same bytes as without.

With ``overlap_steps=0`` and a quorum of all three clean nodes, the result of a round doesn't depend on timing. So two
runs can be compared byte by byte.
"""

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import pytest

from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.events import ObjectIgnored
from gradientmail_core.mailbox.base import Body, CreateOutcome, Entry, Mailbox
from gradientmail_core.node.rounds.snapshots import SNAPSHOT_METADATA
from gradientmail_core.protocol.commit_log import CommittedRound, read_round
from gradientmail_core.protocol.keys import (
    ClaimKey,
    CommitHintKey,
    MissingPayloadKey,
    SnapshotKey,
    commit_key,
    parse_live_key,
)
from gradientmail_core.protocol.records import RoundRecord
from gradientmail_core.tensors.codecs import get_codec
from gradientmail_core.tensors.payload import Malformed, Payload, encode_payload, parse_payload
from gradientmail_core.tensors.schema import FragmentLayout, Piece
from tests.core.membership.parts import SETTINGS, Place, make_run
from tests.simulator.stored_run import read_manifest
from tests.simulator.virtual_time import VirtualLoop
from tests.virtual import in_virtual_time

TOGETHER = replace(SETTINGS, overlap_steps=0, quorum_size=3, sync_every=10, follow=False)
PAIR = replace(TOGETHER, quorum_size=1)
LAYOUTS = make_run(TOGETHER).layouts
CODEC = get_codec("F32")
STEPS = 160
VERSIONS = STEPS // TOGETHER.sync_every

Forge = Callable[[Payload, FragmentLayout], bytes]


def read_values(payload: Payload) -> Any:
    return payload.parts[0].view("<f4").copy()


def encode(layout: FragmentLayout, values: Any, record: dict[str, Any], tokens: str | None = None) -> bytes:
    """Return a snapshot of these values with a matching digest, and with the text ``tokens`` as their number."""

    def describe(data: str) -> dict[str, str]:
        text = json.dumps({**record, "data": data}, sort_keys=True, separators=(",", ":"))
        plain = f'"tokens":{record["tokens"]}'
        return {SNAPSHOT_METADATA: text if tokens is None else text.replace(plain, f'"tokens":{tokens}')}

    return bytes(encode_payload(layout, CODEC, values, describe))


def read_record(payload: Payload) -> dict[str, Any]:
    record: dict[str, Any] = json.loads(payload.metadata[SNAPSHOT_METADATA])
    return record


def fill(value: float) -> Forge:
    return lambda payload, layout: encode(layout, np.full(layout.size, value, np.float32), read_record(payload))


def scale(factor: float) -> Forge:
    return lambda payload, layout: encode(layout, read_values(payload) * np.float32(factor), read_record(payload))


def claim_tokens(tokens: str) -> Forge:
    return lambda payload, layout: encode(layout, read_values(payload), read_record(payload), tokens)


def change_record(**fields: Any) -> Forge:
    return lambda payload, layout: encode(layout, read_values(payload), {**read_record(payload), **fields})


def reshape(payload: Payload, layout: FragmentLayout) -> bytes:
    other = FragmentLayout(layout.fragment, (Piece("another", (3, 5), 0),))
    return encode(other, np.ones(15, np.float32), read_record(payload))


def truncate(payload: Payload, layout: FragmentLayout) -> bytes:
    return encode(layout, read_values(payload), read_record(payload))[:-7]


POISON: tuple[tuple[Forge, set[str]], ...] = (
    (fill(1e30), {"outlier"}),
    (fill(np.nan), {"nonfinite"}),
    (fill(np.inf), {"nonfinite"}),
    (truncate, {"corrupt"}),
    (reshape, {"schema"}),
    (lambda payload, layout: b"\x80\x04\x95 pickled", {"corrupt"}),
    (claim_tokens("-1"), {"run"}),
    (claim_tokens(str(10**200)), {"run"}),
    (claim_tokens('"7"'), {"run"}),
    (claim_tokens("NaN"), {"run"}),
    (change_record(steps=0), {"zero_steps"}),
    (change_record(base="f" * 64), {"stale"}),
    (change_record(run="e" * 32), {"run"}),
    (scale(1e4), {"outlier"}),
    (fill(-1e30), {"outlier"}),
    (fill(3e38), {"outlier", "nonfinite"}),
)
"""The smaller outliers come last, since the usual norm is known only from the fourth round on."""


class Poisoner(Mailbox):
    """A mailbox that replaces the node's snapshot for version ``v`` by the ``v``-th poison."""

    def __init__(self, store: Mailbox, poison: Sequence[tuple[Forge, set[str]]] = POISON) -> None:
        self._store, self._poison = store, poison
        self.sent: dict[int, set[str]] = {}

    @property
    def url(self) -> str:
        return self._store.url

    async def put(self, key: str, body: Body) -> None:
        parsed = parse_live_key(key)
        if isinstance(parsed, SnapshotKey):
            version, fragment = divmod(parsed.round, TOGETHER.fragments)
            payload = parse_payload(bytes(body), LAYOUTS[fragment], CODEC)
            assert not isinstance(payload, Malformed)
            forge, reasons = self._poison[(version - 1) % len(self._poison)]
            self.sent[parsed.round] = reasons
            body = forge(payload, LAYOUTS[fragment])
        await self._store.put(key, body)

    async def get(self, key: str, *, limit: int | None = None) -> bytes | None:
        return await self._store.get(key, limit=limit)

    async def create(self, key: str, body: Body) -> CreateOutcome:
        return await self._store.create(key, body)

    def list(self, prefix: str, *, after: str = "") -> AsyncIterator[Entry]:
        return self._store.list(prefix, after=after)

    async def delete(self, key: str) -> None:
        await self._store.delete(key)

    async def close(self) -> None:
        await self._store.close()


@dataclass(frozen=True, slots=True)
class FinishedRun:
    """The records of a run, and the objects that its nodes ignored."""

    records: list[RoundRecord]
    ignored: list[tuple[str, str]]

    @property
    def committed(self) -> list[tuple[int, list[str], list[str]]]:
        """For each round, its number, its participants, and the digests of its payloads."""
        return [
            (record.round, [one.node for one in record.participants], [section.sha256 for section in record.sections])
            for record in self.records
        ]


@in_virtual_time
async def play_run(
    loop: VirtualLoop,
    other: Callable[[Place], Awaitable[None]] | None = None,
    min_nodes: int = 3,
    names: str = "abc",
    settings: DiLoCo = TOGETHER,
) -> FinishedRun:
    """Let clean nodes train ``STEPS`` steps, while ``other`` runs."""
    place = Place(loop)
    nodes = [place.launch(name, settings=settings, steps=STEPS, min_nodes=min_nodes) for name in names]
    other_task = asyncio.ensure_future(other(place)) if other is not None else None
    await asyncio.gather(*(node.task for node in nodes if node.task is not None))
    if other_task is not None:
        other_task.cancel()
        await asyncio.gather(other_task, return_exceptions=True)
    ignored = [(node, event.key) for node, event in place.log if isinstance(event, ObjectIgnored)]
    return FinishedRun(await read_records(place), ignored)


async def read_records(place: Place) -> list[RoundRecord]:
    """Return every committed record."""
    manifest, _ = await read_manifest(place.mailbox)
    records, round = [], TOGETHER.fragments
    while isinstance(state := await read_round(place.mailbox, manifest.run, round), CommittedRound):
        records.append(state.record)
        round += 1
    return records


@pytest.fixture(scope="module")
def clean() -> FinishedRun:
    """The run of the clean nodes."""
    run = play_run()
    assert len(run.records) >= VERSIONS * TOGETHER.fragments
    assert all(nodes == ["a", "b", "c"] for _, nodes, _ in run.committed)
    return run


def test_bad_node_changes_nothing(clean: FinishedRun) -> None:
    poisoner: list[Poisoner] = []

    async def run_bad_node(place: Place) -> None:
        node = place.launch("d", settings=TOGETHER, steps=STEPS, role="learner", min_nodes=4, step_seconds=0.09)
        poisoner.append(Poisoner(node.mailbox))
        node.mailbox = poisoner[0]
        assert node.task is not None
        await node.task

    run = play_run(run_bad_node, min_nodes=4)
    assert run.committed == clean.committed
    sent = poisoner[0].sent
    assert len(sent) >= len(run.records) and len({*map(str, sent.values())}) >= 7, "every kind was sent"
    for record in run.records:
        assert [refusal.node for refusal in record.refusals] == ["d"]
        assert record.refusals[0].reason in sent[record.round], (record.round, record.refusals)


def test_extreme_node_of_two_is_refused_from_start() -> None:
    """Whether it publishes first or second."""
    for pace in (0.05, 0.09):

        async def run_bad_node(place: Place, pace: float = pace) -> None:
            node = place.launch("d", settings=PAIR, steps=STEPS, role="learner", min_nodes=2, step_seconds=pace)
            node.mailbox = Poisoner(node.mailbox, ((scale(1e6), {"outlier"}),))
            assert node.task is not None
            await node.task

        run = play_run(run_bad_node, min_nodes=2, names="a", settings=PAIR)
        assert len(run.records) >= VERSIONS * PAIR.fragments
        assert {tuple(nodes) for _, nodes, _ in run.committed} == {("a",)}
        assert {refusal.reason for record in run.records for refusal in record.refusals} == {"outlier"}


PREFIXES = (
    "live/heartbeats/e/0000000001-t0-nothex", "live/heartbeats/e/readme", "live/latest/000/readme",
    "live/latest/999/0000000004", CommitHintKey(0, 10**9).path, "live/claims/0000000008/junk", ClaimKey(8, 0).path,
    "live/missing/x", MissingPayloadKey(3).path,
    "live/deltas/readme", "live/gossip/0000000001/roster", "live/gossip/x", "live/x", "blobs/readme",
    "blobs/0000000005/a-" + "0" * 64 + ".safetensors", "blobs/9999999999/x", "units/q/0/x", "units/x", "ranks/x",
    "ranks/0/0", "barriers/b/x", "creation/77", "creation/0", "syncer/x", "syncer/000000", "checkpoints/a/x/record",
    "checkpoints/b/0000000000-0000000000000000/record", "probe/x", "doctor/x", "notes", "commits/x",
)  # fmt: skip
SEEN = {key for key in PREFIXES if key.startswith("live/") and parse_live_key(key) is None}


def test_garbage_under_every_prefix_changes_nothing(clean: FinishedRun) -> None:
    """It also takes the keys of future records, of claims, and of snapshots of an unknown node."""
    used_slots = [commit_key(version * TOGETHER.fragments + n, 0) for version in (3, 8, 13) for n in (0, 1)]
    used_slots.append(commit_key(8 * TOGETHER.fragments, 1))

    async def write_garbage(place: Place) -> None:
        while not place.listed("manifest.json"):
            await asyncio.sleep(0.05)
        for number, key in enumerate((*PREFIXES, *used_slots)):
            await place.mailbox.put(key, (b"", b"{}", b"\x00 garbage", b"[" * 10_000)[number % 4])
            await asyncio.sleep(0.01)
        for round in range(4, len(clean.records), 3):
            await place.mailbox.put(SnapshotKey(round, "zz").path, b"garbage")

    run = play_run(write_garbage)
    assert run.committed == clean.committed
    refusals = [refusal for record in run.records for refusal in record.refusals]
    assert {(refusal.node, refusal.reason) for refusal in refusals} == {("zz", "corrupt")}
    assert len(refusals) <= len(run.records) // 3
    assert len(set(run.ignored)) == len(run.ignored), "each node reports an object once"
    reported = {key for _, key in run.ignored}
    assert reported >= SEEN | set(used_slots), SEEN | set(used_slots) - reported
