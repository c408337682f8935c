"""Whitening: gives all directions in the delta of a weight matrix about the same length.

A few directions dominate such a delta. The loss is steep along them, so a longer step overshoots. In the many others,
training is slow, and a longer step helps. IsoLoCo (arXiv 2607.03011) therefore makes the singular values of each matrix
equal. Here that is done for *tiles* of a matrix, so that the time for each parameter doesn't grow with the model, and
a matrix may be divided among fragments.

The results are the same bytes on every CPU, although BLAS multiplies the matrices. All factors are rounded to multiples
of 2**-22, and all sums stay below 2**9. So fp64 holds every product and sum exactly, in any order.
"""

import math
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from functools import lru_cache
from typing import Final, TypeAlias, TypeVar

import numpy as np
from numpy.typing import NDArray

from gradientmail_core.tensors.kernels import BLOCK, scratch
from gradientmail_core.tensors.model import FlatArray
from gradientmail_core.tensors.schema import FragmentLayout, Piece

S = TypeVar("S", bound=np.generic)
Stack: TypeAlias = NDArray[np.float32]
"""Matrices of one shape: (matrices, rows, columns)."""
ExactStack: TypeAlias = NDArray[np.float64]

TILE_WIDTH: Final = 64
STACK_ELEMENTS: Final = 2 * BLOCK
CHUNK: Final = 64
"""Tiles are multiplied in parts of this length. For longer ones, BLAS starts threads that slow down the training."""
MIN_NORM: Final = 1e-14
FLOOR: Final = 0.05
"""Directions with less than this share of the mean squared length stay short. They may be rounding errors."""

_ROUNDING: Final = 1.5 * 2.0**30  # fp64 numbers near this are multiples of 2**-22
_STRETCHES: Final = (2.91, 2.78, 2.47, 1.92, 1.32)


@dataclass(frozen=True, slots=True)
class Tile:
    """A part of a tensor that is seen as a matrix. A vector is a matrix with one row."""

    piece: Piece
    rows: slice
    columns: slice

    @property
    def shape(self) -> tuple[int, int]:
        return self.rows.stop - self.rows.start, self.columns.stop - self.columns.start

    def view(self, fragment: FlatArray) -> FlatArray:
        """Return this part of a fragment, without a copy."""
        values = fragment[self.piece.offset : self.piece.offset + self.piece.elements]
        return values.reshape(_find_matrix_shape(self.piece))[self.rows, self.columns]


