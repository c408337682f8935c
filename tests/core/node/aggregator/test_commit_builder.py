"""Merging: the outer step, equal bytes from equal snapshots, and records that every node can read."""

import json
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from gradientmail_core.algorithms.due_steps import is_due
from gradientmail_core.algorithms.merge import WeightedMean
from gradientmail_core.algorithms.merge_memory import Spool
from gradientmail_core.algorithms.outer_optimizers import SGD, Adam, Isotropic, Nesterov
from gradientmail_core.node.aggregator.commit_builder import (
    make_outer_layout,
    make_round_record,
    merge_snapshots,
    write_sections,
)
from gradientmail_core.node.aggregator.rejected_updates import check_snapshot
from gradientmail_core.node.ledger.collected_snapshots import AcceptedSnapshot, CollectedSnapshots
from gradientmail_core.node.ledger.latest_commit import LatestCommit
from gradientmail_core.node.rounds.fragment_state import OuterState
from gradientmail_core.protocol.committed_payloads import get_section
from gradientmail_core.protocol.records import Estimates, Refusal, RoundRecord, SnapshotRecord, parse_round
from gradientmail_core.protocol.strict_json import MAX_COUNT, Rejected
from gradientmail_core.tensors.codecs import get_codec
from gradientmail_core.tensors.encoded_fragment import InMemoryFragment
from gradientmail_core.tensors.schema import FragmentLayout, Piece
from gradientmail_core.utils import large_arrays
from tests.core.membership.parts import SETTINGS, Place, make_host, make_latest_commit, make_run, make_snapshot_body

PLAIN = replace(SETTINGS, merge=WeightedMean(), outer=SGD(lr=1.0))
RUN = make_run(PLAIN)
LATEST = make_latest_commit(RUN)
SIZE = RUN.layouts[0].size


def make_body(node: str = "a", delta: Any = 0.5, run: Any = RUN, **changes: Any) -> bytes:
    """Return a snapshot of a node for the open round."""
    return make_snapshot_body(run, make_latest_commit(run), make_host(node), delta, **changes)


def accept(node: str = "a", delta: Any = 0.5, run: Any = RUN, **changes: Any) -> AcceptedSnapshot:
    accepted = check_snapshot(make_body(node, delta, run, **changes), node, make_latest_commit(run), run)
    assert isinstance(accepted, AcceptedSnapshot), accepted
    return accepted


# -- merging -----------------------------------------------------------------------------------------------


def test_outer_step_applies_weighted_mean() -> None:
    parameters = np.full(SIZE, 10.0, np.float32)
    two = [accept("a", 1.0, tokens=100), accept("b", 2.0, tokens=200)]
    result = merge_snapshots(RUN, LATEST, parameters, OuterState(()), two)
    assert result is not None
    assert result.parameters == pytest.approx(10.0 - (0.2 * 1.0 + 0.8 * 2.0))
    assert (parameters == 10.0).all(), "inputs stay as they are"
    assert result.cosine == pytest.approx(1.0)
    assert result.outer_state == OuterState(())


def test_default_goes_further_if_the_mean_removed_noise() -> None:
    run = make_run(replace(PLAIN, outer=Isotropic()))
    signs = np.resize(np.array([1.0, -1.0], np.float32), SIZE)

    def measure_step(noise: float) -> float:
        two = [accept("a", 1.0 + noise * signs), accept("b", 1.0 - noise * signs)]
        result = merge_snapshots(run, LATEST, np.zeros(SIZE, np.float32), OuterState((np.abs(signs),)), two)
        assert result is not None
        return -float(result.parameters.mean())

    assert 1.0 < measure_step(0.0) < measure_step(0.5) < measure_step(1.0)
    assert measure_step(8.0) == pytest.approx(measure_step(1.0)), "two nodes remove at most half of the noise"


def test_buffers_become_their_mean() -> None:
    run = make_run(replace(PLAIN, outer=Nesterov(lr=0.7, momentum=0.9, warmup=0.0, inner_memory=0.0)))
    layout = run.layouts[0]
    pieces = (replace(layout.pieces[0], role="buffer"), *layout.pieces[1:])
    run = replace(run, layouts=(replace(layout, pieces=pieces), *run.layouts[1:]))
    parameters, momentum = np.full(SIZE, 10.0, np.float32), np.full(SIZE, 2.0, np.float32)
    two = [accept("a", 1.0, tokens=100), accept("b", 2.0, tokens=200)]
    result = merge_snapshots(run, LATEST, parameters, OuterState((momentum,)), two)
    assert result is not None
    count = pieces[0].elements
    assert result.parameters[:count] == pytest.approx(10.0 - (0.2 * 1.0 + 0.8 * 2.0))
    assert (result.outer_state.arrays[0][:count] == 0.0).all()
    assert (result.parameters[count:] < 7.5).all()


