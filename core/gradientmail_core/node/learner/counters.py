"""Counts a node's steps and tokens, decides when each fragment is due, and tracks which tokens were merged.

The counters are a frozen value that the functions here update.
"""

import sys
from collections.abc import Sequence
from dataclasses import dataclass, replace

from gradientmail_core.algorithms.alignment import KeptWork
from gradientmail_core.events import TokensAccounted
from gradientmail_core.membership.token_accounting import (
    RESTARTED,
    FragmentTokens,
    PendingTokens,
    TokenTotals,
    add_to_totals,
    classify_tokens,
    make_zero_totals,
)
from gradientmail_core.node.learner.messages import LoadedCommit
from gradientmail_core.node.ledger.latest_commit import LatestCommit
from gradientmail_core.protocol.records import RoundRecord
from gradientmail_core.tensors.error_feedback import RESET_REASONS


@dataclass(frozen=True, slots=True)
class OutstandingSnapshot:
    """A snapshot of this node that still waits for its commit.

    Attributes:
        local_step: The node's own steps when the snapshot was taken.
        tokens: The node's total tokens at that moment.
        is_overdue: Whether the round takes far too long. Then the snapshot doesn't count for ``in_flight``.
        claimed_tokens: The tokens in the snapshot, which were trained since the commit before.
    """

    local_step: int
    tokens: int = 0
    is_overdue: bool = False
    claimed_tokens: int = 0


@dataclass(frozen=True, slots=True)
class FragmentCounters:
    """The learner's counters for one fragment: the last commit in the model, and where the next delta begins.

    Attributes:
        version: The version of that commit.
        record_digest: The digest of its record.
        due_step: The run's step at which the next snapshot is due.
        aligned_step: The node's own step from which on training counts for the next snapshot.
        aligned_tokens: The node's total tokens at that step.
        outstanding: The snapshot that waits for its commit, if there is one.
        inherited_tokens: Tokens that an earlier process has trained since the commit, and that came with a checkpoint.
    """

    version: int
    record_digest: str
    due_step: int
    aligned_step: int = 0
    aligned_tokens: int = 0
    outstanding: OutstandingSnapshot | None = None
    inherited_tokens: int = 0


@dataclass(frozen=True, slots=True)
class LearnerState:
    """The counters of a node: its own steps and tokens, and those of each fragment.

    Attributes:
        counters: One entry for each fragment.
        local_step: The optimizer steps that this node has made.
        tokens: The tokens or samples of these steps.
        step_offset: How far the run's step is ahead of ``local_step``.
        joined_at_step: The run's step when this node joined.
        poisoned_snapshots: How many snapshots in a row were refused because of their values.
        token_totals: For each fragment, how many tokens were merged and dropped.
    """

    counters: tuple[FragmentCounters, ...]
    local_step: int = 0
    tokens: int = 0
    step_offset: int = 0
    joined_at_step: int = 0
    poisoned_snapshots: int = 0
    token_totals: tuple[TokenTotals, ...] = ()

    @property
    def global_step(self) -> int:
        """The run's step as this node counts it. It jumps forward to that of a commit, and never goes back."""
        return self.local_step + self.step_offset

    @property
    def reached_step(self) -> int:
        """The step that this node reports to the others: the run's step when it joined, plus its own steps.

        It leaves out the jumps of :attr:`global_step`. Otherwise nodes of varying speeds would push each other's counts
        ahead of all real steps.
        """
        return self.local_step + self.joined_at_step


def make_initial_state(commits: Sequence[LatestCommit]) -> LearnerState:
    """Return the state of a node that has just loaded ``commits``."""
    counters = tuple(FragmentCounters(latest.version, latest.digest, latest.due_step) for latest in commits)
    step_offset = max(latest.newest_step for latest in commits)
    return LearnerState(
        counters, step_offset=step_offset, joined_at_step=step_offset, token_totals=make_zero_totals(len(counters))
    )


def count_step(state: LearnerState, tokens: int) -> LearnerState:
    """Return the state after one more optimizer step, which trained on ``tokens`` tokens or samples."""
    return replace(state, local_step=state.local_step + 1, tokens=state.tokens + tokens)


