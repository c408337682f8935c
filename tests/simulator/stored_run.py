"""Reads a run's manifest and commits from its store, for the simulator's checks."""

from functools import lru_cache

from gradientmail_core.mailbox.base import Mailbox
from gradientmail_core.protocol.keys import MANIFEST, commit_key
from gradientmail_core.protocol.records import Manifest, RoundRecord, digest, parse_manifest, parse_round


async def read_manifest(mailbox: Mailbox) -> tuple[Manifest, str]:
    """Return the run's manifest (the stored object with its settings and fragments) and the manifest's digest."""
    body = await mailbox.get(MANIFEST)
    assert body is not None, "the run has no manifest"
    manifest = _parse_manifest_cached(body)
    assert isinstance(manifest, Manifest), manifest
    return manifest, digest(body)


_parse_manifest_cached = lru_cache(maxsize=16)(parse_manifest)
_parse_round_cached = lru_cache(maxsize=8192)(parse_round)  # checks read the same records every few seconds


async def read_commit_log(mailbox: Mailbox) -> list[RoundRecord]:
    """Return the commit record of every round in the store, sorted by round.

    A round has several numbered keys (slots), in case one holds garbage. The first valid record is the commit.
    """
    manifest, _ = await read_manifest(mailbox)
    records: dict[int, RoundRecord] = {}
    async for entry in mailbox.list("commits/"):
        round, slot = (int(part) for part in entry.key.rsplit("/", 1)[1].split("-"))
        body = await mailbox.get(commit_key(round, slot))
        record = _parse_round_cached(body or b"", manifest.run, round)
        if isinstance(record, RoundRecord):
            records.setdefault(round, record)
    return [records[round] for round in sorted(records)]


async def find_broken_links(mailbox: Mailbox) -> list[int]:
    """Return the rounds that break the chain of commits, in which each names its fragment's previous commit.

    A round breaks the chain if the previous commit is missing, or has another digest than the round's record names.
    """
    manifest, manifest_digest = await read_manifest(mailbox)
    fragments = len(manifest.plan)
    # The round and the digest of each fragment's latest commit. The manifest stands for version 0.
    latest = {fragment: (fragment, manifest_digest) for fragment in range(fragments)}
    forks: list[int] = []
    for record in await read_commit_log(mailbox):
        fragment = record.round % fragments
        previous, previous_digest = latest[fragment]
        if record.round != previous + fragments or record.prev != previous_digest:
            forks.append(record.round)
        latest[fragment] = (record.round, digest(record.encode()))
    return forks
