"""Whitening: gives all directions in the delta of a weight matrix about the same length.

A few directions dominate such a delta. The loss is steep along them, so a longer step overshoots. In the many others,
training is slow, and a longer step helps. IsoLoCo (arXiv 2607.03011) therefore makes the singular values of each matrix
equal. Here that is done for *tiles*, narrow strips along the longer side of a matrix, so that the time for each
parameter doesn't grow with the model, and a matrix may be divided among fragments.

Tiles that lie side by side form a *band*. The compiled loops get a *group* of bands in one call. Numpy reads a band in
*slabs*, which fit into the processor's cache and usually consist of whole rows. So nothing has to be copied, and
memory is read in order.

The compiled loops or BLAS multiply the matrices in fp32. So the last bits of the results depend on the machine, but not
on the number of threads.
"""

import math
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property, lru_cache, reduce
from typing import Final, NamedTuple, TypeAlias

import numpy as np
from numpy.typing import NDArray

from gradientmail_core.tensors import compiled_loops
from gradientmail_core.tensors.kernels import BLOCK, MAX_PRODUCT, dot, scratch
from gradientmail_core.tensors.model import FlatArray
from gradientmail_core.tensors.schema import FragmentLayout, Piece

Matrix: TypeAlias = NDArray[np.float32]
Stack: TypeAlias = NDArray[np.float32]
"""A square matrix for each of some tiles: (tiles, width, width)."""

TILE_WIDTH: Final = 64
"""Tiles of 32 take a third less time, but in a fine-tune the model learns more slowly, which costs more than that."""
TILE_LENGTH: Final = 2048
"""The most rows of a tile that runs down the rows. Longer ones would leave the cache before their second reading."""
SLAB_ELEMENTS: Final = 4 * BLOCK
"""Smaller slabs would spend their time in Python, and larger ones outside the processor's cache."""
GROUP_ELEMENTS: Final = 16 * BLOCK
"""A group of bands is full at this size. Smaller ones would spend their time in Python, larger ones miss the cache."""
MAX_SIDE: Final = 16384
"""Longer rows are cut, which bounds the memory for a slab."""
MIN_SQUARES: Final = 1e-28
"""Smaller sums of squares count as 0, because fp32 rounds their terms too much."""
FLOOR: Final = 0.05
"""Directions with less than this share of the mean squared length stay short, because they may be rounding errors."""

_STRETCHES: Final = (2.91, 2.78, 2.47, 1.92, 1.32)
"""The iteration moves eigenvalues up to 1. Stretching them before each step saves half of the steps."""


