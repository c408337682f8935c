"""Elects a syncer among the nodes with the role ``either``.

Such a node becomes a candidate while no syncer is up and another node trains. It creates ``syncer/{term}`` for the next
free term. Only one create succeeds, so each term has one winner. The winner pauses training and aggregates for all. It
trains again when no other node trains, or when another syncer is up that has not won an earlier term.

Two syncers do no harm: they share the work, and commits decide every round as always.
"""

from gradientmail_core.membership.run import Host, Run
from gradientmail_core.membership.run_view import RunView
from gradientmail_core.protocol.create_once import Created, bounded_get, create_once
from gradientmail_core.protocol.heartbeats_and_node_timeouts import is_alive
from gradientmail_core.protocol.keys import SYNCERS, NodeState, parse_syncer_key, syncer_key
from gradientmail_core.protocol.records import MAX_RECORD_BYTES, Claim, parse_claim

MAX_TERMS_READ = 8  # the syncers of older terms have long been replaced
TRAINER_STATES: frozenset[NodeState] = frozenset({"t", "w", "e", "l", "v", "p"})
SYNCER_STATES: frozenset[NodeState] = frozenset({"s"})


class SyncerElection:
    """Lets a node with ``role="either"`` compete to be the syncer, which pauses training and merges for all.

    The node creates it when it joins, and calls :meth:`check_elected` regularly on the engine thread. Elections are
    numbered by *terms*. The node that creates a term's object in the mailbox wins that term.
    """

    def __init__(self, host: Host, run: Run, run_view: RunView) -> None:
        self._host = host
        self._run = run
        self._run_view = run_view
        self._won_term: int | None = None
        self._claims: dict[int, Claim | None] = {}
        """The winner of each known term; None if its claim is invalid."""
        self._first_seen: dict[int, float] = {}

    async def check_elected(self) -> bool:
        """Try to become the syncer if the run needs one, or step down. Return whether this node is the syncer now."""
        if self._run.manifest.create_guarantee == "none" or self._run_view.leaving:
            self._won_term = None
        elif self._won_term is not None:
            if await self._can_step_down(self._won_term):
                self._won_term = None
        elif self._other_nodes_in(TRAINER_STATES) and not self._other_nodes_in(SYNCER_STATES):
            self._won_term = await self._try_to_win()
        return self._won_term is not None

    def _other_nodes_in(self, states: frozenset[NodeState]) -> set[str]:
        """Return the other nodes that are up and in one of these states."""
        now = self._host.clock.now()
        timeouts = self._host.timeouts
        return {
            node
            for node, presence in self._run_view.nodes.known.nodes.items()
            if node != self._host.node and presence.heartbeat.state in states and is_alive(presence, now, timeouts)
        }

    async def _can_step_down(self, term: int) -> bool:
        """Return whether this node, which won ``term``, can stop being the syncer.

        It can if no other node trains, or if another syncer is up that hasn't won an earlier term.
        """
        if not self._other_nodes_in(TRAINER_STATES):
            return True
        other_syncers = self._other_nodes_in(SYNCER_STATES)
        if not other_syncers:
            return False
        await self._read_terms()
        earlier_winners = {claim.node for number, claim in self._claims.items() if claim is not None and number < term}
        return bool(other_syncers - earlier_winners)

    async def _try_to_win(self) -> int | None:
        """Try to claim the next election term in the mailbox. Return its number if this node won, else None.

        Doesn't try while the winner of the newest term may still be about to become the syncer.
        """
        newest = await self._read_terms()
        if newest is not None and self._is_winner_starting(newest):
            return None
        term = 0 if newest is None else newest + 1
        claim = Claim(self._run.id, self._host.node, self._host.incarnation, self._host.new_nonce())
        outcome = await create_once(self._host.mailbox, self._host.clock, syncer_key(term), claim.encode())
        if isinstance(outcome, Created):
            self._remember_claim(term, claim)
            return term
        self._remember_claim(term, _parse_valid_claim(outcome.body, self._run.id))
        return None

    def _is_winner_starting(self, term: int) -> bool:
        """Return whether another node has won ``term`` so recently that it may still be becoming the syncer."""
        claim = self._claims[term]
        since = self._first_seen[term]
        if claim is None or claim.node == self._host.node:
            return False
        is_recent = self._host.clock.now() - since < self._host.timeouts.lease
        return is_recent and self._run_view.nodes.may_be_alive(claim.node, since)

    async def _read_terms(self) -> int | None:
        """Read and remember the winners of the newest election terms.

        Returns:
            The number of the newest term; None if there is none, or if its claim wasn't found.
        """
        listed = [parse_syncer_key(entry.key) async for entry in self._host.mailbox.list(SYNCERS)]
        terms = sorted({term for term in listed if term is not None} | self._claims.keys())
        for term in terms[-MAX_TERMS_READ:]:
            if term not in self._claims:
                body = await bounded_get(self._host.mailbox, syncer_key(term), MAX_RECORD_BYTES)
                if body is not None:
                    self._remember_claim(term, _parse_valid_claim(body, self._run.id))
        return terms[-1] if terms and terms[-1] in self._claims else None

    def _remember_claim(self, term: int, claim: Claim | None) -> None:
        """Record the winning claim of ``term`` (None if it is invalid), and that this node first saw it now."""
        self._claims[term] = claim
        self._first_seen[term] = self._host.clock.now()


def _parse_valid_claim(body: bytes | bytearray | memoryview, run: str) -> Claim | None:
    """Parse a stored claim. Return None if it is malformed or belongs to another run."""
    claim = parse_claim(bytes(body), run)
    return claim if isinstance(claim, Claim) else None
