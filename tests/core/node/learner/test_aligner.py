"""Aligning a model with commits while it trains."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

from gradientmail_core.adapters.torch.model import TorchModel
from gradientmail_core.algorithms.alignment import (
    Adaptive,
    Alignment,
    Blend,
    Carry,
    Eager,
    KeptWork,
    Overwrite,
)
from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.algorithms.outer_optimizers import DEFAULT_OUTER, SGD
from gradientmail_core.algorithms.partition import ByBytes
from gradientmail_core.node.learner.aligner import MAX_REBASES, Aligner, AlignmentPolicy, compute_delta
from gradientmail_core.tensors.codec_float import round_to_bf16, widen_bf16
from gradientmail_core.tensors.model import FlatArray
from gradientmail_core.tensors.model_formats import read_fragment
from gradientmail_core.tensors.schema import FragmentLayout
from tests.core.membership.parts import SETTINGS, make_run
from tests.core.node.learner.test_learner import LearnerBench, next_commit
from tests.simulator.node import ToyModel

LAYOUT = make_run(replace(SETTINGS, fragments=1)).layouts[0]


class Bf16Model(ToyModel):
    """A toy model with bf16 parameters."""

    def write(self, layout: FragmentLayout, values: FlatArray) -> None:
        patterns = np.empty(values.size, np.uint16)
        round_to_bf16(np.ascontiguousarray(values), patterns)
        rounded = np.empty_like(values)
        widen_bf16(patterns, rounded)
        super().write(layout, rounded)


def full(value: float) -> FlatArray:
    return np.full(LAYOUT.size, value, np.float32)


class AlignerBench:
    """An aligner and its model. The test plays the trainer."""

    def __init__(self, policy: AlignmentPolicy, model: ToyModel | None = None, start: float = 1.0) -> None:
        self.model = model or ToyModel()
        self.aligner = Aligner(self.model, LAYOUT, full(start), policy)

    def train(self, move: float) -> None:
        for values in self.model.values.values():
            values += np.float32(move)

    def publish(self, version: int = 0, nodes: int = 1) -> FlatArray:
        values = self.read()
        self.aligner.record_snapshot(values, version, nodes)
        return values

    def apply(self, value: float, *, merged: bool = True, cosine: float | None = None, **more: Any) -> KeptWork:
        return self.aligner.apply_commit(full(value), merged=merged, cosine=cosine, **more)

    def delta(self) -> FlatArray:
        return compute_delta(self.aligner.base, self.read(), self.aligner.rounded_spans)

    def read(self) -> FlatArray:
        values = np.empty(LAYOUT.size, np.float32)
        self.model.read(LAYOUT, values)
        return values

    @property
    def value(self) -> float:
        values = self.read()
        assert (values == values[0]).all()
        return float(values[0])


@pytest.mark.parametrize(
    ("alignment", "merged", "rebase", "value", "kept"),
    [
        (Overwrite(), True, False, 5.0, KeptWork.NOTHING),
        (Overwrite(), False, False, 5.0, KeptWork.NOTHING),
        (Overwrite(), False, True, 5.0 + 0.75, KeptWork.EVERYTHING),
        (Overwrite(), True, True, 5.0, KeptWork.NOTHING),
        (Blend(0.5), True, False, (5.0 + 1.75) / 2, KeptWork.NOTHING),
        (Carry(), True, False, 5.0 + 0.25, KeptWork.SINCE_SNAPSHOT),
        (Carry(), False, False, 5.0, KeptWork.NOTHING),
        (Carry(), False, True, 5.0 + 0.75, KeptWork.EVERYTHING),
        (Carry(), False, True, 5.0 + 0.75, KeptWork.EVERYTHING),
        (Adaptive(), True, False, 5.0, KeptWork.NOTHING),
        (Eager(), True, False, 5.0 + 0.25, KeptWork.SINCE_SNAPSHOT),
    ],
)
def test_alignments(alignment: Alignment, merged: bool, rebase: bool, value: float, kept: KeptWork) -> None:
    bench = AlignerBench(AlignmentPolicy(alignment, rebase))
    bench.train(0.5)
    bench.publish()
    bench.train(0.25)
    assert bench.apply(5.0, merged=merged) is kept
    assert bench.value == value
    assert (bench.aligner.base == 5.0).all()
    bench.aligner.load_commit()
    assert bench.value == 5.0


def test_bad_values_are_dropped() -> None:
    for alignment in (Overwrite(), Blend(0.5), Carry()):
        bench = AlignerBench(AlignmentPolicy(alignment, rebase=True))
        bench.train(np.nan)
        bench.publish()
        assert bench.apply(5.0, merged=False, drop_work=True) is KeptWork.NOTHING
        assert bench.value == 5.0


def test_rebases_in_a_row_are_limited() -> None:
    bench = AlignerBench(AlignmentPolicy(rebase=True))
    outcomes = []
    for version in range(MAX_REBASES + 2):
        bench.train(0.5)
        outcomes.append(bench.apply(float(version), merged=False))
    assert outcomes == [KeptWork.EVERYTHING] * MAX_REBASES + [KeptWork.NOTHING, KeptWork.EVERYTHING]
    assert bench.value == MAX_REBASES + 1 + 0.5


def test_adaptive_carries_while_nodes_agree() -> None:
    bench = AlignerBench(AlignmentPolicy(Adaptive(high=0.6, low=0.4)))
    carried = []
    for cosine in (0.5, 0.7, 0.5, 0.3, None):
        bench.publish()
        bench.train(0.25)
        carried.append(bench.apply(1.0, cosine=cosine) is KeptWork.SINCE_SNAPSHOT)
    assert carried == [False, True, True, False, False]


def test_eager_takes_its_share_of_the_outer_step() -> None:
    bench = AlignerBench(AlignmentPolicy(Eager(), outer=SGD(0.5)))
    bench.train(-1.0)
    bench.publish()
    assert bench.value == 0.0, "a node alone keeps what it has trained"
    bench.apply(0.5)
    bench.train(-2.0)
    bench.publish(1, nodes=4)
    assert bench.value == pytest.approx(0.5 - 0.5 * 2.0 / 4)
    bench.train(-0.25)
    bench.apply(-3.0)
    assert bench.value == pytest.approx(-3.25)


def test_eager_prediction_is_undone_without_merge() -> None:
    bench = AlignerBench(AlignmentPolicy(Eager(), rebase=True, outer=SGD(0.5)))
    bench.train(-2.0)
    bench.publish(nodes=4)
    assert bench.value != -1.0
    bench.train(-0.25)
    assert bench.apply(3.0, merged=False) is KeptWork.EVERYTHING
    assert bench.value == pytest.approx(3.0 - 2.25)


@pytest.mark.parametrize("rebase", [False, True])
@pytest.mark.parametrize("alignment", [Overwrite(), Blend(0.5), Carry(), Adaptive(), Eager()])
def test_buffers_stay_between_the_own_and_the_committed_values(alignment: Alignment, rebase: bool) -> None:
    """The local variance fell by 40 since the snapshot. With the run's mean of 10, carrying that would give -30."""
    pieces = (replace(LAYOUT.pieces[0], role="buffer"), *LAYOUT.pieces[1:])
    layout, count = replace(LAYOUT, pieces=pieces), pieces[0].elements
    model = ToyModel()
    aligner = Aligner(model, layout, full(50.0), AlignmentPolicy(alignment, rebase, SGD(2.0)))
    values = np.empty(layout.size, np.float32)
    for version, merged in enumerate((True, True, False)):
        model.read(layout, values)
        before = values[:count].copy()
        aligner.record_snapshot(values.copy(), version, nodes=2)
        model.read(layout, values)
        assert (values[:count] == before).all(), "statistics are not predicted"
        own = 10.0 if version == 0 else 0.5
        model.poison(own)
        aligner.apply_commit(full(10.0), merged=merged, cosine=0.9)
        model.read(layout, values)
        assert (own <= values[:count]).all() and (values[:count] <= 10.0).all()


