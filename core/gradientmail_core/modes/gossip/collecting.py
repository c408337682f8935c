"""Downloads the shares (parameters or gradients) of other nodes, and waits for them only for a limited time.

The nodes that answered in time take part in an average, and the others are left out.
"""

import asyncio
import contextlib
from collections.abc import Collection, Mapping
from dataclasses import dataclass

from gradientmail_core.modes.gossip.context import GossipContext
from gradientmail_core.modes.gossip.shares import DecodedShare, read_share
from gradientmail_core.protocol.gossip_records import ShareKey
from gradientmail_core.protocol.strict_json import Rejected
from gradientmail_core.tensors.schema import FragmentLayout
from gradientmail_core.utils.clock import DeadlineExceeded

LISTING_SECONDS = 3.0
"""After this wait, a node checks who is still up, and then at most this often, because each listing is a request."""


@dataclass(frozen=True, slots=True)
class ShareRequest:
    """Which nodes' shares (uploaded parameters or gradients of one fragment) to download, and which to wait for."""

    keys: Mapping[str, ShareKey]
    """Where each node's share is stored."""
    layout: FragmentLayout
    incarnations: Mapping[str, str]
    """For each node, the id of the process whose share counts. For a node that is missing here, any process counts."""
    required_nodes: Collection[str]
    """Nodes to wait for. Shares of the others are taken if they are there."""


async def collect_shares(context: GossipContext, request: ShareRequest, seconds: float) -> dict[str, DecodedShare]:
    """Download other nodes' shares, and return the valid ones that arrive within ``seconds``, by node in name order.

    Returns early once no required node is left to wait for: each has published its share, left, or fallen silent.
    """
    shares: dict[str, DecodedShare] = {}
    with contextlib.suppress(DeadlineExceeded):
        await context.host.clock.within(seconds, _poll(context, request, shares))
    return dict(sorted(shares.items()))


async def _poll(context: GossipContext, request: ShareRequest, shares: dict[str, DecodedShare]) -> None:
    """Poll for other nodes' uploads and add the valid ones to ``shares``, until no node is worth waiting for.

    Invalid shares are reported and left out. There is no time limit: the caller cancels this, and keeps what has
    arrived.
    """
    clock = context.host.clock
    started = clock.now()
    missing = dict(request.keys)

    async def try_to_read(node: str) -> None:
        key = missing[node]
        share = await read_share(context, key, request.layout, request.incarnations.get(node))
        if share is None:
            return
        del missing[node]
        if isinstance(share, Rejected):
            context.run_view.report_ignored(key.path, share.reason)
        else:
            shares[node] = share
            context.run_view.nodes.mark_active([node])

    def must_wait_for(node: str) -> bool:
        return node in request.required_nodes and context.run_view.nodes.unavailable_reason(node, started) is None

    while True:
        await asyncio.gather(*map(try_to_read, sorted(missing)))
        if not any(map(must_wait_for, missing)):
            return
        await clock.sleep(context.host.add_jitter(context.timings.pause(clock.now() - started)))
        await refresh_nodes(context, clock.now() - started)


async def refresh_nodes(context: GossipContext, waited: float) -> None:
    """List the heartbeats again if this node has ``waited`` for some seconds, and the last listing is as old.

    The nodes that it waits for may have left.
    """
    since_listing = context.host.clock.now() - context.run_view.nodes.listed_at
    if min(waited, since_listing) >= LISTING_SECONDS:
        await context.heartbeats.list_nodes()
