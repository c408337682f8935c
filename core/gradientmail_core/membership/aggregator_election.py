"""Decides which node aggregates the next round of a fragment.

Each commit names the next aggregator of its fragment. It is the node that committed, unless that node is leaving or has
more than its share of the fragments. So the work spreads over all nodes, and moves only when it has to.

The functions here depend only on their arguments. Nodes that see the same nodes make the same choice.
"""

import hashlib
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from functools import lru_cache

from gradientmail_core.utils.arithmetic import ceil_div


def rendezvous_order(run: str, fragment: int, nodes: Sequence[str]) -> tuple[str, ...]:
    """Return ``nodes`` in their order of preference for a fragment (rendezvous hashing).

    If a node joins or leaves, the order of the others stays the same.
    """
    return _rendezvous_order(run, fragment, tuple(nodes))


@lru_cache(maxsize=256)
def _rendezvous_order(run: str, fragment: int, nodes: tuple[str, ...]) -> tuple[str, ...]:
    """Sort ``nodes`` by a hash of run, fragment and node name, highest first. Takes a tuple to be cacheable."""

    def hash_with_fragment(node: str) -> bytes:
        return hashlib.sha256(f"{run}/{fragment}/{node}".encode()).digest()

    return tuple(sorted(nodes, key=hash_with_fragment, reverse=True))


def choose_next_aggregator(
    me: str,
    *,
    run: str,
    fragment: int,
    aggregators: Mapping[int, str],
    live: Sequence[str],
    leaving: bool,
    absent: Collection[str] = (),
) -> str:
    """Return the node that should merge the next round of a fragment, whose current round ``me`` commits.

    ``me`` keeps the fragment, unless it is leaving, may not aggregate, or has more than its fair share of the
    fragments.

    Args:
        me: This node's name.
        run: The run's id.
        aggregators: The current aggregator of each fragment.
        live: The nodes that may aggregate. ``me`` is not among them while a syncer is up.
        leaving: Whether ``me`` is leaving the run.
        absent: The nodes that have missed this round. They may have crashed, which their leases show only much later,
            so they are a last resort.
    """
    others = [node for node in live if node != me]
    if not others:
        return me
    present = [node for node in others if node not in absent]
    if leaving or me not in live:
        return rendezvous_order(run, fragment, present or others)[0]

    fair_share = ceil_div(len(aggregators), len(others) + 1)
    assigned = Counter(aggregators.values())
    underloaded = [node for node in present if assigned[node] < fair_share]
    # Neighboring fragments are due together. On one node, their transfers would queue up while other links are idle.
    in_turn = sorted((me, *others))[fragment % (len(others) + 1)]
    if assigned[me] <= fair_share or not underloaded or in_turn == me:
        return me
    return in_turn if in_turn in underloaded else rendezvous_order(run, fragment, underloaded)[0]


def choose_single_aggregator(
    me: str, *, run: str, aggregators: Mapping[int, str], live: Sequence[str], leaving: bool
) -> str:
    """Return the one node that should merge all fragments next, on a store that can't decide races.

    Args:
        me: The name of this node, which commits now.
        run: The run's id.
        aggregators: The current aggregator of each fragment.
        live: The nodes that may aggregate.
        leaving: Whether ``me`` is leaving the run.
    """
    if leaving or me not in live:
        return rendezvous_order(run, 0, [node for node in live if node != me] or [me])[0]
    # If two nodes have taken over fragments of the same dead aggregator, both name the same one of them here.
    return rendezvous_order(run, 0, sorted({me, *aggregators.values()}.intersection(live)))[0]
