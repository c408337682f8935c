"""Rosters: which nodes take part in a round.

The first node that starts a round creates its roster, and only one node can. Partners and averagers follow from the
roster alone, so all members agree on them. If a roster can't be read, a node trains that round alone and mixes again in
the next one.
"""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from typing import TypeAlias

from gradientmail_core.algorithms.gossip_partners import All
from gradientmail_core.membership.aggregator_election import rendezvous_order
from gradientmail_core.membership.run_view import RunView
from gradientmail_core.modes.gossip.context import GossipContext
from gradientmail_core.protocol.create_once import Created, bounded_get, create_once
from gradientmail_core.protocol.forged_numbers import MAX_ROUND_GAP
from gradientmail_core.protocol.gossip_records import (
    GOSSIP,
    GossipKey,
    MeanKey,
    Member,
    RosterKey,
    RosterRecord,
    ShareKey,
    parse_gossip_key,
    parse_roster,
)
from gradientmail_core.protocol.heartbeats_and_node_timeouts import is_alive
from gradientmail_core.protocol.records import MAX_RECORD_BYTES
from gradientmail_core.protocol.strict_json import Rejected

MAX_ROSTERS_READ = 8
"""A search for a valid roster gives up after this number, so that invalid objects can't cause endless downloads."""
ROUNDS_PER_GLOBAL_MEAN = 10
"""If nodes mix only with some partners, every n-th round still computes the mean over all, for nodes that join."""


@dataclass(frozen=True, slots=True)
class GossipListing:
    """The keys of all gossip rounds that one listing of the mailbox showed."""

    keys: tuple[GossipKey, ...] = ()

    @property
    def rosters(self) -> list[int]:
        """The rounds that have a roster (a list of members), newest first. Implausibly distant ones are left out."""
        rounds = sorted({key.round for key in self.keys if isinstance(key, RosterKey)}, reverse=True)
        return [round for round in rounds if round <= rounds[-1] + MAX_ROUND_GAP]

    def means(self, fragment: int) -> list[int]:
        """Return the rounds for which the fragment's averaged parameters are stored in full, newest first."""
        rounds = {key.round for key in self.keys if isinstance(key, MeanKey) and key.full and key.fragment == fragment}
        return sorted(rounds, reverse=True)

    def publishers(self, round: int) -> frozenset[str]:
        """Return the nodes that have uploaded parameters or gradients in a round."""
        return frozenset(key.node for key in self.keys if isinstance(key, ShareKey) and key.round == round)


@dataclass(frozen=True, slots=True)
class RosterFound:
    """The outcome that the node can take part in its round, because it has read or created the list of members.

    Attributes:
        roster: The round's members.
        listing: The mailbox's keys if this node has created the roster, and must delete old rounds. Otherwise None.
    """

    roster: RosterRecord
    listing: GossipListing | None = None


@dataclass(frozen=True, slots=True)
class NoRoster:
    """The outcome that the round's list of members is invalid, so the node trains this round alone."""

    reason: str


@dataclass(frozen=True, slots=True)
class RunAhead:
    """The outcome that the run is in ``round``, two or more ahead of this node, which must load the newest mean."""

    round: int


@dataclass(frozen=True, slots=True)
class RunBehind:
    """The outcome that this node counted too many rounds while it was cut off. It must continue as ``round``."""

    round: int


RosterOutcome: TypeAlias = RosterFound | NoRoster | RunAhead | RunBehind


async def list_gossip(run_view: RunView) -> GossipListing:
    """List the keys of all gossip rounds in the mailbox. Unknown keys are reported and left out."""
    keys: list[GossipKey] = []
    async for entry in run_view.host.mailbox.list(GOSSIP):
        key = parse_gossip_key(entry.key)
        if key is None:
            run_view.report_ignored(entry.key, "no key of this protocol")
        else:
            keys.append(key)
    return GossipListing(tuple(keys))


async def read_roster(context: GossipContext, round: int) -> RosterRecord | Rejected | None:
    """Download a round's roster (list of members). Return None if there is none yet, and ``Rejected`` if invalid."""
    body = await bounded_get(context.host.mailbox, RosterKey(round).path, MAX_RECORD_BYTES)
    return None if body is None else parse_roster(body, context.run.id, round, len(context.run.layouts))


async def find_newest_roster(context: GossipContext, rounds: Iterable[int], after: int = -1) -> int | None:
    """Return the newest round whose roster (list of members) is valid; None if none is found.

    Args:
        context: The node and its run.
        rounds: The candidates, newest first. Only the first :data:`MAX_ROSTERS_READ` are downloaded.
        after: Only rounds later than this one count.
    """
    for attempt, round in enumerate(rounds):
        if round <= after or attempt >= MAX_ROSTERS_READ:
            return None
        if isinstance(await read_roster(context, round), RosterRecord):
            return round
    return None


