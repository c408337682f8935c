"""Ends the sessions that a new one replaces, as when a notebook cell runs twice.

Two sessions on one model would both count its steps and write their merges into it.
"""

import gc
import logging
import threading
import weakref
from collections.abc import Callable
from typing import Protocol

from gradientmail_core.errors import GradientMailError

logger = logging.getLogger("gradientmail")


class _Closable(Protocol):
    """The part of a session that is needed to close it when a newer session replaces it."""

    _process_count: int

    @property
    def is_joined(self) -> bool: ...

    def close(self) -> None: ...


_modules: "weakref.WeakKeyDictionary[_Closable, weakref.ref[object]]" = weakref.WeakKeyDictionary()
"""The model of each session."""
_MODULES_LOCK = threading.Lock()
"""Sessions may join on several threads, and a weak dictionary mustn't grow while it is listed."""
_optimizers: "weakref.WeakKeyDictionary[_Closable, weakref.ref[object]]" = weakref.WeakKeyDictionary()
"""The optimizer of each session that has attached one."""
_finished: "dict[str, tuple[weakref.ref[object], frozenset[str]]]" = {}
"""By run id: the model that has finished a training there, and the processes with which that training began."""


def note_optimizer(session: _Closable, optimizer: object) -> None:
    """Remember the ``optimizer`` whose steps a session counts. Once that is gone, a new session closes this one."""
    _optimizers[session] = weakref.ref(getattr(optimizer, "optimizer", optimizer))


def note_finished(adapter: object, run: str, processes: frozenset[str]) -> None:
    """Remember that a model has finished a training in ``run``, in case it trains there a second time.

    Args:
        processes: The incarnations (random ids of processes) of all nodes when that training began.
    """
    module = find_module(getattr(adapter, "mirrored", adapter))
    if module is not None:
        _finished[run] = weakref.ref(module), processes


def find_finished(adapter: object, run: str) -> frozenset[str] | None:
    """If this model has finished a training in ``run`` before, return the ids of the processes that began it.

    Returns None otherwise. :func:`note_finished` records them.
    """
    if run not in _finished:
        return None
    finished_module, processes = _finished[run]
    module = find_module(getattr(adapter, "mirrored", adapter))
    return processes if module is not None and finished_module() is module else None


def find_module(adapter: object) -> object | None:
    """Return the PyTorch or MLX module that a model adapter wraps; None if it has none."""
    return getattr(adapter, "root", getattr(adapter, "module", None))


def replace_earlier_sessions(session: _Closable, adapter: object, agree: Callable[[bool], bool] = bool) -> None:
    """Close the open sessions that a new ``session`` replaces, and register the new one.

    These are the sessions of the same model, and those whose optimizer no longer exists.

    Args:
        agree: Turns this process's decision into that of the node's first process. A node's processes can close a
            session only together.
    """
    module = find_module(adapter)
    if module is None:
        return
    with _MODULES_LOCK:
        known = list(_modules.items())
    earlier = [(other, reference()) for other, reference in known if other.is_joined]
    if any(other in _optimizers for other, _ in earlier):
        gc.collect()  # an optimizer and its scheduler refer to each other
    for other, other_module in earlier:
        is_replaced = other_module is module or (other in _optimizers and _optimizers[other]() is None)
        if other._process_count > 1:
            is_replaced = session._process_count > 1 and agree(is_replaced)
        if is_replaced and _forget(other):
            logger.warning("Closing an earlier session that was still open, because a new one replaces it.")
            try:
                other.close()
            except GradientMailError as error:
                logger.warning("The earlier session has failed: %s", error.cause)
            for run in [run for run, (finished, _) in _finished.copy().items() if finished() is other_module]:
                del _finished[run]  # the training goes on, so the other nodes don't begin again
    with _MODULES_LOCK:
        _modules[session] = weakref.ref(module)


def _forget(session: _Closable) -> bool:
    """Remove a session from the known ones. Return False if another thread has done so, and therefore closes it."""
    with _MODULES_LOCK:
        return _modules.pop(session, None) is not None
