"""Settings from environment variables.

``GRADIENTMAIL_MAILBOX``, ``GRADIENTMAIL_NODE`` and ``GRADIENTMAIL_ROLE`` set the arguments of the same name, and
``GRADIENTMAIL_SYNC_EVERY`` and others the fields of the algorithm that ``GRADIENTMAIL_ALGORITHM`` names, by default
:class:`DiLoCo`. Arguments in the program take precedence.
"""

import difflib
import os
from collections.abc import Mapping
from dataclasses import fields
from typing import Final, TypeAlias, get_args

from gradientmail_core.algorithms.choices import find_algorithm
from gradientmail_core.algorithms.diloco import AUTOMATIC, DiLoCo
from gradientmail_core.algorithms.gossip import FactoredGossip
from gradientmail_core.errors import ConfigurationError
from gradientmail_core.mailbox import Mailbox
from gradientmail_core.mailbox.nested import NestedMailbox
from gradientmail_core.mailbox.secret import resolve_secret
from gradientmail_core.mailbox.urls import clean_address, find_scheme, parse_file_url
from gradientmail_core.membership.min_nodes import DEFAULT_MIN_NODES
from gradientmail_core.membership.roles import DEFAULT_ROLE, check_training_role
from gradientmail_core.protocol.heartbeats_and_node_timeouts import LEASE_TIMEOUT
from gradientmail_core.session.runtime.algorithm_dispatch import Algorithm, select_for_gossip
from gradientmail_core.utils.launch_environment import is_launched
from gradientmail_core.utils.units import parse_budget, parse_count, parse_seconds
from gradientmail_core.utils.user_text import ENV_PREFIX, clean_text, read_variable
from gradientmail_core.utils.user_text import LAUNCHED as LAUNCHED

SettingValue: TypeAlias = int | float | str | bool | None
"""A value that a command line or a YAML file can contain."""

_ENV_FIELDS: Final = (
    "sync_every",
    "fragments",
    "in_flight",
    "overlap_steps",
    "quorum_size",
    "grace_seconds",
    "delta_codec",
    "global_batch_size",
    "max_cost",
    "prefer",
)
"""The settings of the algorithm that have a variable, such as ``GRADIENTMAIL_SYNC_EVERY``."""
_ENV_ARGUMENTS: Final = (
    "mailbox",
    "algorithm",
    "node",
    "role",
    "syncer",
    "remote_checkpoint_every",
    "threads",
    "secret",
    "grace",
    "preemption_file",
    "split_work",
    "join_anyway",
    "allow_public",
    "resume",
    "continue_previous",
    "min_nodes",
    "encrypt",
    "evaluate",
    "own_order",
    "buffers",
    "follow_run",
    "lease_timeout",
    "traffic_price",
)
"""The other settings that have a variable."""
SHARED_VARIABLES: Final = tuple(
    ENV_PREFIX + name.upper()
    for name in ("algorithm", *_ENV_FIELDS, "syncer", "min_nodes", "evaluate", "own_order", "buffers", "follow_run")
)
"""The variables that a further machine of the run should set to the same values as this one."""
ALGORITHM: Final = "GRADIENTMAIL_ALGORITHM"
SPLIT_WORK: Final = "GRADIENTMAIL_SPLIT_WORK"


def mailbox_from_env(environment: Mapping[str, str]) -> str:
    """Return the mailbox's URL, or raise :class:`ConfigurationError` if it is not set."""
    url = environment.get(ENV_PREFIX + "MAILBOX", "")
    if not clean_text(url):
        raise ConfigurationError(
            "No mailbox was given.", f"Pass on='HOST' or mailbox='file:///shared/run', or set {ENV_PREFIX}MAILBOX."
        )
    return clean_address(url)


def resolve_role(role: str | None, environment: Mapping[str, str]) -> str:
    """Return the role of a node that trains: ``role``, or that of the environment, or "both".

    Raises :class:`ConfigurationError` if there is no such role.
    """
    return check_training_role(role or read_variable(ENV_PREFIX + "ROLE", environment) or DEFAULT_ROLE)


def resolve_min_nodes(min_nodes: int, environment: Mapping[str, str]) -> int:
    """Return how many nodes a new run waits for before it trains.

    This is ``min_nodes``, unless that has its default value and ``GRADIENTMAIL_MIN_NODES`` is set.
    """
    name = ENV_PREFIX + "MIN_NODES"
    text = read_variable(name, environment)
    return parse_count(text, name) if text and min_nodes == DEFAULT_MIN_NODES else min_nodes


def resolve_split_work(split_work: bool | None, environment: Mapping[str, str]) -> bool | None:
    """Return whether the user asks for a shared job: ``split_work``, or its variable; None if neither is set.

    Raises :class:`ConfigurationError` for values that are neither true nor false.
    """
    if isinstance(split_work, bool):
        return split_work
    if split_work is not None:
        raise ConfigurationError(f"split_work is {split_work!r}.", "Use True or False.")
    return read_switch(SPLIT_WORK, environment) if read_variable(SPLIT_WORK, environment) else None


