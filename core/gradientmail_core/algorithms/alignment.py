"""Alignments: how a node combines a new commit with what it trained in the meantime.

A node continues to train while a round is in progress. When the commit arrives, its parameters ``local`` have moved on
from the ``snapshot`` that it published:

=============  ================================  ====================================  =======================
alignment      new parameters, snapshot merged   new parameters, snapshot not merged   steps that still count
=============  ================================  ====================================  =======================
Overwrite      ``commit``                        ``commit``                            none
Blend          ``m*local + (1-m)*commit``        ``m*local + (1-m)*commit``            none
Carry          ``commit + (local - snapshot)``   ``commit``                            since the snapshot
Adaptive       like Carry or Overwrite           ``commit``                            likewise
Eager          ``commit + (local - guess)``      ``commit``                            since the snapshot
=============  ================================  ====================================  =======================

With ``stale="rebase"``, a snapshot that was not merged is kept under every alignment: the new parameters are
``commit + (local - base)``, where ``base`` is the commit that the node had trained from, and all steps still count.

Steps that still count are reported with the next snapshot, because its delta contains them. No step is reported twice
as merged.
"""

import enum
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Literal, TypeAlias, assert_never, get_args

import numpy as np

from gradientmail_core.algorithms.outer_optimizers import (
    OuterOptimizer,
)
from gradientmail_core.algorithms.settings_json import NamedAlgorithm, check_range, parse_algorithm
from gradientmail_core.tensors.kernels import for_blocks
from gradientmail_core.tensors.model import FlatArray

StalePolicy: TypeAlias = Literal["reject", "rebase"]

DEFAULT_STALE: StalePolicy = "rebase"
"""Training that has missed a merge is kept for the next one."""


@dataclass(frozen=True)
class Overwrite(NamedAlgorithm):
    """Use the commit, and drop the steps since the snapshot (Decoupled DiLoCo, arXiv 2604.21428)."""


@dataclass(frozen=True)
class Blend(NamedAlgorithm):
    """Mix the commit with the node's own parameters (Streaming DiLoCo, arXiv 2501.18512).

    ``mixing`` is the share of the node's own parameters. 0 is the same as :class:`Overwrite`, and 1 ignores the commit.
    """

    mixing: float = 0.5

    def __post_init__(self) -> None:
        check_range("mixing", self.mixing, 0.0, 1.0)


@dataclass(frozen=True)
class Carry(NamedAlgorithm):
    """Use the commit, and add the steps since the snapshot to it (LOSCAR, arXiv 2605.20866, without its mask)."""


@dataclass(frozen=True)
class Adaptive(NamedAlgorithm):
    """Switch between :class:`Carry` and :class:`Overwrite`, depending on how similar the nodes' deltas are.

    It starts with Overwrite. When the cosine similarity was at least ``high`` in ``hysteresis`` commits in a row, it
    switches to Carry; when it was at most ``low`` as often, it switches back.
    """

    high: float = 0.6
    low: float = 0.4
    hysteresis: int = 1

    def __post_init__(self) -> None:
        check_range("low", self.low, -1.0, 1.0)
        check_range("high", self.high, self.low, 1.0)
        check_range("hysteresis", self.hysteresis, 1)


@dataclass(frozen=True)
class Eager(NamedAlgorithm):
    """Continue at once with the node's own delta, and with those of the others one round late (arXiv 2502.12996).

    When a node publishes a snapshot, it takes its own share of the outer step: see :func:`guess_commit`. It loads the
    commit, which has the others' shares, at the end of the next round. In a run without a fixed ``sync_every``, with a
    budget or with ``split_work``, it loads the commit as soon as that arrives.
    """


Alignment: TypeAlias = Overwrite | Blend | Carry | Adaptive | Eager

DEFAULT_ALIGNMENT = Carry()
"""Steps that a node makes while its delta is being merged are kept."""


class KeptWork(enum.Enum):
    """Which of a fragment's trained steps and tokens still count after an alignment."""

    NOTHING = "nothing"
    SINCE_SNAPSHOT = "since the snapshot"
    EVERYTHING = "everything"

    def count_kept(self, trained: int, since_snapshot: int) -> int:
        """Return how many steps or tokens still count, given all of them and those since the snapshot."""
        match self:
            case KeptWork.NOTHING:
                return 0
            case KeptWork.SINCE_SNAPSHOT:
                return since_snapshot
            case KeptWork.EVERYTHING:
                return trained


