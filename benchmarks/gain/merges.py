"""Merges the nodes of a training as a run does, with the library's outer step and schedule, but without a mailbox."""

from collections.abc import Mapping
from itertools import accumulate
from typing import Final

import numpy as np

from benchmarks.gain.training import Training
from benchmarks.quality.batched_nodes import Weights
from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.algorithms.outer_optimizers import SGD, MeasuredMerge, Nesterov, OuterOptimizer, round_trip
from gradientmail_core.algorithms.schedule import SHORTEST_INTERVAL, choose_interval
from gradientmail_core.tensors.codecs import get_codec
from gradientmail_core.tensors.model import FlatArray
from gradientmail_core.tensors.schema import FragmentLayout, Piece

CONSTANT_METHODS: Final[Mapping[str, OuterOptimizer]] = {
    "averaging": SGD(),
    "SGD 1.5": SGD(1.5),
    **{
        f"Nesterov {lr:g} / {momentum:g}": Nesterov(lr, momentum, warmup=0.0, inner_memory=0.0)
        for lr, momentum in ((0.7, 0.9), (0.4, 0.8), (0.7, 0.5), (1.0, 0.5))
    },
}
METHODS: Final[Mapping[str, OuterOptimizer]] = {
    "default": DiLoCo().outer,
    "unknown end": DiLoCo().outer,
    "no whitening": DiLoCo().outer,
    "4 bits": DiLoCo().outer,
    "Nesterov with warmup": Nesterov(lr=0.6, scale_with_participants=0.25),
    **CONSTANT_METHODS,
}


class Merges:
    """Call this after each step. It changes ``trained``, which has the parameters of each node as a row."""

    def __init__(self, training: Training, trained: FlatArray, weights: Weights) -> None:
        self._training, self._trained, self._outer = training, trained, METHODS[training.method]
        self._layout = _make_layout(weights, is_flat=training.method == "no whitening")
        self._commit: FlatArray = trained[0].copy()
        self._state = tuple(np.zeros_like(self._commit) for _ in self._outer.state_names())
        self._anchors: FlatArray | None = None  # from where the nodes train while a commit is on its way
        self._version = self._published_at = 0
        self._due_step = training.interval or SHORTEST_INTERVAL

    def __call__(self, step: int) -> None:
        is_last = step == self._training.steps
        if step >= self._due_step and self._anchors is None:
            self._merge(step)
        if self._anchors is not None and (step >= self._published_at + self._training.lag or is_last):
            self._trained += self._commit - self._anchors
            self._anchors = None
        if is_last:
            self._trained[:] = self._trained.mean(axis=0)

    def _merge(self, step: int) -> None:
        training, steps = self._training, step - self._published_at
        deltas = self._commit - self._trained
        self._anchors, earlier_commit = self._trained.copy(), self._commit.copy()
        if training.method == "4 bits":  # the formats of large models
            for row in deltas:
                round_trip(row, get_codec("INT4"))
        delta = deltas.mean(axis=0)
        reduction = float(np.square(deltas).mean() / (np.square(delta).mean() + 1e-30))
        merge = MeasuredMerge(self._layout, min(reduction, training.nodes))
        last_step = None if training.method == "unknown end" else training.steps
        self._version += 1
        outer = self._outer.for_round(steps, self._published_at, last_step, merge)
        outer.step(self._commit, delta, self._state, self._version, training.nodes)
        if training.method == "4 bits":
            change = self._commit - earlier_commit
            round_trip(change, get_codec("INT8"))
            self._commit = earlier_commit + change
            round_trip(self._state[0], get_codec("INT4"))
        # A run counts the interval from the step that its nodes have reached at the commit.
        chosen = max(training.lag - 1, 0) + choose_interval(step, SHORTEST_INTERVAL, lag_steps=training.lag)
        self._published_at, self._due_step = step, step + (training.interval or chosen)


def _make_layout(weights: Weights, *, is_flat: bool) -> FragmentLayout:
    offsets = accumulate((value.numel() for value in weights.values()), initial=0)
    shapes = ((value.numel(),) if is_flat else tuple(value.shape) for value in weights.values())
    return FragmentLayout(0, tuple(map(Piece, weights, shapes, offsets)))
