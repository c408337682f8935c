"""Which buffers are merged, such as the statistics of a BatchNorm, and what a node keeps of its own.

A merged buffer is the nodes' mean, without an outer optimizer, and no codec rounds it (see ``codec_buffers``).
"""

from dataclasses import replace
from itertools import accumulate
from typing import Final, Literal, TypeAlias

import numpy as np

from gradientmail_core.tensors.model import FlatArray
from gradientmail_core.tensors.schema import FragmentLayout, Schema

BufferMode: TypeAlias = Literal["statistics", "mean", "local"]
"""Which buffers are averaged over all nodes: the running statistics of normalization layers, all, or none."""
DEFAULT_BUFFERS: Final[BufferMode] = "statistics"
"""Statistics must fit the merged weights. Other buffers, such as masks, are usually the same on every node."""
RUNNING_STATISTICS: Final = ("running_mean", "running_var")
"""The names of the buffers in which BatchNorm and similar layers keep the statistics of their inputs."""


def keeps_statistics_local(run_schema: Schema, schema: Schema) -> bool:
    """Return True if the run merges no buffers, and the model only adds those that are merged by default."""
    others = Schema.of(t for t in schema.tensors if t.role != "buffer" or not t.name.endswith(RUNNING_STATISTICS))
    return others.digest == run_schema.digest and all(tensor.role != "buffer" for tensor in others.tensors)


def make_buffer_layout(layout: FragmentLayout) -> FragmentLayout:
    """Return the layout of a fragment's buffers alone."""
    pieces = [piece for piece in layout.pieces if piece.role == "buffer"]
    offsets = accumulate((piece.elements for piece in pieces), initial=0)
    return FragmentLayout(
        layout.fragment, tuple(replace(piece, offset=offset) for piece, offset in zip(pieces, offsets, strict=False))
    )


def limit_buffer(aligned: FlatArray, own: FlatArray, committed: FlatArray) -> None:
    """Keep a buffer that was ``aligned`` like parameters between the node's ``own`` values and the ``committed`` ones.

    A variance plus a change could be negative. The committed values alone would lack the steps that were trained during
    each merge, so statistics would follow the weights too slowly, and spoil the model's predictions.
    """
    np.fmax(aligned, np.fmin(own, committed), out=aligned)
    np.fmin(aligned, np.fmax(own, committed), out=aligned)
