"""Sketches keep distances, and the tolerance follows a device's own noise."""

import math
from types import SimpleNamespace

import mlx.core as mx
import pytest
import torch

from gradientmail_core.tools.compare.gradients import check_gradients
from gradientmail_core.tools.compare.record import Runs
from gradientmail_core.tools.compare.startup.gradientmail_observer import still_weights
from gradientmail_core.tools.compare.startup.gradientmail_observer.digests import digest_samples
from gradientmail_core.tools.compare.startup.gradientmail_observer.loop_probes import LoopProbes
from tests.core.tools.compare.test_checks import DIFFERS, UNJUDGED, make_record


def sketch(*tensors):
    return still_weights.sketch(enumerate(tensors))


def make_noisy(name, error, steps=range(1, 9), **values):
    record = make_record(name, steps)
    for one in record.find("gradient"):
        vars(one).update(sketch=[value * (1 + error) for value in one.sketch], **values)
    return record


def test_sketch_keeps_distances_in_any_layout(monkeypatch):
    monkeypatch.setattr(still_weights, "CHUNK", 2048)
    one, other = torch.randn(2, 70, 90, generator=torch.Generator().manual_seed(0))
    for same in (one.T.contiguous().T, one.to_sparse(), one.double(), mx.array(one.numpy())):
        assert math.dist(sketch(same), sketch(one)) < 1e-5 * one.norm()
    assert 0.5 < math.dist(sketch(one), sketch(one + other / 100)) / (other / 100).norm() < 2
    assert math.dist(sketch(one, other), sketch(other, one)) > one.norm()


@pytest.mark.parametrize(
    ("is_rough", "error", "noise", "verdict"),
    [
        (False, 1e-6, 0, "agrees"),
        (False, 1e-3, 0, DIFFERS),
        (True, 1e-3, 0, "agrees"),
        (True, 0.02, 0.01, "agrees"),
        (True, 0.05, 0.01, DIFFERS),
        (True, 0.2, 0.2, UNJUDGED),
    ],
)
def test_rounding_is_tolerated_as_far_as_the_stock_run_has_it(is_rough, error, noise, verdict):
    runs = Runs(make_noisy("stock", 0, is_rough=is_rough), [make_noisy("late", error)], make_noisy("stock", noise))
    assert check_gradients(runs).verdict == verdict


@pytest.mark.parametrize(("shifted", "text", "verdict"), [(1, "7 equal", "agrees"), (5, "3 equal", UNJUDGED)])
def test_step_under_another_number_proves_nothing(shifted, text, verdict):
    late = make_noisy("late", 1, range(9 - shifted, 9))
    for one in late.find("batch"):
        one.shift = 1
    row = check_gradients(Runs(make_noisy("stock", 0), [make_record("first", range(1, 9 - shifted)), late]))
    assert (row.shared, row.verdict) == (f"{text}, {shifted} unproven", verdict)


@pytest.mark.parametrize(("steps", "verdict"), [(6, "agrees"), (3, UNJUDGED)])
def test_steps_after_an_own_early_stop_are_unproven(steps, verdict):
    stock = make_record("stock", range(1, steps + 1))
    stock.find("end")[0].is_early = True
    row = check_gradients(Runs(stock, [make_record("late", range(1, steps + 2))]), 8)
    assert (row.shared, row.verdict) == (f"{steps} equal, {8 - steps} unproven", verdict)


def test_step_that_no_machine_trains_is_found():
    row = check_gradients(Runs(make_noisy("stock", 0), [make_record("late", [1, 2, 4, 5, 6, 7, 8])]))
    assert (row.verdict, row.step) == (DIFFERS, 3)


@pytest.mark.parametrize(("samples", "verdict"), [([2, 1], UNJUDGED), ([1, 1], DIFFERS), ([1, 9], DIFFERS)])
def test_only_another_order_may_be_harmless(samples, verdict):
    late = make_record("late", range(1, 9))
    for batch, gradient, sample in zip(late.find("batch"), late.find("gradient"), samples, strict=False):
        batch.samples, gradient.sketch = [sample], [sample, 1]
    assert check_gradients(Runs(make_noisy("stock", 0), [late])).verdict == verdict


def test_boxes_of_an_image_are_not_counted_as_samples():
    assert len(digest_samples({"labels": [torch.ones(3, 4)] * 4, "pixels": torch.ones(4, 8, 8)})) == 4


def test_two_steps_of_a_loop_that_catches_up_keep_different_shifts():
    shifts = []
    for shift in (0, -1):  # the job's counter stands still meanwhile
        recorder = SimpleNamespace(shift=shift, note_samples=lambda *_: None, note_loss=lambda _: None)
        state = {"is_training": True, "is_idling": False, "is_catching_up": True, "_samples": [1]}
        LoopProbes.note_gradient(SimpleNamespace(**state, _recorder=recorder, _loop=SimpleNamespace(steps=40)))
        shifts.append(recorder.shift)
    assert all(shifts) and len(set(shifts)) == 2
