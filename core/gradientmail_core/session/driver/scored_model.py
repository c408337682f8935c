"""Swaps the parameters that an evaluation scores into a node's model, and the node's own back afterwards."""

import zlib
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack
from itertools import accumulate, pairwise

from gradientmail_core.session.driver.timer import JobTimer
from gradientmail_core.session.runtime.evaluation_weights import write_parameters
from gradientmail_core.session.runtime.training_thread import Waiting
from gradientmail_core.session.runtime.wiring import Parts
from gradientmail_core.tensors.model import FlatArray, backup_parameters
from gradientmail_core.tensors.schema import FragmentLayout
from gradientmail_core.utils import large_arrays


class ScoredModel:
    """Temporarily swaps merged parameters into a node's model for an evaluation, and writes the job's final ones.

    It exists on rank 0, and only the training thread uses it.

    Args:
        pause: Returns a context in which no other node waits for this one.
    """

    def __init__(
        self, parts: Parts, waiting: Waiting, timer: JobTimer, pause: Callable[[], AbstractContextManager[None]]
    ) -> None:
        self._parts = parts
        self._waiting = waiting
        self._timer = timer
        self._pause = pause
        self._held = ExitStack()
        """Undoes :meth:`hold` when it is closed."""
        self.final: list[FlatArray] | None = None
        """The parameters with which the job ends, if they aren't the newest ones."""

    def hold(self, parameters: list[FlatArray] | None, *, keeps_changes: bool = False) -> None:
        """Pause the node, and put ``parameters`` into its model until :meth:`restore`.

        Args:
            parameters: The values of each fragment. With None, the model keeps its own.
            keeps_changes: Whether tensors that a hook changes meanwhile, as pruning does, keep that change afterwards.
        """
        self._held.enter_context(self._pause())
        self._held.enter_context(self._timer.waiting())
        if parameters is not None:
            write_back = backup_parameters(self._parts.model, self._parts.engine.layouts)
            # The lambda looks ``write_back`` up when it runs, so it gets the wrapped one from below.
            self._held.callback(self._waiting.update_model, lambda: write_back())
            self._waiting.is_model_torn = True  # until then, a signal mustn't publish the model as this node's training
            write_parameters(self._parts, parameters)
            if keeps_changes:
                write_back = self._keep_hook_changes(write_back)
        # If the adapter can, it marks the present values, so that ``is_changed`` notices later writes.
        getattr(self._parts.model, "note_values", lambda: None)()

    def lend(self) -> None:
        """Let the caller put other values into the model until :meth:`restore`. It must undo that itself."""
        self._held.enter_context(self._timer.waiting())
        self._held.callback(self._waiting.update_model, lambda: None)
        self._waiting.is_model_torn = True

    def call_on_restore(self, function: Callable[[], None]) -> None:
        """Have the next :meth:`restore` call ``function`` first."""
        self._held.callback(function)

    def restore(self) -> None:
        """Give the model its own parameters back, and end the pause."""
        self._held.close()

    @property
    def is_changed(self) -> bool:
        """Whether the script has put other values into the model since the last step or :meth:`hold`."""
        return bool(getattr(self._parts.model, "has_unreported_changes", lambda: False)())

    def write_final(self, *, is_last: bool = False) -> None:
        """Write the ``final`` parameters into the model, if there are any. With ``is_last``, also forget them."""
        final = self.final
        if is_last:
            self.final = None
        if final is not None:
            self._waiting.update_model(lambda: write_parameters(self._parts, final))

    def read_final(self) -> Iterator[tuple[FragmentLayout, FlatArray]]:
        """Yield the layout and values of each fragment with which the node ends: the ``final`` ones, or the model's."""
        return zip(self._parts.engine.layouts, self.final or map(self._read, self._parts.engine.layouts), strict=True)

    @property
    def size(self) -> int:
        """The number of values in all fragments of the model."""
        return sum(layout.size for layout in self._parts.engine.layouts)

    def read_all(self) -> FlatArray:
        """Return a copy of the model's current values as one flat array, one fragment after the other."""
        values = large_arrays.empty(self.size)
        for layout, part in zip(self._parts.engine.layouts, self.split(values), strict=True):
            self._parts.model.read(layout, part)
        return values

    def split(self, values: FlatArray) -> list[FlatArray]:
        """Split a flat array of the whole model, as from :meth:`read_all`, into one view for each fragment."""
        ends = accumulate((layout.size for layout in self._parts.engine.layouts), initial=0)
        return [values[start:stop] for start, stop in pairwise(ends)]

    def _keep_hook_changes(self, write_back: Callable[[], None]) -> Callable[[], None]:
        """Wrap ``write_back``, which restores the model, so that tensors changed from now on keep their new values.

        A hook may change tensors during an evaluation, as pruning does.
        """
        layouts = self._parts.engine.layouts
        checksums = [
            [zlib.crc32(tensor.data) for tensor in _split_into_tensors(layout, self._read(layout))]
            for layout in layouts
        ]

        def find_changed(layout: FragmentLayout, before: list[int]) -> dict[int, FlatArray]:
            """Return, by index, the tensors of a fragment whose checksums differ from those ``before``."""
            tensors = enumerate(_split_into_tensors(layout, self._read(layout)))
            return {index: tensor for index, tensor in tensors if zlib.crc32(tensor.data) != before[index]}

        def write_others_back() -> None:
            """Restore the whole model, and then write the changed tensors again."""
            changes = [find_changed(layout, before) for layout, before in zip(layouts, checksums, strict=True)]
            write_back()
            for layout, changed in zip(layouts, changes, strict=True):
                if changed:
                    values = self._read(layout)
                    for index, tensor in enumerate(_split_into_tensors(layout, values)):
                        tensor[:] = changed.get(index, tensor)
                    self._parts.model.write(layout, values)

        return write_others_back

    def _read(self, layout: FragmentLayout) -> FlatArray:
        """Return a copy of one fragment's current values in the model."""
        values = large_arrays.empty(layout.size)
        self._parts.model.read(layout, values)
        return values


def _split_into_tensors(layout: FragmentLayout, values: FlatArray) -> Iterator[FlatArray]:
    """Yield a view into a fragment's flat ``values`` for each tensor, or piece of a tensor, that it contains."""
    return (values[piece.offset : piece.offset + piece.elements] for piece in layout.pieces)
