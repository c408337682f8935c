"""Saves a node's counters in a checkpoint, and continues from them.

A trainer's checkpoint holds the parameters, the optimizer and the position in the data. What it lacks is how far each
fragment was trained since its last commit. The counters here name that commit by the digest of its record, and its
parameters are downloaded again. If the fragment was merged since, it continues from its newest commit instead.

A snapshot that was outstanding is not part of the checkpoint. If it was merged, the fragment has a newer commit;
otherwise the next snapshot replaces it.
"""

import base64
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from types import MappingProxyType
from typing import Annotated, Any

import numpy as np
from msgspec import Meta

from gradientmail_core.algorithms.alignment import AdaptiveState
from gradientmail_core.errors import ConfigurationError
from gradientmail_core.membership.run import Host, Run
from gradientmail_core.membership.token_accounting import (
    RESTARTED,
    add_to_totals,
    classify_tokens,
    parse_totals,
    totals_to_json,
)
from gradientmail_core.node.learner.aligner import AlignmentState
from gradientmail_core.node.learner.counters import FragmentCounters, LearnerState, count_pending_tokens
from gradientmail_core.node.ledger.latest_commit import LatestCommit
from gradientmail_core.node.rounds.snapshots import SavedResidual
from gradientmail_core.protocol.commit_log import CommittedRound, read_round
from gradientmail_core.protocol.committed_payloads import load_participants
from gradientmail_core.protocol.keys import MAX_FRAGMENTS
from gradientmail_core.protocol.strict_json import (
    Count,
    Hex,
    InvalidField,
    Name,
    Rejected,
    Sha256,
    convert,
    matching,
    parse_or_reject,
)
from gradientmail_core.tensors.error_feedback import Residual
from gradientmail_core.tensors.kernels import is_finite
from gradientmail_core.tensors.model_formats import copy_as_fp32

NO_TOKENS: Mapping[int, int] = MappingProxyType({})
FORMAT_VERSION = 1  # of a checkpoint, which is no part of the run and has its own number
RESIDUAL_DTYPES: Mapping[str, np.dtype[Any]] = {"F32": np.dtype("<f4"), "BF16": np.dtype("<u2")}


@dataclass(frozen=True, slots=True)
class NodeCheckpoint:
    """A node's own state, as parsed from a checkpoint.

    Attributes:
        run: The id of the run in which the checkpoint was saved.
        state: The node's step and token counters.
        alignment_states: For each fragment, the state of the rule that combines commits with local training.
        residuals: For each fragment, what compression has left out of its deltas (error feedback), if that was saved.
    """

    run: str
    state: LearnerState
    alignment_states: tuple[AlignmentState, ...]
    residuals: tuple[SavedResidual | None, ...]


@dataclass(frozen=True, slots=True, eq=False)
class ResumedState:
    """The state from a checkpoint with which a joining node starts. The defaults mean that there is no checkpoint.

    Attributes:
        state: The node's counters, adapted to the run's newest commits.
        kept_fragments: The fragments that keep the checkpoint's parameters, because they have no newer commit.
        alignment_states: As in :class:`NodeCheckpoint`.
        residuals: As in :class:`NodeCheckpoint`.
    """

    state: LearnerState | None = None
    kept_fragments: frozenset[int] = frozenset()
    alignment_states: tuple[AlignmentState, ...] = ()
    residuals: tuple[SavedResidual | None, ...] = ()


def resume_from(
    checkpoint: NodeCheckpoint, commits: Sequence[LatestCommit], merged_tokens: Mapping[int, int]
) -> ResumedState:
    """Return the state with which a node continues from a checkpoint, given the run's newest commits.

    Args:
        merged_tokens: By fragment, this node's tokens that were merged after the checkpoint. See
            :func:`read_merged_tokens`.
    """
    state = resume_learner_state(checkpoint.state, commits, merged_tokens)
    kept_fragments = find_kept_fragments(checkpoint.state, commits)
    return ResumedState(state, kept_fragments, checkpoint.alignment_states, checkpoint.residuals)