@dataclass(frozen=True, slots=True)
class ArrivedCommit:
    """A new commit of a fragment, and the node's own parameters.

    * ``commit``: the new parameters.
    * ``local``: the node's current parameters.
    * ``base``: the commit that the node had trained from.
    * ``anchor``: the parameters right after the last snapshot: the snapshot itself, or where :class:`Eager` went from
      there. None if no snapshot was published.
    * ``merged``: whether the snapshot was merged.
    """

    commit: FlatArray
    local: FlatArray
    base: FlatArray
    anchor: FlatArray | None
    merged: bool


@dataclass(frozen=True, slots=True)
class AdaptiveState:
    """The state of :class:`Adaptive`: whether it acts like Carry, and how many commits in a row call for a switch."""

    carrying: bool = False
    streak: int = 0


def update_adaptive_state(alignment: Adaptive, state: AdaptiveState, cosine: float | None) -> AdaptiveState:
    """Return the state after a commit with this cosine similarity. None, for a single delta, changes nothing."""
    if cosine is None:
        return state
    calls_for_switch = cosine <= alignment.low if state.carrying else cosine >= alignment.high
    if not calls_for_switch:
        return replace(state, streak=0)
    if state.streak + 1 >= alignment.hysteresis:
        return AdaptiveState(not state.carrying)
    return replace(state, streak=state.streak + 1)


def align(
    alignment: Alignment,
    arrival: ArrivedCommit,
    out: FlatArray,
    *,
    rebase: bool = False,
    state: AdaptiveState = AdaptiveState(),
) -> KeptWork:
    """Write the new parameters to ``out``, which may be ``arrival.local``, and return which steps still count.

    ``state`` is only needed for :class:`Adaptive`; update it first with :func:`update_adaptive_state`.
    """
    if rebase and not arrival.merged:
        shift(arrival.local, arrival.base, arrival.commit, out)
        return KeptWork.EVERYTHING
    match alignment:
        case Overwrite():
            return _overwrite(arrival, out)
        case Blend(mixing):
            _blend(arrival.local, arrival.commit, mixing, out)
            return KeptWork.NOTHING
        case Carry() | Eager():
            return _carry(arrival, out)
        case Adaptive():
            return _carry(arrival, out) if state.carrying else _overwrite(arrival, out)
        case _:
            assert_never(alignment)


def guess_commit(
    outer: OuterOptimizer, base: FlatArray, state: tuple[FlatArray, ...], version: int, delta: FlatArray, nodes: int
) -> FlatArray:
    """Return the commit ``base`` plus one node's share of the next outer step.

    The paper gives each node its own outer optimizer, and feeds it ``mean(t-1) + (delta(t) - delta(t-1)) / nodes``.
    Momentum is linear, so that leads to the same parameters: the commit has all deltas up to the last round, and only
    this node's newest one is added.

    Args:
        outer: The run's outer optimizer.
        base: The parameters of the last commit.
        state: The optimizer's state for this node's deltas alone. It is updated.
        version: The number of the next commit.
        delta: This node's newest delta. It is overwritten.
        nodes: How many nodes train.
    """
    np.divide(delta, np.float32(nodes), out=delta)
    parameters = base.copy()
    outer.step(parameters, delta, state, version, nodes)
    return parameters


def parse_alignment(settings: Mapping[str, object]) -> Alignment:
    """Return the alignment with these settings, or raise :class:`ConfigurationError`."""
    classes: tuple[type[Alignment], ...] = get_args(Alignment)
    return parse_algorithm(settings, classes, "alignment")


def _overwrite(arrival: ArrivedCommit, out: FlatArray) -> KeptWork:
    for_blocks(out.size, lambda start, stop: np.copyto(out[start:stop], arrival.commit[start:stop]))
    return KeptWork.NOTHING


def _carry(arrival: ArrivedCommit, out: FlatArray) -> KeptWork:
    if not arrival.merged or arrival.anchor is None:
        return _overwrite(arrival, out)
    shift(arrival.local, arrival.anchor, arrival.commit, out)
    return KeptWork.SINCE_SNAPSHOT


def shift(local: FlatArray, origin: FlatArray, target: FlatArray, out: FlatArray) -> None:
    """Compute ``out = target + (local - origin)``; ``out`` may be ``local``."""

    def block(start: int, stop: int) -> None:
        part = out[start:stop]
        np.subtract(local[start:stop], origin[start:stop], out=part)
        np.add(part, target[start:stop], out=part)

    for_blocks(out.size, block)


def _blend(local: FlatArray, commit: FlatArray, mixing: float, out: FlatArray) -> None:
    """Compute ``out = commit + mixing*(local - commit)``, which is exactly ``commit`` for ``mixing=0``."""

    def block(start: int, stop: int) -> None:
        part = out[start:stop]
        np.subtract(local[start:stop], commit[start:stop], out=part)
        np.multiply(part, np.float32(mixing), out=part)
        np.add(part, commit[start:stop], out=part)

    for_blocks(out.size, block)
