"""Which of a script's settings conflict with those of a stored run, and which ones it takes from the run.

Algorithms remember which settings the script has *named*. Only these can conflict with a stored run: for all others,
the run's values count, so that a new default never locks a script out of its run.
"""

import dataclasses
from collections.abc import Callable, Mapping

from gradientmail_core.algorithms.settings_json import (
    NamedAlgorithm,
    Settings,
    from_json,
    parse_algorithm,
    store_setting,
)
from gradientmail_core.errors import ConfigurationError

MAX_SHOWN_CHARACTERS = 200

NODE_SETTINGS = frozenset(
    {
        "in_flight",
        "overlap_steps",
        "follow",
        "alignment",
        "stale",
        "error_feedback",
        "compression",
        "merge_memory",
        "prefer",
    }
)
"""Settings that may differ between nodes. All others are stored in the manifest and must be the same on every node."""


def describe_conflicts(named: Mapping[str, object], stored: Mapping[str, object]) -> list[str]:
    """Describe each of the ``named`` settings that has another ``stored`` value, in one line each.

    Of an algorithm among them, such as an outer optimizer, only the class and the named fields count.
    """
    return [
        f"{name}: {_shorten(store_setting(value))} here, {_shorten(stored[name]) if name in stored else 'nothing'} "
        "in the run"
        for name, value in sorted(named.items())
        if name not in stored or not _agrees(value, stored[name])
    ]


def adopt_settings(
    own: Mapping[str, object], stored: Mapping[str, object], parsers: Mapping[str, Callable[[Settings], object]]
) -> dict[str, object]:
    """Return the ``stored`` values that differ from this node's ``own``. ``parsers`` make algorithms of theirs.

    Algorithms that are equal are left out, because only the script knows a class of its own.
    """
    adopted: dict[str, object] = {}
    for name, value in own.items():
        theirs = stored.get(name)
        if name not in stored or store_setting(value) == theirs:
            continue
        if name not in parsers:
            adopted[name] = from_json(theirs)
        elif not isinstance(theirs, dict):
            raise ConfigurationError(f"The setting {name} is {_shorten(theirs)}.")
        elif isinstance(value, NamedAlgorithm) and theirs.get("name") == type(value).__name__:
            adopted[name] = parse_algorithm(theirs, [type(value)], name)
        else:
            adopted[name] = parsers[name](theirs)
    return adopted


def _agrees(value: object, stored: object) -> bool:
    if not isinstance(value, NamedAlgorithm) or not isinstance(stored, dict):
        return store_setting(value) == stored
    defaults = {field.name for field in dataclasses.fields(value)} - value._named.keys()  # type: ignore[arg-type]
    return all(name in defaults or stored.get(name) == each for name, each in value.settings().items())


def _shorten(value: object) -> str:
    return repr(value)[:MAX_SHOWN_CHARACTERS]


def settings_difference(node_settings: Mapping[str, object], run_settings: Mapping[str, object]) -> list[str]:
    """Describe each setting that differs between a node and its run, in one line each."""
    return [
        f"{name}: {_format_setting(node_settings, name)} here, {_format_setting(run_settings, name)} in the run"
        for name in sorted(node_settings.keys() | run_settings.keys())
        if node_settings.get(name) != run_settings.get(name) or (name in node_settings) != (name in run_settings)
    ]


def _format_setting(settings: Mapping[str, object], name: str) -> str:
    return repr(settings[name])[:MAX_SHOWN_CHARACTERS] if name in settings else "nothing"
