"""When a round is merged, and from which snapshots."""

import math
from dataclasses import replace

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.node.aggregator.merge_weights import compute_merge_weights, find_mixed_units
from gradientmail_core.node.aggregator.rejected_updates import select_for_quorum, without_outliers
from gradientmail_core.node.ledger.collected_snapshots import (
    AcceptedSnapshot,
    CollectedSnapshots,
    with_accepted,
    with_quorum,
    with_refused,
)
from gradientmail_core.node.rounds.estimates import (
    RISING_WEIGHT,
    estimate_newest_step,
    measure_speeds,
    median_step_seconds,
    update_estimates,
)
from gradientmail_core.node.rounds.straggler_grace import MIN_GRACE_SECONDS, compute_grace, compute_merge_time
from gradientmail_core.protocol.records import Estimates, Refusal, SnapshotRecord
from gradientmail_core.tensors.codecs import get_codec
from gradientmail_core.tensors.encoded_fragment import InMemoryFragment
from tests.core.membership.parts import INCARNATION

DELTA = InMemoryFragment(get_codec("F32"), [np.zeros(4, np.uint8)])
SETTINGS = DiLoCo(sync_every=20, fragments=2, grace_seconds=3.0)


def make_snapshot(
    node: str = "a", *, pace: float = 1.0, steps: int = 16, tokens: int = 160, seconds: float = 0.5, early: bool = False
) -> AcceptedSnapshot:
    record = SnapshotRecord(
        run="5a", round=2, node=node, incarnation=INCARNATION, base="1" * 64, data="2" * 64, codec="F32",
        steps=steps, tokens=tokens, local_step=20, step_seconds=seconds, early=early,
    )  # fmt: skip
    return AcceptedSnapshot(record, node * 64, DELTA, pace * math.sqrt(steps))


def make_refusal(node: str = "z") -> Refusal:
    return Refusal(node, INCARNATION, "4" * 64, "stale")


def collect(*snapshots: AcceptedSnapshot, now: float = 10.0) -> CollectedSnapshots:
    collected = CollectedSnapshots()
    for snapshot in snapshots:
        collected = with_accepted(collected, snapshot, now)
    return collected


# -- quorum ------------------------------------------------------------------------------------------------


def test_new_node_weighs_less() -> None:
    fresh, old = make_snapshot("a"), make_snapshot("b")
    aged = [replace(fresh, record=replace(fresh.record, commits_since_join=age)) for age in (0, 1, 2, 3)]
    seasoned = replace(old, record=replace(old.record, commits_since_join=1000))
    assert [compute_merge_weights([one, seasoned], 2)[0] for one in aged] == pytest.approx([1 / 4, 2 / 5, 1 / 2, 1 / 2])
    assert compute_merge_weights([aged[0], seasoned]) == (0.5, 0.5), "without a ramp"
    assert compute_merge_weights([aged[0], aged[0]], 2) == (0.5, 0.5), "where all are new"


def test_speed_needs_measured_steps() -> None:
    timed, untimed = make_snapshot("a", steps=16, tokens=160, seconds=0.5), make_snapshot("b", seconds=0.0)
    assert measure_speeds([timed, untimed]) == {"a": 20.0}


def test_first_snapshot_starts_measurement() -> None:
    collected = with_accepted(collect(make_snapshot("a"), now=10.0), make_snapshot("b"), 12.0)
    assert collected.first_at == 10.0 and collected.reported == {"a", "b"}
    assert CollectedSnapshots().first_at is None
    assert with_refused(CollectedSnapshots(), make_refusal()).first_at is None


def test_quorum_time_is_set_once() -> None:
    collected = collect(make_snapshot("a"), make_snapshot("b"))
    assert with_quorum(collected, 3, 11.0, 0.0).quorum_at is None
    collected = with_quorum(collected, 2, 11.0, 0.0)
    assert collected.quorum_at == 11.0
    assert with_quorum(collected, 2, 15.0, 0.0).quorum_at == 11.0


def test_refused_snapshots_make_no_quorum() -> None:
    collected = with_refused(collect(make_snapshot("a")), make_refusal())
    assert with_quorum(collected, 2, 11.0, 0.0).quorum_at is None


def test_early_snapshots_make_no_early_quorum() -> None:
    early = collect(make_snapshot("a", early=True), make_snapshot("b", early=True))
    assert with_quorum(early, 2, 19.9, 20.0).quorum_at is None
    assert with_quorum(early, 2, 20.0, 20.0).quorum_at == 20.0
    joined = with_accepted(early, make_snapshot("c"), 12.0)
    assert with_quorum(joined, 2, 12.0, 20.0).quorum_at == 12.0


