"""Each alignment computes its formula and counts the right steps."""

from dataclasses import replace

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gradientmail_core.algorithms.alignment import (
    Adaptive,
    AdaptiveState,
    Alignment,
    ArrivedCommit,
    Blend,
    Carry,
    Eager,
    KeptWork,
    Overwrite,
    align,
    guess_commit,
    update_adaptive_state,
)
from gradientmail_core.algorithms.outer_optimizers import Nesterov
from gradientmail_core.tensors.model import FlatArray

SIZE = 150_001
ON, OFF = AdaptiveState(carrying=True), AdaptiveState(carrying=False)


def make_noise(seed: int) -> FlatArray:
    """Return normally distributed values."""
    return np.random.default_rng(seed).standard_normal(SIZE).astype(np.float32)


def make_arrival(merged: bool = True) -> ArrivedCommit:
    """Return a commit and local parameters that all differ."""
    return ArrivedCommit(
        commit=make_noise(0), local=make_noise(1), base=make_noise(2), anchor=make_noise(3), merged=merged
    )


def align_twice(
    alignment: Alignment, arrival: ArrivedCommit, *, rebase: bool = False, state: AdaptiveState = OFF
) -> tuple[FlatArray, KeptWork]:
    """Align into a new array and in place, and check that the results are equal."""
    out = np.full(SIZE, np.nan, np.float32)
    kept = align(alignment, arrival, out, rebase=rebase, state=state)
    in_place = arrival.local.copy()
    align(alignment, replace(arrival, local=in_place), in_place, rebase=rebase, state=state)
    assert in_place.tobytes() == out.tobytes()
    return out, kept


@pytest.mark.parametrize("alignment", [Overwrite(), Adaptive(), Blend(0.0)], ids=repr)
@pytest.mark.parametrize("merged", [True, False])
def test_overwrite_uses_commit_and_counts_nothing(alignment: Alignment, merged: bool) -> None:
    arrival = make_arrival(merged)
    out, kept = align_twice(alignment, arrival)
    assert out.tobytes() == arrival.commit.tobytes()
    assert kept is KeptWork.NOTHING


@pytest.mark.parametrize("merged", [True, False])
def test_blend_mixes_commit_and_local(merged: bool) -> None:
    arrival = make_arrival(merged)
    out, kept = align_twice(Blend(0.25), arrival)
    np.testing.assert_allclose(out, 0.25 * arrival.local + 0.75 * arrival.commit, atol=1e-6)
    assert kept is KeptWork.NOTHING


@pytest.mark.parametrize(("alignment", "state"), [(Carry(), OFF), (Eager(), OFF), (Adaptive(), ON)])
def test_carry_keeps_steps_since_snapshot(alignment: Alignment, state: AdaptiveState) -> None:
    arrival = make_arrival()
    assert arrival.anchor is not None
    out, kept = align_twice(alignment, arrival, state=state)
    np.testing.assert_allclose(out, arrival.commit + (arrival.local - arrival.anchor), atol=1e-6)
    assert kept is KeptWork.SINCE_SNAPSHOT
    assert kept.count_kept(trained=10, since_snapshot=3) == 3


@pytest.mark.parametrize(("alignment", "state"), [(Carry(), OFF), (Eager(), OFF), (Adaptive(), ON)])
def test_carry_overwrites_if_snapshot_was_not_merged(alignment: Alignment, state: AdaptiveState) -> None:
    arrival = make_arrival(merged=False)
    out, kept = align_twice(alignment, arrival, state=state)
    assert out.tobytes() == arrival.commit.tobytes()
    assert kept.count_kept(trained=10, since_snapshot=3) == 0


@pytest.mark.parametrize("alignment", [Overwrite(), Blend(), Carry(), Adaptive(), Eager()], ids=repr)
def test_rebase_keeps_unmerged_training(alignment: Alignment) -> None:
    arrival = make_arrival(merged=False)
    out, kept = align_twice(alignment, arrival, rebase=True)
    np.testing.assert_allclose(out, arrival.commit + (arrival.local - arrival.base), atol=1e-6)
    assert kept.count_kept(trained=10, since_snapshot=3) == 10
    merged = make_arrival()
    assert align_twice(alignment, merged, rebase=True)[0].tobytes() == align_twice(alignment, merged)[0].tobytes()


def test_adaptive_switches_with_hysteresis() -> None:
    alignment, state, carrying = Adaptive(high=0.6, low=0.4, hysteresis=2), AdaptiveState(), []
    for cosine in (0.7, 0.5, 0.7, None, 0.6, 0.5, 0.4, 0.41, 0.3, 0.2, 0.9):
        state = update_adaptive_state(alignment, state, cosine)
        carrying.append(state.carrying)
    assert carrying == [False, False, False, False, True, True, True, True, True, False, False]


@settings(deadline=None)
@given(st.lists(st.one_of(st.none(), st.floats(-1, 1)), max_size=30))
def test_adaptive_never_switches_between_thresholds(cosines: list[float | None]) -> None:
    alignment, state = Adaptive(high=0.6, low=0.4), AdaptiveState()
    for cosine in cosines:
        updated = update_adaptive_state(alignment, state, cosine)
        if cosine is None or alignment.low < cosine < alignment.high:
            assert updated.carrying == state.carrying
        state = updated


def test_eager_guesses_of_all_nodes_add_up_to_the_commit() -> None:
    outer, base, deltas = Nesterov(warmup=0.0), make_noise(0), [make_noise(1), make_noise(2)]
    guesses = [guess_commit(outer, base, (np.zeros_like(base),), 1, delta.copy(), 2) for delta in deltas]
    assert base.tobytes() == make_noise(0).tobytes()
    commit = base.copy()
    outer.step(commit, (deltas[0] + deltas[1]) / 2, (np.zeros_like(base),), 1)
    np.testing.assert_allclose(guesses[0] + guesses[1] - base, commit, atol=1e-5)
