"""Write the model's schema and its division into fragments to the manifest, and read them back.

Nodes use the plan in the manifest, not their own partition code, so they agree even if that code changes. A plan is
valid only if each element of the model is in exactly one fragment.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence

from gradientmail_core.protocol.records import Manifest, TensorEntry
from gradientmail_core.protocol.strict_json import InvalidField, Rejected, parse_or_reject
from gradientmail_core.tensors.schema import FragmentLayout, Piece, Schema, TensorSpec

WHOLE_TENSOR = (-1, -1)


def encode_schema(schema: Schema) -> tuple[TensorEntry, ...]:
    """Return the ``(name, shape, role)`` of each tensor, as the manifest stores a model's schema."""
    return tuple((tensor.name, tensor.shape, tensor.role) for tensor in schema.tensors)


def encode_plan(layouts: Sequence[FragmentLayout]) -> tuple[tuple[tuple[str, int, int], ...], ...]:
    """Return each fragment's pieces as ``(tensor name, first row, end row)``, as the manifest stores them.

    The end row is exclusive. A whole tensor has the rows -1 to -1.
    """
    return tuple(
        tuple((piece.name, *(piece.rows if piece.rows is not None else WHOLE_TENSOR)) for piece in layout.pieces)
        for layout in layouts
    )


def manifest_schema(manifest: Manifest) -> Schema:
    """Return the names, shapes and roles of a run's tensors as a :class:`Schema`, read from its manifest."""
    tensors = [TensorSpec(name, shape, role) for name, shape, role in manifest.schema]
    return Schema.of(tensors, manifest.attribute)


def manifest_layouts(manifest: Manifest) -> tuple[FragmentLayout, ...] | Rejected:
    """Return the layout of each of a run's fragments, read from its manifest.

    Returns :class:`Rejected` with the reason unless each element of the model is in exactly one fragment.
    """
    return parse_or_reject(lambda: _build_layouts(manifest))


def _build_layouts(manifest: Manifest) -> tuple[FragmentLayout, ...]:
    """Build all fragments' layouts from a manifest; raise :class:`InvalidField` if they don't fit its schema."""
    tensors = {tensor.name: tensor for tensor in manifest_schema(manifest).tensors}
    if len(tensors) != len(manifest.schema):
        raise InvalidField("the schema contains a tensor twice")
    layouts = tuple(_build_layout(number, entries, tensors) for number, entries in enumerate(manifest.plan))
    _check_coverage(tensors.values(), layouts)
    return layouts


def _build_layout(
    number: int, entries: Iterable[tuple[str, int, int]], tensors: dict[str, TensorSpec]
) -> FragmentLayout:
    """Build one fragment's layout by placing its pieces one after the other.

    Args:
        number: The number of the fragment.
        entries: The ``(tensor name, first row, end row)`` of each piece, from the manifest.
        tensors: The model's tensors by name. Any other name raises :class:`InvalidField`.
    """
    pieces: list[Piece] = []
    offset = 0
    for name, start, stop in entries:
        if name not in tensors:
            raise InvalidField(f"the plan contains {name[:80]!r}, which is not in the schema")
        piece = _build_piece(tensors[name], start, stop, offset)
        pieces.append(piece)
        offset += piece.elements
    return FragmentLayout(number, tuple(pieces))


def _build_piece(tensor: TensorSpec, start: int, stop: int, offset: int) -> Piece:
    """Build the piece with a tensor's rows ``start`` to ``stop``, which begins at ``offset`` in its fragment.

    The rows -1 to -1 mean the whole tensor. Raises :class:`InvalidField` if the tensor doesn't have the rows.
    """
    if (start, stop) == WHOLE_TENSOR:
        return Piece(tensor.name, tensor.shape, offset, None, tensor.role)
    if not tensor.shape or not 0 <= start < stop <= tensor.shape[0]:
        raise InvalidField(f"the plan contains rows that {tensor.name!r} doesn't have")
    return Piece(tensor.name, (stop - start, *tensor.shape[1:]), offset, (start, stop), tensor.role)


def _check_coverage(tensors: Iterable[TensorSpec], layouts: Sequence[FragmentLayout]) -> None:
    """Raise :class:`InvalidField` unless the fragments contain each row of each tensor exactly once."""
    ranges: dict[str, list[tuple[int, int]]] = defaultdict(list)
    for layout in layouts:
        for piece in layout.pieces:
            ranges[piece.name].append(piece.rows or (0, piece.shape[0] if piece.shape else 1))
    # A scalar counts as one row.
    for tensor in tensors:
        covered = 0
        for start, stop in sorted(ranges[tensor.name]):
            if start != covered:
                raise InvalidField(f"the plan doesn't contain each row of {tensor.name!r} exactly once")
            covered = stop
        if covered != (tensor.shape[0] if tensor.shape else 1) and tensor.elements:
            raise InvalidField(f"the plan doesn't contain each row of {tensor.name!r} exactly once")
