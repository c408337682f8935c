"""Ranks 0 to N - 1 for fixed parts of the data, each held by one node at a time.

Claims of a rank are numbered by *terms*. The lowest term whose node is alive holds the rank, so the next term takes
over after a crash. If a node was only slow, or restarts under its name, it gets its rank back as soon as the others see
it alive, and the other node is notified that it lost the rank. A node holds one rank and deletes its other claims.

The orders in which nodes read their data are claimed in the same way. But an order isn't given back to a slow node,
which would change it in the middle of a training: the highest term whose node is alive holds it.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.events import NodeWaiting
from gradientmail_core.modes.patterns.node_context import NodeContext
from gradientmail_core.protocol.create_once import Created, bounded_get, create_once
from gradientmail_core.protocol.pattern_records import RankKey, RankKind, parse_rank_key
from gradientmail_core.protocol.records import MAX_RECORD_BYTES, Claim, parse_claim
from gradientmail_core.utils.polling import REPORTS

MAX_RANKS = 9999


class Ranks:
    """Claims one of the numbers 0 to ``count`` - 1 for this node through the mailbox, so that no other holds it.

    The session uses it for ``take_rank()``, and to give each node a different order of the data. The methods run on the
    engine thread.

    Args:
        kind: "ranks" or "orders". A node that was only slow gets its rank back from its successor, but not its order.
    """

    def __init__(self, context: NodeContext, count: int, kind: RankKind = "ranks") -> None:
        if not 1 <= count <= MAX_RANKS:
            raise ConfigurationError(f"The number of ranks is {count!r}.", f"Use 1 to {MAX_RANKS}.")
        context.require_exclusive_claims("Ranks")
        self._context = context
        self._count = count
        self._kind: RankKind = kind
        self._claims: dict[RankKey, Claim | None] = {}
        self._first_seen: dict[RankKey, float] = {}

    async def acquire(self, preferred: int | None = None) -> RankKey:
        """Return the key of the rank that this node holds, or claim the ``preferred`` one, or else the lowest free one.

        Waits while none is free.
        """
        started = self._context.clock.now()
        report_at = started
        candidates = [*range(self._count)] if preferred is None else [preferred, *range(self._count)]
        while True:
            terms = await self._read_terms()
            for rank in range(self._count):
                if self._find_holder(terms[rank]) == self._context.node:
                    return await self._keep_only(rank, terms)
            for rank in candidates:
                if self._find_holder(terms[rank]) is None:
                    key = await self._try_claim(rank, terms)
                    if key is not None:
                        return key

            now = self._context.clock.now()
            if now >= report_at:
                self._context.emit(NodeWaiting(f"waiting for a free rank; all {self._count} are taken"))
                report_at = now + REPORTS.pause(now - started)
            await self._context.clock.sleep(self._context.poll_seconds)

    async def still_holds(self, key: RankKey) -> bool:
        """Check in the store whether this node still holds the rank of ``key``. If not, delete its claim."""
        if self._context.create_guarantee == "racy":
            self._claims.pop(key, None)  # a racing create may have overwritten it
        terms = await self._read_terms()
        with_own = sorted(
            {*terms[key.rank], key}, key=lambda claim_key: claim_key.term
        )  # the listing may not show it yet
        if self._find_holder(with_own) == self._context.node:
            return True
        await self.release(key)
        return False

    async def release(self, key: RankKey) -> None:
        """Give up a rank by deleting the claim ``key`` from the store."""
        self._claims.pop(key, None)
        await self._context.mailbox.delete(key.path)

    async def _keep_only(self, rank: int, terms: Mapping[int, Sequence[RankKey]]) -> RankKey:
        """Return the key of this node's claim of ``rank``, and delete its others, which an earlier process left."""
        own_keys = [key for keys in terms.values() for key in keys if self._claiming_node(key) == self._context.node]
        kept = next(key for key in own_keys if key.rank == rank)
        for key in own_keys:
            if key != kept:
                await self.release(key)
        return kept

    async def _try_claim(self, rank: int, terms: Mapping[int, Sequence[RankKey]]) -> RankKey | None:
        """Try to create the next claim of ``rank``. Return its key if this node then holds the rank, otherwise None.

        Args:
            terms: The keys of the existing claims, by rank. The new claim gets the next higher term number.
        """
        next_term = max((existing.term for existing in terms[rank]), default=-1) + 1
        key = RankKey(rank, next_term, self._kind)
        claim = self._context.make_claim()
        outcome = await create_once(self._context.mailbox, self._context.clock, key.path, claim.encode())
        if not isinstance(outcome, Created):
            return None
        self._claims[key] = claim
        self._first_seen[key] = self._context.clock.now()
        return key if await self.still_holds(key) else None

    async def _read_terms(self) -> defaultdict[int, list[RankKey]]:
        """List the claims in the store, and return their keys by rank, oldest first. New ones are read and cached."""
        terms: defaultdict[int, list[RankKey]] = defaultdict(list)
        keys = [parse_rank_key(entry.key) async for entry in self._context.mailbox.list(f"{self._kind}/")]
        for key in sorted((key for key in keys if key is not None), key=lambda key: (key.rank, key.term)):
            terms[key.rank].append(key)
            if key not in self._claims:
                body = await bounded_get(self._context.mailbox, key.path, MAX_RECORD_BYTES) or b""
                claim = parse_claim(body, self._context.run)
                self._claims[key] = claim if isinstance(claim, Claim) else None
                self._first_seen[key] = self._context.clock.now()
        return terms

    def _claiming_node(self, key: RankKey) -> str | None:
        """Return the name of the node that made the claim ``key``; None if it is unread or unreadable."""
        claim = self._claims.get(key)
        return claim.node if claim is not None else None

    def _find_holder(self, terms: Sequence[RankKey]) -> str | None:
        """Return the name of the node that holds a rank, given its claims, oldest first; None if the rank is free.

        Only nodes that may be running count. Among them, the oldest claim holds a rank, and the newest holds a data
        order.
        """
        for key in terms if self._kind == "ranks" else reversed(terms):
            node = self._claiming_node(key)
            if node is not None and (node == self._context.node or self._context.is_alive(node, self._first_seen[key])):
                return node
        return None
