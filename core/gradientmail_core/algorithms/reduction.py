"""The arithmetic that merges share: norms, weighted sums, sorted means and cosine similarities of deltas.

A fragment is one flat array. It consists of *pieces*, which are tensors or some of their rows. It is processed in
*spans* or in smaller *blocks*, which have a fixed length. A *segment* is the part of a piece that is in one span.

Deltas stay encoded while they are merged. They are decoded span by span, so besides the result a merge needs memory
only for a few spans per thread. Merges that sort values, such as the median, need one block of each delta per thread.

The result depends only on the deltas, down to the last bit, and not on their order, the CPU or the number of threads.
Therefore deltas are processed in the order of their nodes' names, sums are added in a fixed order, and only operations
are used that every CPU rounds alike.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import TypeAlias, cast

import numpy as np
from numpy.typing import NDArray

from gradientmail_core.tensors import compiled_loops, kernels
from gradientmail_core.tensors.codec_buffers import ExactBuffers
from gradientmail_core.tensors.codec_integer import INT2, decode_int2_groups, sum_int2_squares
from gradientmail_core.tensors.encoded_fragment import EncodedFragment, InMemoryFragment
from gradientmail_core.tensors.encoded_sums import add_encoded
from gradientmail_core.tensors.kernels import BLOCK, SPAN
from gradientmail_core.tensors.model import FlatArray
from gradientmail_core.tensors.schema import FragmentLayout
from gradientmail_core.utils import large_arrays

PieceTable: TypeAlias = NDArray[np.float64]
"""A number for each contribution and piece: fp64 of shape (contributions, pieces)."""

PieceTotals: TypeAlias = NDArray[np.float64]
"""A number for each piece: fp64 of shape (pieces,)."""

ReadSpan: TypeAlias = Callable[[int, int, FlatArray], FlatArray]
"""``read(start, stop, buffer)`` returns a range of a delta's values in fp32. It may write them to ``buffer``."""

MIN_NORM = 1e-30
"""Smaller norms count as zero, because fp32 can't represent their reciprocals."""

LANES = 2048
"""Squares are added up in this many columns, which fit into a core's first-level cache."""
_TOTALS = 16
"""The columns are then added to this many totals, side by side. Both numbers are also in ``compiled_loops.c``."""

_COUNTED_GROUPS = 16384
"""How many groups of INT2 values are summed at a time. Without the compiled loops, that needs a few MB."""

_MIN_PAIR_WEIGHT = 1e-5
"""If all pairs together have a smaller relative weight, rounding errors hide their cosine."""

_MIN_FP32_SQUARES = 2.0**-100
"""Smaller sums of squares are computed in fp64, because fp32 rounds such small squares too much."""


@dataclass(frozen=True, slots=True)
class Contribution:
    """One node's delta, as the input of a merge.

    Attributes:
        node: The node's name.
        weight: How much the delta counts, relative to the others; above zero.
        read: Returns a range of its values, like
            :meth:`~gradientmail_core.tensors.encoded_fragment.EncodedFragment.read`.
        squares: The result of :func:`piece_squares`, if it is already known, so that it isn't computed twice.
        encoded: The fragment that ``read`` decodes, if there is one. Some formats are added up faster from it.
    """

    node: str
    weight: float
    read: ReadSpan
    squares: PieceTotals | None = None
    encoded: EncodedFragment | None = None


@dataclass(frozen=True, slots=True)
class MergeResult:
    """The merged delta of a round, and statistics of the deltas that went into it.

    Attributes:
        delta: The merged delta.
        cosine: The mean cosine similarity over all pairs of deltas; None if fewer than two are not zero.
        norms: The L2 norm of each delta before clipping, in the order in which they were given.
        squares: The merged delta's sum of squares for each piece, if the merge has computed them anyway.
    """

    delta: FlatArray
    cosine: float | None
    norms: tuple[float, ...]
    squares: PieceTotals | None = None


