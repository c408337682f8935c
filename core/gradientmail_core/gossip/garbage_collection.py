"""Deletes the objects of old gossip rounds. The node that creates a round's roster does this, once a round.

The two newest means of each fragment always stay, because joining nodes and exports read them. The record of a mean is
deleted before its payloads, so that no record names a missing payload.
"""

import asyncio
from collections.abc import Sequence

from gradientmail_core.gossip.context import GossipContext
from gradientmail_core.gossip.roster import GossipListing
from gradientmail_core.gossip.shares import payload_number
from gradientmail_core.protocol.gossip_records import GossipKey, MeanKey
from gradientmail_core.protocol.keys import BLOBS, parse_blob_round

ROUNDS_KEPT = 3
MEANS_KEPT = 2
MAX_PARALLEL_DELETES = 16


def find_kept_means(listing: GossipListing, fragments: int) -> frozenset[MeanKey]:
    """Return the newest full means of each fragment."""
    return frozenset(
        MeanKey(round, fragment, full=True)
        for fragment in range(fragments)
        for round in listing.means(fragment)[:MEANS_KEPT]
    )


def find_old_keys(listing: GossipListing, round: int, fragments: int) -> list[GossipKey]:
    """Return the keys that may be deleted once ``round`` has begun, records of means first."""
    kept = find_kept_means(listing, fragments)
    old = [key for key in listing.keys if key.round <= round - ROUNDS_KEPT and key not in kept]
    return sorted(old, key=lambda key: (not isinstance(key, MeanKey), key.path))


async def collect_garbage(context: GossipContext, listing: GossipListing, round: int) -> None:
    """Delete what no node needs any more now that ``round`` has begun."""
    old = find_old_keys(listing, round, len(context.run.layouts))
    await _delete(context, [key.path for key in old if isinstance(key, MeanKey)])
    await _delete(context, [key.path for key in old if not isinstance(key, MeanKey)])
    await _delete_old_payloads(context, listing, round)


async def _delete_old_payloads(context: GossipContext, listing: GossipListing, round: int) -> None:
    """Delete payloads that are older than all means that stay, also those that a crash left without a record."""
    run = context.run
    kept = find_kept_means(listing, len(run.layouts))
    if len(kept) < MEANS_KEPT * len(run.layouts):
        return  # a listing that lags may hide a mean, whose payloads must stay
    oldest_round = min(min(key.round for key in kept), round - ROUNDS_KEPT + 1)
    oldest = payload_number(oldest_round, 0, len(run.layouts))
    initial = {section.key for section in run.manifest.parameters}
    old = [
        entry.key
        async for entry in context.host.mailbox.list(BLOBS)
        if entry.key not in initial and (number := parse_blob_round(entry.key)) is not None and number < oldest
    ]
    await _delete(context, old)


async def _delete(context: GossipContext, keys: Sequence[str]) -> None:
    for start in range(0, len(keys), MAX_PARALLEL_DELETES):
        batch = keys[start : start + MAX_PARALLEL_DELETES]
        await asyncio.gather(*(context.host.mailbox.delete(key) for key in batch))
