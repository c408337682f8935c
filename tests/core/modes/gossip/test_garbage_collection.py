from gradientmail_core.modes.gossip.garbage_collection import collect_garbage, find_kept_means, find_old_keys
from gradientmail_core.modes.gossip.roster import GossipListing, list_gossip
from gradientmail_core.modes.gossip.shares import payload_number
from gradientmail_core.protocol.gossip_records import MeanKey, RosterKey, ShareKey
from gradientmail_core.protocol.keys import blob_key

DIGEST = "7" * 64


def round_keys(rounds, fragments=(0, 1)):
    keys = [RosterKey(round) for round in rounds]
    keys += [ShareKey(round, "start", p, "a") for round in rounds for p in fragments]
    return [*keys, *(MeanKey(round, p, True) for round in rounds for p in fragments)]


def test_old_rounds_go_and_records_of_means_go_first():
    old = find_old_keys(GossipListing(tuple(round_keys(range(8)))), 8, 2)
    assert {key.round for key in old} == {0, 1, 2, 3, 4, 5}
    are_means = [isinstance(key, MeanKey) for key in old]
    assert are_means == sorted(are_means, reverse=True)


def test_two_newest_means_stay_however_old():
    listing = GossipListing(
        (*round_keys(range(8), ()), *(MeanKey(round, 0, True) for round in (0, 2, 4)), MeanKey(7, 1, True))
    )
    assert find_kept_means(listing, 2) == {MeanKey(2, 0, True), MeanKey(4, 0, True), MeanKey(7, 1, True)}
    assert [key for key in find_old_keys(listing, 8, 2) if isinstance(key, MeanKey)] == [MeanKey(0, 0, True)]


async def fill(gossip, rounds):
    """A mailbox with all objects of these rounds, and a payload for each."""
    context = await gossip.join()
    for key in round_keys(rounds):
        await gossip.mailbox.put(key.path, b"x")
        await gossip.mailbox.put(blob_key(payload_number(key.round, 1, 2), "a", DIGEST), b"x")
    return context


def rounds_with_payloads(gossip):
    return sorted({int(key.split("/")[1]) // 2 - 1 for key in gossip.listed("blobs/") if DIGEST in key})


async def test_payloads_go_with_their_rounds(gossip):
    context = await fill(gossip, range(8))
    await gossip.mailbox.put(blob_key(payload_number(3, 0, 2), "dead", "6" * 64), b"without a record")
    await collect_garbage(context, await list_gossip(context.run_view), 8)
    payloads = gossip.listed("blobs/")
    assert rounds_with_payloads(gossip) == [6, 7] and not any("dead" in key for key in payloads)
    assert {section.key for section in context.run.manifest.parameters} <= set(payloads)
    assert {int(key.split("/")[2]) for key in gossip.listed("live/gossip/")} == {6, 7}


async def test_lagging_listing_costs_no_needed_payload(gossip):
    context = await fill(gossip, range(8))
    keys = (await list_gossip(context.run_view)).keys
    hidden = {MeanKey(7, 0, True), MeanKey(6, 0, True)}
    await collect_garbage(context, GossipListing(tuple(key for key in keys if key not in hidden)), 12)
    older = [key for key in keys if not isinstance(key, MeanKey) or (key.round < 5 and key != MeanKey(4, 0, True))]
    await collect_garbage(context, GossipListing(tuple(older)), 12)
    assert {6, 7} <= set(rounds_with_payloads(gossip))