@lru_cache(maxsize=1024)
def group_tiles(layout: FragmentLayout) -> tuple[tuple[Tile, ...], ...]:
    """Return tiles that cover a fragment, in groups of one shape that are small enough for the processor's cache."""
    by_shape: defaultdict[tuple[int, int], list[Tile]] = defaultdict(list)
    for piece in layout.pieces:
        for tile in _cut_piece(piece) if piece.elements else ():
            by_shape[tile.shape].append(tile)
    return tuple(
        tuple(tiles[part])
        for (rows, columns), tiles in by_shape.items()
        for part in _divide(len(tiles), STACK_ELEMENTS // (rows * columns))
    )


def read_tiles(name: str, tiles: tuple[Tile, ...], fragment: FlatArray) -> Stack:
    """Copy tiles of one shape to this thread's scratch array of that name."""
    stack = _scratch(name, (len(tiles), *tiles[0].shape), np.float32)
    return np.stack([tile.view(fragment) for tile in tiles], out=stack)


def write_tiles(stack: Stack, tiles: tuple[Tile, ...], fragment: FlatArray) -> None:
    """Copy tiles back to a fragment."""
    for matrix, tile in zip(stack, tiles, strict=True):
        tile.view(fragment)[:] = matrix


def dot_each(a: Stack, b: Stack) -> Stack:
    """Return the inner product of each pair of matrices, with the shape (matrices, 1, 1)."""
    products = np.multiply(a, b, out=_scratch("tile products", a.shape, np.float32))
    sums: Stack = np.add.reduce(products.reshape(len(a), -1), axis=1)
    return sums[:, None, None]


def measure_norms(stack: Stack) -> Stack:
    """Return the norm of each matrix; 0 if its squares are too small for fp32."""
    norms = np.sqrt(dot_each(stack, stack))
    norms[norms < MIN_NORM] = 0.0
    return norms


def divide_each(a: Stack, b: Stack) -> Stack:
    """Return ``a / b``, and 0 where ``b`` is 0."""
    quotient: Stack = np.divide(a, b, out=np.zeros_like(a), where=b != 0.0)
    return quotient


def whiten(stack: Stack, norms: Stack) -> Stack:
    """Whiten matrices that have these ``norms``, in place; return the cosine between each one and what it was.

    The norms stay the same. So do rows and columns of zeros.
    """
    count, rows, columns = stack.shape
    ones = np.ones_like(norms)
    if min(rows, columns) == 1:
        return ones
    is_wide = rows <= columns
    shape = (count, rows, columns + -columns % CHUNK) if is_wide else (count, rows + -rows % CHUNK, columns)
    unit, white = (_scratch(name, shape, np.float64) for name in ("unit tiles", "tile products"))
    stack *= divide_each(ones, norms)
    unit[:, :rows, :columns], unit[:, rows:], unit[:, :, columns:] = stack, 0.0, 0.0
    chunks, white_chunks = (_view_chunks(each if is_wide else each.swapaxes(1, 2)) for each in (_round(unit), white))
    with np.errstate(all="ignore"):  # Apple's BLAS reports floating-point errors that didn't happen
        parts = _scratch("tile products", (*chunks.shape[:3], chunks.shape[2]), np.float64)
        gram = _round(np.matmul(chunks, chunks.swapaxes(2, 3), out=parts).sum(axis=1))
        root = _compute_inverse_root(gram)
        np.matmul(root[:, None], chunks, out=white_chunks)
    stack[:] = white[:, :rows, :columns]
    stack += 0.0  # whether a sum of zeros is -0.0 depends on the BLAS
    lengths = measure_norms(stack)
    stack *= divide_each(norms, lengths)
    return divide_each(dot_each(root.astype(np.float32), gram.astype(np.float32)), lengths)


def _compute_inverse_root(gram: ExactStack) -> ExactStack:
    """Return about ``(gram + floor)**-0.5`` for matrices with a trace of 1, by a Newton-Schulz iteration."""
    identity = np.eye(gram.shape[1])
    rest = _round((gram + identity * (FLOOR / len(identity))) / (1.0 + FLOOR))
    root = identity
    # The eigenvalues of the rest approach 1 from below. Stretching them first saves half of the steps.
    for stretch in _STRETCHES:
        factor = _round(rest * (-0.5 * stretch * math.sqrt(stretch)) + identity * (1.5 * math.sqrt(stretch)))
        root = factor if stretch == _STRETCHES[0] else _round(factor @ root)
        if stretch != _STRETCHES[-1]:
            rest = _round(_round(factor @ rest) @ factor)
    return root


def _round(values: ExactStack) -> ExactStack:
    values += _ROUNDING
    values -= _ROUNDING
    return values


def _view_chunks(stack: ExactStack) -> ExactStack:
    """Return a view with the shape (matrices, chunks, rows, columns of a chunk)."""
    return stack.reshape(*stack.shape[:2], -1, CHUNK).swapaxes(1, 2)


def _scratch(name: str, shape: tuple[int, ...], dtype: type[S]) -> NDArray[S]:
    return scratch(name, math.prod(shape), dtype).reshape(shape)


def _find_matrix_shape(piece: Piece) -> tuple[int, int]:
    rows = piece.shape[0] if len(piece.shape) > 1 else 1
    return rows, piece.elements // rows


def _cut_piece(piece: Piece) -> Iterator[Tile]:
    """Yield strips along the longer side."""
    rows, columns = _find_matrix_shape(piece)
    width = min(rows, columns, TILE_WIDTH)
    length = STACK_ELEMENTS // width
    most_rows, most_columns = (width, length) if rows <= columns else (length, width)
    for some_rows in _divide(rows, most_rows):
        for some_columns in _divide(columns, most_columns):
            yield Tile(piece, some_rows, some_columns)


def _divide(length: int, most: int) -> list[slice]:
    """Return the fewest slices of at most ``most`` elements that cover a length, all about equally long."""
    count = -(-length // most)
    return [slice(length * index // count, length * (index + 1) // count) for index in range(count)]