def read_switch(name: str, environment: Mapping[str, str]) -> bool:
    """Return whether the environment variable ``name`` is 1, true, yes or on. An unset or empty variable is off.

    Raises :class:`ConfigurationError` for text that means neither on nor off.
    """
    text = environment.get(name, "")
    word = clean_text(text).lower()
    if word not in ("1", "true", "yes", "on", "0", "false", "no", "off", ""):
        raise ConfigurationError(f"{name} is {text!r}.", "Set it to 1 or 0.")
    return word in ("1", "true", "yes", "on")


def resolve_switch(setting: str, is_on: bool, environment: Mapping[str, str]) -> bool:
    """Return whether a setting that is on by default stays on. Both the program and the environment can turn it off.

    Args:
        setting: The name, such as ``own_order`` for ``GRADIENTMAIL_OWN_ORDER``.
        is_on: The program's argument.
    """
    name = ENV_PREFIX + setting.upper()
    return is_on and (not read_variable(name, environment) or read_switch(name, environment))


def resolve_lease_timeout(seconds: float, environment: Mapping[str, str]) -> float:
    """Return the lease timeout: ``seconds``, unless that is the default and ``GRADIENTMAIL_LEASE_TIMEOUT`` is set."""
    name = ENV_PREFIX + "LEASE_TIMEOUT"
    text = read_variable(name, environment)
    return parse_seconds(text, name) if text and seconds == LEASE_TIMEOUT else seconds


def algorithm_from_env(environment: Mapping[str, str]) -> Algorithm:
    """Build the algorithm from environment variables: ``GRADIENTMAIL_ALGORITHM``, and those of its settings.

    Without a name, the result is a DiLoCo that gives way to the algorithm of an existing run. Raises
    :class:`ConfigurationError` for an unknown name and for invalid settings.
    """
    names = {field: ENV_PREFIX + field.upper() for field in _ENV_FIELDS}
    settings = {field: parse_variable(name, environment[name]) for field, name in names.items() if name in environment}
    algorithm_name = read_variable(ALGORITHM, environment)
    if not algorithm_name:
        return DiLoCo._make_fallback(**settings)
    make_algorithm = find_algorithm(algorithm_name)
    return make_algorithm(**(select_for_gossip(settings) if isinstance(make_algorithm(), FactoredGossip) else settings))


def resolve_algorithm(algorithm: Algorithm | None, environment: Mapping[str, str]) -> Algorithm:
    """Return the session's algorithm: the script's ``algorithm`` if it has one, or else the default.

    The environment configures that default only under ``gradientmail run``, or if ``GRADIENTMAIL_ALGORITHM`` is set.
    """
    follows_environment = is_launched() or read_variable(ALGORITHM, environment)
    return algorithm or algorithm_from_env(environment if follows_environment else {})


def algorithm_from_settings(settings: Mapping[str, SettingValue | Mapping[str, SettingValue]]) -> Algorithm:
    """Return the algorithm with ``settings`` from a command line or a YAML file.

    These are DiLoCo's settings by name, or the ``class_path`` of an algorithm with its ``init_args``. Raises
    :class:`ConfigurationError` for unknown names and invalid values.
    """
    algorithm_class: type[Algorithm] = DiLoCo
    if "class_path" in settings:
        name = str(settings["class_path"]).rpartition(".")[2]
        named_class = next((known for known in get_args(Algorithm) if known.__name__ == name), None)
        if named_class is None:
            raise ConfigurationError(f"There is no algorithm {name}.", "Use DiLoCo or FactoredGossip.")
        algorithm_class = named_class
        arguments = settings.get("init_args")
        settings = arguments if isinstance(arguments, Mapping) else {}
    known = {field.name for field in fields(algorithm_class)}
    unknown = sorted(settings.keys() - known)
    if unknown:
        raise ConfigurationError(
            f"{algorithm_class.__name__} has no setting {', '.join(unknown)}.",
            f"Its settings are {', '.join(sorted(known))}.",
        )
    return algorithm_class(**settings)  # type: ignore[arg-type]  # the class checks the values


def find_ignored_variables(
    environment: Mapping[str, str], algorithm: object, arguments: Mapping[str, object]
) -> list[str]:
    """Return a warning for each ``GRADIENTMAIL_`` variable that is unknown, or that the program overrides.

    Args:
        algorithm: The algorithm that the session uses.
        arguments: The values that the session uses for its other settings, by name.
    """
    known = {ENV_PREFIX + name.upper(): name for name in (*_ENV_ARGUMENTS, *_ENV_FIELDS)}
    sentences = []
    for variable in sorted(name for name in environment if name.startswith(ENV_PREFIX)):
        setting = variable.removeprefix(ENV_PREFIX).lower()
        if variable in known:
            text = environment[variable]
            used_value = arguments.get(setting, getattr(algorithm, setting, None))
            if variable == ALGORITHM:
                if not _is_named_algorithm(algorithm, environment):
                    sentences.append(f"{variable}={text} has no effect: the program passes another algorithm.")
            elif not _follows_variable(variable, text, setting, used_value):
                sentences.append(f"{variable}={text} has no effect: the program uses {setting}={used_value!r}.")
        elif setting in {field.name for field in fields(DiLoCo)}:
            sentences.append(f"{variable} has no effect. Set it in the program: algorithm=DiLoCo({setting}=...).")
        else:
            similar = difflib.get_close_matches(variable, known, n=1)
            suggestion = f" Did you mean {similar[0]}?" if similar else f" The variables are {', '.join(known)}."
            sentences.append(f"There is no variable {variable}, so it has no effect.{suggestion}")
    return sentences


