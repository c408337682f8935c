"""Partitions: how a model is divided into fragments.

Each element of the model is in exactly one fragment. Tensors that are too large for one fragment, such as the embedding
of a small model, are split by rows, that is, by the index of their first dimension.
"""

import heapq
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise
from typing import Protocol

from gradientmail_core.algorithms.settings_json import NamedAlgorithm, Settings, parse_algorithm
from gradientmail_core.errors import ConfigurationError
from gradientmail_core.tensors.schema import FragmentLayout, Piece, Schema, TensorSpec


class Partition(Protocol):
    """Divides a model into fragments. Every node gets the same result."""

    def layouts(self, schema: Schema, fragments: int) -> tuple[FragmentLayout, ...]:
        """Return the layout of each fragment.

        Raises :class:`ConfigurationError` if the model is too small for that many fragments.
        """
        ...

    def settings(self) -> Settings:
        """Return plain JSON that :func:`parse_partition` accepts."""
        ...


@dataclass(frozen=True)
class ByBytes(NamedAlgorithm):
    """Fragments of nearly equal size.

    This spreads uploads evenly over time, and in Decoupled DiLoCo (arXiv 2604.21428) trains as well as the
    alternatives. Tensors are assigned from the largest to the smallest, each to the fragment that is smallest so far.
    The largest fragment is at most 4/3 of the best possible size (Graham 1969), unless single rows are larger than a
    fragment.
    """

    def layouts(self, schema: Schema, fragments: int) -> tuple[FragmentLayout, ...]:
        _check_fillable(schema, fragments)
        return _layouts(_balance(_split_evenly(schema.tensors, fragments), [[] for _ in range(fragments)]))


