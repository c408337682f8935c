"""The preset that a DiLoCo run was created with, as its manifest stores it."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from gradientmail_core.algorithms.alignment import parse_alignment
from gradientmail_core.algorithms.settings_json import Settings, store_setting
from gradientmail_core.errors import ConfigurationError

NODE_FIELDS: Final = ("in_flight", "overlap_steps", "follow", "alignment", "stale", "error_feedback")
"""Settings that may differ between nodes, but are part of a published algorithm."""


@dataclass(frozen=True)
class Preset:
    """The published algorithm, such as ``DiLoCo.streaming()``, that a run was created with.

    Attributes:
        name: The preset's name, such as ``"streaming"``.
        node_settings: Its values of :data:`NODE_FIELDS`. A joining node takes them over, unless its script sets its
            own.
    """

    name: str
    node_settings: Mapping[str, object]

    def settings(self) -> Settings:
        """Return plain JSON that :func:`parse_preset` accepts."""
        return {"name": self.name} | {name: store_setting(value) for name, value in self.node_settings.items()}


def parse_preset(algorithm: Mapping[str, object]) -> Preset | None:
    """Return the preset in a run's settings; None if it has none. Raises :class:`ConfigurationError` if invalid."""
    stored = algorithm.get("preset")
    if stored is None:
        return None
    if not isinstance(stored, dict) or stored.keys() != {"name", *NODE_FIELDS}:
        raise ConfigurationError("The run's preset has unknown fields.", "Use the version that created the run.")
    if not isinstance(stored["name"], str) or not isinstance(stored["alignment"], dict):
        raise ConfigurationError("The run's preset is invalid.", "Start a new run.")
    node_settings = {name: stored[name] for name in NODE_FIELDS}
    return Preset(stored["name"], node_settings | {"alignment": parse_alignment(stored["alignment"])})