def find_due_fragments(state: LearnerState, in_flight: int, early: frozenset[int] = frozenset()) -> tuple[int, ...]:
    """Return the fragments to publish now, longest due first.

    A fragment qualifies if it is due, has trained steps, and has no snapshot that still waits for its commit.

    Args:
        in_flight: The most snapshots that may wait for their commits at once. Overdue ones don't count.
        early: Fragments that count as due before their due step.
    """
    outstanding = [counters.outstanding for counters in state.counters if counters.outstanding is not None]
    free_slots = in_flight - sum(not snapshot.is_overdue for snapshot in outstanding)
    due = sorted(
        (counters.due_step, fragment)
        for fragment, counters in enumerate(state.counters)
        if counters.outstanding is None
        and state.local_step > counters.aligned_step
        and (state.global_step >= counters.due_step or fragment in early)
    )
    return tuple(fragment for _, fragment in due[: max(free_slots, 0)])


def find_next_due_step(state: LearnerState) -> int:
    """Return the earliest local step at which a fragment can be due, unless a message arrives before.

    The result is ``sys.maxsize`` if all fragments wait for their commits.
    """
    due_steps = [
        max(counters.due_step - state.step_offset, counters.aligned_step + 1)
        for counters in state.counters
        if counters.outstanding is None
    ]
    return min(due_steps, default=sys.maxsize)


def is_blocked(state: LearnerState, overlap_steps: int | None) -> bool:
    """Return whether training has run ``overlap_steps`` past a snapshot that still waits for its commit.

    With None, there is no limit.
    """
    return overlap_steps is not None and any(
        counters.outstanding is not None and state.local_step - counters.outstanding.local_step >= overlap_steps
        for counters in state.counters
    )


def replace_counters(state: LearnerState, fragment: int, counters: FragmentCounters) -> LearnerState:
    """Return the state with the counters of one fragment replaced."""
    return replace(state, counters=(*state.counters[:fragment], counters, *state.counters[fragment + 1 :]))


def mark_published(state: LearnerState, fragment: int) -> LearnerState:
    """Return the state after a snapshot of the fragment was taken, which now waits for its commit."""
    counters = state.counters[fragment]
    claimed_tokens = state.tokens - counters.aligned_tokens
    outstanding = OutstandingSnapshot(state.local_step, state.tokens, claimed_tokens=claimed_tokens)
    return replace_counters(state, fragment, replace(counters, outstanding=outstanding))


def mark_overdue(state: LearnerState, fragment: int) -> LearnerState:
    """Return the state with the fragment's outstanding snapshot marked as overdue, if it has one."""
    counters = state.counters[fragment]
    if counters.outstanding is None:
        return state
    outstanding = replace(counters.outstanding, is_overdue=True)
    return replace_counters(state, fragment, replace(counters, outstanding=outstanding))


def is_refused_for_values(refusal: str | None) -> bool:
    """Return whether a refusal's reason is that the snapshot's values were too large or not finite.

    Then something is wrong with the node's training.
    """
    return refusal in RESET_REASONS


def count_poisoned(state: LearnerState, merged: bool, refusal: str | None) -> LearnerState:
    """Update the count of snapshots in a row that were refused for their values. A merged snapshot resets it."""
    if is_refused_for_values(refusal):
        return replace(state, poisoned_snapshots=state.poisoned_snapshots + 1)
    return replace(state, poisoned_snapshots=0) if merged else state


