"""Token accounting: what happened to the tokens (or samples) that a node trained on.

For each fragment, every token is in exactly one of four states:

    processed  =  merged  +  in flight  +  carried  +  dropped

*In flight* tokens belong to a snapshot that waits to be merged. *Carried* tokens are in the node's parameters and in no
snapshot yet. Both follow from the learner's counters. Totals of merged and dropped tokens are updated with each commit
that is written into the model. Each update is a :class:`TokensAccounted` event. Fragments are merged at different
times, so each has its own totals, and the numbers of a node are the means over its fragments.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace

from gradientmail_core.events import TokensAccounted
from gradientmail_core.protocol.records import RoundRecord
from gradientmail_core.protocol.strict_json import Count, convert

MAX_REMEMBERED = 10_000
"""The most names or keys of one kind that a node keeps, so that new nodes or garbage can't fill its memory."""

# Causes for which tokens are dropped. The reasons for refused snapshots are causes too.
LATE = "late"
"""The round was committed before the snapshot arrived."""
OVERLAP = "overlap"
"""Trained between a snapshot and its commit, and overwritten by the commit."""
UNPUBLISHED = "unpublished"
"""Trained since the last commit, and overwritten by the next one before a snapshot was published."""
CLAMPED = "clamped"
"""The snapshot reported more tokens for each step than the run allows."""
ROLLED_BACK = "rolled back"
"""The node returned to older parameters, because it had trained to unusable values."""
RESTARTED = "restarted"
"""Trained before a checkpoint that was loaded after the run had moved on."""
NODE_LEFT = "left"
"""Trained after the last snapshot of a node that left."""
UNKNOWN_PARTICIPANTS = "unknown"
"""In a round whose list of participants can't be read."""
TOO_FAR_BEHIND = "too far behind"
"""Trained in a gossip round that the other nodes had finished long before."""


@dataclass(frozen=True, slots=True)
class PendingTokens:
    """The counts of a node's training tokens that are neither merged nor dropped yet, for one fragment.

    Attributes:
        in_flight: Tokens in a snapshot (an uploaded update) that waits to be merged.
        carried: Tokens that are in the node's parameters, and in no snapshot yet.
    """

    in_flight: int = 0
    carried: int = 0


@dataclass(frozen=True, slots=True)
class TokenTotals:
    """How many of a node's training tokens were merged and dropped so far, for one fragment.

    ``dropped`` has a pair of cause and count for each cause, in alphabetical order.
    """

    merged: int = 0
    dropped: tuple[tuple[str, int], ...] = ()

    @property
    def dropped_tokens(self) -> int:
        """Dropped tokens for all causes together."""
        return sum(tokens for _, tokens in self.dropped)


ZERO_TOTALS = TokenTotals()


def make_zero_totals(fragments: int) -> tuple[TokenTotals, ...]:
    """Return token totals of zero for each fragment, as a node has them before it trains."""
    return (ZERO_TOTALS,) * fragments


def classify_tokens(
    pending: PendingTokens, *, merged: bool, counted: int | None, kept: int, cause: str | None
) -> tuple[int, tuple[tuple[str, int], ...]]:
    """Decide how many of a fragment's pending tokens were merged or dropped, when a commit is loaded.

    Args:
        merged: Whether the commit contains this node's snapshot in flight.
        counted: The tokens that the commit counts for this node; None for all that the snapshot reported.
        kept: The number of newest tokens that stay in the node's parameters. They are neither merged nor dropped.
        cause: Why the other tokens were dropped, if that is known.

    Returns:
        The number of merged tokens, and a pair of cause and count for each group of dropped ones.
    """
    kept_since_snapshot = min(kept, pending.carried)
    in_flight = pending.in_flight - (kept - kept_since_snapshot)
    since_snapshot = pending.carried - kept_since_snapshot
    merged_tokens = min(in_flight if counted is None else counted, in_flight + since_snapshot) if merged else 0
    merged_since_snapshot = max(merged_tokens - in_flight, 0)

    snapshot_cause = cause or (CLAMPED if merged else LATE)
    later_cause = OVERLAP if pending.in_flight else cause or UNPUBLISHED
    dropped = (
        (snapshot_cause, in_flight - (merged_tokens - merged_since_snapshot)),
        (later_cause, since_snapshot - merged_since_snapshot),
    )
    return merged_tokens, tuple((name, tokens) for name, tokens in dropped if tokens > 0)


def add_to_totals(totals: TokenTotals, merged: int, dropped: Iterable[tuple[str, int]]) -> TokenTotals:
    """Return new totals, with ``merged`` tokens and the ``dropped`` pairs of cause and count added."""
    by_cause = dict(totals.dropped)
    for cause, tokens in dropped:
        by_cause[cause] = by_cause.get(cause, 0) + tokens
    return replace(totals, merged=totals.merged + merged, dropped=tuple(sorted(by_cause.items())))


@dataclass(frozen=True, slots=True)
class _StoredTotals:
    merged: Count
    dropped: Mapping[str, Count]


