"""Finds the path on this computer that a host's failed script has missed, and says how to send it."""

import os
import re
import shlex
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from gradientmail_core.hosts.files.project import FILES, Project

_MISSING_FILE: Final = re.compile(r"""No such file or directory: (['"])(.+?)\1|FileNotFoundError: (\S+) not found""")
_MISSING_MODULE: Final = re.compile(r"No module named '([\w.]+)")


def advise_including(output: str, project: Project, root: str, variables: Mapping[str, str]) -> str | None:
    """Return the remedy for a script that has missed a file or module of this computer; None for any other failure.

    Args:
        output: The end of the script's output on the host.
        project: What the host has got.
        root: Our folder on the host.
        variables: The command's environment on this computer.
    """
    if modules := _MISSING_MODULE.findall(output):
        for private in project.left_out:
            if private.endswith(f"/{modules[-1].rpartition('.')[2]}.py"):
                return f"It stayed here, as it seems to hold a key. To send it, add --include {_show(private)}"
        package = modules[-1].partition(".")[0]
        for folder in filter(None, variables.get("PYTHONPATH", "").split(os.pathsep)):
            has_module = any(os.path.exists(f"{folder}/{package}{suffix}") for suffix in ("", ".py"))
            if has_module and not project.holds(os.path.abspath(folder)):
                return f"Add --include {_show(folder)}, which has that module."
        return None

    files = _MISSING_FILE.findall(output)
    if not files:
        return None
    _, quoted, bare = files[-1]
    as_written = (quoted or bare).removeprefix(f"{root}/{FILES}")
    path = Path(os.path.normpath(project.folder / as_written))
    if not os.path.exists(path):
        return None

    is_sent = f"{FILES}{path}" in project.listing.files or f"{FILES}{path}" in project.listing.folders
    inclusion = f"Add --include {_show(_widen(path, project))}"
    if not os.path.isabs(quoted or bare) or as_written != (quoted or bare):
        return None if is_sent else f"{inclusion}, which sends it."
    rewriting = f"{_show(path)} instead of that absolute path, which doesn't lead to the host's copy."
    return f"Write {rewriting}" if is_sent else f"{inclusion}, and write {rewriting}"


def _widen(path: Path, project: Project) -> Path:
    """Return the folder of a file outside of the project, since the script may need its neighbors too.

    A folder that contains the project or the home has too much else, and the path itself is returned.
    """
    is_too_wide = project.folder.is_relative_to(path.parent) or Path.home().is_relative_to(path.parent)
    return path if path.is_dir() or project.holds(path) or is_too_wide else path.parent


def _show(path: str | Path) -> str:
    """Return a path relative to the project's folder, as it is typed in a shell."""
    return shlex.quote(os.path.relpath(path))
