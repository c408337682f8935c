"""Convert algorithms, such as outer optimizers and merges, to plain JSON for the manifest, and back.

An algorithm is a frozen dataclass. Its JSON contains the class name under ``"name"``, and all fields. Nodes with equal
settings compute the same results, up to rounding errors.
"""

import dataclasses
import math
import sys
from collections.abc import Callable, Iterable, Mapping
from typing import Protocol, Self, TypeAlias, TypeVar, cast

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

    def find_conflicts(self, stored: Mapping[str, object]) -> list[str]:
        """Describe each setting that the script names with another value than the ``stored`` one, in a line."""
        ...

    def for_run(self, stored: Mapping[str, object]) -> Self:
        """Return these settings with the ``stored`` ones of a run. Raises :class:`ConfigurationError` if invalid."""
        ...


class RemembersArguments:
    """Base class of dataclasses that have to tell an argument from a default with the same value."""

    _named: Mapping[str, object]
    """The fields that the script names, with the values that it gave them."""

    def __new__(cls, *values: object, **keywords: object) -> Self:
        instance = super().__new__(cls)
        names = getattr(cls, "__match_args__", ())
        instance._set_named(dict(zip(names, values, strict=False)) | keywords)
        return instance

    def _set_named(self, named: Mapping[str, object]) -> None:
        object.__setattr__(self, "_named", named)

    def _copy_origin(self, original: Self) -> None:
        """Take over what ``dataclasses.replace`` drops: how the ``original`` was made."""
        self._set_named(original._named)

    def _unname(self, names: Iterable[str]) -> None:
        """Treat these fields as defaults from now on, so that a stored run's values win over them."""
        dropped = set(names)
        self._set_named({name: value for name, value in self._named.items() if name not in dropped})

    def _find_named(self) -> dict[str, object]:
        """Return the fields that were arguments, without other arguments."""
        fields = {field.name: field for field in dataclasses.fields(self)}  # type: ignore[arg-type]  # a dataclass
        named = {name: value for name, value in self._named.items() if name in fields}
        if len(named) < len(fields):
            return named
        # dataclasses.replace() and command line parsers pass every field, whatever their user wrote.
        return {name: value for name, value in named.items() if value != _get_default(fields[name])}


class NamedAlgorithm(RemembersArguments):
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
    fields = {key: from_json(value) for key, value in settings.items() if key != "name"}
    try:
        return cast(Callable[..., T], by_name[name])(**fields)
    except (TypeError, ValueError, OverflowError) as problem:
        raise ConfigurationError(f"The settings of the {kind} {name} are invalid: {problem}") from problem


def change_setting(algorithm: T, name: str, value: object) -> T:
    """Return the algorithm with one more named setting."""
    changed = dataclasses.replace(algorithm, **{name: value})  # type: ignore[type-var]  # a dataclass
    if isinstance(algorithm, RemembersArguments) and isinstance(changed, RemembersArguments):
        changed._copy_origin(algorithm)
        changed._set_named({**algorithm._named, name: getattr(changed, name)})
    return changed


def store_setting(value: object) -> object:
    """Return the value of a setting as the manifest has it."""
    settings = getattr(value, "settings", None)
    return settings() if callable(settings) else _to_json(value)


def check_range(name: str, value: float | str, low: float, high: float = math.inf) -> None:
    """Raise :class:`ConfigurationError` unless ``value`` is a finite number with ``low <= value <= high``."""
    if isinstance(value, str):  # YAML reads 1e-3 as text
        raise ConfigurationError(f"{name}={value!r} is text.", f"Use a number from {low:g} to {high:g}.")
    if type(value) not in (int, float) or not low <= value <= min(high, sys.float_info.max):
        raise ConfigurationError(f"{name}={value!r} is not supported.", f"Use a number from {low:g} to {high:g}.")


def _get_default(field: "dataclasses.Field[object]") -> object:
    return field.default if field.default_factory is dataclasses.MISSING else field.default_factory()


def _to_json(value: object) -> object:
    return list(value) if isinstance(value, tuple) else value


def from_json(value: object) -> object:
    """Return the value of a setting that the manifest has."""
    return tuple(value) if isinstance(value, list) else value
