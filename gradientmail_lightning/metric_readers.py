"""Finds the hooks that decide by logged metrics. They need the results of all validations, on every node."""

import inspect
from collections.abc import Iterator
from types import CodeType
from typing import Final

from gradientmail_core.plugin.torch import is_a

RESULT_HOOKS: Final = ("on_validation_epoch_end", "on_validation_end")
_EARLIER_HOOKS: Final = (
    *("on_validation_start", "on_validation_epoch_start"),
    *("on_validation_batch_start", "on_validation_batch_end"),
)
_METRICS: Final = frozenset({"callback_metrics", "logged_metrics", "progress_bar_metrics"})


def is_monitoring(callback: object) -> bool:
    """Return whether this is one of Lightning's callbacks with a ``monitor``."""
    is_stock = is_a(callback, "EarlyStopping") or is_a(callback, "ModelCheckpoint")
    return is_stock and getattr(callback, "monitor", None) not in (None, "step", "epoch")


def reads_metrics(owner: object, *hooks: str) -> bool:
    """Return whether one of the ``hooks`` of a script's callback or module reads metrics, also through its methods."""
    is_known = any(is_a(owner, kind) for kind in ("EarlyStopping", "ModelCheckpoint", "ProgressBar", "SessionHooks"))
    return not is_known and bool(_find_used_names(owner, *hooks) & _METRICS)


def only_reads_results(callback: object) -> bool:
    """Return whether a callback reads a validation's metrics, and has no other part in it.

    One that takes part may swap weights at the start, and back at the end. Its end must not be repeated alone.
    """
    takes_part = any(next(_find_code(callback, hook), None) for hook in _EARLIER_HOOKS)
    adds_metrics = _find_used_names(callback, "on_validation_epoch_end") & {"log", "log_dict"}
    return reads_metrics(callback, *RESULT_HOOKS) and not takes_part and not adds_metrics


def _find_used_names(owner: object, *hooks: str) -> set[str]:
    seen, names = set[str](), set(hooks)
    while names := names - seen:
        seen |= names
        names = {found for name in names for code in _find_code(owner, name) for found in _list_names(code)}
    return seen


def _find_code(owner: object, name: str) -> Iterator[CodeType]:
    """Yield the methods with this name that don't come from Lightning's or PyTorch's classes."""
    libraries = ("lightning", "pytorch_lightning", "lightning_fabric", "torch")
    classes = (one for one in type(owner).__mro__ if one.__module__.partition(".")[0] not in libraries)
    for place in (owner, *classes):
        if inspect.isfunction(method := vars(place).get(name)):
            yield getattr(inspect.unwrap(method), "__code__", method.__code__)


def _list_names(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for inner in code.co_consts:
        if isinstance(inner, CodeType):
            yield from _list_names(inner)