def test_statistics_follow_the_data_as_fast_as_on_one_machine() -> None:
    """Half of the steps are trained while a merge is on its way."""
    layout = replace(LAYOUT, pieces=tuple(replace(piece, role="buffer") for piece in LAYOUT.pieces))
    model, values = ToyModel(), np.empty(layout.size, np.float32)
    aligner = Aligner(model, layout, full(100.0), AlignmentPolicy(Carry()))

    def train_three_steps() -> FlatArray:
        model.read(layout, values)
        model.write(layout, values * np.float32(0.9**3))
        model.read(layout, values)
        return values.copy()

    for version in range(10):
        snapshot = train_three_steps()
        aligner.record_snapshot(snapshot.copy(), version)
        train_three_steps()
        aligner.apply_commit(snapshot, merged=True, cosine=None)
    model.read(layout, values)
    assert values == pytest.approx(100 * 0.9**60, rel=1e-3)


def test_roll_back_drops_work() -> None:
    bench = AlignerBench(AlignmentPolicy(Carry()))
    bench.train(0.5)
    bench.publish()
    bench.aligner.roll_back()
    assert bench.value == 1.0
    assert bench.apply(5.0) is KeptWork.NOTHING and bench.value == 5.0


def test_rounding_is_no_delta() -> None:
    bench = AlignerBench(AlignmentPolicy(), Bf16Model(), start=1.0 - 1e-3)
    assert (bench.aligner.base == np.float32(1.0 - 1e-3)).all()
    assert (bench.delta() == 0.0).all() and bench.value != np.float32(1.0 - 1e-3)
    bench.train(-0.25)
    bench.apply(1.0 - 2e-3)
    assert (bench.delta() == 0.0).all()


