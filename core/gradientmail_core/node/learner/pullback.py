"""Pullback: removes from the model, ahead of a slow merge, the part of its own delta that the merge won't keep.

The nodes of a shared job raise their learning rates, and the merge keeps only ``1 / sqrt(nodes)`` of each delta. A node
that trains on from all of its delta corrects the excess itself, and the commit then corrects it again. If a merge takes
several steps, the nodes swing around each other. So a node trains without the excess until the commit arrives.

That changes only where the node computes its gradients. The commit ends the pullback, so no delta contains it.
"""

import math
from dataclasses import dataclass

import numpy as np

from gradientmail_core.tensors import compiled_loops
from gradientmail_core.tensors.codec_buffers import buffer_spans
from gradientmail_core.tensors.codec_float import round_to_bf16
from gradientmail_core.tensors.kernels import for_blocks, scratch
from gradientmail_core.tensors.model import FlatArray
from gradientmail_core.tensors.model_formats import ModelArray, RoundedSpan, round_like_model, widen
from gradientmail_core.tensors.schema import FragmentLayout
from gradientmail_core.utils import large_arrays


@dataclass(frozen=True, slots=True, eq=False)
class Pullback:
    """A temporary correction that moves a fragment part of the way back to its last commit, during a slow merge.

    Attributes:
        version: The version that the snapshot in the merge was trained from.
        values: The numbers to add to the fragment. They are subtracted again when the next commit arrives.
    """

    fragment: int
    version: int
    values: ModelArray


def find_excess(nodes: float) -> float:
    """Return the share of a node's own delta that a merge of several nodes doesn't keep: ``1 - 1 / sqrt(nodes)``."""
    return 1 - 1 / math.sqrt(nodes)


def compute_pullback(
    layout: FragmentLayout, base: FlatArray, trained: ModelArray, spans: tuple[RoundedSpan, ...], share: float
) -> ModelArray:
    """Return ``share * (base - trained)``, which moves trained weights part of the way back to their last commit.

    The result is 0 for buffers. Adding it gives numbers that the model can hold, so subtracting it again leads back.

    Args:
        spans: The parts of the fragment that the model holds in a lower precision.
    """
    values: ModelArray = large_arrays.empty_bytes(trained.nbytes).view(trained.dtype)

    def compute_block(start: int, stop: int) -> None:
        if compiled_loops.approach_in_bf16(base[start:stop], trained[start:stop], share, values[start:stop]):
            return
        trained_fp32 = widen(trained, start, stop, scratch("right", stop - start, np.float32))
        change = scratch("left", stop - start, np.float32)
        with np.errstate(all="ignore"):  # a delta that isn't finite is refused elsewhere
            np.subtract(base[start:stop], trained_fp32, out=change)
            change *= share
            if spans:
                change += trained_fp32
                round_like_model(change, start, spans)
                change -= trained_fp32
        _store(change, values[start:stop])

    for_blocks(layout.size, compute_block)
    for span in buffer_spans(layout):
        values[span] = 0
    return values


def subtract_pullback(pullback: Pullback, values: ModelArray, start: int) -> None:
    """Subtract a pullback in place from at most one block of a fragment's values.

    Args:
        start: The position of ``values`` in the fragment.
    """
    if compiled_loops.subtract_in_bf16(values, pullback.values[start : start + values.size]):
        return
    difference = widen(values, 0, values.size, scratch("left", values.size, np.float32))
    with np.errstate(all="ignore"):
        difference -= widen(pullback.values, start, start + values.size, scratch("right", values.size, np.float32))
    _store(difference, values)


def _store(values: FlatArray, out: ModelArray) -> None:
    """Copy fp32 values into ``out``, and round them if that holds bf16 (as uint16)."""
    if out.dtype == np.uint16:
        round_to_bf16(values, out.view(np.uint16))
    else:
        np.copyto(out, values)
