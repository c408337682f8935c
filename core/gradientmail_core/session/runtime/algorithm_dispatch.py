"""Completes the settings of a session's algorithm, whether that is DiLoCo or gossip."""

from collections.abc import Mapping
from dataclasses import fields
from typing import Any, TypeAlias

from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.algorithms.gossip import ALGORITHM_NAME as GOSSIP
from gradientmail_core.algorithms.gossip import FactoredGossip
from gradientmail_core.algorithms.setting_conflicts import NODE_SETTINGS
from gradientmail_core.algorithms.settings_json import change_setting
from gradientmail_core.errors import ConfigurationError
from gradientmail_core.events import logger
from gradientmail_core.tensors.schema import Schema

Algorithm: TypeAlias = DiLoCo | FactoredGossip


def choose_algorithm(algorithm: Algorithm, schema: Schema) -> Algorithm:
    """Return the algorithm with its automatic settings filled in for the model that has this ``schema``.

    Warns if the settings look like those of standard DiLoCo, but aren't. Gossip is returned unchanged.
    """
    if not isinstance(algorithm, DiLoCo):
        return algorithm
    if algorithm._imitates_standard:
        logger.warning(
            "GradientMail: These settings are not standard DiLoCo here, because the outer optimizer and the number "
            "formats have other defaults. For the published algorithm, use algorithm=DiLoCo.standard(sync_every=...)."
        )
    return algorithm.for_model(schema)


def adopt_gossip(own: Algorithm, stored: Mapping[str, object]) -> FactoredGossip | None:
    """Return the gossip algorithm to switch to, if the run uses gossip and the script has named no algorithm.

    Args:
        own: The session's algorithm so far. The result gets the settings that the environment or ``max_cost`` has given
            it.
        stored: The run's settings, or a session's saved state.

    Returns:
        The algorithm, or None if the session keeps its own.

    Raises:
        ConfigurationError: If gossip lacks one of those settings.
    """
    is_gossip = GOSSIP in (stored.get("name"), stored.get("algorithm"))
    if not (is_gossip and isinstance(own, DiLoCo) and own._is_fallback):
        return None
    return FactoredGossip(**select_for_gossip(own._named))


def select_for_gossip(settings: Mapping[str, object]) -> dict[str, Any]:
    """Return the subset of ``settings``, from flags and environment variables, that gossip accepts.

    Settings that concern only a single DiLoCo node are dropped. Any other setting that gossip lacks raises
    :class:`ConfigurationError`.
    """
    known = {field.name for field in fields(FactoredGossip)}
    if unknown := sorted(settings.keys() - known - NODE_SETTINGS):
        raise ConfigurationError(
            f"The run uses gossip, and gossip has no setting {', '.join(unknown)}.",
            "Leave out that argument, flag or variable. Or start a new run with another algorithm.",
        )
    return {name: value for name, value in settings.items() if name in known}


def with_budget(algorithm: Algorithm, max_cost: float | str | None) -> Algorithm:
    """Return the algorithm with its cost limit set to ``max_cost``, or unchanged if that is None.

    Raises :class:`ConfigurationError` if a limit is given for gossip, which has no such setting.
    """
    if max_cost is None:
        return algorithm
    if isinstance(algorithm, FactoredGossip):
        raise ConfigurationError("FactoredGossip has no budget.", "Use DiLoCo, or leave max_cost out.")
    return change_setting(algorithm, "max_cost", max_cost)
