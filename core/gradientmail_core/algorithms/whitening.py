"""Whitening: gives all directions in the delta of a weight matrix about the same length.

A few directions dominate such a delta. The loss is steep along them, so a longer step overshoots. In the many others,
training is slow, and a longer step helps. IsoLoCo (arXiv 2607.03011) therefore makes the singular values of each matrix
equal. Here that is done for *tiles* of a matrix, so that the time for each parameter doesn't grow with the model, and
a matrix may be divided among fragments.

BLAS multiplies the matrices in fp32. So the last bits of the results depend on the CPU and the BLAS, but not on the
number of threads.
"""

import math
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from functools import lru_cache
from typing import Final, TypeAlias

import numpy as np
from numpy.typing import NDArray

from gradientmail_core.tensors.kernels import BLOCK, scratch
from gradientmail_core.tensors.model import FlatArray
from gradientmail_core.tensors.schema import FragmentLayout, Piece

Stack: TypeAlias = NDArray[np.float32]
"""Matrices of one shape: (matrices, rows, columns)."""

TILE_WIDTH: Final = 64
TILE_ELEMENTS: Final = 2 * BLOCK
STACK_ELEMENTS: Final = 4 * BLOCK
"""Smaller stacks spend their time in Python, and larger ones outside the processor's cache."""
MAX_PRODUCT: Final = 64**3
MAX_DOT: Final = 8192
"""The most multiplications in a product of matrices, and of vectors. For more, OpenBLAS starts threads of its own.

They would slow down the training. Limiting them instead would also limit the trainer, if it uses the same BLAS.
"""
MIN_NORM: Final = 1e-14
FLOOR: Final = 0.05
"""Directions with less than this share of the mean squared length stay short. They may be rounding errors."""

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
    stack = scratch_stack(name, (len(tiles), *tiles[0].shape))
    for matrix, tile in zip(stack, tiles, strict=True):
        matrix[:] = tile.view(fragment)
    return stack


def write_tiles(stack: Stack, tiles: tuple[Tile, ...], fragment: FlatArray) -> None:
    """Copy tiles back to a fragment."""
    for matrix, tile in zip(stack, tiles, strict=True):
        tile.view(fragment)[:] = matrix


def dot_each(a: Stack, b: Stack) -> Stack:
    """Return the inner product of each pair of matrices, with the shape (matrices, 1, 1)."""
    return _multiply_rows(a.reshape(len(a), 1, -1), b.reshape(len(b), 1, -1), MAX_DOT)


def measure_norms(stack: Stack) -> Stack:
    """Return the norm of each matrix; 0 if its squares are too small for fp32."""
    norms = np.sqrt(dot_each(stack, stack))
    norms[norms < MIN_NORM] = 0.0
    return norms


def divide_each(a: Stack, b: Stack) -> Stack:
    """Return ``a / b``, and 0 where ``b`` is 0."""
    quotient: Stack = np.divide(a, b, out=np.zeros_like(a), where=b != 0.0)
    return quotient


def whiten(stack: Stack, norms: Stack, out: Stack) -> Stack:
    """Whiten matrices that have these ``norms`` into ``out``; return the cosine between each one and what it was.

    The norms stay the same. So do rows and columns of zeros.
    """
    if min(stack.shape[1:]) == 1:
        out[:] = stack
        return np.ones_like(norms)
    if stack.shape[1] > stack.shape[2]:
        stack, out = stack.swapaxes(1, 2), out.swapaxes(1, 2)
    chunk = MAX_PRODUCT // stack.shape[1] ** 2
    gram = _multiply_rows(stack, stack, chunk)
    gram *= divide_each(np.ones_like(norms), norms * norms)
    with np.errstate(all="ignore"):  # Apple's BLAS reports floating-point errors that didn't happen
        root = _compute_inverse_root(gram)
        # The small matrices tell how long the result would be, which saves two passes over the large ones.
        root *= divide_each(np.ones_like(norms), np.sqrt(dot_each(root @ gram, root)))
        for chunks, white_chunks in zip(_view_chunks(stack, chunk), _view_chunks(out, chunk), strict=True):
            np.matmul(chunks.swapaxes(2, 3), root[:, None], out=white_chunks.swapaxes(2, 3))
    return dot_each(root, gram)


def scratch_stack(name: str, shape: tuple[int, ...]) -> Stack:
    """Return this thread's scratch array of that name."""
    return scratch(name, math.prod(shape), np.float32).reshape(shape)


def _compute_inverse_root(gram: Stack) -> Stack:
    """Return about ``(gram + floor)**-0.5`` for matrices with a trace of 1, by a Newton-Schulz iteration."""
    rest = _scale_and_shift(gram, 1.0 / (1.0 + FLOOR), FLOOR / gram.shape[1] / (1.0 + FLOOR))
    root = rest
    # The eigenvalues of the rest approach 1 from below. Stretching them first saves half of the steps.
    for stretch in _STRETCHES:
        factor = _scale_and_shift(rest, -0.5 * stretch * math.sqrt(stretch), 1.5 * math.sqrt(stretch))
        root = factor if stretch == _STRETCHES[0] else factor @ root
        if stretch != _STRETCHES[-1]:
            rest = np.matmul(factor @ rest, factor, out=rest)
    return root


def _scale_and_shift(squares: Stack, scale: float, shift: float) -> Stack:
    """Return ``scale * squares + shift * identity``."""
    result = squares * np.float32(scale)
    result.reshape(len(result), -1)[:, :: result.shape[1] + 1] += np.float32(shift)
    return result


def _multiply_rows(a: Stack, b: Stack, chunk: int) -> Stack:
    """Return the inner products of all rows of ``a`` with all rows of ``b``, summed over chunks of columns."""
    total = np.zeros((len(a), a.shape[1], b.shape[1]), np.float32)
    with np.errstate(all="ignore"):  # as in whiten
        for left, right in zip(_view_chunks(a, chunk), _view_chunks(b, chunk), strict=True):
            parts = scratch_stack("tile products", (*left.shape[:3], right.shape[2]))
            total += np.matmul(left, right.swapaxes(2, 3), out=parts).sum(axis=1)
    return total


def _view_chunks(stack: Stack, chunk: int) -> Iterator[Stack]:
    """Yield views with the shape (matrices, chunks, rows, columns of a chunk): the whole chunks, and what is left."""
    whole = stack.shape[2] // chunk * chunk
    if whole:
        yield stack[:, :, :whole].reshape(*stack.shape[:2], -1, chunk).swapaxes(1, 2)
    if whole < stack.shape[2]:
        yield stack[:, None, :, whole:]


def _find_matrix_shape(piece: Piece) -> tuple[int, int]:
    rows = piece.shape[0] if len(piece.shape) > 1 else 1
    return rows, piece.elements // rows


def _cut_piece(piece: Piece) -> Iterator[Tile]:
    """Yield strips along the longer side."""
    rows, columns = _find_matrix_shape(piece)
    width = min(rows, columns, TILE_WIDTH)
    length = TILE_ELEMENTS // width
    most_rows, most_columns = (width, length) if rows <= columns else (length, width)
    for some_rows in _divide(rows, most_rows):
        for some_columns in _divide(columns, most_columns):
            yield Tile(piece, some_rows, some_columns)


def _divide(length: int, most: int) -> list[slice]:
    """Return the fewest slices of at most ``most`` elements that cover a length, all about equally long."""
    count = -(-length // most)
    return [slice(length * index // count, length * (index + 1) // count) for index in range(count)]