def find_overridden_run(
    environment: Mapping[str, str], mailbox: str | os.PathLike[str] | Mailbox, secret: str | os.PathLike[str] | None
) -> list[str]:
    """Return a warning each if the program's ``mailbox`` or ``secret`` differs from the environment's variable.

    The warnings don't quote the variables, because a URL may contain a key, too.
    """
    sentences = []
    environment_url = clean_text(environment.get(ENV_PREFIX + "MAILBOX", ""))
    if environment_url and not isinstance(
        mailbox, NestedMailbox
    ):  # a later stage, of a mailbox that was compared before
        used_url = clean_address(mailbox) if isinstance(mailbox, str | os.PathLike) else mailbox.url
        if not _is_inside_mailbox(used_url, environment_url):
            sentences.append(f"{ENV_PREFIX}MAILBOX has no effect: the program uses {used_url.partition('?')[0]}.")
    has_both = secret is not None and clean_text(environment.get(ENV_PREFIX + "SECRET", ""))
    if has_both and not _is_same_secret(resolve_secret(secret, {}), environment):
        sentences.append(f"{ENV_PREFIX}SECRET has no effect: the program passes another secret.")
    return sentences


def _is_inside_mailbox(used: str, named: str) -> bool:
    """Return whether the address ``used`` is the mailbox ``named``, or a folder in it. An invalid address isn't.

    A program may make a folder for each of its models.
    """
    try:
        return _normalize_address(used).startswith(_normalize_address(named))
    except (ConfigurationError, ValueError):
        return False


def _normalize_address(address: str) -> str:
    """Return a mailbox's address in a comparable form: a real path or a URL without query, with a final slash."""
    scheme = find_scheme(address)
    if scheme in (None, "file"):
        path = parse_file_url(address) if scheme else os.path.expanduser(address)
        return os.path.join(os.path.realpath(path), "")
    return address.partition("?")[0].rstrip("/") + "/"


def _is_same_secret(used: str | None, environment: Mapping[str, str]) -> bool:
    """Return whether ``used`` equals the secret in ``GRADIENTMAIL_SECRET``; False if that secret is invalid."""
    try:
        return used == resolve_secret(None, environment)
    except ConfigurationError:
        return False


def _is_named_algorithm(algorithm: object, environment: Mapping[str, str]) -> bool:
    """Return whether ``algorithm`` agrees with the one in ``GRADIENTMAIL_ALGORITHM``; True if that is unset."""
    if not read_variable(ALGORITHM, environment):
        return True
    try:
        named = algorithm_from_env(environment)
    except ConfigurationError:
        return False
    if not isinstance(algorithm, DiLoCo | FactoredGossip):
        return False
    used = algorithm.shared_settings()
    return not named.find_conflicts(used) and ("preset" in used) == ("preset" in named.shared_settings())


def _follows_variable(variable: str, text: str, setting: str, used: object) -> bool:
    """Return whether an environment variable takes effect, instead of being overridden by the program.

    Args:
        variable: The variable's full name.
        text: Its value.
        setting: The name of the setting that it stands for.
        used: The value that the session uses for that setting.
    """
    match setting:
        case "grace":  # an argument of the program replaces it
            return used is None
        case "node" | "syncer":  # the program may have made its own name from the variable
            return used is not None
        case "role":
            return used == clean_text(text)
    try:
        if setting == "split_work":
            return resolve_split_work(None, {variable: text}) in (used, None)
        if setting in ("remote_checkpoint_every", "min_nodes"):
            return used == parse_variable(variable, text)
        return setting not in _ENV_FIELDS or bool(used == getattr(algorithm_from_env({variable: text}), setting))
    except ConfigurationError:
        return False


def parse_variable(name: str, raw_text: str) -> object:
    """Parse the text of the environment variable ``name`` into a setting's value. The name's ending decides the type.

    The value is a text, a budget, seconds or a count, and None for "null" or "none". Raises :class:`ConfigurationError`
    if the text is invalid.
    """
    text = clean_text(raw_text)
    if name.endswith(("_CODEC", "_PREFER")) or (name.endswith("_OVERLAP_STEPS") and text == AUTOMATIC):
        return text
    if text.lower() in ("null", "none"):
        return None
    if name.endswith("_MAX_COST"):
        return parse_budget(text, name)
    if name.endswith("_SECONDS"):
        return parse_seconds(text, name, allow_zero=True)
    return 0 if text == "0" else parse_count(text, name)
