"""Applies the step of :class:`~gradientmail_core.algorithms.outer_optimizers.Isotropic` to a group of bands."""

from collections.abc import Sequence
from typing import NamedTuple, TypeVar

import numpy as np
from numpy.typing import NDArray

from gradientmail_core.algorithms.whitening import Band, Group, Matrix, Stack, whiten_slab
from gradientmail_core.tensors import compiled_loops
from gradientmail_core.tensors.kernels import scratch
from gradientmail_core.tensors.model import FlatArray

S = TypeVar("S", bound=np.generic)


class StepArrays(NamedTuple):
    """The last two are written, and may be the same memory as an input."""

    delta: FlatArray
    earlier: FlatArray
    parameters: FlatArray
    new_earlier: FlatArray
    new_parameters: FlatArray


class Shares(NamedTuple):
    """How much of the whitened delta, of the delta itself and of the earlier ones a band's step has.

    The earlier deltas then fade by ``momentum``, and the whitened one is added to them. A parameter whose delta is
    zero stays as it is if its size is at most ``kept_size``.
    """

    white: float
    delta: float
    earlier: float
    momentum: float
    kept_size: float = 0.0


def step_bands(group: Group, arrays: StepArrays, roots: Stack, shares: Sequence[Shares]) -> None:
    """Take the step. A parameter that is zero stays so if its delta is zero, as a pruned weight must."""
    if not compiled_loops.step_bands(arrays, group.places, roots, np.array(shares, np.float32)):
        for band, own_roots, of in zip(group.bands, group.split(roots), shares, strict=True):
            for slabs in map(StepArrays, *map(band.view_slabs, arrays)):
                _step_slab(band, own_roots, slabs, of)


def _step_slab(band: Band, roots: Stack, slabs: StepArrays, of: Shares) -> None:
    delta, earlier, parameters, new_earlier, new_parameters = slabs
    white, change = (_scratch_like(name, delta, np.float32) for name in ("outer.white", "outer.change"))
    whiten_slab(band, roots, delta, white)
    if of.earlier:
        np.multiply(earlier, of.earlier, change)
        if of.delta:
            change += delta * of.delta
    else:
        np.multiply(delta, of.delta, change)
    np.multiply(earlier, of.momentum, new_earlier)
    new_earlier += white
    change += np.multiply(white, of.white, white)
    if np.equal(delta, 0.0, out=_scratch_like("outer.zeros", delta, np.bool_)).any():
        change *= (np.abs(parameters) > of.kept_size) | (delta != 0.0)
    np.subtract(parameters, change, new_parameters)


def _scratch_like(name: str, slab: Matrix, dtype: type[S]) -> NDArray[S]:
    return scratch(name, slab.size, dtype).reshape(slab.shape)