def test_outliers_make_no_quorum() -> None:
    usual, version = Estimates(delta_norm=1.0), 10
    wild, one, two = make_snapshot("d", pace=1e4), make_snapshot("a"), make_snapshot("b")
    assert select_for_quorum(collect(wild), version, usual) == ()
    assert select_for_quorum(collect(wild, one), version, usual) == (one,)
    assert select_for_quorum(collect(wild, one, two), version, usual) == (one, two)
    assert select_for_quorum(collect(wild), 3, usual) == (wild,), "no norm is usual in the first versions"
    waiting = collect(wild)
    waiting = with_quorum(waiting, 1, 11.0, 0.0, select_for_quorum(waiting, version, usual))
    assert waiting.quorum_at is None
    assert compute_merge_time(waiting, {"d"}, SETTINGS, usual) == -math.inf, "no other node can report"
    both = with_accepted(waiting, one, 12.0)
    assert with_quorum(both, 1, 12.0, 0.0, select_for_quorum(both, version, usual)).quorum_at == 12.0


def test_merge_waits_for_quorum_and_grace() -> None:
    collected = collect(make_snapshot("a"))
    assert compute_merge_time(collected, {"a", "b", "c"}, SETTINGS, Estimates()) == math.inf
    assert compute_merge_time(CollectedSnapshots(), {"a"}, SETTINGS, Estimates()) == math.inf
    quorum = with_quorum(collected, 1, 11.0, 0.0)
    assert compute_merge_time(quorum, {"a", "b", "c"}, SETTINGS, Estimates()) == 14.0


def test_first_merge_waits_for_nodes_that_started_later() -> None:
    quorum = with_quorum(collect(make_snapshot("a")), 1, 11.0, 0.0)
    automatic, usual = replace(SETTINGS, grace_seconds=None), Estimates()
    assert compute_merge_time(quorum, {"a", "b"}, automatic, usual, is_first=True) >= 41.0
    assert compute_merge_time(quorum, {"a", "b"}, automatic, usual) < 41.0
    assert compute_merge_time(quorum, {"a"}, automatic, usual, is_first=True) == -math.inf
    assert compute_merge_time(quorum, {"a", "b"}, SETTINGS, usual, is_first=True) == 14.0, "this one was chosen"


@pytest.mark.parametrize("live", [{"a"}, {"a", "b"}, {"b"}, set()])
def test_merge_starts_once_all_nodes_reported(live: set[str]) -> None:
    collected = collect(make_snapshot("a"), make_snapshot("b"))
    assert compute_merge_time(collected, live, SETTINGS, Estimates()) == -math.inf


def test_refused_nodes_count_as_reported() -> None:
    collected = with_refused(CollectedSnapshots(), make_refusal("a"))
    assert compute_merge_time(collected, {"a"}, SETTINGS, Estimates()) == -math.inf
    assert compute_merge_time(collected, {"a", "b"}, SETTINGS, Estimates()) == math.inf


def test_nothing_is_merged_without_reports() -> None:
    assert compute_merge_time(CollectedSnapshots(), set(), SETTINGS, Estimates()) == math.inf


# -- the run's clock ---------------------------------------------------------------------------------------


def with_clock(node: str, clock: int, *, final: bool = False) -> AcceptedSnapshot:
    one = make_snapshot(node)
    return replace(one, record=replace(one.record, run_step=clock, final=final, lag_steps=1))


@pytest.mark.parametrize(
    ("overlap", "now", "expected"),
    [(None, 10.0, 90), (None, 10.9, 91), (None, 16.0, 102), (None, 99.0, 110), (None, 5.0, 90), (3, 16.0, 93)],
)
def test_clock_continues_after_publishing(overlap: int | None, now: float, expected: int) -> None:
    collected = collect(with_clock("a", 80), with_clock("b", 90), now=10.0)
    assert estimate_newest_step(collected, replace(SETTINGS, overlap_steps=overlap), Estimates(), now) == expected


def test_clock_of_leaving_node_stops() -> None:
    collected = collect(with_clock("a", 80), with_clock("b", 90, final=True), now=10.0)
    assert estimate_newest_step(collected, SETTINGS, Estimates(), 13.0) == 90
    assert estimate_newest_step(collected, SETTINGS, Estimates(), 17.0) == 94


