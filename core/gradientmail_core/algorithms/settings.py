"""Convert algorithms, such as outer optimizers and merges, to plain JSON for the manifest, and back.

An algorithm is a frozen dataclass. Its JSON contains the class name under ``"name"``, and all fields. Nodes with equal
settings compute the same results, up to rounding errors.
"""

import dataclasses
import math
from collections.abc import Callable, Iterable, Mapping
from typing import Protocol, TypeAlias, TypeVar, cast

from gradientmail_core.errors import ConfigurationError

T = TypeVar("T")

Settings: TypeAlias = dict[str, object]
"""Values that can be written as JSON."""


class AlgorithmSettings(Protocol):
    """The settings of a run, such as :class:`~gradientmail_core.algorithms.diloco.DiLoCo`."""

    @property
    def master_dtype(self) -> str:
        """The format in which parameters are stored."""
        ...

    def shared_settings(self) -> Settings:
        """Return the settings that all nodes must share, for the manifest."""
        ...


class NamedAlgorithm:
    """Base class of algorithms that are frozen dataclasses."""

    # Subclasses have no __slots__ either: LightningCLI reads the default values of DiLoCo's settings with vars().

    def settings(self) -> Settings:
        """Return the class name and all fields as plain JSON."""
        fields = dataclasses.fields(self)  # type: ignore[arg-type]  # subclasses are dataclasses
        return {"name": type(self).__name__} | {field.name: _to_json(getattr(self, field.name)) for field in fields}


def parse_algorithm(settings: Mapping[str, object], classes: Iterable[type[T]], kind: str) -> T:
    """Return the algorithm with these settings, which must be one of ``classes``.

    ``kind`` says in messages what it is, such as ``"merge"``. Raises :class:`ConfigurationError` for unknown names and
    fields, and for values that the class doesn't accept.
    """
    by_name = {algorithm.__name__: algorithm for algorithm in classes}
    name = settings.get("name")
    if not isinstance(name, str) or name not in by_name:
        raise ConfigurationError(f"There is no {kind} {name!r}.", f"Use one of {', '.join(sorted(by_name))}.")
    fields = {key: _from_json(value) for key, value in settings.items() if key != "name"}
    try:
        return cast(Callable[..., T], by_name[name])(**fields)
    except (TypeError, ValueError, OverflowError) as problem:
        raise ConfigurationError(f"The settings of the {kind} {name} are invalid: {problem}") from problem


def check_range(name: str, value: float, low: float, high: float = math.inf) -> None:
    """Raise :class:`ConfigurationError` unless ``value`` is a finite number with ``low <= value <= high``."""
    if type(value) not in (int, float) or not math.isfinite(value) or not low <= value <= high:
        raise ConfigurationError(f"{name}={value!r} is not supported.", f"Use a number from {low:g} to {high:g}.")


def _to_json(value: object) -> object:
    return list(value) if isinstance(value, tuple) else value


def _from_json(value: object) -> object:
    return tuple(value) if isinstance(value, list) else value
