"""Notices a loss that depends on an earlier batch's results, as with a memory bank. Each machine has its own."""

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
    """Follows what is computed from the trained parameters of ``model``, and can ``tell`` the user.

    It marks storages, so that views count too, and keeps none of them alive. It reads no values.
    """

    def __init__(self, model: torch.nn.Module, tell: Callable[[str], None]) -> None:
        self._model = model
        self._tell = tell
        self._batches_left = WATCHED_BATCHES
        self._own: set[int] = set()
        """The parameters and buffers, which the run merges or warns of."""
        self._marks = WeakKeyDictionary[torch.UntypedStorage, str | None]()
        """``_FRESH`` for a result of this batch, None for an earlier one's, or else the line that has read such one."""

    @contextmanager
    def watch_batch(self) -> Iterator[None]:
        """Follow the operations within this context. Use it after the first step, when any compiling has begun."""
        if not self._batches_left or has_compiled():  # compiled code would be compiled again
            yield
            return
        self._batches_left -= 1
        trained = [one for one in self._model.parameters() if one.requires_grad]
        self._own = {id(one) for one in _list_storages([trained, [*self._model.buffers()]])}
        self._marks.update(dict.fromkeys(self._marks, None))
        self._marks.update(dict.fromkeys(_list_storages(trained), _FRESH))
        with self:
            yield
        if not self._batches_left:
            self._marks.clear()

    def check_loss(self, loss: object) -> None:
        """Warn once if an earlier batch's result has reached the ``loss``."""
        if self._marks and (line := next(filter(None, map(self._marks.get, _list_storages(loss))), None)):
            self._marks.clear()
            self._tell(
                f"Your loss uses results of an earlier batch, as from a memory bank or a teacher ({line}). Each "
                "machine keeps its own, and one that joins or restarts begins without them. So a shared job trains "
                "differently than one machine: check its model on held-out data."
            )

    def __torch_function__(
        self,
        func: Callable[..., object],
        types: object,
        args: Sequence[object] = (),
        kwargs: Mapping[str, object] | None = None,
    ) -> object:
        result = func(*args, **kwargs or {})
        if not torch.compiler.is_compiling():
            self._follow(getattr(func, "__name__", ""), args, dict(kwargs or {}), result)
        return result

    def _follow(self, name: str, args: Sequence[object], kwargs: dict[str, object], result: object) -> None:
        """Pass the marks of an operation's inputs on to what it has written."""
        kwargs.pop("out", None)
        inputs = [*args, *kwargs.values()]
        if _IN_PLACE.fullmatch(name):
            written = [*_list_storages(inputs[:1])]
        else:
            viewed = {id(one) for one in _list_storages(inputs)}
            written = [one for one in _list_storages(result) if id(one) not in viewed]
        if _SHAPED_BY_FIRST.fullmatch(name) or (name in _OVERWRITING and _is_whole(inputs[0])):
            inputs = inputs[1:]
        elif _SHAPED_BY_SECOND.fullmatch(name):
            inputs = inputs[:1]
        marks = [self._marks[one] for one in _list_storages(inputs) if one in self._marks]
        for storage in (one for one in written if id(one) not in self._own):
            if marks:
                self._marks[storage] = next(filter(None, marks), None) or (_find_line() if None in marks else _FRESH)
            else:
                self._marks.pop(storage, None)


def _list_storages(value: object) -> Iterator[torch.UntypedStorage]:
    if isinstance(value, list | tuple):
        for part in value:
            yield from _list_storages(part)
    elif isinstance(value, torch.Tensor) and type(value) in (torch.Tensor, torch.nn.Parameter):
        with suppress(RuntimeError):  # sparse tensors have none, and neither have those inside vmap
            yield value.untyped_storage()


def _is_whole(tensor: object) -> bool:
    return isinstance(tensor, torch.Tensor) and any(one.nbytes() == tensor.nbytes for one in _list_storages(tensor))


def _find_line() -> str:
    """Return the innermost place outside of PyTorch and this file."""
    skipped = (__file__, os.path.dirname(torch.__file__) + os.sep)
    places = ((frame.f_code.co_filename, line) for frame, line in traceback.walk_stack(inspect.currentframe()))
    return next((f"{path}, line {line}" for path, line in places if not path.startswith(skipped)), "in PyTorch")
