"""Connects an edited loop over epochs with the edited function that it calls. Either alone runs as it was written."""

import inspect
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from .written_loop import WrittenLoop

_open: list[Any] = []


def open_loop(kind: Any, epochs: Iterable[int], find: Callable[[], tuple[Any, Any]], **more: object) -> Iterator[int]:
    """Yield the ``epochs`` of a loop of this ``kind``. ``find`` returns the called function and the accelerator."""
    try:
        function, accelerator = find()
        is_edited = find_open_loop.__name__ in inspect.unwrap(function).__code__.co_varnames
        parts = [accelerator, accelerator._dataloaders[0]] if is_edited else []
    except (NameError, AttributeError, IndexError):
        parts = []
    if not parts:
        yield from epochs
        return
    _open.append(loop := kind(*parts, epochs, **more))
    try:
        yield from (epoch for _, epoch in loop.epochs())
    finally:
        _open.remove(loop)


def find_open_loop(loader: object, *, accumulates: bool) -> Any:
    """Return the loop of which the calling function trains an epoch."""
    if not _open:
        return WrittenLoop()
    _open[-1].check_call(loader, accumulates=accumulates)
    return _open[-1]
