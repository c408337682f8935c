"""Deletes the objects of old gossip rounds. The node that creates a round's roster does this, once a round.

The two newest means of each fragment always stay, because joining nodes and exports read them. The record of a mean is
deleted before its payloads, so that no record names a missing payload.
"""

import asyncio
from collections.abc import Sequence

from gradientmail_core.modes.gossip.context import GossipContext
from gradientmail_core.modes.gossip.roster import GossipListing
from gradientmail_core.modes.gossip.shares import payload_number
from gradientmail_core.protocol.gossip_records import GossipKey, MeanKey
from gradientmail_core.protocol.keys import BLOBS, parse_blob_round

ROUNDS_KEPT = 3
"""The newest round, and the two before it: a node may be one round behind, and still work on its previous round."""
MEANS_KEPT = 2
"""Full means that stay of each fragment. If the newest can't be read, a joining node takes the one before."""
MAX_PARALLEL_DELETES = 16
"""Deletes run in batches of this size, so that a round with many objects doesn't start all its requests at once."""


def find_kept_means(listing: GossipListing, fragments: int) -> frozenset[MeanKey]:
    """Return the keys of the two newest full means (averaged parameters) of each fragment, which are never deleted."""
    return frozenset(
        MeanKey(round, fragment, full=True)
        for fragment in range(fragments)
        for round in listing.means(fragment)[:MEANS_KEPT]
    )


def find_old_keys(listing: GossipListing, round: int, fragments: int) -> list[GossipKey]:
    """Return the keys that may be deleted once ``round`` has begun, with the records of means first.

    These are the keys that are at least :data:`ROUNDS_KEPT` rounds older, except each fragment's newest full means.
    """
    kept = find_kept_means(listing, fragments)
    old = [key for key in listing.keys if key.round <= round - ROUNDS_KEPT and key not in kept]
    return sorted(old, key=lambda key: (not isinstance(key, MeanKey), key.path))


async def collect_garbage(context: GossipContext, listing: GossipListing, round: int) -> None:
    """Delete the objects of old rounds from the mailbox, now that ``round`` has begun. The newest means stay."""
    old = find_old_keys(listing, round, len(context.run.layouts))
    await _delete(context, [key.path for key in old if isinstance(key, MeanKey)])
    await _delete(context, [key.path for key in old if not isinstance(key, MeanKey)])
    await _delete_old_payloads(context, listing, round)


async def _delete_old_payloads(context: GossipContext, listing: GossipListing, round: int) -> None:
    """Delete the files of means that are older than all that stay, also those that a crash left without a record.

    The initial parameters stay. Nothing is deleted until the listing shows two full means of every fragment.
    """
    run = context.run
    kept = find_kept_means(listing, len(run.layouts))
    if len(kept) < MEANS_KEPT * len(run.layouts):
        return  # a listing that lags may hide a mean, whose payloads must stay
    oldest_round = min(min(key.round for key in kept), round - ROUNDS_KEPT + 1)
    oldest_number = payload_number(oldest_round, 0, len(run.layouts))
    initial_keys = {section.key for section in run.manifest.parameters}
    old_keys = []
    async for entry in context.host.mailbox.list(BLOBS):
        number = None if entry.key in initial_keys else parse_blob_round(entry.key)
        if number is not None and number < oldest_number:
            old_keys.append(entry.key)
    await _delete(context, old_keys)


async def _delete(context: GossipContext, keys: Sequence[str]) -> None:
    """Delete the objects with these keys from the mailbox, in parallel batches."""
    for start in range(0, len(keys), MAX_PARALLEL_DELETES):
        batch = keys[start : start + MAX_PARALLEL_DELETES]
        await asyncio.gather(*(context.host.mailbox.delete(key) for key in batch))
