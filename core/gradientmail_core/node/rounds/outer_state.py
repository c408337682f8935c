"""The outer optimizer's state for one fragment, as a node keeps it in memory between rounds."""

from dataclasses import dataclass, field

from gradientmail_core.tensors.error_feedback import Residual
from gradientmail_core.tensors.model import FlatArray


@dataclass(frozen=True, slots=True)
class OuterState:
    """The outer optimizer's state for one fragment, and the rounding error of its committed parameters.

    Attributes:
        arrays: The optimizer's state, such as its momentum. Each array has the fragment's size.
        residual: The rounding error, if commits store it.
        remainder: The rounding error with ``commit_codec="auto"``, which only this node has.
    """

    arrays: tuple[FlatArray, ...]
    residual: FlatArray | None = None
    remainder: Residual = field(default_factory=Residual, compare=False)
