"""Checks that every snapshot is merged at most once, and that every trained step and token is accounted for."""

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import TypeAlias

import numpy as np

from gradientmail_core.node.learner.counters import compute_fragment_tokens
from gradientmail_core.protocol.records import Participant, RoundRecord
from tests.simulator.node import NodeProcess, SimulatedNode


@dataclass(frozen=True, slots=True)
class SnapshotWork:
    """The training that one snapshot (a node's contribution to a merge) contains.

    Attributes:
        last_step: The node's own step count when it took the snapshot.
        steps: The steps since the fragment was last aligned with a commit.
        tokens: The tokens of these steps.
    """

    last_step: int
    steps: int
    tokens: int


SnapshotWorkIndex: TypeAlias = Mapping[tuple[NodeProcess, int], SnapshotWork]
"""The work of all snapshots that were taken, by process and round."""


def find_counting_errors(records: Sequence[RoundRecord], work: SnapshotWorkIndex, fragments: int) -> Iterator[str]:
    """Yield a message for each snapshot or step that was merged twice, and each wrong count or weight in a commit.

    Args:
        records: The run's commits, by round.
        work: The steps and tokens that each snapshot really contained.
        fragments: The number of fragments of the model.
    """
    merged = [participant.snapshot for record in records for participant in record.participants]
    for snapshot, times in Counter(merged).items():
        if times > 1:
            yield f"snapshot {snapshot[:8]} was merged {times} times"

    tokens: Counter[int] = Counter()
    for record in records:
        total = sum(participant.weight for participant in record.participants)
        if record.participants and not np.isclose(total, 1.0):
            yield f"the weights of round {record.round} add up to {total}"
        fragment = record.round % fragments
        tokens[fragment] += sum(participant.tokens for participant in record.participants)
        if record.merged_tokens != tokens[fragment]:
            yield f"round {record.round} counts {record.merged_tokens} merged tokens instead of {tokens[fragment]}"
        for participant in record.participants:
            yield from _compare_counts(record, participant, work.get((process_of(participant), record.round)))
    yield from _find_double_counting(records, work, fragments)


def process_of(participant: Participant) -> NodeProcess:
    """Return the process (node name and incarnation) whose snapshot a commit has merged as this participant."""
    return NodeProcess(participant.node, participant.incarnation)


def _compare_counts(record: RoundRecord, participant: Participant, work: SnapshotWork | None) -> Iterator[str]:
    """Yield a message if a commit credits a participant with no steps, or with other counts than its snapshot had.

    Args:
        work: The snapshot's real steps and tokens; None if no such snapshot was taken, which is an error too.
    """
    snapshot = f"{participant.node}'s snapshot in round {record.round}"
    if participant.steps == 0:
        yield f"{snapshot} has no trained step"
    if work is None:
        yield f"{snapshot} was never taken"
    elif (work.steps, work.tokens) != (participant.steps, participant.tokens):
        yield f"{snapshot} counts {participant.steps} steps and {participant.tokens} tokens instead of {work}"


def _find_double_counting(records: Sequence[RoundRecord], work: SnapshotWorkIndex, fragments: int) -> Iterator[str]:
    """Yield a message whenever two merged snapshots of the same process and fragment share training steps."""
    merged: dict[tuple[NodeProcess, int], list[SnapshotWork]] = {}
    for record in records:
        for participant in record.participants:
            process = process_of(participant)
            if (process, record.round) in work:
                merged.setdefault((process, record.round % fragments), []).append(work[process, record.round])
    for (process, fragment), snapshots in merged.items():
        for before, after in pairwise(sorted(snapshots, key=lambda snapshot: snapshot.last_step)):
            if after.last_step - after.steps < before.last_step:
                yield f"{process.node}'s steps up to {before.last_step} of fragment {fragment} were merged twice"


def find_unreported_losses(
    process: NodeProcess, work: SnapshotWorkIndex, records: Sequence[RoundRecord], reported: Collection[int]
) -> Iterator[str]:
    """Yield a message for each round in which a process was wrong about whether its snapshot was merged.

    Either the snapshot wasn't merged and the process never reported that, or it was merged and reported as lost.

    Args:
        reported: The rounds for which the process reported that its snapshot was refused.
    """
    taken = {round for owner, round in work if owner == process}
    merged = {
        record.round
        for record in records
        if process in {process_of(participant) for participant in record.participants}
    }
    committed = {record.round for record in records}
    for round in sorted((taken & committed) - merged - set(reported)):
        yield f"{process.node} never reported that its snapshot of round {round} was not merged"
    for round in sorted(merged & set(reported)):
        yield f"{process.node} reported that its snapshot of round {round} was lost, but it was merged"


def find_token_mismatches(node: SimulatedNode, records: Sequence[RoundRecord], fragments: int) -> Iterator[str]:
    """Describe differences between a process's own token accounting and the commit log.

    Every processed token must be merged, in flight, carried over or dropped, even if the process crashed. The process
    may know of fewer merged tokens than the commit log, but not after it has left normally.
    """
    if node.learner is None:
        return
    merged = Counter[int]()
    for record in records:
        for participant in record.participants:
            if process_of(participant) == node.process:
                merged[record.round % fragments] += participant.tokens
    for fragment, tokens in enumerate(compute_fragment_tokens(node.learner.state)):
        if not tokens.is_balanced:
            yield f"{node.name} can't account for all tokens of fragment {fragment}: {tokens}"
        knows_all = node.has_left and not tokens.in_flight
        if tokens.merged > merged[fragment] or (knows_all and tokens.merged != merged[fragment]):
            yield (
                f"{node.name} counts {tokens.merged} merged tokens of fragment {fragment}, "
                f"the commit log {merged[fragment]}"
            )
