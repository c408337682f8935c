from collections import Counter
from dataclasses import replace

import pytest

from gradientmail_core.algorithms.gossip_partners import Peers
from gradientmail_core.events import ObjectIgnored
from gradientmail_core.membership.learner_interface import FINISHED
from gradientmail_core.modes.gossip.roster import (
    GossipListing,
    NoRoster,
    RosterFound,
    RunAhead,
    RunBehind,
    assign_averagers,
    build_roster,
    find_newest_roster,
    find_or_create_roster,
    list_gossip,
)
from gradientmail_core.protocol.gossip_records import MeanKey, RosterKey, ShareKey
from tests.core.modes.gossip.parts import EXACT, make_roster, see


def test_averagers_have_equal_work():
    nodes = ["n0", "n1", "n2"]
    averagers = assign_averagers("5a", 8, nodes)
    assert sorted(Counter(averagers).values()) == [2, 3, 3]
    assert assign_averagers("5a", 8, nodes) == averagers != assign_averagers("5b", 8, nodes)


async def test_one_node_creates_the_roster(gossip):
    a, b = await gossip.join("a"), await gossip.join("b")
    for context in (a, b):
        see(context, "a", "b")
    first, second = await find_or_create_roster(a, 0), await find_or_create_roster(b, 0)
    assert isinstance(first, RosterFound) and isinstance(second, RosterFound)
    assert first.roster == second.roster and first.roster.active == ("a", "b")
    assert first.listing is not None and second.listing is None


async def test_member_that_published_nothing_is_silent(gossip):
    context = await gossip.join("a")
    see(context, "a", "b", "c")
    roster = build_roster(context, 5, {"a", "b"})
    assert [(member.node, member.silent) for member in roster.members] == [("a", False), ("b", False), ("c", True)]
    assert set(roster.averagers) <= {"a", "b"}


async def test_only_nodes_that_train_or_leave_are_members(gossip):
    context = await gossip.join("a")
    for node, state in (("b", "e"), ("c", "x"), ("d", "d")):
        see(context, node, state=state)
    assert build_roster(context, 5, ()).active == ("a", "d")


@pytest.mark.parametrize(
    ("mix1", "round", "leaving", "has_mean"),
    [(EXACT.mix1, 3, False, True), (Peers(2), 3, False, False), (Peers(2), 10, False, True), (Peers(2), 3, True, True)],
)
async def test_partial_mix_has_a_global_mean_in_some_rounds(gossip, mix1, round, leaving, has_mean):
    context = await gossip.join("a", replace(EXACT, mix1=mix1))
    context.run_view.leaving = FINISHED if leaving else None
    assert build_roster(context, round, ()).mean is has_mean


async def join_run_with_rosters(gossip, *rounds):
    context = await gossip.join("a")
    for round in rounds:
        await gossip.mailbox.create(RosterKey(round).path, make_roster(context, round, ("b", "c")).encode())
    return context


@pytest.mark.parametrize(
    ("rosters", "round", "expected"),
    [
        ((7,), 2, RunAhead(7)),
        ((2, 3, 4), 2, RunAhead(4)),
        ((2, 3), 2, None),
        ((2,), 3, None),
        ((2,), 9, RunBehind(3)),
        ((), 4, None),
    ],
)
async def test_node_finds_the_round_of_the_run(gossip, rosters, round, expected):
    outcome = await find_or_create_roster(await join_run_with_rosters(gossip, *rosters), round)
    if expected is None:
        assert isinstance(outcome, RosterFound) and outcome.roster.round == round
    else:
        assert outcome == expected


async def test_invalid_roster_is_reported(gossip):
    context = await join_run_with_rosters(gossip, 2)
    await gossip.mailbox.create(RosterKey(3).path, b"not a record")
    assert isinstance(await find_or_create_roster(context, 3), NoRoster)


async def test_invalid_roster_of_a_later_round_is_ignored(gossip):
    context = await join_run_with_rosters(gossip, 2)
    await gossip.mailbox.create(RosterKey(999).path, b"not a record")
    await gossip.mailbox.create("live/gossip/readme", b"?")
    assert isinstance(await find_or_create_roster(context, 3), RosterFound)
    assert await find_newest_roster(context, (await list_gossip(context.run_view)).rosters) == 3
    assert [event.key for event in gossip.events(ObjectIgnored)] == ["live/gossip/readme"]


def test_rosters_of_the_far_future_are_ignored():
    assert GossipListing(tuple(RosterKey(round) for round in (7, 10**10 - 1, 8))).rosters == [8, 7]


def test_listing_shows_means_and_publishers():
    full_means = (MeanKey(3, 0, True), MeanKey(5, 0, True), MeanKey(4, 1, True))
    listing = GossipListing((*full_means, MeanKey(6, 0), ShareKey(5, "grad", 0, "b"), RosterKey(5)))
    assert listing.means(0) == [5, 3] and listing.means(2) == []
    assert listing.publishers(5) == {"b"} and listing.publishers(4) == frozenset()