@dataclass(frozen=True, slots=True)
class Segment:
    """The part of a piece (a tensor, or some of its rows) that lies in one span (a fixed-length range of a fragment).

    Attributes:
        index: The segment's number among all segments of the fragment.
        piece: The piece's number in the fragment's layout.
        place: The segment's elements, counted from the start of the span.
    """

    index: int
    piece: int
    place: slice


SpanSegments: TypeAlias = tuple[Segment, ...]
"""The segments of a span, in order."""


@lru_cache(maxsize=1024)
def split_spans(layout: FragmentLayout) -> tuple[SpanSegments, ...]:
    """Cut a fragment into spans of fixed length, and return for each span the parts of tensors (segments) in it."""
    spans: list[list[Segment]] = [[] for _ in range(math.ceil(layout.size / SPAN))]
    count = 0
    for number, piece in enumerate(layout.pieces):
        for span, place in _intersect_units(piece.offset, piece.elements, SPAN):
            spans[span].append(Segment(count, number, place))
            count += 1
    return tuple(map(tuple, spans))


def _intersect_units(offset: int, elements: int, unit: int) -> Iterator[tuple[int, slice]]:
    """Cut a range of ``elements`` that begins at ``offset`` at all multiples of ``unit``.

    Yields:
        The number of each unit that the range overlaps, and the overlap as a slice within that unit.
    """
    end = offset + elements
    for index in range(offset // unit, math.ceil(end / unit) if elements else 0):
        yield index, slice(max(offset - index * unit, 0), min(end - index * unit, unit))


@dataclass(frozen=True, slots=True)
class MeasuredContributions:
    """The deltas of a round, prepared for a merge: sorted by their nodes' names, with normalized weights and norms.

    Attributes:
        contributions: The deltas. ``weights``, ``squares`` and ``norms`` have the same order.
        layout: The tensors in the fragment.
        segments: The result of :func:`split_spans` for that layout.
        weights: The weight of each delta. They sum to 1.
        squares: The sum of squares of each delta and piece.
        norms: The L2 norm of each delta.
    """

    contributions: tuple[Contribution, ...]
    layout: FragmentLayout
    segments: tuple[SpanSegments, ...]
    weights: tuple[float, ...]
    squares: PieceTable
    norms: tuple[float, ...]

    def norms_in_order_of(self, contributions: Sequence[Contribution]) -> tuple[float, ...]:
        """Return the L2 norms of the deltas in the order of ``contributions``, instead of sorted by node."""
        by_node = dict(zip((contribution.node for contribution in self.contributions), self.norms, strict=True))
        return tuple(by_node[contribution.node] for contribution in contributions)


def measure_contributions(contributions: Sequence[Contribution], layout: FragmentLayout) -> MeasuredContributions:
    """Sort contributions, normalize their weights and compute their norms.

    Raises :class:`ValueError` if there are no contributions or two from the same node, or if a weight is not a finite
    number above zero.
    """
    ordered = tuple(sorted(contributions, key=lambda contribution: contribution.node))
    weights = _normalize_weights([contribution.weight for contribution in ordered])
    if len({contribution.node for contribution in ordered}) != len(ordered):
        raise ValueError("two contributions are from one node")
    squares = [
        piece_squares(contribution.read, layout) if contribution.squares is None else contribution.squares
        for contribution in ordered
    ]
    norms = tuple(fragment_norm(totals) for totals in squares)
    return MeasuredContributions(ordered, layout, split_spans(layout), weights, np.stack(squares), norms)


def piece_squares(read: ReadSpan, layout: FragmentLayout) -> PieceTotals:
    """Return the sum of squares of each piece (a tensor, or some of its rows) of the delta that ``read`` decodes."""
    spans = split_spans(layout)
    segment_sums = np.zeros(_count_segments(spans))

    def measure_span(start: int, stop: int) -> None:
        values = read(start, stop, _scratch("merge.values", stop - start))
        _store_square_sums(values, spans[start // SPAN], segment_sums)

    kernels.for_spans(layout.size, measure_span)
    return _sum_by_piece(segment_sums, spans, len(layout.pieces))


def sum_encoded_squares(delta: InMemoryFragment, layout: FragmentLayout) -> PieceTotals:
    """Return the sum of squares of each piece (a tensor, or some of its rows) of an encoded delta.

    For the two-bit format INT2, the sums come from the codes. Only the groups of values in which a piece begins or ends
    are decoded. Other formats are decoded completely.
    """
    codec = delta.codec
    parts = delta.parts
    if isinstance(codec, ExactBuffers):
        codec = codec.codec
        parts = parts[1:]
    if codec != INT2:
        return piece_squares(delta.read, layout)

    group_size = INT2.group
    whole_groups = layout.size // group_size
    group_squares = np.empty(whole_groups)
    for start in range(0, whole_groups, _COUNTED_GROUPS):
        stop = min(start + _COUNTED_GROUPS, whole_groups)
        group_squares[start:stop] = sum_int2_squares(parts, start, stop)

    border_rows = _find_border_groups(layout)
    border_squares = np.square(decode_int2_groups(parts, list(border_rows)), dtype=np.float64)

    totals = np.zeros(len(layout.pieces))
    for number, piece in enumerate(layout.pieces):
        start = piece.offset
        stop = piece.offset + piece.elements
        if piece.role == "buffer" and isinstance(delta.codec, ExactBuffers):
            totals[number] = sum(
                _sum_squares_exactly(exact) for _, exact in delta.codec.view_buffers(delta.parts, start, stop)
            )
            continue
        # The piece's whole groups: its start is rounded up to a border between groups, and its stop down.
        inner_start = min(start + -start % group_size, stop)
        inner_stop = max(stop - stop % group_size, inner_start)
        totals[number] = group_squares[inner_start // group_size : inner_stop // group_size].sum()
        for begin, end in ((start, inner_start), (inner_stop, stop)):
            if begin < end:
                group, skipped = divmod(begin, group_size)
                totals[number] += border_squares[border_rows[group], skipped : skipped + end - begin].sum()
    return totals


@lru_cache(maxsize=1024)
def _find_border_groups(layout: FragmentLayout) -> dict[int, int]:
    """Return the numbers of the INT2 groups inside which a piece ends, each with its position among these groups."""
    ends = (piece.offset + piece.elements for piece in layout.pieces)
    groups = sorted({end // INT2.group for end in ends if end % INT2.group})
    return {group: row for row, group in enumerate(groups)}


def fragment_norm(squares: PieceTotals) -> float:
    """Return the L2 norm of a whole delta, given the result of :func:`piece_squares`."""
    total = kernels.sum_in_order(squares.tolist())
    return math.sqrt(total)


def weighted_sum(
    measured: MeasuredContributions,
    coefficients: PieceTable,
    out: FlatArray | None = None,
    cosine: "CosineAccumulator | None" = None,
) -> tuple[FlatArray, PieceTotals]:
    """Add up the deltas of a round, with a coefficient for each delta and piece (a tensor, or some of its rows).

    Args:
        measured: The deltas.
        coefficients: The factors, of shape (deltas, pieces).
        out: Receives the sum. With None, a new array is allocated.
        cosine: If given, it accumulates the deltas' cosine similarity in the same pass.

    Returns:
        The sum, and its sum of squares for each piece.
    """
    delta = _get_or_allocate(measured.layout, out)
    factors = coefficients.astype(np.float32)
    segment_sums = np.zeros(_count_segments(measured.segments))
    # With one factor for each whole delta, some formats can be added up faster from their codes.
    is_uniform = factors.size and (factors == factors[:, :1]).all()
    uniform_factors = factors[:, :1].ravel().tolist()
    encoded = [contribution.encoded for contribution in measured.contributions]

    def sum_whole_spans(start: int, stop: int) -> int:
        """Add up as many spans as possible in one pass, together with their squares; return where they end."""
        spans = measured.segments[start // SPAN : stop // SPAN]
        if not spans:
            return start
        total = delta[start : start + len(spans) * SPAN]
        places = [
            slice(number * SPAN + segment.place.start, number * SPAN + segment.place.stop)
            for number, segments in enumerate(spans)
            for segment in segments
        ]
        squares = compiled_loops.RowSquares(places, np.empty(len(places)))
        if not add_encoded(encoded, uniform_factors, start, total, squares=squares):
            return start
        first = spans[0][0].index
        segment_sums[first : first + len(places)] = _sum_squares(total, places, squares.totals.tolist())
        return start + total.size

    def sum_span(start: int, stop: int) -> None:
        segments = measured.segments[start // SPAN]
        total = delta[start:stop]
        unit_sum = cosine.unit_buffer(stop - start) if cosine is not None else None
        is_added = is_uniform and add_encoded(encoded, uniform_factors, start, total)
        if is_added and cosine is not None and unit_sum is not None:
            is_added = add_encoded(encoded, cosine.reciprocals, start, unit_sum)
        if not is_added:
            _accumulate(measured, factors, segments, start, total, cosine, unit_sum)
        _store_square_sums(total, segments, segment_sums)
        if cosine is not None:
            cosine.store_sum(start, unit_sum)

    kernels.for_spans(delta.size, sum_span, sum_whole_spans if is_uniform and cosine is None else None)
    return delta, _sum_by_piece(segment_sums, measured.segments, len(measured.layout.pieces))


def cosine_from_sum(measured: MeasuredContributions, coefficients: PieceTable, squares: PieceTotals) -> float | None:
    """Return the mean cosine similarity of the deltas, from the length of their weighted sum instead of their values.

    In this mean, a pair of deltas counts in proportion to its coefficients and norms. The result is None if fewer than
    two deltas are not zero.

    Args:
        measured: The deltas and their norms.
        coefficients: The factors with which :func:`weighted_sum` has added them up.
        squares: That sum's sum of squares for each piece.
    """
    # For each piece, |sum_m c_m x_m|^2 - sum_m c_m^2 |x_m|^2 is the sum of c_m c_n x_m.x_n over all ordered pairs.
    # Divided by the sum of c_m c_n |x_m| |x_n|, it is the piece's mean cosine. Pieces are weighted by their norms.
    norms = np.array(measured.norms)
    count = int(np.count_nonzero(norms >= MIN_NORM))
    if count < 2:
        return None

    lengths = np.sqrt(measured.squares)
    weighted_lengths = coefficients.astype(np.float32).astype(np.float64) * lengths
    own_squares = sum_rows(weighted_lengths * weighted_lengths)
    pair_products = _sum_pair_products(weighted_lengths)
    norm_shares = np.zeros_like(lengths)
    np.divide(lengths, norms[:, np.newaxis], out=norm_shares, where=norms[:, np.newaxis] >= MIN_NORM)
    piece_weights = _sum_pair_products(norm_shares) / (count * (count - 1))
    cosines = np.zeros_like(squares)
    np.divide(squares - own_squares, pair_products, out=cosines, where=pair_products > _MIN_PAIR_WEIGHT * own_squares)
    total = kernels.sum_in_order((np.clip(cosines, -1.0, 1.0) * piece_weights).tolist())
    return max(-1.0, min(1.0, total))


def sum_rows(table: PieceTable) -> PieceTotals:
    """Return the sum of each column. Rows are added from first to last."""
    total = np.zeros(table.shape[1])
    for row in table:
        total += row
    return total


def _sum_pair_products(table: PieceTable) -> PieceTotals:
    """Return, for each column, the sum of the products of all ordered pairs of rows."""
    total = sum_rows(table)
    return total * total - sum_rows(table * table)


def sorted_mean(
    measured: MeasuredContributions, factors: Sequence[float], trim: int, out: FlatArray | None = None
) -> tuple[FlatArray, float | None]:
    """Average the deltas element by element, without the ``trim`` lowest and the ``trim`` highest values.

    Args:
        measured: The deltas. Their weights are ignored.
        factors: Each delta is first multiplied by its factor.
        trim: How many values are dropped at each end.
        out: Receives the mean. With None, a new array is allocated.

    Returns:
        The mean, and the deltas' mean cosine similarity, which is None if fewer than two are not zero.
    """
    delta = _get_or_allocate(measured.layout, out)
    count = len(measured.contributions)
    pairs = tuple(sorting_network(count))
    cosine = CosineAccumulator(measured)

    def average_block(start: int, stop: int) -> None:
        *rows, spare = (_scratch(f"merge.row{row}", stop - start) for row in range(count + 1))
        unit_sum = cosine.unit_buffer(stop - start)
        for number, (row, contribution, factor) in enumerate(zip(rows, measured.contributions, factors, strict=True)):
            values = contribution.read(start, stop, row)
            cosine.add(number, values, unit_sum, spare)
            np.multiply(values, np.float32(factor), out=row)
            np.add(row, np.float32(0.0), out=row)  # turns -0.0 into 0.0, because min and max may return either of them
        _sort_across_rows(rows, spare, pairs)
        _mean_rows(rows[trim : count - trim], delta[start:stop])
        cosine.store_sum(start, unit_sum)

    kernels.for_blocks(delta.size, average_block)
    return delta, cosine.mean()


def scale_pieces(delta: FlatArray, measured: MeasuredContributions, scales: Sequence[float]) -> None:
    """Multiply each piece (a tensor, or some of its rows) of ``delta`` by its entry in ``scales``, in place."""
    factors = [np.float32(scale) for scale in scales]

    def scale_span(start: int, stop: int) -> None:
        values = delta[start:stop]
        for segment in measured.segments[start // SPAN]:
            if factors[segment.piece] != 1.0:
                np.multiply(values[segment.place], factors[segment.piece], out=values[segment.place])

    kernels.for_spans(delta.size, scale_span)


def replace_pieces(
    delta: FlatArray, measured: MeasuredContributions, coefficients: PieceTable, pieces: frozenset[int]
) -> None:
    """Overwrite the tensors of ``delta`` whose numbers are in ``pieces`` with the weighted sum of the nodes' deltas."""
    factors = coefficients.astype(np.float32)

    def replace_span(start: int, stop: int) -> None:
        chosen = tuple(segment for segment in measured.segments[start // SPAN] if segment.piece in pieces)
        if chosen:
            _accumulate(measured, factors, chosen, start, delta[start:stop], None, None)

    kernels.for_spans(delta.size, replace_span)


def sorting_network(count: int) -> list[tuple[int, int]]:
    """Return a sorting network for ``count`` values: the pairs of positions to compare and swap, in order.

    This is Batcher's merge exchange (Knuth, The Art of Computer Programming 3, algorithm 5.2.2M).
    """
    pairs: list[tuple[int, int]] = []
    # Knuth calls width, reach, remainder and distance p, q, r and d.
    top = (1 << max(count - 1, 0).bit_length()) >> 1  # the largest power of two below count
    width = top
    while width > 0:
        reach = top
        remainder = 0
        distance = width
        while True:
            pairs += [(low, low + distance) for low in range(count - distance) if low & width == remainder]
            if reach == width:
                break
            distance = reach - width
            reach = reach >> 1
            remainder = width
        width >>= 1
    return pairs


def _normalize_weights(weights: Sequence[float]) -> tuple[float, ...]:
    """Return the weights scaled to a sum of 1. Raises :class:`ValueError` unless all are finite and above zero."""
    if not weights or not all(0.0 < weight < math.inf for weight in weights):
        raise ValueError(f"weights {list(weights)} are not all greater than zero and finite")
    largest = max(weights)  # dividing by it first keeps the sum finite
    shares = [weight / largest for weight in weights]
    total = kernels.sum_in_order(shares)
    return tuple(share / total for share in shares)


class CosineAccumulator:
    """Computes the mean cosine similarity over all pairs of deltas while they are merged.

    The deltas are scaled to unit length and added up. The squared length of that sum is the number of deltas plus the
    sum of the cosines over all ordered pairs, so the pairs don't have to be compared one by one.
    """

    def __init__(self, measured: MeasuredContributions) -> None:
        self._count = sum(norm >= MIN_NORM for norm in measured.norms)
        self.reciprocals = [1.0 / norm if norm >= MIN_NORM else 0.0 for norm in measured.norms]
        """The factor that scales each delta to unit length."""
        self._squares = [0.0] * math.ceil(measured.layout.size / BLOCK)

    def unit_buffer(self, size: int) -> FlatArray | None:
        """Return a scratch array in which to add up ``size`` elements of the deltas, each scaled to unit length.

        None means that fewer than two deltas are not zero, so there is nothing to compare.
        """
        return _scratch("merge.unit", size) if self._count > 1 else None

    def add(self, number: int, values: FlatArray, unit_sum: FlatArray | None, spare: FlatArray) -> None:
        """Divide some values of a delta by that delta's norm, and add them to ``unit_sum``.

        Args:
            number: The delta's index. Delta 0 overwrites the sum.
            values: A span or block of the delta.
            unit_sum: The array from :meth:`unit_buffer`. With None, nothing happens.
            spare: Scratch space of the same size, which is overwritten.
        """
        if unit_sum is None:
            return
        if number == 0:
            np.multiply(values, np.float32(self.reciprocals[number]), out=unit_sum)
        else:
            np.multiply(values, np.float32(self.reciprocals[number]), out=spare)
            np.add(unit_sum, spare, out=unit_sum)

    def store_sum(self, start: int, unit_sum: FlatArray | None) -> None:
        """Record the squared length of ``unit_sum``, once all deltas were added for the range from ``start``."""
        if unit_sum is not None:
            (self._squares[start // BLOCK],) = _sum_squares(unit_sum, [slice(0, unit_sum.size)])

    def mean(self) -> float | None:
        """Return the mean cosine over all pairs of deltas; None if fewer than two are not zero.

        Call it after :meth:`store_sum` was called for all parts of the fragment.
        """
        if self._count < 2:
            return None
        total = kernels.sum_in_order(self._squares)
        return max(-1.0, min(1.0, (total - self._count) / (self._count * (self._count - 1))))


def _get_or_allocate(layout: FragmentLayout, out: FlatArray | None) -> FlatArray:
    """Return ``out``, or a new uninitialized array of the fragment's size if it is None."""
    return large_arrays.empty(layout.size) if out is None else out


def _count_segments(spans: Sequence[SpanSegments]) -> int:
    return sum(map(len, spans))


def _sum_by_piece(segment_sums: NDArray[np.float64], spans: Sequence[SpanSegments], pieces: int) -> PieceTotals:
    """Return a total for each piece (a tensor, or some of its rows), by adding up the sums of its segments in order."""
    totals = np.zeros(pieces)
    for segments in spans:
        for segment in segments:
            totals[segment.piece] += segment_sums[segment.index]
    return totals


def _accumulate(
    measured: MeasuredContributions,
    factors: NDArray[np.float32],
    segments: Sequence[Segment],
    start: int,
    out: FlatArray,
    cosine: CosineAccumulator | None,
    unit_sum: FlatArray | None,
) -> None:
    """Decode one span of every delta, and write the weighted sum of some of its segments to ``out``.

    Args:
        measured: The deltas.
        factors: The weights, of shape (deltas, pieces).
        segments: The parts of the span to write.
        start: The span's position in the fragment.
        out: The span of the result.
        cosine: If given, it also gets the decoded values.
        unit_sum: The buffer in which ``cosine`` adds them up.
    """
    term = _scratch("merge.values", out.size)
    for number, contribution in enumerate(measured.contributions):
        values = contribution.read(start, start + out.size, term)
        if cosine is not None:
            cosine.add(number, values, unit_sum, _scratch("merge.squares", out.size))
        for segment in segments:
            total = out[segment.place]
            # The first delta overwrites the total, and the others are added to it.
            scaled = term[segment.place] if number else total
            np.multiply(values[segment.place], factors[number, segment.piece], out=scaled)
            if number:
                np.add(total, scaled, out=total)


def _store_square_sums(values: FlatArray, segments: SpanSegments, segment_sums: NDArray[np.float64]) -> None:
    """Write the sum of squares of each segment of a span's ``values`` to that segment's entry in ``segment_sums``."""
    for segment, total in zip(segments, _sum_squares(values, [segment.place for segment in segments]), strict=True):
        segment_sums[segment.index] = total


def _sum_squares(values: FlatArray, places: Sequence[slice], of_rows: Sequence[float] | None = None) -> list[float]:
    """Return the sum of squares of ``values[place]`` for each of the ``places``, which are at most one span long.

    They are computed in fp32, which is twice as fast, with a relative error of at most 8e-6 and usually 1e-8. If fp32
    can't represent the squares, or a value is not finite, fp64 is used.

    Args:
        of_rows: The result of :func:`_sum_row_squares` for each place, if it is known already.
    """
    sums = []
    with np.errstate(over="ignore", invalid="ignore", under="ignore"):  # callers check whether the result is finite
        for number, place in enumerate(places):
            part = values[place]
            whole = part.size // LANES * LANES
            total = _sum_row_squares(part[:whole]) if of_rows is None else of_rows[number]
            if whole < part.size:
                total += float(np.add.reduce(np.square(part[whole:]).astype(np.float64)))
            sums.append(total if _MIN_FP32_SQUARES <= total < math.inf else _sum_squares_exactly(part))
    return sums


def _sum_row_squares(values: FlatArray) -> float:
    """Return the sum of squares of whole rows of :data:`LANES` values, added in fp32 by column and then in fp64."""
    if not values.size:
        return 0.0
    lanes = np.zeros(LANES, np.float32)
    if not compiled_loops.add_squares(values, lanes):
        squares = np.square(values, out=_scratch("merge.squares", values.size))
        np.add.reduce(squares.reshape(-1, LANES), axis=0, out=lanes)
    return kernels.sum_in_order(np.add.reduce(lanes.astype(np.float64).reshape(-1, _TOTALS), axis=0).tolist())


def _sum_squares_exactly(values: FlatArray) -> float:
    """Return the sum of squares of fp32 values, computed in fp64, which represents each square exactly."""
    squares = kernels.scratch("merge.exact", values.size, np.float64)
    np.copyto(squares, values)
    return float(np.add.reduce(np.multiply(squares, squares, out=squares)))


def _scratch(name: str, count: int) -> FlatArray:
    """Return this thread's reusable, uninitialized fp32 buffer called ``name``, with ``count`` elements."""
    return cast(FlatArray, kernels.scratch(name, count, np.float32))


def _sort_across_rows(rows: list[FlatArray], spare: FlatArray, pairs: Sequence[tuple[int, int]]) -> None:
    """Sort element by element across ``rows``, so that the first row has the lowest value of each position.

    ``pairs`` is a sorting network. The list is reordered in place. Its arrays and ``spare`` are overwritten, and
    ``spare`` may become one of the rows.
    """
    for low, high in pairs:
        np.minimum(rows[low], rows[high], out=spare)
        np.maximum(rows[low], rows[high], out=rows[high])
        rows[low], spare = spare, rows[low]


def _mean_rows(rows: Sequence[FlatArray], out: FlatArray) -> None:
    """Write the element-wise mean of ``rows`` to ``out``. They are added from first to last."""
    np.copyto(out, rows[0])
    for row in rows[1:]:
        np.add(out, row, out=out)
    np.divide(out, np.float32(len(rows)), out=out)