def test_resumed_fragment_keeps_training() -> None:
    for model in (ToyModel(fill=0.5), Bf16Model(fill=0.5)):
        aligner = Aligner(model, LAYOUT, full(1.0 - 1e-3), AlignmentPolicy(), keep=True)
        values = np.empty(LAYOUT.size, np.float32)
        model.read(LAYOUT, values)
        assert (values == 0.5).all() and (aligner.base == np.float32(1.0 - 1e-3)).all()


def align_torch_model(
    dtypes: Sequence[torch.dtype], policy: AlignmentPolicy, *, merged: bool, prepare: bool, trains: bool = True
) -> tuple[FlatArray, KeptWork]:
    """Return the parameters after a commit, as the model's formats keep them."""
    noise = np.random.default_rng(0)
    model = TorchModel(nn.ParameterList([nn.Parameter(torch.zeros(3, 50).to(dtype)) for dtype in dtypes]))
    (layout,) = ByBytes().layouts(model.schema, 1)
    old = noise.normal(1.0, 0.1, layout.size).astype(np.float32)
    new = old + noise.normal(0.0, 0.01, layout.size).astype(np.float32)
    aligner, values = Aligner(model, layout, old, policy), np.empty(layout.size, np.float32)
    snapshot = np.empty(layout.size, aligner.snapshot_dtype)
    read_fragment(model, layout, snapshot)
    aligner.record_snapshot(snapshot, 0)
    if trains:
        model.read(layout, values)
        model.write(layout, values * np.float32(1.02))
    change = aligner.prepare_change(new, merged=merged) if prepare else None
    assert (change is not None) == prepare
    kept = aligner.apply_commit(new, merged=merged, cosine=None, change=change)
    model.read(layout, values)
    return values, kept


@pytest.mark.parametrize("dtypes", [[torch.float32], [torch.bfloat16], [torch.bfloat16, torch.float32, torch.float16]])
@pytest.mark.parametrize("merged", [False, True])
@pytest.mark.parametrize("alignment", [Carry()])
def test_prepared_change_gives_the_same_parameters(
    dtypes: list[torch.dtype], merged: bool, alignment: Alignment
) -> None:
    policy = AlignmentPolicy(alignment, rebase=True)
    prepared, kept = align_torch_model(dtypes, policy, merged=merged, prepare=True)
    computed, expected = align_torch_model(dtypes, policy, merged=merged, prepare=False)
    assert kept is expected is (KeptWork.SINCE_SNAPSHOT if merged else KeptWork.EVERYTHING)
    precision = 2.0**-7 if torch.bfloat16 in dtypes else 1e-6  # a last bit may be rounded differently
    np.testing.assert_allclose(prepared, computed, rtol=precision)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16])
def test_node_without_new_steps_gets_exactly_the_commit(dtype: torch.dtype) -> None:
    prepared, _ = align_torch_model([dtype], AlignmentPolicy(Carry()), merged=True, prepare=True, trains=False)
    committed, _ = align_torch_model([dtype], AlignmentPolicy(), merged=True, prepare=False, trains=False)
    assert np.array_equal(prepared, committed)


@pytest.mark.parametrize("alignment", [Blend(0.5), Eager()])
def test_only_additions_are_prepared(alignment: Alignment) -> None:
    align_torch_model([torch.float32], AlignmentPolicy(alignment), merged=True, prepare=False)
    model = TorchModel(nn.Linear(3, 3))
    (layout,) = ByBytes().layouts(model.schema, 1)
    aligner = Aligner(model, layout, np.ones(layout.size, np.float32), AlignmentPolicy(alignment))
    assert not aligner.can_prepare and aligner.prepare_change(aligner.base, merged=True) is None