def resume_learner_state(
    state: LearnerState, commits: Sequence[LatestCommit], merged_tokens: Mapping[int, int] = NO_TOKENS
) -> LearnerState:
    """Return the checkpoint's counters, adapted to the run's newest ``commits``.

    A fragment without a newer commit keeps its counters. The others restart from their newest commit. Their pending
    tokens count as merged as far as ``merged_tokens`` says so, and otherwise as dropped.
    """
    counters = list(state.counters)
    totals = list(state.token_totals)
    for fragment, latest in enumerate(commits):
        pending = count_pending_tokens(state, fragment)
        if counters[fragment].record_digest == latest.digest:
            inherited_tokens = pending.in_flight + pending.carried
            counters[fragment] = replace(counters[fragment], outstanding=None, inherited_tokens=inherited_tokens)
            continue

        counted = merged_tokens.get(fragment)
        merged, dropped = classify_tokens(pending, merged=counted is not None, counted=counted, kept=0, cause=RESTARTED)
        totals[fragment] = add_to_totals(totals[fragment], merged, dropped)
        counters[fragment] = FragmentCounters(
            latest.version, latest.digest, latest.due_step, state.local_step, state.tokens
        )
    newest_offset = max(latest.newest_step for latest in commits) - state.local_step
    return replace(
        state,
        counters=tuple(counters),
        step_offset=max(state.step_offset, newest_offset),
        joined_at_step=max(state.joined_at_step, newest_offset),
        token_totals=tuple(totals),
    )


def find_kept_fragments(state: LearnerState, commits: Sequence[LatestCommit]) -> frozenset[int]:
    """Return the fragments without a commit since the checkpoint, which keep their training."""
    return frozenset(
        latest.fragment
        for counters, latest in zip(state.counters, commits, strict=True)
        if counters.record_digest == latest.digest
    )


async def read_merged_tokens(
    host: Host, run: Run, state: LearnerState, commits: Sequence[LatestCommit]
) -> dict[int, int]:
    """Read, for each fragment, how many of this node's tokens the first round after a checkpoint has merged.

    A fragment is left out if it has no newer commit, or if the round's record is missing or doesn't name this node.
    """
    tokens: dict[int, int] = {}
    for counters, latest in zip(state.counters, commits, strict=True):
        if counters.record_digest == latest.digest:
            continue
        next_round = (counters.version + 1) * run.fragment_count + latest.fragment
        commit = await read_round(host.mailbox, run.id, next_round)
        if not isinstance(commit, CommittedRound):
            continue
        record = await load_participants(host.mailbox, commit.record)
        if isinstance(record, Rejected):
            continue
        for participant in record.participants:
            if participant.node == host.node:
                tokens[latest.fragment] = participant.tokens
    return tokens


# -- JSON --------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class _StoredCounters:
    version: Count
    record_digest: Sha256
    due_step: Count
    aligned_step: Count
    aligned_tokens: Count


@dataclass(frozen=True, slots=True)
class _StoredAlignment:
    carrying: bool
    streak: Count
    rebases: Count


@dataclass(frozen=True, slots=True)
class _StoredResidual:
    record: Sha256
    codec: Name
    dtype: Annotated[str, matching("|".join(RESIDUAL_DTYPES))]
    values: str


@dataclass(frozen=True, slots=True)
class _StoredCheckpoint:
    """A :class:`NodeCheckpoint` as plain JSON. Each list has one entry for each fragment."""

    version: Annotated[int, Meta(ge=0, le=FORMAT_VERSION)]
    run: Hex
    local_step: Count
    tokens: Count
    step_offset: Count
    joined_at_step: Count
    poisoned_snapshots: Count
    counters: Annotated[list[_StoredCounters], Meta(max_length=MAX_FRAGMENTS)]
    token_totals: list[object]
    alignments: list[_StoredAlignment]
    residuals: list[object]

    def check(self) -> None:
        if not len(self.token_totals) == len(self.alignments) == len(self.residuals) == len(self.counters):
            raise InvalidField("its lists have different lengths")
        if any(one.aligned_step > self.local_step or one.aligned_tokens > self.tokens for one in self.counters):
            raise InvalidField("a fragment counts more training than the node")