def totals_to_json(totals: Sequence[TokenTotals]) -> list[object]:
    """Return the merged and dropped tokens of each fragment as plain JSON, for a checkpoint."""
    return [{"merged": fragment_totals.merged, "dropped": dict(fragment_totals.dropped)} for fragment_totals in totals]


def parse_totals(raw: object) -> TokenTotals:
    """Parse one fragment's token totals from the JSON of :func:`totals_to_json`, or raise ``InvalidField``."""
    stored = convert(raw, _StoredTotals)
    return TokenTotals(stored.merged, tuple(sorted(stored.dropped.items())))


@dataclass(frozen=True, slots=True)
class NodeTotals:
    """Merged tokens of each node, and refused snapshots by node and reason, in the rounds that this node has seen."""

    merged: Mapping[str, int] = field(default_factory=dict)
    refused: Mapping[tuple[str, str], int] = field(default_factory=dict)


def count_round(totals: NodeTotals, record: RoundRecord) -> NodeTotals:
    """Return new totals, with the merged tokens and refused snapshots of one round's record added.

    At most :data:`MAX_REMEMBERED` names are kept.
    """
    merged = dict(totals.merged)
    refused = dict(totals.refused)
    for participant in record.participants:
        if participant.node in merged or len(merged) < MAX_REMEMBERED:
            merged[participant.node] = merged.get(participant.node, 0) + participant.tokens
    for refusal in record.refusals:
        key = refusal.node, refusal.reason
        if key in refused or len(refused) < MAX_REMEMBERED:
            refused[key] = refused.get(key, 0) + 1
    return NodeTotals(merged, refused)


@dataclass(frozen=True, slots=True)
class FragmentTokens:
    """The fate of the tokens that this node has trained on, for one fragment of the model.

    Attributes:
        processed: All tokens trained on. The other fields add up to this number.
        merged: Tokens that are part of the run's parameters.
        in_flight: Tokens in a snapshot that waits to be merged.
        carried: Tokens in this node's parameters and in no snapshot yet.
        dropped: The number of lost tokens for each cause.
    """

    processed: int
    merged: int
    in_flight: int
    carried: int
    dropped: Mapping[str, int]

    @property
    def dropped_tokens(self) -> int:
        """Dropped tokens for all causes together."""
        return sum(self.dropped.values())

    @property
    def is_balanced(self) -> bool:
        """True if each processed token is counted exactly once."""
        return self.processed == self.merged + self.in_flight + self.carried + self.dropped_tokens


@dataclass(frozen=True, slots=True)
class TokenAccounting:
    """Counts how many of a node's tokens (or samples) were merged, are pending, or were dropped.

    :attr:`Session.token_accounting` returns it. The properties are means over all fragments.

    Attributes:
        node: The node's name.
        fragments: The exact numbers for each fragment.
        decisions: The effect of the newest commits on this node's tokens, oldest first.
        merged_by_node: The merged tokens of each node in the rounds that this node has seen, summed over fragments.
        refused: The number of refused snapshots by node and reason.
    """

    node: str
    fragments: tuple[FragmentTokens, ...]
    decisions: tuple[TokensAccounted, ...] = ()
    merged_by_node: Mapping[str, int] = field(default_factory=dict)
    refused: Mapping[tuple[str, str], int] = field(default_factory=dict)

    @property
    def processed(self) -> int:
        """Tokens that this node trained on."""
        return max((tokens.processed for tokens in self.fragments), default=0)

    @property
    def merged(self) -> float:
        """Tokens that are part of the run's parameters."""
        return self._mean(tokens.merged for tokens in self.fragments)

    @property
    def in_flight(self) -> float:
        """Tokens in snapshots that wait to be merged."""
        return self._mean(tokens.in_flight for tokens in self.fragments)

    @property
    def carried(self) -> float:
        """Tokens in this node's parameters and in no snapshot yet."""
        return self._mean(tokens.carried for tokens in self.fragments)

    @property
    def dropped(self) -> dict[str, float]:
        """Lost tokens by cause."""
        causes = sorted({cause for tokens in self.fragments for cause in tokens.dropped})
        return {cause: self._mean(tokens.dropped.get(cause, 0) for tokens in self.fragments) for cause in causes}

    @property
    def is_balanced(self) -> bool:
        """True if each processed token of each fragment is counted exactly once."""
        return all(tokens.is_balanced for tokens in self.fragments)

    def _mean(self, numbers: Iterable[int]) -> float:
        """Return the mean of one number for each fragment; 0 without fragments."""
        return sum(numbers) / max(len(self.fragments), 1)

    def __str__(self) -> str:
        dropped = ", ".join(f"{tokens:,.0f} {cause}" for cause, tokens in self.dropped.items()) or "none"
        return (
            f"{self.node}: {self.processed:,} tokens processed, {self.merged:,.0f} merged, "
            f"{self.in_flight:,.0f} in flight, {self.carried:,.0f} carried; dropped: {dropped}"
        )