@pytest.mark.parametrize("codec", ["BF16", "F8_E4M3", "F4", "INT2", "TOPK(64/4096,INT2)"])
def test_buffers_survive_lossy_deltas(codec: str) -> None:
    """The delta of a variance that falls from 1000 to 0.1, rounded to bf16, would make it 0 or less."""
    run = make_run(replace(PLAIN, delta_codec=codec, outer=SGD(1.0)))
    layout = run.layouts[0]
    pieces = (replace(layout.pieces[0], role="buffer"), *layout.pieces[1:])
    run = replace(run, layouts=(replace(layout, pieces=pieces), *run.layouts[1:]))
    count, parameters = pieces[0].elements, np.full(SIZE, 1000.0, np.float32)
    trained = accept("b", run=run, base=parameters, values=parameters - np.float32(999.9))
    result = merge_snapshots(run, make_latest_commit(run), parameters, OuterState(()), [trained])
    assert result is not None
    assert result.parameters[:count] == pytest.approx(0.1, abs=1e-4)
    assert not np.allclose(result.parameters[count:], 0.1, atol=1e-3), "the others are rounded"


def test_buffers_survive_lossy_commits() -> None:
    """Next to a weight that changes by 100, four bits can't represent a change of a variance by 0.01."""
    run = make_run(replace(PLAIN, commit_codec="INT4", full_every=4))
    layout = run.layouts[0]
    pieces = (replace(layout.pieces[0], role="buffer"), *layout.pieces[1:])
    with_buffers = replace(run, layouts=(replace(layout, pieces=pieces), *run.layouts[1:]))
    count = pieces[0].elements
    parameters, delta = np.full(SIZE, 0.02, np.float32), np.full(SIZE, 100.0, np.float32)
    delta[:count] = 0.01
    one = [accept("a", delta)]
    plain, kept = (merge_snapshots(each, LATEST, parameters, OuterState(()), one) for each in (run, with_buffers))
    assert plain is not None and kept is not None
    assert plain.change is not None and kept.change is None, "it is committed in full"
    assert kept.parameters[:count] == pytest.approx(0.01, rel=1e-6) and kept.outer_state.residual is None
    assert not np.allclose(plain.parameters[:count], 0.01, rtol=0.5), "as a change it would be lost"


def test_outer_state_is_not_modified_in_place() -> None:
    run = make_run(replace(PLAIN, outer=Nesterov(lr=1.0, momentum=0.5, warmup=0.0, inner_memory=0.0)))
    parameters, momentum = np.zeros(SIZE, np.float32), np.full(SIZE, 2.0, np.float32)
    both = [accept("a", 1.0, run), accept("b", 1.0, run)]
    result = merge_snapshots(run, make_latest_commit(run), parameters, OuterState((momentum,)), both)
    assert result is not None
    assert (result.outer_state.arrays[0] == 2.0).all() and (momentum == 2.0).all()
    assert result.outer_state.arrays[0] is not momentum
    assert result.parameters == pytest.approx(-(1.0 + 0.5 * 2.0))


def test_merge_reuses_unreferenced_memory_only() -> None:
    run = make_run(replace(PLAIN, outer=Nesterov()))
    count = large_arrays.MIN_LARGE_BYTES // 4
    run = replace(run, layouts=(FragmentLayout(0, (Piece("w", (count,), 0),)), *run.layouts[1:]))
    one = replace(accept("a"), delta=InMemoryFragment(get_codec("F32"), [np.ones(count, np.float32).view(np.uint8)]))
    one = replace(one, squares=(float(count),))
    two = replace(one, record=replace(one.record, node="b"))
    parameters, outer = np.zeros(count, np.float32), OuterState((np.zeros(count, np.float32),))
    held, addresses = [], []
    for version in range(6):
        latest = replace(make_latest_commit(run), version=version)
        result = merge_snapshots(run, latest, parameters, outer, [one, two])
        assert result is not None
        parameters, outer = result.parameters, result.outer_state
        addresses.append({part.ctypes.data for part in (parameters, *outer.arrays)})
        if version == 1:
            held = [(part, part.tobytes()) for part in (parameters[7:], *outer.arrays)]
    assert all(part.tobytes() == before for part, before in held)
    held_addresses = {part.ctypes.data - 4 * 7 * (part.size < count) for part, _ in held}
    assert all(not held_addresses & later for later in addresses[2:])
    assert addresses[5] & (addresses[3] | addresses[2])


