"""Reads the hosts' options that a project keeps in ``[tool.gradientmail]`` of its ``pyproject.toml``.

Special cases (Hosts):

* The keys of ``[tool.gradientmail]`` are the arguments of ``Hosts``, such as ``host-folder``. Flags add to its lists,
  and replace its other values. With ``on = ["gpu-2"]`` there, ``gradientmail run`` needs no flag.
"""

import difflib
import os
import tomllib
from collections.abc import Mapping
from dataclasses import fields, replace
from pathlib import Path
from typing import Any, Final

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.hosts.files.exclusions import move_pattern, split_patterns
from gradientmail_core.hosts.options.host_request import HostRequest, add_options, parse_script_request
from gradientmail_core.hosts.options.settings import MachineSettings
from gradientmail_core.script_hosts.hosts import Hosts
from gradientmail_core.utils.user_text import read_saved_text

FILE: Final = "pyproject.toml"
TABLE: Final = "[tool.gradientmail]"
KEYS: Final = {"on" if field.name == "names" else field.name.replace("_", "-"): field.name for field in fields(Hosts)}
"""Maps each key of the table, which is the name of a flag, to the argument of :class:`Hosts`."""
_EXAMPLES: Final = {"each-gpu": "true", "leave-if-spare": "true", "python": '"~/env"', "host-folder": '"/workspace"'}
_ANY_HOST: Final = {"names": ["host"]}


def read_project_hosts() -> list[str]:
    """Return the hosts that the project names with ``on``. Raises :class:`ConfigurationError` for a bad value."""
    path, table = _find_table()
    return list(_parse({"on": table["on"]}, path, {}).names) if "on" in table else []


def read_project_places() -> MachineSettings:
    """Return only the project's ``host-folder`` and ``python``. Raises :class:`ConfigurationError` for a bad value."""
    path, table = _find_table()
    return _parse({key: table[key] for key in ("host-folder", "python") if key in table}, path, {}).machine


def add_project_options(request: HostRequest, environment: Mapping[str, str]) -> HostRequest:
    """Return a request with the project's options added. Lists are joined, and otherwise the request's value wins.

    Args:
        request: The hosts and options from the flags, or from the script's ``on=``.
        environment: Supplies the values of the variables that ``env`` only names.

    Raises:
        ConfigurationError: If the table has an unknown key or a bad value. The message names it.
    """
    path, table = _find_table()
    if not table:
        return request
    project = _parse(table, path, environment)

    # Paths begin at the file's folder, and the command may have been started below it.
    def rebase(relative: str) -> str:
        return os.path.normpath(path.parent / os.path.expanduser(relative))

    include = [rebase(included) for included in project.include]
    exclude = [move_pattern(pattern, path.parent) for pattern in split_patterns(project.exclude)]
    for included in include:
        if not os.path.exists(included):
            raise ConfigurationError(
                f"In {TABLE} of {path}, include names {included}, which doesn't exist.", "Check it."
            )

    combined = add_options(request, replace(project, include=include, exclude=exclude))
    machine = replace(
        combined.machine,
        when_done=request.machine.when_done or project.machine.when_done,
        leave_if_spare=request.machine.leave_if_spare or project.machine.leave_if_spare,
    )
    return replace(combined, machine=machine)


def _find_table() -> tuple[Path, dict[str, Any]]:
    """Return the relative path of the nearest ``pyproject.toml`` from the current folder upward, and its table.

    The table is empty if there is no such file, or it has none.

    Raises:
        ConfigurationError: If the file mentions the table and can't be parsed, or the table's name is misspelled.
    """
    found = next((folder / FILE for folder in (Path.cwd(), *Path.cwd().parents) if os.path.isfile(folder / FILE)), None)
    if found is None or not os.access(found, os.R_OK):
        return Path(FILE), {}
    path = Path(os.path.relpath(found))
    try:
        document = tomllib.loads(read_saved_text(found))
    except ValueError as error:
        if b"gradientmail" not in found.read_bytes().lower():
            return path, {}
        raise ConfigurationError(f"{path} isn't valid TOML: {error}.", "Mend that line.") from error

    tables = [name for name, value in document.items() if isinstance(value, dict)]
    tables += [f"{outer}.{name}" for outer in tables if _resembles(outer, "tool") for name in document[outer]]
    for name in tables:
        if name != "tool.gradientmail" and _resembles(name.rpartition(".")[2], "gradientmail"):
            raise ConfigurationError(f"{path} has the table [{name}], which nothing reads.", f"Write {TABLE}.")
    table = document["tool"]["gradientmail"] if "tool.gradientmail" in tables else {}
    if not isinstance(table, dict):
        raise ConfigurationError(f"In {path}, tool.gradientmail isn't a table.", f"Write its options below {TABLE}.")
    return path, {key.replace("_", "-"): value for key, value in table.items()}


def _resembles(name: str, right_name: str) -> bool:
    """Return whether a name is the right one, or that with a longer ending, other capitals or a typing error."""
    return name.lower().startswith(right_name) or bool(
        difflib.get_close_matches(name.lower(), [right_name], cutoff=0.8)
    )


def _parse(table: Mapping[str, Any], path: Path, environment: Mapping[str, str]) -> HostRequest:
    """Convert the table into a request. Each key is checked by itself first, so that an error can name it."""
    for key, value in table.items():
        if key not in KEYS:
            raise ConfigurationError(f"{TABLE} of {path} has no option {key}.", f"Its options are {', '.join(KEYS)}.")
        where = f"In {TABLE} of {path}, {key}"
        options = _ANY_HOST | {KEYS[key]: value}
        try:
            Hosts(**options)  # it checks the types
        except ConfigurationError as error:
            example = _EXAMPLES.get(key, '"COMMAND"' if key == "when-done" else '["NAME", "NAME"]')
            raise ConfigurationError(f"{where} can't be {value!r}.", f"Write it like {key} = {example}.") from error
        try:
            parse_script_request(options, environment)
        except ConfigurationError as error:
            raise ConfigurationError(f"{where} has a bad value. {error.cause}", error.remedy) from error
    return parse_script_request(_ANY_HOST | {KEYS[key]: value for key, value in table.items()}, environment)
