"""The interface to a model: its schema, and copying fragments out of it and into it.

The classes in :mod:`gradientmail_core.adapters` implement it for each framework. All methods are called on the training
thread.
"""

from collections.abc import Callable, Sequence
from typing import Protocol, TypeAlias, runtime_checkable

import numpy as np
from numpy.typing import NDArray

from gradientmail_core.tensors.schema import FragmentLayout, Schema
from gradientmail_core.utils import large_arrays

FlatArray: TypeAlias = NDArray[np.float32]


class Model(Protocol):
    """The interface through which a node reads and writes a model's parameters, as flat fp32 arrays (fragments).

    The adapters implement it for each framework. Its methods are called only on the training thread.
    """

    @property
    def schema(self) -> Schema:
        """The canonical names, shapes and roles of the model's tensors that nodes merge."""
        ...

    @property
    def frozen_fingerprint(self) -> str | None:
        """Digest of the parameters that are not trained, equal on all nodes of a run; None if all are trained."""
        ...

    def read(self, layout: FragmentLayout, out: FlatArray) -> None:
        """Copy the fragment's current values into ``out``, which has ``layout.size`` elements."""
        ...

    def write(self, layout: FragmentLayout, values: FlatArray) -> None:
        """Overwrite the fragment's parameters in place, so that optimizers and tied weights keep working."""
        ...

    def reset_optimizer(self) -> None:
        """Clear the state of the script's optimizer. Called when the model is reset to the latest commits."""
        ...


@runtime_checkable
class RestorableModel(Model, Protocol):
    """A model that can back up its parameters exactly. Needed if fp32 can't represent them, as with fp64."""

    def backup(self) -> object:
        """Return a copy of the trainable parameters."""
        ...

    def restore(self, saved: object) -> None:
        """Overwrite the trainable parameters with a copy that :meth:`backup` has returned."""
        ...


def backup_parameters(model: Model, layouts: Sequence[FragmentLayout]) -> Callable[[], None]:
    """Copy the model's trainable parameters, and return a function that writes them back exactly."""
    if isinstance(model, RestorableModel):
        saved = model.backup()
        return lambda: model.restore(saved)
    copies = [large_arrays.empty(layout.size) for layout in layouts]
    for layout, copy in zip(layouts, copies, strict=True):
        model.read(layout, copy)

    def write_back() -> None:
        for layout, copy in zip(layouts, copies, strict=True):
            model.write(layout, copy)

    return write_back
