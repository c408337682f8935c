"""How many nodes' deltas a round needs before it may be merged (``quorum_size``)."""

from collections.abc import Sequence

ALL_LEARNERS = 2**31 - 1
"""A ``quorum_size`` that always means all nodes."""

DEFAULT_QUORUM_SIZE = 1
"""No node holds up the others. Slower nodes still take part if they arrive within the grace period."""


def count_needed(quorum_size: int, nodes: int) -> int:
    """Return how many snapshots make a quorum: ``quorum_size``, or fewer if only so many ``nodes`` can publish."""
    return min(quorum_size, max(nodes, 1))


def has_quorum(are_early: Sequence[bool], needed: int, *, is_due: bool) -> bool:
    """Return whether some snapshots make a quorum. If all of them ``are_early``, not before the round ``is_due``."""
    # Nodes publish early so as not to miss a round. If early snapshots could complete a round among themselves, each
    # round would bring the next one forward, and rounds would run ahead of the training.
    return len(are_early) >= needed and (is_due or not all(are_early))