def find_local_due_step(global_step: int, latest: LatestCommit, steps_since_commit: int) -> int:
    """Return the step at which a fragment is due after a commit, in this node's count of the run's steps.

    All nodes get a commit at about the same time. So a node whose count differs from the others' counts its steps from
    the commit. Otherwise it would publish earlier than they do, and its training would wait longer for every merge.

    Args:
        global_step: This node's count of the run's steps now.
        steps_since_commit: The steps that this node has trained since the commit was made.
    """
    due_step = global_step - steps_since_commit + latest.steps_until_due
    if latest.has_job_rhythm:  # a single step counts here
        return due_step if latest.steps_until_due > 1 else global_step
    tolerance = max(latest.steps_until_due // 8, 1)  # so small a difference is the error of the estimate
    return latest.due_step if abs(due_step - latest.due_step) <= tolerance else due_step


def mark_aligned(
    state: LearnerState, latest: LatestCommit, kept: KeptWork = KeptWork.NOTHING, steps_since_commit: int = 0
) -> LearnerState:
    """Return the state after a commit was written into the model.

    The fragment's counters restart and get their next due step, and the run's step jumps to the commit's if that is
    higher.

    Args:
        kept: Which of the node's own training is still in the model, and so counts for the next snapshot.
        steps_since_commit: The steps that this node has trained since the commit was made.
    """
    counters = state.counters[latest.fragment]
    snapshot = counters.outstanding or OutstandingSnapshot(state.local_step, state.tokens)
    kept_steps = kept.count_kept(state.local_step - counters.aligned_step, state.local_step - snapshot.local_step)
    kept_tokens = kept.count_kept(state.tokens - counters.aligned_tokens, state.tokens - snapshot.tokens)
    step_offset = max(state.step_offset, latest.newest_step - state.local_step)
    due_step = find_local_due_step(state.local_step + step_offset, latest, steps_since_commit)
    aligned = FragmentCounters(
        latest.version, latest.digest, due_step, state.local_step - kept_steps, state.tokens - kept_tokens
    )
    return replace(replace_counters(state, latest.fragment, aligned), step_offset=step_offset)


def set_due_step(state: LearnerState, fragment: int, local_step: int) -> LearnerState:
    """Return the state with a fragment's next snapshot due when this node has made ``local_step`` steps."""
    return replace_counters(state, fragment, replace(state.counters[fragment], due_step=local_step + state.step_offset))


def count_pending_tokens(state: LearnerState, fragment: int) -> PendingTokens:
    """Return the fragment's tokens that no round has merged or dropped yet."""
    counters = state.counters[fragment]
    snapshot = counters.outstanding
    if snapshot is None:
        return PendingTokens(0, state.tokens - counters.aligned_tokens)
    return PendingTokens(snapshot.claimed_tokens, state.tokens - max(counters.aligned_tokens, snapshot.tokens))


def compute_fragment_tokens(state: LearnerState) -> tuple[FragmentTokens, ...]:
    """Return, for each fragment, how many of this node's tokens are merged, published, unpublished or dropped."""
    tokens = []
    for fragment, totals in enumerate(state.token_totals):
        pending = count_pending_tokens(state, fragment)
        tokens.append(
            FragmentTokens(state.tokens, totals.merged, pending.in_flight, pending.carried, dict(totals.dropped))
        )
    return tuple(tokens)


def counts_inherited_tokens(commit: LoadedCommit, counters: FragmentCounters) -> bool:
    """Return whether a commit has merged tokens of an earlier process that this one holds too, from a checkpoint."""
    return not commit.merged and bool(commit.tokens) and counters.inherited_tokens > 0


def account_for_commit(
    before: LearnerState, after: LearnerState, commit: LoadedCommit
) -> tuple[LearnerState, TokensAccounted]:
    """Work out how many of this node's pending tokens a commit has merged, kept for later, or dropped.

    Args:
        before: The state before the commit was written into the model.
        after: The state after that.

    Returns:
        ``after`` with updated token totals, and the event that reports them.
    """
    fragment = commit.latest.fragment
    record = commit.latest.record
    pending = count_pending_tokens(before, fragment)
    kept = count_pending_tokens(after, fragment).carried
    merged = commit.merged
    counted = commit.tokens
    cause = commit.refusal
    if counts_inherited_tokens(commit, before.counters[fragment]):
        merged = True
        cause = RESTARTED
        counted = min(commit.tokens or 0, before.counters[fragment].inherited_tokens)
    merged_tokens, dropped = classify_tokens(pending, merged=merged, counted=counted, kept=kept, cause=cause)
    totals = list(after.token_totals)
    totals[fragment] = add_to_totals(totals[fragment], merged_tokens, dropped)
    event = TokensAccounted(fragment, record.round if record is not None else 0, merged_tokens, kept, dropped)
    return replace(after, token_totals=tuple(totals)), event


def drop_unpublished(state: LearnerState, cause: str) -> LearnerState:
    """Count all training that is in no snapshot as dropped for this ``cause``, so that no later snapshot claims it."""
    totals = []
    for fragment, fragment_totals in enumerate(state.token_totals):
        dropped = count_pending_tokens(state, fragment).carried
        totals.append(add_to_totals(fragment_totals, 0, [(cause, dropped)] if dropped else []))
    counters = tuple(
        replace(counters, aligned_step=state.local_step, aligned_tokens=state.tokens) for counters in state.counters
    )
    return replace(state, counters=counters, token_totals=tuple(totals))


def count_merged_tokens(record: RoundRecord | None) -> int:
    """Return the tokens of all nodes that a round has merged."""
    return sum(participant.tokens for participant in record.participants) if record is not None else 0
