"""Notices a loss that depends on an earlier batch's results, as with a memory bank. Each machine has its own.

Special cases (Accelerate):

* The search for state from earlier batches misses compiled loops, Python numbers, copies made outside the
  ``accumulate`` block, and state that begins after the first steps. ``gradientmail compare`` checks every step.
"""

import inspect
import os
import re
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Final
from weakref import WeakKeyDictionary

import torch
from torch.overrides import TorchFunctionMode

from gradientmail_hf.accelerate.internals import has_compiled

WATCHED_BATCHES: Final = 2
"""One leaves its results, and the next reads them. All later batches run at full speed."""

_FRESH: Final = ""
_IN_PLACE: Final = re.compile(r".*[^_]_|__setitem__|__i(add|sub|mul|truediv)__")
_OVERWRITING: Final = frozenset({"copy_", "zero_", "fill_", "normal_", "uniform_"})
_SHAPED_BY_FIRST: Final = re.compile(r"new(_.*)?|.*_like")
_SHAPED_BY_SECOND: Final = re.compile(r"to|.*_as")


class CarriedState(TorchFunctionMode):
    """Notices if a loss uses tensors that an earlier batch has computed from the trained parameters of ``model``.

    During a few batches, it sees each PyTorch operation and marks its results. It marks storages, so that views count
    too, and keeps none of them alive. It reads no values.
    """

    def __init__(self, model: torch.nn.Module) -> None:
        self._model = model
        self._batches_left = WATCHED_BATCHES
        self._model_storages: set[int] = set()
        """The ids of the storages of parameters and buffers, which the run merges or keeps."""
        self._marks = WeakKeyDictionary[torch.UntypedStorage, str | None]()
        """``_FRESH`` for a result of this batch, None for an earlier batch's, else the line that read an old result."""

    @contextmanager
    def watch_batch(self) -> Iterator[None]:
        """Track the PyTorch operations of the batch that is trained in this context, for the first two such batches.

        Use it after the first step, when any compiling has begun. Nothing is tracked with ``torch.compile``.
        """
        if not self._batches_left or has_compiled():  # compiled code would be compiled again
            yield
            return
        self._batches_left -= 1
        trained = [parameter for parameter in self._model.parameters() if parameter.requires_grad]
        self._model_storages = {id(storage) for storage in _list_storages([trained, [*self._model.buffers()]])}
        self._marks.update(dict.fromkeys(self._marks, None))
        self._marks.update(dict.fromkeys(_list_storages(trained), _FRESH))
        with self:
            yield
        if not self._batches_left:
            self._marks.clear()

    def check_loss(self, loss: object) -> str:
        """If an earlier batch's result has reached the ``loss``, return a sentence that says so; else an empty text."""
        line = next(filter(None, map(self._marks.get, _list_storages(loss))), None) if self._marks else None
        if not line:
            return ""
        self._marks.clear()
        return (
            f"Your loss uses results of an earlier batch, as from a memory bank or a teacher ({line}), and each "
            "machine would have its own."
        )

    def __torch_function__(
        self,
        func: Callable[..., object],
        types: object,
        args: Sequence[object] = (),
        kwargs: Mapping[str, object] | None = None,
    ) -> object:
        """Run a PyTorch operation, and mark its results by where its inputs come from."""
        result = func(*args, **kwargs or {})
        if not torch.compiler.is_compiling():
            self._propagate_marks(getattr(func, "__name__", ""), args, dict(kwargs or {}), result)
        return result

    def _propagate_marks(self, name: str, args: Sequence[object], kwargs: dict[str, object], result: object) -> None:
        """Pass the marks of the inputs of the PyTorch operation ``name`` on to the storages that it has written.

        A mark says whether a tensor depends on this batch's use of the parameters, or on an earlier batch's.
        """
        kwargs.pop("out", None)
        inputs = [*args, *kwargs.values()]
        if _IN_PLACE.fullmatch(name):
            written = [*_list_storages(inputs[:1])]
        else:
            viewed = {id(storage) for storage in _list_storages(inputs)}
            written = [storage for storage in _list_storages(result) if id(storage) not in viewed]

        # Some inputs only lend their shape or type, or are overwritten.
        if _SHAPED_BY_FIRST.fullmatch(name) or (name in _OVERWRITING and _fills_storage(inputs[0])):
            inputs = inputs[1:]
        elif _SHAPED_BY_SECOND.fullmatch(name):
            inputs = inputs[:1]

        marks = [self._marks[storage] for storage in _list_storages(inputs) if storage in self._marks]
        for storage in written:
            if id(storage) in self._model_storages:
                continue
            if not marks:
                self._marks.pop(storage, None)
            elif line := next(filter(None, marks), None):
                self._marks[storage] = line
            else:
                self._marks[storage] = _find_line() if None in marks else _FRESH


def _list_storages(value: object) -> Iterator[torch.UntypedStorage]:
    """Yield the storage of each plain tensor in ``value``, also inside nested lists and tuples."""
    if isinstance(value, list | tuple):
        for part in value:
            yield from _list_storages(part)
    elif isinstance(value, torch.Tensor) and type(value) in (torch.Tensor, torch.nn.Parameter):
        with suppress(RuntimeError):  # sparse tensors have none, and neither have those inside vmap
            yield value.untyped_storage()


def _fills_storage(tensor: object) -> bool:
    """Return whether the argument is a tensor that covers its whole storage, rather than a part of it."""
    return isinstance(tensor, torch.Tensor) and any(
        storage.nbytes() == tensor.nbytes for storage in _list_storages(tensor)
    )


def _find_line() -> str:
    """Return "FILE, line N" for the innermost caller outside of PyTorch and this file."""
    skipped = (__file__, os.path.dirname(torch.__file__) + os.sep)
    places = ((frame.f_code.co_filename, line) for frame, line in traceback.walk_stack(inspect.currentframe()))
    return next((f"{path}, line {line}" for path, line in places if not path.startswith(skipped)), "in PyTorch")