def test_result_is_independent_of_arrival_order() -> None:
    run = make_run(SETTINGS)
    noise = np.random.default_rng(1)
    many = [accept(node, noise.standard_normal(SIZE).astype(np.float32), run) for node in "abcde"]
    parameters, momentum = np.ones(SIZE, np.float32), np.zeros(SIZE, np.float32)
    results = [
        merge_snapshots(run, make_latest_commit(run), parameters, OuterState((momentum,)), order)
        for order in (many, many[::-1], many[2:] + many[:2])
    ]
    first, *others = [
        (one.parameters.tobytes(), one.outer_state.arrays[0].tobytes(), one.cosine)
        for one in results
        if one is not None
    ]
    assert len(others) == 2 and all(other == first for other in others)


@pytest.mark.parametrize("parameters", [3e38, -3e38])
def test_nonfinite_parameters_give_no_result(parameters: float) -> None:
    with np.errstate(over="ignore"):
        found = merge_snapshots(
            RUN,
            LATEST,
            np.full(SIZE, parameters, np.float32),
            OuterState(()),
            [accept("a", np.copysign(3e38, -parameters))],
        )
    assert found is None


def test_nonfinite_outer_state_gives_no_result() -> None:
    run = make_run(replace(PLAIN, outer=Nesterov(lr=1e-6, momentum=0.9, warmup=0.0)))
    momentum = np.full(SIZE, 3e38, np.float32)
    with np.errstate(over="ignore", invalid="ignore"):
        found = merge_snapshots(
            run,
            make_latest_commit(run),
            np.zeros(SIZE, np.float32),
            OuterState((momentum,)),
            [accept("a", 3e38, run), accept("b", 3e38, run)],
        )
    assert found is None


@pytest.mark.parametrize("outer", [SGD(), Nesterov(), Adam()])
async def test_sections_can_be_read_back(place: Place, outer: Any) -> None:
    run, names = make_run(replace(PLAIN, outer=outer)), outer.state_names()
    state = tuple(np.full(SIZE, 0.5 + index, np.float32) for index in range(len(names)))
    result = merge_snapshots(
        run, make_latest_commit(run), np.ones(SIZE, np.float32), OuterState(state), [accept("a", 1.0, run)]
    )
    assert result is not None
    host, layout = place.host(), RUN.layouts[0]
    state_layout = make_outer_layout(layout, names)
    sections = await write_sections(host, run, make_latest_commit(run), result)
    assert [section.name for section in sections] == (["parameters", "outer_state"] if names else ["parameters"])
    parameters = await get_section(host.mailbox, host.clock, sections[0], layout)
    assert not isinstance(parameters, Rejected) and parameters.tobytes() == result.parameters.tobytes()
    if names:
        flat = await get_section(host.mailbox, host.clock, sections[1], state_layout)
        assert not isinstance(flat, Rejected)
        assert flat.tobytes() == b"".join(part.tobytes() for part in result.outer_state.arrays)


def test_outer_layout_repeats_pieces() -> None:
    layout = make_outer_layout(RUN.layouts[0], ("mean", "square"))
    assert layout.size == 2 * SIZE
    assert len({piece.key for piece in layout.pieces}) == 2 * len(RUN.layouts[0].pieces)
    assert [piece.offset for piece in layout.pieces] == [
        sum(p.elements for p in layout.pieces[:i]) for i in range(len(layout.pieces))
    ]


def test_spooled_deltas_merge_to_same_bytes() -> None:
    noise = np.random.default_rng(3)
    bodies = {node: make_body(node, noise.standard_normal(SIZE).astype(np.float32), RUN) for node in "abc"}
    results = []
    for budget in (None, 0, 4 * SIZE):
        spool = None if budget is None else Spool(budget)
        accepted = [check_snapshot(body, node, LATEST, RUN, spool) for node, body in bodies.items()]
        assert all(isinstance(one, AcceptedSnapshot) for one in accepted)
        assert spool is None or spool.bytes_on_disk == 3 * 4 * SIZE - (budget or 0)
        result = merge_snapshots(RUN, LATEST, np.zeros(SIZE, np.float32), OuterState(()), accepted)  # type: ignore[arg-type]  # all are accepted
        assert result is not None
        results.append(result.parameters.tobytes())
    assert results[0] == results[1] == results[2]