def checkpoint_to_json(
    run: str,
    state: LearnerState,
    alignment_states: Sequence[AlignmentState],
    residuals: Sequence[SavedResidual | None],
) -> dict[str, object]:
    """Return the checkpoint as plain JSON. It is small, except for the residuals of error feedback."""
    stored = _StoredCheckpoint(
        version=FORMAT_VERSION,
        run=run,
        local_step=state.local_step,
        tokens=state.tokens,
        step_offset=state.step_offset,
        joined_at_step=state.joined_at_step,
        poisoned_snapshots=state.poisoned_snapshots,
        counters=[
            _StoredCounters(one.version, one.record_digest, one.due_step, one.aligned_step, one.aligned_tokens)
            for one in state.counters
        ],
        token_totals=totals_to_json(state.token_totals),
        alignments=[_StoredAlignment(one.mode.carrying, one.mode.streak, one.rebases) for one in alignment_states],
        residuals=[residual_to_json(residual) for residual in residuals],
    )
    return asdict(stored)


def parse_checkpoint(state: Mapping[str, object]) -> NodeCheckpoint:
    """Parse what :func:`checkpoint_to_json` returned; raise :class:`ConfigurationError` for anything else."""

    def parse() -> NodeCheckpoint:
        stored = convert(dict(state), _StoredCheckpoint)
        learner = LearnerState(
            counters=tuple(FragmentCounters(**asdict(one)) for one in stored.counters),
            local_step=stored.local_step,
            tokens=stored.tokens,
            step_offset=stored.step_offset,
            joined_at_step=stored.joined_at_step,
            poisoned_snapshots=stored.poisoned_snapshots,
            token_totals=tuple(map(parse_totals, stored.token_totals)),
        )
        alignments = (AlignmentState(AdaptiveState(one.carrying, one.streak), one.rebases) for one in stored.alignments)
        return NodeCheckpoint(stored.run, learner, tuple(alignments), tuple(map(parse_residual, stored.residuals)))

    checkpoint = parse_or_reject(parse)
    if isinstance(checkpoint, Rejected):
        raise ConfigurationError(
            f"This is not the state of a session: {checkpoint.reason}.", "Pass what state_dict() returned, unchanged."
        )
    return checkpoint


def residual_to_json(saved: SavedResidual | None) -> dict[str, object] | None:
    """Return an error-feedback residual as plain JSON, with its values in base64; None if there are no values."""
    if saved is None or saved.residual.values is None:
        return None
    values = saved.residual.values
    dtype = "BF16" if values.dtype == np.uint16 else "F32"
    text = base64.b64encode(values.astype(RESIDUAL_DTYPES[dtype]).tobytes()).decode()
    return asdict(_StoredResidual(saved.record_digest, saved.codec, dtype, text))


def parse_residual(raw: object) -> SavedResidual | None:
    """Parse what :func:`residual_to_json` returned; raise :class:`InvalidField` for anything else."""
    if raw is None:
        return None
    stored = convert(raw, _StoredResidual)
    dtype = RESIDUAL_DTYPES[stored.dtype]
    try:
        body = base64.b64decode(stored.values, validate=True)
    except ValueError:
        raise InvalidField("a residual is not in base64") from None
    if len(body) % dtype.itemsize:
        raise InvalidField("a residual ends within a value")
    values = np.frombuffer(body, dtype).astype(dtype.newbyteorder("="))
    if not is_finite(values if values.dtype == np.float32 else copy_as_fp32(values)):
        raise InvalidField("a residual is not finite")
    return SavedResidual(stored.record, stored.codec, Residual(values))
