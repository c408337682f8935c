"""The environment of a host's agent: what the user has after a login there, without what would redirect the run."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from gradientmail_core.hosts.agent.login_shell import PRETENDED, ShellResult, run_login_shell

_OF_THE_SHELL = re.compile(r"_|HOME|(OLD)?PWD|SHLVL|PS\d|PROMPT_COMMAND|LINES|COLUMNS|(BASH_)?ENV")
"""These describe the shell that has run the login scripts, or would make each later shell repeat them."""
_REDIRECTING = re.compile(
    r"_?GRADIENTMAIL_(?!THREADS$|PREEMPTION_FILE$).*"  # those two describe the machine
    r"|PYTHON(HOME|PATH|EXECUTABLE|PLATLIBDIR|SAFEPATH|INSPECT|OPTIMIZE|WARNINGS)"
    r"|VIRTUAL_ENV.*|CONDA_(PREFIX.*|DEFAULT_ENV|SHLVL|PROMPT_MODIFIER)"
    r"|UV_(PYTHON|SYSTEM_PYTHON|PROJECT|PROJECT_ENVIRONMENT|CONSTRAINT|OVERRIDE)"
    r"|PIP_(USER|TARGET|PREFIX|REQUIRE_VIRTUALENV|CONSTRAINT)"
    r"|(LOCAL_|NODE_)?RANK|(LOCAL_)?WORLD_SIZE"
    r"|HF_HUB_ENABLE_HF_TRANSFER"  # it fails each download without a package that only the login's Python has
)
"""These would choose another run, another Python or other packages, or make the script part of another job."""
_ACTIVE_ENVIRONMENT = re.compile(r"VIRTUAL_ENV|CONDA_PREFIX(_\d+)?")
_OF_PACKAGES = re.compile(r"/(site|dist)-packages/")
"""NVIDIA's images have their own PyTorch in ``LD_LIBRARY_PATH``. Any other PyTorch would load its libraries."""
_SYSTEM_PREFIXES = ("", "/usr", "/usr/local")
# On a Mac, only a profile adds /usr/local/bin.
_SYSTEM_FOLDERS = re.compile(r"(/usr)?/s?bin" if sys.platform == "darwin" else r"(/usr(/local)?)?/(s?bin|games)")
"""The ssh server has put these on the PATH as the host's owner wants them."""


class LoginVariables(NamedTuple):
    """The environment for everything that runs on a host, and a sentence for the user if some of it may be missing."""

    variables: dict[str, str]
    warning: str


def read_login_variables(
    inherited: Mapping[str, str], python: str | None, private: Path, show_life: Callable[[], object]
) -> LoginVariables:
    """Return the variables of this command, of its container and of the user's login scripts, which win.

    Args:
        inherited: The variables that this command got from ssh.
        python: The host's own environment from ``--python``, if any.
        private: A folder that only this user can read.
        show_life: Called twice a second while the login scripts run.
    """
    container = read_container_variables(Path("/"), os.getpid()) if "SSH_CONNECTION" in inherited else {}
    variables = {**_add(inherited, container), **{name: inherited[name] for name in inherited if name != "PATH"}}
    try:
        result = run_login_shell(variables, private, show_life)
    except ConnectionError:  # of show_life; the next login begins again
        raise
    except OSError:
        result = ShellResult(None, has_hung=False)

    warning = ""
    if result.has_hung or result.variables is None:
        fault = "hang" if result.has_hung else "fail"
        warning = f"its login scripts {fault}, so their variables may be missing. Set any with --env NAME=VALUE."
    return LoginVariables(remove_redirections(_add(variables, result.variables or {}), python), warning)


def read_container_variables(root: Path, process: int) -> dict[str, str]:
    """Return the variables of the container whose own ssh server has started a process; none in any other case.

    Providers put a machine's id and key there, and the ssh server passes none of them on.

    Args:
        root: The root of the file system.
        process: The id of that process.
    """
    if not any((root / mark).exists() for mark in (".dockerenv", "run/.containerenv")):
        return {}
    with suppress(OSError, ValueError):  # only the container's own user may read them
        names = []
        while process > 1:
            head, _, tail = (root / f"proc/{process}/stat").read_text().rpartition(")")
            names.append(head.partition("(")[2])
            process = int(tail.split()[1])
        # A server that some other program has started, as in a job or a test, has the variables that this one wants.
        is_server = [name.startswith("sshd") for name in names]
        if process == 1 and all(is_server[is_server.index(True) :]):
            entries = os.fsdecode((root / "proc/1/environ").read_bytes()).split("\0")
            pairs = (entry.partition("=") for entry in entries)
            return {name: value for name, equals, value in pairs if equals and name.isidentifier()}
    return {}


def remove_redirections(variables: Mapping[str, str], python: str | None) -> dict[str, str]:
    """Return the variables without those that would redirect the run, and with no environment of Python active.

    The programs of such an environment move to the end of the PATH, because ``--when-done`` may need one. Its other
    paths, such as those of its libraries, are removed, unless ``python`` names this environment.
    """
    active = {value.rstrip("/") for name, value in variables.items() if _ACTIVE_ENVIRONMENT.fullmatch(name)}
    given = Path.home() / os.path.expanduser(python or "")
    prefixes = [
        prefix
        for prefix in active
        if prefix not in _SYSTEM_PREFIXES and not (python and Path(prefix) in (given, given.parent.parent))
    ]

    def is_in_environment(part: str) -> bool:
        return any(f"{prefix}/" in f"{part}/" for prefix in prefixes)

    kept = {}
    for name, value in variables.items():
        parts = value.split(":")
        if name == "PATH":
            parts.sort(key=is_in_environment)
        elif not name.endswith("_EXE"):  # conda's own place
            parts = [part for part in parts if not is_in_environment(part)]
        if name == "LD_LIBRARY_PATH" and not python:
            parts = [part for part in parts if not _OF_PACKAGES.search(part)]
        if parts and not _REDIRECTING.fullmatch(name):
            kept[name] = ":".join(parts)
    return kept


def merge_paths(current: str, added: str) -> str:
    """Return the PATH ``current`` with the folders of ``added``, before or after it as they are around the system's.

    No folder is lost, although a profile often sets the PATH from scratch.
    """
    folders = added.split(":")
    system = [folder for folder in folders if _SYSTEM_FOLDERS.fullmatch(folder)]
    middle = folders.index(system[0]) if system else len(folders)
    later = [folder for folder in folders[middle:] if folder not in system]
    return ":".join(dict.fromkeys(filter(None, [*folders[:middle], *current.split(":"), *later])))


def _add(variables: Mapping[str, str], added: Mapping[str, str]) -> dict[str, str]:
    """Return the variables with those of another process, except what only describes that process."""
    taken = {name: added[name] for name in added if name not in PRETENDED and not _OF_THE_SHELL.fullmatch(name)}
    path = merge_paths(variables.get("PATH", os.defpath), added.get("PATH", ""))
    return {**variables, **taken, "PATH": path}
