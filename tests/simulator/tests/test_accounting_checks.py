"""Checks of merged snapshots and token accounting."""

import asyncio
from dataclasses import replace

import pytest

from gradientmail_core.algorithms.alignment import Alignment, Carry, Overwrite
from gradientmail_core.events import TokensAccounted
from gradientmail_core.membership.token_accounting import TokenTotals
from gradientmail_core.node.learner.counters import compute_fragment_tokens
from gradientmail_core.protocol.records import Participant, RoundRecord
from tests.core.membership.parts import SETTINGS, Place
from tests.core.protocol.records import ROUND
from tests.simulator.accounting_checks import (
    SnapshotWork,
    find_counting_errors,
    find_token_mismatches,
    find_unreported_losses,
    process_of,
)
from tests.simulator.node import NodeProcess, SimulatedNode
from tests.simulator.stored_run import read_commit_log

ONE = NodeProcess("a", "1" * 16)
OTHER = NodeProcess("b", "2" * 16)


def record(version: int, *merged: tuple[NodeProcess, int, int], total: int) -> RoundRecord:
    """A record of a run with one fragment. ``merged`` are processes with their steps and tokens."""
    participants = tuple(
        Participant(process.node, process.incarnation, f"{version:032x}{number:032x}", steps, tokens, 1 / len(merged))
        for number, (process, steps, tokens) in enumerate(merged)
    )
    return replace(ROUND, round=version, participants=participants, merged_tokens=total)


RECORDS = [record(1, (ONE, 4, 40), (OTHER, 2, 20), total=60), record(2, (ONE, 3, 30), total=90)]
WORK = {(ONE, 1): SnapshotWork(4, 4, 40), (OTHER, 1): SnapshotWork(2, 2, 20), (ONE, 2): SnapshotWork(8, 3, 30)}


def test_correct_records_have_no_violations() -> None:
    assert process_of(RECORDS[0].participants[0]) == ONE
    assert list(find_counting_errors(RECORDS, WORK, 1)) == []
    assert list(find_unreported_losses(ONE, WORK, RECORDS, ())) == []


@pytest.mark.parametrize(
    ("work", "what"),
    [
        ({**WORK, (ONE, 2): SnapshotWork(6, 3, 30)}, "merged twice"),
        ({**WORK, (ONE, 2): SnapshotWork(8, 4, 30)}, "counts 3 steps"),
        ({**WORK, (ONE, 2): SnapshotWork(8, 3, 31)}, "30 tokens instead of"),
        ({(ONE, 1): SnapshotWork(4, 4, 40), (ONE, 2): SnapshotWork(8, 3, 30)}, "never taken"),
    ],
)
def test_wrong_steps_and_tokens_are_found(work: dict[tuple[NodeProcess, int], SnapshotWork], what: str) -> None:
    (violation,) = find_counting_errors(RECORDS, work, 1)
    assert what in violation


def test_wrong_sums_and_weights_are_found() -> None:
    wrong = [replace(RECORDS[0], merged_tokens=59), RECORDS[1]]
    assert any("59 merged tokens instead of 60" in violation for violation in find_counting_errors(wrong, WORK, 1))
    heavy = [replace(RECORDS[0], participants=RECORDS[0].participants[:1], merged_tokens=40)]
    assert any("add up to 0.5" in violation for violation in find_counting_errors(heavy, WORK, 1))
    again = [RECORDS[0], replace(RECORDS[1], participants=RECORDS[0].participants[:1], merged_tokens=100)]
    assert any("merged 2 times" in violation for violation in find_counting_errors(again, WORK, 1))


def test_unreported_losses_are_found() -> None:
    lost = {**WORK, (OTHER, 2): SnapshotWork(6, 2, 20)}
    (violation,) = find_unreported_losses(OTHER, lost, RECORDS, ())
    assert "round 2 was not merged" in violation
    assert list(find_unreported_losses(OTHER, lost, RECORDS, (2,))) == []
    (violation,) = find_unreported_losses(ONE, WORK, RECORDS, (1,))
    assert "but it was merged" in violation
    uncommitted = {**WORK, (OTHER, 3): SnapshotWork(6, 2, 20)}
    assert list(find_unreported_losses(OTHER, uncommitted, RECORDS, ())) == []


async def train_two_nodes(place: Place, alignment: Alignment) -> list[SimulatedNode]:
    """Run two nodes of different speed to the end."""
    settings = replace(SETTINGS, alignment=alignment)
    nodes = [
        place.launch(name, settings=settings, steps=200, step_seconds=seconds, min_nodes=2)
        for name, seconds in (("a", 0.1), ("b", 0.17))
    ]
    await asyncio.gather(*(node.task for node in nodes if node.task is not None))
    return nodes


@pytest.mark.parametrize("alignment", [Overwrite(), Carry()])
async def test_all_tokens_are_accounted_for(place: Place, alignment: Alignment) -> None:
    nodes = await train_two_nodes(place, alignment)
    records = await read_commit_log(place.mailbox)
    for node in nodes:
        assert list(find_token_mismatches(node, records, 2)) == []
        assert node.learner is not None
        events = [event for name, event in place.log if name == node.name and isinstance(event, TokensAccounted)]
        for fragment, tokens in enumerate(compute_fragment_tokens(node.learner.state)):
            fragment_events = [event for event in events if event.fragment == fragment]
            assert tokens.processed == 200 * 8 and tokens.merged > 700 and tokens.in_flight == tokens.carried == 0
            assert tokens.merged == sum(event.merged for event in fragment_events), "every change is reported"
            dropped = sum(count for event in fragment_events for _, count in event.dropped)
            assert tokens.dropped_tokens == dropped + tokens.dropped.get("left", 0)


async def test_wrong_token_counts_are_found(place: Place) -> None:
    node = (await train_two_nodes(place, Overwrite()))[0]
    records = await read_commit_log(place.mailbox)
    assert node.learner is not None
    state = node.learner.state
    node.learner.state = replace(
        state,
        counters=tuple(replace(counters, aligned_tokens=counters.aligned_tokens - 1) for counters in state.counters),
    )
    assert any("can't account for" in violation for violation in find_token_mismatches(node, records, 2))
    first, *rest = state.token_totals
    node.learner.state = replace(state, token_totals=(TokenTotals(first.merged + 8, first.dropped), *rest))
    assert any("the commit log" in violation for violation in find_token_mismatches(node, records, 2))