def test_clock_stops_without_step_times() -> None:
    untimed = collect(make_snapshot("a", seconds=0.0))
    assert estimate_newest_step(untimed, SETTINGS, Estimates(), 50.0) == 0
    assert estimate_newest_step(CollectedSnapshots(), SETTINGS, Estimates(step_seconds=0.5), 50.0) == 0


# -- grace -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("in_flight", "overlap", "step", "closing", "expected"),
    [
        (2, None, 0.5, 2.0, 4.0),  # ahead 20 steps are 10 s, less 2 s, halved
        (4, None, 0.5, 2.0, 5.0),  # half of 18 s is more than one gap of 5 s
        (2, 10, 0.5, 2.0, 1.5),  # overlap bounds what is ahead
        (2, None, 0.5, 30.0, 0.0),  # closing takes longer than what is ahead
        (2, 0, 0.5, 0.0, 0.5),  # even a barrier waits for a tenth of the round
        (2, None, 0.0, 0.0, MIN_GRACE_SECONDS),  # no step was timed
        (4, None, 0.01, 0.1, MIN_GRACE_SECONDS),  # steps are very short
        (4, 0, 0.01, 0.0, MIN_GRACE_SECONDS),  # training waits, but other nodes still get a chance
    ],
)
def test_adaptive_grace(in_flight: int, overlap: int | None, step: float, closing: float, expected: float) -> None:
    settings = DiLoCo(sync_every=40, fragments=4, in_flight=in_flight, overlap_steps=overlap)
    estimates = Estimates(quorum_seconds=closing / 2, commit_seconds=closing / 2)
    assert compute_grace(settings, estimates, step) == pytest.approx(expected)


def test_fixed_grace_is_used() -> None:
    assert compute_grace(SETTINGS, Estimates(quorum_seconds=100.0), 7.0) == 3.0
    assert compute_grace(replace(SETTINGS, grace_seconds=0.0), Estimates(), 7.0) == 0.0


@given(st.floats(0, 1e6), st.floats(0, 1e6), st.floats(0, 1e6), st.integers(1, 999), st.integers(1, 8))
@settings(deadline=None)
def test_grace_is_limited(step: float, quorum: float, sync: float, every: int, flight: int) -> None:
    settings = DiLoCo(sync_every=every, fragments=1, in_flight=flight)
    grace = compute_grace(settings, Estimates(quorum_seconds=quorum, commit_seconds=sync), step)
    assert 0.0 <= grace <= max(every * step, MIN_GRACE_SECONDS) and math.isfinite(grace)


def test_median_ignores_unmeasured_steps() -> None:
    known = collect(make_snapshot("a", seconds=0.0), make_snapshot("b", seconds=1.0), make_snapshot("c", seconds=9.0))
    assert median_step_seconds(known, Estimates(step_seconds=7.0)) == 5.0
    assert median_step_seconds(collect(make_snapshot("a", seconds=0.0)), Estimates(step_seconds=7.0)) == 7.0
    assert median_step_seconds(CollectedSnapshots(), Estimates(step_seconds=7.0)) == 7.0


# -- outliers ----------------------------------------------------------------------------------------------


def keep(*paces: float, version: int = 9, norm: float = 1.0, parameter_norm: float = math.inf) -> list[str]:
    """Return the names (a, b, c ...) of the snapshots that are kept."""
    collected = collect(*(make_snapshot(chr(97 + index), pace=pace) for index, pace in enumerate(paces)))
    checked = without_outliers(collected, version, Estimates(delta_norm=norm), parameter_norm)
    kept = [one.record.node for one in checked.accepted]
    out = [one.node for one in checked.refused]
    assert sorted(kept + out) == sorted(one.record.node for one in collected.accepted)
    assert all(one.reason == "outlier" for one in checked.refused)
    assert checked.reported == collected.reported
    return kept


@pytest.mark.parametrize(
    ("paces", "norm", "kept"),
    [
        ((1.0, 1.0, 1.0, 1000.0), 0.001, "abcd"),  # exactly a thousand times the median stays
        ((1.0, 1.0, 1.0, 1001.0), 10000.0, "abc"),  # with four, the median counts
        ((5000.0, 5000.0, 5000.0, 5000.0), 1.0, "abcd"),
        ((1.0, 1.0, 1.0, 1.0, 9999.0, 9999.0), 1.0, "abcd"),
        ((1.0, 1.0, 1001.0), 1.0, "ab"),  # with fewer, the usual norm counts
        ((1.0, 1001.0), 1.0, "a"),
        ((1001.0, 1.0), 1.0, "b"),
        ((1001.0, 1002.0), 1.0, "ab"),  # never all of them
        ((1001.0, 1002.0, 1003.0), 1.0, "abc"),
        ((1001.0,), 1.0, "a"),  # never the only one
        ((1.0, 1001.0), 0.0, "ab"),  # no norm is usual yet
        ((0.0, 0.0, 0.0, 0.0, 5.0), 1.0, "abcde"),  # the median is zero
    ],
)
def test_outliers(paces: tuple[float, ...], norm: float, kept: str) -> None:
    assert keep(*paces, norm=norm) == list(kept)