@dataclass(frozen=True)
class Strided(NamedAlgorithm):
    """Transformer block ``i`` belongs to fragment ``i mod P``, where P is the number of fragments.

    This is the partition of Streaming DiLoCo (arXiv 2501.18512, section 2.3). A tensor's block is the first number in
    its name: ``model.layers.7.mlp.weight`` is in block 7. Embeddings, heads and final norms belong to no block; they
    are added to the smallest fragments.
    """

    def layouts(self, schema: Schema, fragments: int) -> tuple[FragmentLayout, ...]:
        _check_fillable(schema, fragments)
        numbers = sorted({block for tensor in schema.tensors if (block := block_number(tensor.name)) is not None})
        fragment_of = {number: index % fragments for index, number in enumerate(numbers)}
        assigned: list[list[_Part]] = [[] for _ in range(fragments)]
        without_block: list[TensorSpec] = []
        for tensor in schema.tensors:
            block = block_number(tensor.name)
            if block is None:
                without_block.append(tensor)
            else:
                assigned[fragment_of[block]].append(_Part.whole(tensor))
        return _layouts(_balance(_split_rows(without_block, max(1, schema.elements // (4 * fragments))), assigned))


DEFAULT_PARTITION = ByBytes()

_CLASSES: tuple[type[Partition], ...] = (ByBytes, Strided)
_BLOCK_NUMBER = re.compile(r"(?:^|\.)(\d+)(?:\.|$)")


def parse_partition(settings: Mapping[str, object]) -> Partition:
    """Return the partition with these settings, or raise :class:`ConfigurationError`."""
    return parse_algorithm(settings, _CLASSES, "partition")


def block_number(name: str) -> int | None:
    """Return the number of the transformer block that a tensor belongs to; None if it belongs to none."""
    match = _BLOCK_NUMBER.search(name)
    return None if match is None else int(match[1])


@dataclass(frozen=True, slots=True, order=True)
class _Part:
    """Rows ``start`` to ``stop`` of a tensor. A scalar has one row."""

    name: str
    start: int
    stop: int
    tensor: TensorSpec

    @classmethod
    def whole(cls, tensor: TensorSpec) -> "_Part":
        return cls(tensor.name, 0, _rows(tensor), tensor)

    @property
    def elements(self) -> int:
        return (self.stop - self.start) * _row_elements(self.tensor)


def _rows(tensor: TensorSpec) -> int:
    return tensor.shape[0] if tensor.shape else 1


def _row_elements(tensor: TensorSpec) -> int:
    return tensor.elements // max(_rows(tensor), 1)


def _check_fillable(schema: Schema, fragments: int) -> None:
    if not 1 <= fragments <= schema.elements:
        raise ConfigurationError(
            f"A model with {schema.elements} trainable parameters can't be divided into {fragments} fragments.",
            "Use at least one fragment, and no more than the model has tensor rows.",
        )


def _split_evenly(tensors: Sequence[TensorSpec], fragments: int) -> list[_Part]:
    """Split tensors into parts that are at most as large as a fragment, and at least as many as there are fragments."""
    share = sum(tensor.elements for tensor in tensors) // fragments
    while True:
        parts = _split_rows(tensors, share)
        available = sum(1 for part in parts if part.elements)
        if available >= fragments:
            return parts
        if share == 1:
            raise _too_many_fragments(fragments, available)
        share //= 2


def _split_rows(tensors: Iterable[TensorSpec], share: int) -> list[_Part]:
    """Split tensors with more than ``share`` elements into parts of at most that size, or of one row."""
    parts: list[_Part] = []
    for tensor in tensors:
        rows = _rows(tensor)
        step = rows if tensor.elements <= share else max(1, share // _row_elements(tensor))
        borders = [*range(0, rows, max(step, 1)), rows]
        parts += [_Part(tensor.name, start, stop, tensor) for start, stop in pairwise(borders)] or [_Part.whole(tensor)]
    return parts


def _balance(parts: Iterable[_Part], fragments: list[list[_Part]]) -> list[list[_Part]]:
    """Add ``parts`` to the fragments, from the largest to the smallest, each to the smallest fragment."""
    sizes = [(sum(part.elements for part in assigned), index) for index, assigned in enumerate(fragments)]
    heapq.heapify(sizes)
    for part in sorted(parts, key=lambda part: (-part.elements, part.name, part.start)):
        size, smallest = sizes[0]
        fragments[smallest].append(part)
        heapq.heapreplace(sizes, (size + part.elements, smallest))
    return fragments


def _layouts(fragments: Sequence[Sequence[_Part]]) -> tuple[FragmentLayout, ...]:
    layouts = tuple(FragmentLayout(index, _pieces(parts)) for index, parts in enumerate(fragments))
    if not all(layout.size for layout in layouts):
        raise _too_many_fragments(len(layouts), sum(1 for layout in layouts if layout.size))
    return layouts


def _pieces(parts: Sequence[_Part]) -> tuple[Piece, ...]:
    """Return the parts of a fragment one after the other. Adjacent rows of a tensor become one piece."""
    joined: list[_Part] = []
    for part in sorted(parts, key=lambda part: (part.name, part.start)):
        if joined and joined[-1].name == part.name and joined[-1].stop == part.start:
            joined[-1] = _Part(part.name, joined[-1].start, part.stop, part.tensor)
        else:
            joined.append(part)
    offsets = accumulate((part.elements for part in joined), initial=0)
    return tuple(_piece(part, offset) for part, offset in zip(joined, offsets, strict=False))


def _piece(part: _Part, offset: int) -> Piece:
    tensor = part.tensor
    if part.start == 0 and part.stop == _rows(tensor):
        return Piece(tensor.name, tensor.shape, offset, None, tensor.role)
    rows = (part.start, part.stop)
    return Piece(tensor.name, (part.stop - part.start, *tensor.shape[1:]), offset, rows, tensor.role)


def _too_many_fragments(fragments: int, possible: int) -> ConfigurationError:
    return ConfigurationError(
        f"The model has only enough tensor rows for {possible} of {fragments} fragments.",
        f"Use at most {possible} fragments.",
    )
