"""Explains where a setting of the algorithm belongs if it was passed to a session or a plugin."""

import functools
import inspect
from collections.abc import Callable, Collection
from typing import ParamSpec, TypeVar

from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.algorithms.gossip import FactoredGossip
from gradientmail_core.errors import ConfigurationError
from gradientmail_core.events import join_names

P = ParamSpec("P")
T = TypeVar("T")


def reject_misplaced_settings(owner: str, *passed_on: str) -> Callable[[Callable[P, T]], Callable[P, T]]:
    """Return a decorator that applies :func:`check_misplaced_settings` to the keywords of each call.

    Args:
        owner: The name of the decorated class or function, for the message.
        *passed_on: Keywords that it accepts although its signature doesn't name them.
    """

    def decorate(function: Callable[P, T]) -> Callable[P, T]:
        known = {*inspect.signature(function).parameters, *passed_on}

        @functools.wraps(function)
        def call(*values: P.args, **keywords: P.kwargs) -> T:
            check_misplaced_settings(owner, keywords.keys() - known)
            return function(*values, **keywords)

        return call

    return decorate


def check_misplaced_settings(owner: str, unknown: Collection[str]) -> None:
    """Raise :class:`ConfigurationError` if any of the ``unknown`` keywords that ``owner`` got is an algorithm's."""
    if not unknown:
        return
    by_algorithm = {
        cls.__name__: sorted(inspect.signature(cls.__init__).parameters.keys() & {*unknown})
        for cls in (DiLoCo, FactoredGossip)
    }
    algorithm, names = max(by_algorithm.items(), key=lambda item: len(item[1]))  # DiLoCo if both have them
    if names:
        arguments = ", ".join(f"{name}=..." for name in names)
        raise ConfigurationError(
            f"{owner} got {join_names(names)}, which only the algorithm takes.",
            f"Write {owner}(..., algorithm={algorithm}({arguments})).",
        )