@dataclass(frozen=True)
class Band:
    """A rectangle of a tensor, seen as a matrix, that consists of equally wide tiles. Each tile is whitened by itself.

    Attributes:
        piece: The tensor, or the part of it that is in this fragment.
        rows: The band's rows in the matrix.
        columns: The band's columns in the matrix.
        width: The width of each tile. It is 1 for vectors and embeddings, which aren't whitened.
        is_tall: True if a tile is ``width`` columns that run down the rows, and False if it is ``width`` rows.
    """

    piece: Piece
    rows: slice
    columns: slice
    width: int
    is_tall: bool

    @property
    def elements(self) -> int:
        return _count_indices(self.rows) * _count_indices(self.columns)

    @cached_property
    def tiles(self) -> int:
        return _count_indices(self.columns if self.is_tall else self.rows) // self.width

    @property
    def place(self) -> compiled_loops.Place:
        """The band's position and shape in the flat fragment, in the form that the compiled loops take."""
        stride = _find_matrix_shape(self.piece)[1]
        length = _count_indices(self.rows if self.is_tall else self.columns)
        start = self.piece.offset + self.rows.start * stride + self.columns.start
        return compiled_loops.Place(start, stride, length, self.width, self.tiles, self.is_tall)

    def view_slabs(self, fragment: FlatArray) -> list[Matrix]:
        """Return the band's part of a flat fragment as views of cache-sized matrices (slabs), without a copy.

        Each slab has a part of each tile.
        """
        return [fragment[place].reshape(shape)[:, self.columns] for place, shape in self._slab_rows]

    @cached_property
    def _slab_rows(self) -> list[tuple[slice, tuple[int, int]]]:
        """For each slab, the slice of the flat fragment that holds its whole rows, and the shape of those rows."""
        columns = _find_matrix_shape(self.piece)[1]
        row_count = _count_indices(self.rows)
        max_rows = max(SLAB_ELEMENTS // _count_indices(self.columns), 4 * self.width) if self.is_tall else row_count
        offset = self.piece.offset + self.rows.start * columns
        return [
            (slice(offset + rows.start * columns, offset + rows.stop * columns), (_count_indices(rows), columns))
            for rows in _divide_evenly(row_count, max_rows)
        ]


@dataclass(frozen=True)
class Group:
    """Bands with the same tile width that are whitened in one call, because small ones aren't worth a call each."""

    bands: tuple[Band, ...]

    @cached_property
    def places(self) -> compiled_loops.Places:
        """The positions and shapes of all bands, in the form that the compiled loops take."""
        return compiled_loops.Places.of([band.place for band in self.bands])

    def split(self, per_tile: NDArray[np.float32]) -> list[NDArray[np.float32]]:
        """Split an array that has an entry for each tile of the group into one view for each band."""
        return np.split(per_tile, np.cumsum([band.tiles for band in self.bands[:-1]], dtype=int))


class BandSums(NamedTuple):
    """The inner products from which the outer step of one band (a part of a tensor) is chosen.

    Attributes:
        squares: The delta with itself.
        whitened_product: The delta with its whitened form, which has the same norm.
        earlier_product: The delta with the earlier deltas, which are the outer momentum.
        earlier_squares: The earlier deltas with themselves.
    """

    squares: float
    whitened_product: float
    earlier_product: float
    earlier_squares: float

    @property
    def whitened_cosine(self) -> float:
        """The cosine between the delta and its whitened form; 1 if the delta is zero."""
        return self.whitened_product / self.squares if self.squares else 1.0


@lru_cache(maxsize=1024)
def group_bands(layout: FragmentLayout) -> tuple[Group, ...]:
    """Cut the tensors of a fragment into bands for whitening, and return them in groups of equal tile width."""
    by_width: defaultdict[int, list[list[Band]]] = defaultdict(lambda: [[]])
    elements_in_last: defaultdict[int, int] = defaultdict(int)
    for piece in layout.pieces:
        for band in _cut_piece(piece) if piece.elements else ():
            if elements_in_last[band.width] >= GROUP_ELEMENTS:
                by_width[band.width].append([])
                elements_in_last[band.width] = 0
            by_width[band.width][-1].append(band)
            elements_in_last[band.width] += band.elements
    return tuple(Group(tuple(group)) for groups in by_width.values() for group in groups)


def measure_group(group: Group, delta: FlatArray, earlier: FlatArray) -> tuple[Stack, list[BandSums]]:
    """Compute the whitening matrices and the inner products that the outer step needs for a group of bands.

    Args:
        group: The parts of the fragment to measure.
        delta: The merged delta of the whole fragment.
        earlier: The outer momentum of the whole fragment.

    Returns:
        The *roots*, a square matrix for each tile that whitens it, and the sums of each band. The roots are in scratch
        memory, which this thread's next call overwrites.
    """
    width = group.bands[0].width
    sums = np.zeros((len(group.bands), len(BandSums._fields)))
    roots = scratch("whitening.roots", group.places.root_elements, np.float32).reshape(-1, width, width)
    if not compiled_loops.measure_bands(delta, earlier, group.places, (_STRETCHES, FLOOR, MIN_SQUARES), roots, sums):
        _measure_with_numpy(group, delta, earlier, roots, sums)
    return roots, list(map(BandSums._make, sums.tolist()))


def whiten_slab(band: Band, roots: Stack, slab: Matrix, out: Matrix) -> None:
    """Multiply each tile in a slab (a cache-sized part of a band) by its whitening matrix, and write them to ``out``.

    The norm of each whole tile stays the same, and so do rows and columns of zeros. Vectors and embeddings are copied.
    """
    if band.width == 1:
        np.copyto(out, slab)
        return
    for chunks, white in zip(_view_chunks(band, slab), _view_chunks(band, out), strict=True):
        np.matmul(chunks, roots, out=white)


def _measure_with_numpy(
    group: Group, delta: FlatArray, earlier: FlatArray, roots: Stack, sums: NDArray[np.float64]
) -> None:
    """Fill ``roots`` and ``sums`` for :func:`measure_group` with numpy, if the compiled loops aren't available.

    ``roots`` gets each tile's whitening matrix, and ``sums`` a row with the fields of :class:`BandSums` for each band.
    """
    grams = np.zeros_like(roots)
    for band, band_grams, band_sums in zip(group.bands, group.split(grams), sums, strict=True):
        for slab, earlier_slab in zip(band.view_slabs(delta), band.view_slabs(earlier), strict=True):
            # These come first, because they read the memory in order.
            band_sums[2:] += dot(earlier_slab, slab), dot(earlier_slab, earlier_slab)
            band_grams += _compute_grams(band, slab)

    squares = np.einsum("ijj->i", grams)  # the trace of each
    is_whitened = group.bands[0].width > 1
    products = squares * _write_roots(grams, squares, roots) if is_whitened else squares
    sums[:, :2] = [part.sum(axis=0, dtype=float) for part in group.split(np.stack([squares, products], axis=1))]


def _compute_grams(band: Band, slab: Matrix) -> Stack:
    """Return the Gram matrix ``X.T @ X`` of each tile in a slab. Those of a band are the sum of those of its slabs."""
    if band.width == 1:
        return np.full((1, 1, 1), dot(slab, slab), np.float32)
    products = (np.matmul(chunks.swapaxes(2, 3), chunks) for chunks in _view_chunks(band, slab))
    grams: Stack = reduce(np.add, (product[0] if len(product) == 1 else product.sum(axis=0) for product in products))
    return grams


def _write_roots(grams: Stack, squares: FlatArray, roots: Stack) -> FlatArray:
    """Write each tile's whitening matrix to ``roots``, and return the cosine between each tile and its whitened form.

    ``grams`` are the tiles' Gram matrices, which are overwritten, and ``squares`` their traces. The roots are scaled so
    that a tile keeps its norm.
    """
    grams *= _invert_or_zero(squares)[:, None, None]
    unscaled = _compute_inverse_roots(grams)
    # The small matrices tell how long the result would be, which saves two passes over the large ones.
    products = unscaled @ grams
    scales = np.sqrt(_invert_or_zero(np.einsum("ijk,ijk->i", products, unscaled)))
    np.multiply(unscaled, scales[:, None, None], out=roots)
    cosines: FlatArray = np.einsum("ijj->i", products) * scales
    return cosines


def _invert_or_zero(squares: FlatArray) -> FlatArray:
    """Return ``1 / squares`` for each element, or 0 where it is below :data:`MIN_SQUARES`."""
    inverse: FlatArray = np.divide(1, squares, out=np.zeros_like(squares), where=squares >= MIN_SQUARES)
    return inverse


def _compute_inverse_roots(grams: Stack) -> Stack:
    """Return about ``(gram + floor)**-0.5`` for matrices with a trace of 1, by a Newton-Schulz iteration."""
    identity: Matrix = np.eye(grams.shape[1], dtype=np.float32)
    residual = grams.copy()
    residual += np.float32(FLOOR / len(identity)) * identity
    residual *= np.float32(1.0 / (1.0 + FLOOR))
    root = residual
    for step, stretch in enumerate(_STRETCHES):
        factor: Stack = residual * np.float32(-0.5 * stretch**1.5)
        factor += np.float32(1.5 * stretch**0.5) * identity
        root = factor @ root if step else factor
        if step < len(_STRETCHES) - 1:
            np.matmul(factor @ residual, factor, out=residual)
    return root


def _view_chunks(band: Band, slab: Matrix) -> Iterator[NDArray[np.float32]]:
    """Yield views of a slab in the shape (chunks, tiles, chunk length, width): the whole chunks, then the remainder.

    A chunk is short enough that BLAS multiplies it without starting threads of its own.
    """
    lines = slab if band.is_tall else slab.T
    chunk_length = MAX_PRODUCT // band.width**2
    whole = len(lines) // chunk_length * chunk_length
    if whole:
        yield lines[:whole].reshape(whole // chunk_length, chunk_length, -1, band.width).swapaxes(1, 2)
    if whole < len(lines):
        yield lines[whole:].reshape(1, len(lines) - whole, -1, band.width).swapaxes(1, 2)


def _find_matrix_shape(piece: Piece) -> tuple[int, int]:
    """Return the rows and columns of a tensor that is flattened to a matrix for whitening, keeping its first dimension.

    Vectors, single columns and embeddings become one row, so they aren't whitened.
    """
    # Embeddings are half of a small language model, and whitening them doesn't lower its loss.
    is_matrix = piece.role != "embedding" and len(piece.shape) > 1 and 1 < piece.shape[0] < piece.elements
    return (piece.shape[0], piece.elements // piece.shape[0]) if is_matrix else (1, piece.elements)


def _cut_piece(piece: Piece) -> Iterator[Band]:
    """Yield the bands that cover a tensor: rectangles of equally wide tiles, which run along its longer side."""
    rows, columns = _find_matrix_shape(piece)
    if rows > columns:
        for band_rows in _divide_evenly(rows, TILE_LENGTH):
            for band_columns, width in _cut_side(columns, MAX_SIDE):
                yield Band(piece, band_rows, band_columns, width, is_tall=True)
    else:
        for band_columns in _divide_evenly(columns, MAX_SIDE if rows > 1 else SLAB_ELEMENTS):
            for band_rows, width in _cut_side(rows, SLAB_ELEMENTS // _count_indices(band_columns)):
                yield Band(piece, band_rows, band_columns, width, is_tall=False)


def _cut_side(length: int, max_lines: int) -> Iterator[tuple[slice, int]]:
    """Cut the shorter side of a matrix into tiles of nearly equal width, and join those of one width to bands.

    Args:
        length: The number of lines (rows or columns) on that side.
        max_lines: The most lines in a band, unless it has only one tile.

    Yields:
        The lines of each band, and the width of its tiles.
    """
    tile_count = math.ceil(length / TILE_WIDTH)
    # The first tiles are one line wider, which uses up the remainder.
    narrow_width, wide_tiles = divmod(length, tile_count)
    wide_width = narrow_width + 1
    for start, tiles, width in (
        (0, wide_tiles, wide_width),
        (wide_tiles * wide_width, tile_count - wide_tiles, narrow_width),
    ):
        for band_tiles in _divide_evenly(tiles, max(max_lines // width, 1)):
            yield slice(start + band_tiles.start * width, start + band_tiles.stop * width), width


def _divide_evenly(length: int, max_length: int) -> list[slice]:
    """Return the fewest slices of at most ``max_length`` that cover ``range(length)``, all about equally long."""
    count = math.ceil(length / max_length)
    return [slice(length * index // count, length * (index + 1) // count) for index in range(count)]


def _count_indices(part: slice) -> int:
    return int(part.stop - part.start)
