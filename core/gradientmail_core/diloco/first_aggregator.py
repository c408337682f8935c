"""Decides which node aggregates a fragment's first round in a shared job.

The manifest names the run's creator for all fragments, because it is written before the others have joined. That node
alone would have to download every delta. So the nodes divide the fragments. They may not all know each other yet, so
each claims its own, and the round's first claim counts.
"""

from typing import Final

from gradientmail_core.diloco.fragment_state import FragmentState
from gradientmail_core.polling import PAUSED
from gradientmail_core.protocol.create_once import Created, bounded_get, create_once
from gradientmail_core.protocol.kept_records import FORK_NODE
from gradientmail_core.protocol.keys import ClaimKey
from gradientmail_core.protocol.records import MAX_RECORD_BYTES, Claim, parse_claim

CLAIM_SECONDS, CLAIM_LATENCIES = 2.0, 8
"""How long a node has for its claim, in seconds plus requests. One that waits for others notices them this late."""
READ_LATENCIES: Final = 2
"""A claim takes one request, so it is usually there after two."""


def must_claim_first_round(state: FragmentState) -> bool:
    """Return whether a claim, and not the manifest, names the aggregator of the open round."""
    run = state.run
    can_be_shared = run.fragment_count > 1 and not run.has_single_aggregator
    has_no_creator = run.manifest.node == FORK_NODE
    return state.latest.version == 0 and run.splits_work and (can_be_shared or has_no_creator)


async def find_first_aggregator(state: FragmentState) -> str:
    """Return the node that has claimed the first round. This one does if it is its turn, or if no other has in time."""
    host, latest, nodes = state.host, state.latest, sorted(state.run_view.nodes.live_aggregators())
    key, started_at = ClaimKey(latest.next_round, 0).path, host.clock.now()
    is_own_turn = not nodes or nodes[latest.fragment % len(nodes)] == host.node
    seconds = 0.0 if is_own_turn else CLAIM_SECONDS + CLAIM_LATENCIES * host.uploader.latency
    body: bytes | None = None
    while body is None and (waited := host.clock.now() - started_at) < seconds:
        await host.clock.sleep(max(PAUSED.pause(waited), READ_LATENCIES * host.uploader.latency))
        body = await bounded_get(host.mailbox, key, MAX_RECORD_BYTES)
    if body is None and host.node in nodes:
        own = Claim(state.run.id, host.node, host.incarnation, host.new_nonce()).encode()
        created = await create_once(host.mailbox, host.clock, key, own)
        body = own if isinstance(created, Created) else created.body
        state.run_view.claims[latest.next_round].add(0)
    claim = parse_claim(body or b"", state.run.id)
    return claim.node if isinstance(claim, Claim) else latest.next_aggregator
