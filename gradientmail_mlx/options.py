"""Turns the arguments of ``train`` or of the callback into the options of a run."""

from collections.abc import Mapping
from typing import Any, Final

from gradientmail_core import ConfigurationError
from gradientmail_core.plugin import (
    DEFAULT_MIN_NODES,
    LEASE_TIMEOUT,
    PROGRESS_TIMEOUT,
    SessionOptions,
    TrainerOptions,
    check_data_options,
    join_names,
)

_SESSION_DEFAULTS: Final = {
    "on": None,
    "mailbox": None,
    "split_work": None,
    "algorithm": None,
    "max_cost": None,
    "node": None,
    "min_nodes": DEFAULT_MIN_NODES,
    "syncer": None,
    "role": None,
    "secret": None,
    "encrypt": False,
    "lease_timeout": LEASE_TIMEOUT,
    "progress_timeout": PROGRESS_TIMEOUT,
    "close_timeout": None,
    "remote_checkpoint_every": None,
    "callbacks": None,
    "buffers": None,
}
"""The arguments that describe a new session, with their defaults. Other values contradict a given session."""


def choose_options(arguments: Mapping[str, Any]) -> TrainerOptions:
    """Return the options of the run, from the arguments of ``train`` or of the callback.

    If these include a session, the options come from that.

    Raises:
        ConfigurationError: The arguments contradict each other, or one of them can't work.
    """
    session = arguments["session"]
    if session is None:
        options = TrainerOptions()
        options.set_options(arguments)
        return options

    if names := [name for name, default in _SESSION_DEFAULTS.items() if arguments[name] != default]:
        raise ConfigurationError(
            f"Both a session and settings of a new one were passed: {join_names(names)}.",
            "Pass such settings to Session(...), or leave out session=.",
        )
    check_data_options(
        tokens=arguments["tokens"], max_batch_size=arguments["max_batch_size"], evaluate=arguments["evaluate"]
    )
    options = SessionOptions(session)
    options.evaluate = arguments["evaluate"]
    options.own_order = arguments["own_order"]
    options.max_batch_size = arguments["max_batch_size"]
    return options
