"""A model as named tensors with shapes, and its division into fragments.

A schema contains neither framework types nor dtypes, because a run's parameters are stored in fp32: a node that trains
in bf16 and one that trains in fp32 can be in the same run.

A fragment is a flat fp32 array. Its layout says which rows of which tensors it contains, and where. All names, shapes
and sizes of stored payloads follow from the layout, so they can be checked when a payload is read.
"""

import hashlib
import json
import math
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final, Literal, TypeAlias, get_args

OUTSIDE_MODEL: Final = "_outside_model.tensor_"
"""The start of the names of tensors that an optimizer trains outside the model."""

Role: TypeAlias = Literal["matrix", "embedding", "head", "vector", "buffer"]
"""A tensor's role in the model. Buffers, such as the statistics of a BatchNorm, are averaged without an optimizer."""

ROLES: Final[tuple[str, ...]] = get_args(Role)


@dataclass(frozen=True, slots=True)
class TensorSpec:
    """The canonical name, the shape and the role of one of the model's tensors that nodes merge."""

    name: str
    shape: tuple[int, ...]
    role: Role = "matrix"

    @property
    def elements(self) -> int:
        """Number of elements; 1 for a scalar."""
        return math.prod(self.shape)


@dataclass(frozen=True, slots=True)
class Schema:
    """The names, shapes and roles of all tensors of a model that nodes merge, in name order.

    Attributes:
        attribute: The attribute of this node's module that contains all tensors, if their names leave it out. Other
            nodes may have another attribute, or none.
        view: The same tensors with PEFT's names and shapes. Only a model with mlx-lm's adapters has this.
    """

    tensors: tuple[TensorSpec, ...]
    attribute: str | None = field(default=None, compare=False)
    view: "Schema | None" = field(default=None, compare=False, repr=False)

    @classmethod
    def of(cls, tensors: Iterable[TensorSpec], attribute: str | None = None) -> "Schema":
        """Create a schema from tensors in any order."""
        return cls(tuple(sorted(tensors, key=lambda tensor: tensor.name)), attribute)

    @property
    def elements(self) -> int:
        return sum(tensor.elements for tensor in self.tensors)

    def inside_model(self) -> "Schema":
        """Return the schema without the tensors that the optimizer trains, but that aren't part of the model."""
        tensors = tuple(tensor for tensor in self.tensors if not tensor.name.startswith(OUTSIDE_MODEL))
        return Schema(tensors, self.attribute)

    def choose_view(self, run: "Schema | None") -> "Schema":
        """Return this schema in the naming that a run uses for LoRA adapters: PEFT's, or mlx-lm's in older runs.

        A model without mlx-lm's adapters has only one naming, and returns itself.

        Args:
            run: The schema of the run; None for a new run.
        """
        if self.view is None:
            return self
        only_in_mlx = self.names - self.view.names
        return self if run is not None and only_in_mlx & run.names else self.view

    @property
    def names(self) -> frozenset[str]:
        return frozenset(tensor.name for tensor in self.tensors)

    @property
    def digest(self) -> str:
        """The sha256 of all tensors' names and shapes. Nodes can train together if their digests are equal."""
        canonical = json.dumps(
            [[tensor.name, list(tensor.shape)] for tensor in self.tensors], separators=(",", ":"), ensure_ascii=True
        )
        return hashlib.sha256(canonical.encode()).hexdigest()


@dataclass(frozen=True, slots=True)
class Piece:
    """A tensor, or a range of its rows, and its position in a fragment (a flat array with a part of the model).

    * ``name``, ``role``: the name and the role of the tensor.
    * ``shape``: the shape of this piece.
    * ``offset``: where it starts in the fragment, in elements.
    * ``rows``: range of indices in the tensor's first dimension; None for the whole tensor.
    """

    name: str
    shape: tuple[int, ...]
    offset: int
    rows: tuple[int, int] | None = None
    role: Role = "matrix"

    @property
    def elements(self) -> int:
        return math.prod(self.shape)

    @property
    def key(self) -> str:
        """The piece's name in a safetensors file: the tensor's, plus any range of rows, as in ``weight[0:512]``."""
        return self.name if self.rows is None else f"{self.name}[{self.rows[0]}:{self.rows[1]}]"


@dataclass(frozen=True, slots=True)
class FragmentLayout:
    """Says which tensors a fragment contains, and where. A fragment is a flat array that is merged on its own.

    Attributes:
        fragment: The number of the fragment.
        pieces: Its tensors, or ranges of their rows, one after the other.
        size: Its number of elements.
    """

    fragment: int
    pieces: tuple[Piece, ...]
    size: int = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        """Set ``size`` to the number of elements in all pieces."""
        object.__setattr__(self, "size", sum(piece.elements for piece in self.pieces))


def run_lacks_outside_tensors(node_schema: Schema, run_schema: Schema) -> bool:
    """Return whether the node's optimizer trains tensors outside the model, while the run has no such tensors.

    Runs of earlier versions have none.
    """
    return node_schema != node_schema.inside_model() and run_schema == run_schema.inside_model()


def schema_difference(node_schema: Schema, run_schema: Schema) -> list[str]:
    """Describe the differences between a node's model and the run's, one line for each tensor."""
    node = {tensor.name: tensor.shape for tensor in node_schema.tensors}
    run = {tensor.name: tensor.shape for tensor in run_schema.tensors}
    removed = sorted(run.keys() - node.keys())
    added = sorted(node.keys() - run.keys())
    missing = [f"- {name} {list(run[name])} (in the run, not in this model)" for name in removed]
    extra = [f"+ {name} {list(node[name])} (in this model, not in the run)" for name in added]
    shapes = [
        f"! {name} {list(node[name])} here, {list(run[name])} in the run"
        for name in sorted(node.keys() & run.keys())
        if node[name] != run[name]
    ]
    return missing + extra + shapes