# -- the record --------------------------------------------------------------------------------------------


def build_record(
    collected: CollectedSnapshots, *, newest_step: int = 0, latest: LatestCommit = LATEST, **changes: Any
) -> RoundRecord:
    return make_round_record(
        make_host("a"),
        RUN,
        replace(latest, **changes),
        collected=collected,
        sections=LATEST.sections,
        estimates=Estimates(step_seconds=0.1),
        cosine=0.5,
        newest_step=newest_step,
        expected_step=0,
        aggregator="b",
    )


def is_readable(record: RoundRecord) -> bool:
    return parse_round(record.encode(), RUN.id, record.round) == record


def collect(snapshots: Sequence[AcceptedSnapshot] = (), refused: Sequence[Refusal] = ()) -> CollectedSnapshots:
    return CollectedSnapshots(accepted=tuple(snapshots), refused=tuple(refused))


def test_record_lists_participants_and_refusals() -> None:
    stale = check_snapshot(make_body("c", record_digest="9" * 64), "c", LATEST, RUN)
    assert isinstance(stale, Refusal)
    two = [accept("b", tokens=100), accept("a", tokens=200)]
    record = build_record(collect(two, [stale]), merged_tokens=1000)
    assert [(one.node, one.tokens) for one in record.participants] == [("a", 200), ("b", 100)]
    assert [one.weight for one in record.participants] == pytest.approx([0.8, 0.2])
    assert record.participants[1].snapshot == two[0].digest
    assert record.refusals == (stale,)
    assert record.merged_tokens == 1300
    assert (record.prev, record.round, record.node, record.aggregator) == (LATEST.digest, LATEST.next_round, "a", "b")
    assert is_readable(record) and not record.is_void


def test_void_record_keeps_sections() -> None:
    record = build_record(collect(), merged_tokens=7)
    assert record.is_void and record.sections == LATEST.sections and record.merged_tokens == 7
    assert is_readable(record)


@pytest.mark.parametrize(
    ("newest", "step", "next_step"),
    [(0, 10, 30), (10, 10, 30), (29, 10, 30), (30, 10, 50), (31, 10, 50)],
)
def test_missed_cycles_are_skipped(newest: int, step: int, next_step: int) -> None:
    record = build_record(collect(), newest_step=newest)
    assert (record.step, record.next_step) == (step, next_step)
    assert record.newest_step == newest
    assert is_due(record.next_step, 0, RUN.fragment_count, RUN.settings.sync_every)


def test_clock_catches_up_after_outage() -> None:
    """The run's clock moves only as far as other nodes believe it."""
    latest = LATEST
    for newest_step in (50, 230, 890, 2000):
        record = build_record(collect(), newest_step=2000, latest=latest)
        latest = replace(latest, step=record.step, newest_step=record.newest_step, due_step=record.next_step)
        assert record.newest_step == newest_step


async def test_nonces_differ(place: Place) -> None:
    host = place.host()
    assert len({host.new_nonce() for _ in range(100)}) == 100


def test_huge_token_count_readable() -> None:
    greedy = replace(accept(), record=replace(accept().record, tokens=MAX_COUNT, steps=2**31))
    assert is_readable(build_record(collect([greedy]), merged_tokens=MAX_COUNT))


def test_flood_of_refusals_readable() -> None:
    flood = [Refusal(f"{number:064d}", "f" * 64, "4" * 64, "corrupt") for number in range(20_000)]
    record = build_record(collect([accept()], flood))
    assert is_readable(record)
    assert 100 <= len(record.refusals) < len(flood)


def test_snapshot_record_has_all_fields() -> None:
    of_jobs = {"job_steps", "rate", "unmoved", "skipped_steps"}
    assert set(json.loads(accept().record.encode())) == {"format", *SnapshotRecord.__slots__} - of_jobs


def test_rounds_with_only_refusals_dont_put_the_next_ones_off() -> None:
    """They have moved the round's step far beyond the steps that were merged."""
    collected, interval = collect([check_snapshot(make_body(), "a", LATEST, RUN)]), RUN.settings.sync_every
    record = build_record(collected, newest_step=6 * interval, step=9 * interval, due_step=10 * interval)
    assert record.next_step <= 7 * interval