@pytest.mark.parametrize(("version", "kept"), [(1, "ab"), (2, "ab"), (3, "ab"), (4, "a")])
def test_first_versions_have_no_usual_norm(version: int, kept: str) -> None:
    assert keep(1.0, 9999.0, version=version) == list(kept)


@pytest.mark.parametrize(
    ("paces", "parameter_norm", "kept"),
    [
        ((1.0, 1001.0), 10.0, "a"),
        ((1001.0, 1.0), 10.0, "b"),
        ((1.0, 1000.0), 10.0, "ab"),  # exactly a thousand times the other stays
        (
            (1.0, 1001.0),
            1e9,
            "ab",
        ),  # "a" has trained almost nothing, and "b" moves less than the norm of the parameters
        ((0.0, 1001.0), 10.0, "ab"),  # "a" has trained nothing
        ((0.0, 1.0, 1001.0), 10.0, "ab"),
        ((1.0, 2.0, 1e6, 1e6), 10.0, "ab"),  # the lower median of the others
        ((1e6, 2e6), 10.0, "ab"),  # never all of them
        ((1e6,), 10.0, "a"),
    ],
)
def test_extreme_norm_is_refused_in_first_versions(paces: tuple[float, ...], parameter_norm: float, kept: str) -> None:
    assert keep(*paces, version=1, norm=0.0, parameter_norm=parameter_norm) == list(kept)


@pytest.mark.parametrize(("parameter_norm", "counts"), [(0.004, True), (0.0039, False), (0.0, True)])
def test_extreme_single_delta_makes_no_quorum(parameter_norm: float, counts: bool) -> None:
    lone = make_snapshot("a", pace=1.0)
    assert select_for_quorum(collect(lone), 1, Estimates(), parameter_norm) == ((lone,) if counts else ())


def test_many_steps_are_no_outlier() -> None:
    long = make_snapshot("b", pace=1.0, steps=16 * 400)
    assert long.norm == 20 * make_snapshot("a").norm
    assert len(without_outliers(collect(make_snapshot("a"), long), 9, Estimates(delta_norm=1.0)).accepted) == 2


def test_earlier_refusals_are_kept() -> None:
    collected = with_refused(collect(make_snapshot("a"), make_snapshot("b", pace=9999.0)), make_refusal())
    checked = without_outliers(collected, 9, Estimates(delta_norm=1.0))
    assert [(one.node, one.reason) for one in checked.refused] == [("z", "stale"), ("b", "outlier")]
    assert checked.refused[1].snapshot == "b" * 64


# -- weights -----------------------------------------------------------------------------------------------


def test_far_larger_deltas_have_less_influence() -> None:
    """A node with a new optimizer takes large steps. It is merged, and can't undo what the others have trained."""

    def measure_influence(norm: float) -> float:
        accepted = (make_snapshot("a"), make_snapshot("b", pace=norm))
        return norm * compute_merge_weights(accepted, usual_norm=1.0)[1]

    assert compute_merge_weights((make_snapshot("a"), make_snapshot("b", pace=10.0)), usual_norm=1.0) == (0.5, 0.5)
    assert measure_influence(10.0) > measure_influence(20.0) > measure_influence(99.0) > 0.0
    assert measure_influence(99.0) < 1.01
    lone = make_snapshot("b", pace=1000.0)
    assert compute_merge_weights((lone,), usual_norm=1.0) == (1.0,)


def test_weight_is_tokens_squared_per_step() -> None:
    found = compute_merge_weights([make_snapshot("a", tokens=100, steps=10), make_snapshot("b", tokens=200, steps=10)])
    assert found == pytest.approx((0.2, 0.8))
    found = compute_merge_weights([make_snapshot("a", tokens=100, steps=10), make_snapshot("b", tokens=100, steps=20)])
    assert found == pytest.approx((2 / 3, 1 / 3))