def test_outdated_change_is_not_added() -> None:
    """Two commits arrive before the next step, so the second change was computed from the wrong parameters."""
    model = TorchModel(nn.Linear(3, 3))
    (layout,) = ByBytes().layouts(model.schema, 1)
    first, second, third = (np.full(layout.size, value, np.float32) for value in (1.0, 2.0, 4.0))
    aligner = Aligner(model, layout, first, AlignmentPolicy(rebase=True))
    model.write(layout, first + 0.5)
    for commit, change in [(one, aligner.prepare_change(one, merged=False)) for one in (second, third)]:
        aligner.apply_commit(commit, merged=False, cosine=None, change=change)
    values = np.empty(layout.size, np.float32)
    model.read(layout, values)
    assert (values == 4.5).all()


# -- counters ----------------------------------------------------------------------------------------------


def second_claim(policy: AlignmentPolicy, *, merged: bool) -> tuple[int, int]:
    """Return the steps and tokens of a second snapshot: 20 until the first, 3 until its commit, 7 more."""
    bench = LearnerBench(run=make_run(replace(SETTINGS, fragments=1)), policy=policy)
    bench.train(23)
    commit = bench.make_commit(next_commit(bench.learner.state, 0, bench.run, due_step=30, newest_step=20), 1.0)
    bench.learner.deliver(replace(commit, merged=merged))
    bench.train(7)
    return bench.snapshots[-1].steps, bench.snapshots[-1].tokens


def test_kept_steps_are_claimed_again() -> None:
    assert second_claim(AlignmentPolicy(), merged=True) == (6, 48)
    assert second_claim(AlignmentPolicy(Blend(0.5)), merged=True) == (6, 48)
    assert second_claim(AlignmentPolicy(Carry()), merged=True) == (10, 80)
    assert second_claim(AlignmentPolicy(Carry()), merged=False) == (6, 48)
    assert second_claim(AlignmentPolicy(rebase=True), merged=False) == (30, 240)


def test_delta_contains_carried_steps() -> None:
    bench = LearnerBench(run=make_run(replace(SETTINGS, fragments=1)), policy=AlignmentPolicy(Carry()))
    bench.train(23)
    commit = bench.make_commit(next_commit(bench.learner.state, 0, bench.run, due_step=30, newest_step=20), 5.0)
    bench.learner.deliver(commit)
    bench.train(7)
    snapshot = bench.snapshots[-1]
    assert snapshot.base is commit.parameters
    assert (snapshot.base - snapshot.values == 10 * 0.125).all(), "ten steps are claimed"


def test_policy_from_settings() -> None:
    settings = DiLoCo(alignment=Overwrite(), stale="reject", outer=SGD(0.5))
    assert AlignmentPolicy.from_settings(settings) == AlignmentPolicy(Overwrite(), False, SGD(0.5))
    settings = DiLoCo(sync_every=20)
    assert AlignmentPolicy.from_settings(settings) == AlignmentPolicy(Carry(), True, DEFAULT_OUTER.for_round(20))
    assert AlignmentPolicy.from_settings(DiLoCo.eager()).round_steps == 30
    assert AlignmentPolicy.from_settings(DiLoCo.eager(), splits_work=True).round_steps == 0


@pytest.mark.parametrize("merged", [True, False])
def test_prepared_change_limits_buffers_as_the_slow_way_does(merged: bool) -> None:
    results = []
    for is_prepared in (True, False):
        model = TorchModel(nn.Sequential(nn.BatchNorm1d(30), nn.Linear(30, 20), nn.BatchNorm1d(20)))
        (layout,) = ByBytes().layouts(model.schema, 1)
        start, snapshot, own, commit = np.random.default_rng(0).random((4, layout.size), np.float32)
        aligner = Aligner(model, layout, start, AlignmentPolicy(Carry(), rebase=True))
        aligner.record_snapshot(snapshot, 0)
        model.write(layout, own)
        change = aligner.prepare_change(commit, merged=merged) if is_prepared else None
        assert (change is not None) == is_prepared
        aligner.apply_commit(commit, merged=merged, cosine=None, change=change)
        results.append(np.empty_like(own))
        model.read(layout, results[-1])
        assert model.parameter("2.running_var").min() >= 0 > results[-1].min()
    np.testing.assert_allclose(*results, atol=1e-6)