async def find_or_create_roster(context: GossipContext, round: int) -> RosterOutcome:
    """Read the roster (list of members) of the round that this node starts, or create it if this node is the first.

    Returns:
        :class:`RosterFound` normally, and :class:`NoRoster` if the stored one is invalid. :class:`RunAhead` or
        :class:`RunBehind` if the other nodes are at least two rounds away.
    """
    roster = await read_roster(context, round)
    if roster is None:
        listing = await list_gossip(context.run_view)
        newest = await find_newest_roster(context, listing.rosters)
        if newest is not None and newest > round + 1:
            return RunAhead(newest)
        if newest is not None:
            last_taken = _find_last_taken_round(newest, listing)
            if last_taken < round - 1:
                return RunBehind(last_taken + 1)
        return await _create_roster(context, round, listing)
    if isinstance(roster, Rejected):
        return NoRoster(f"the roster of round {round} cannot be read: {roster.reason}")

    # The roster may be an old one that wasn't deleted yet.
    if await read_roster(context, round + 2) is not None:
        newest = await find_newest_roster(context, (await list_gossip(context.run_view)).rosters, round + 1)
        if newest is not None:
            return RunAhead(newest)
    return RosterFound(roster)


def _find_last_taken_round(newest: int, listing: GossipListing) -> int:
    """Return the last round in the unbroken series of listed rosters, valid or not, that begins at round ``newest``."""
    taken = frozenset(listing.rosters)
    while newest + 1 in taken:
        newest += 1
    return newest


async def _create_roster(context: GossipContext, round: int, listing: GossipListing) -> RosterOutcome:
    """Try to store a new roster (list of members) for ``round``. If another node was first, return its roster."""
    roster = build_roster(context, round, listing.publishers(round - 1))
    outcome = await create_once(context.host.mailbox, context.host.clock, RosterKey(round).path, roster.encode())
    if isinstance(outcome, Created):
        return RosterFound(roster, listing)
    winner = parse_roster(outcome.body, context.run.id, round, len(context.run.layouts))
    if isinstance(winner, Rejected):
        return NoRoster(f"the roster of round {round} cannot be read: {winner.reason}")
    return RosterFound(winner)


def build_roster(context: GossipContext, round: int, publishers: Collection[str]) -> RosterRecord:
    """Return a new roster for ``round``: all nodes known to be up, a random seed, and each fragment's averager.

    ``publishers`` are the nodes that uploaded something in the round before. If there are any, all other nodes except
    this one become *silent* members: they may take part, but no node waits for them.
    """
    host = context.host
    run = context.run
    view = context.run_view
    incarnations = _find_members(view)
    silent = set(view.nodes.known.nodes) - {*publishers, host.node} if publishers else set()
    members = tuple(Member(node, incarnations[node], node in silent) for node in sorted(incarnations))
    active = [member.node for member in members if not member.silent]
    has_global_mean = (
        isinstance(run.settings.mix1, All) or view.leaving is not None or round % ROUNDS_PER_GLOBAL_MEAN == 0
    )
    return RosterRecord(
        run=run.id,
        round=round,
        node=host.node,
        nonce=host.new_nonce(),
        seed=host.new_nonce(),
        members=members,
        averagers=assign_averagers(run.id, len(run.layouts), active),
        mean=has_global_mean,
    )


def _find_members(view: RunView) -> dict[str, str]:
    """Return the process id (incarnation) of each node that may upload something in the next round, by name.

    These are this node, the nodes that train, and those that are leaving but still up.
    """
    host = view.host
    learners = frozenset(view.nodes.live_learners())
    incarnations = {host.node: host.incarnation}
    for node, presence in view.nodes.known.nodes.items():
        is_leaving = presence.heartbeat.state == "d"
        if node in learners or (is_leaving and is_alive(presence, host.clock.now(), host.timeouts)):
            incarnations[node] = presence.heartbeat.incarnation
    return incarnations


def assign_averagers(run: str, fragments: int, nodes: Sequence[str]) -> tuple[str, ...]:
    """Return for each fragment the node that computes its mean. All ``nodes`` get about the same number of fragments.

    Ties are broken by a hash of the run's id ``run``, so the same nodes always get the same fragments.
    """
    assigned = dict.fromkeys(nodes, 0)
    averagers: list[str] = []
    for fragment in range(fragments):
        lowest_count = min(assigned.values())
        least_busy = [node for node, count in sorted(assigned.items()) if count == lowest_count]
        averager = rendezvous_order(run, fragment, least_busy)[0]
        assigned[averager] += 1
        averagers.append(averager)
    return tuple(averagers)