def test_weights_without_tokens_are_equal() -> None:
    assert compute_merge_weights([make_snapshot("a", tokens=0), make_snapshot("b", tokens=0)]) == (0.5, 0.5)
    assert compute_merge_weights([]) == ()


def test_snapshot_without_tokens_hardly_counts() -> None:
    idle, busy = compute_merge_weights([make_snapshot("a", tokens=0), make_snapshot("b", tokens=160)])
    assert 0.0 < idle < 1e-4 < busy < 1.0


def test_steps_are_weights_where_units_differ() -> None:
    samples, tokens = make_snapshot("a", tokens=80, steps=10), make_snapshot("b", tokens=30 * 8192, steps=30)
    assert compute_merge_weights([samples, tokens]) == pytest.approx((0.25, 0.75))
    assert find_mixed_units([tokens.record, samples.record]) == (samples.record, tokens.record)


def test_large_batches_are_no_other_unit() -> None:
    small, large, idle = (make_snapshot(tokens=tokens).record for tokens in (16, 1600, 0))
    assert find_mixed_units([small, large, idle]) is None
    assert find_mixed_units([idle]) is None


TOKENS = st.sampled_from([0, 1, 2**53]) | st.integers(0, 2**53)
STEPS = st.sampled_from([1, 2**31]) | st.integers(1, 2**31)


@given(st.lists(st.tuples(TOKENS, STEPS), min_size=1, max_size=6))
@settings(deadline=None)
def test_weights_are_always_valid(claimed: list[tuple[int, int]]) -> None:
    found = compute_merge_weights([make_snapshot(tokens=tokens, steps=steps) for tokens, steps in claimed])
    assert all(0.0 < share <= 1.0 for share in found)
    assert math.fsum(found) == pytest.approx(1.0)


# -- estimates ---------------------------------------------------------------------------------------------


def test_estimates_keep_their_bytes_when_read() -> None:
    """A whole number would be written as 3 and, once read, as 3.0. Then the record would have another digest."""
    accepted = replace(make_snapshot("a"), record=replace(make_snapshot("a").record, lag_steps=3))
    estimates = update_estimates(Estimates(), collect(accepted, now=1.0), grace=0.0, sync=0.5)
    assert estimates.lag_steps == 3.0 and isinstance(estimates.lag_steps, float)


def test_estimates_are_smoothed() -> None:
    collected = with_quorum(collect(make_snapshot("a", pace=3.0), now=10.0), 1, 12.0, 0.0)
    first = update_estimates(Estimates(), collected, grace=1.5, sync=4.0)
    assert first == Estimates(
        step_seconds=0.5,
        slowest_step_seconds=0.5,
        quorum_seconds=2.0,
        commit_seconds=4.0,
        grace_seconds=1.5,
        delta_norm=3.0,
    )
    second = update_estimates(Estimates(1.0, 1.0, 1.0, 1.0, 1.0), collected, grace=1.5, sync=4.0)
    assert second.quorum_seconds == pytest.approx(1 + RISING_WEIGHT)
    assert second.commit_seconds == pytest.approx(1 + 3 * RISING_WEIGHT)
    assert second.delta_norm == pytest.approx(1 + 2 * RISING_WEIGHT)
    assert second.grace_seconds == 1.5


def test_slow_first_round_is_soon_forgotten() -> None:
    """Otherwise the run would merge rarely for a long time."""
    collected = with_quorum(collect(make_snapshot("a"), now=10.0), 1, 10.0, 0.0)
    estimates = update_estimates(Estimates(), collected, grace=0.0, sync=4.0)
    for _ in range(5):
        estimates = update_estimates(estimates, collected, grace=0.0, sync=0.1)
    assert estimates.commit_seconds < 0.25


def test_round_without_quorum_takes_no_time() -> None:
    assert update_estimates(Estimates(), collect(make_snapshot("a")), grace=0.0, sync=1.0).quorum_seconds == 0.0


def test_quorum_time_is_never_negative() -> None:
    collected = replace(collect(make_snapshot("a"), now=10.0), quorum_at=9.998)
    assert update_estimates(Estimates(), collected, grace=0.0, sync=1.0).quorum_seconds == 0.0


def test_void_round_keeps_estimates() -> None:
    void = CollectedSnapshots(refused=(make_refusal(),), reported=frozenset("z"), first_at=10.0)
    old = Estimates(1.0, 2.0, 3.0, 4.0, 5.0)
    assert update_estimates(old, void, grace=9.0, sync=9.0) == old
