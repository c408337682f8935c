"""Checks that a GPU host has a C compiler and Python's headers. Triton needs both, and TRL's loss uses Triton."""

from __future__ import annotations

import os
from pathlib import Path

from gradientmail_core.hosts.agent.installing.gpu_facts import name_nvidia_gpus
from gradientmail_core.hosts.agent.tools import ToolFailed, Tools, find_program

_INSTALLERS = {
    "apt-get": ("apt-get update && {sudo}apt-get install -y", "gcc libc6-dev", "python{}-dev"),
    "dnf": ("dnf install -y", "gcc", "python{}-devel"),
    "zypper": ("zypper install -y", "gcc", "python3-devel"),
    "pacman": ("pacman -S", "gcc", "python"),
}
"""For each package manager: its command, the packages of a compiler, and the package with Python's headers."""
_FIND_HEADER = "import os, sysconfig; os.stat(sysconfig.get_path('include') + '/Python.h')"


def warn_of_compiler(tools: Tools) -> str:
    """Return a sentence with the command that installs a C compiler, if this host has NVIDIA cards and none."""
    if os.environ.get("CC") or find_program("gcc") or find_program("clang") or not name_nvidia_gpus(tools):
        return ""
    return f"it has no C compiler, which TRL and torch.compile need on a GPU. Run there: {_name_command()}"


def has_headers(tools: Tools, python: Path) -> bool:
    """Return whether C files can be compiled for this Python."""
    try:
        tools.run(python, "-B", "-c", _FIND_HEADER)
    except ToolFailed:
        return False
    return True


def warn_of_headers(version: str) -> str:
    """Return a sentence with the command that installs the headers of this ``version`` of Python, such as "3.12"."""
    return f"its Python has no headers, which TRL and torch.compile need on a GPU. Run there: {_name_command(version)}"


def _name_command(python_version: str = "") -> str:
    """Return the command that installs a compiler, or with a ``python_version`` that Python's headers."""
    command, compiler, headers = _INSTALLERS[next(filter(find_program, _INSTALLERS), "apt-get")]
    sudo = "sudo " if os.geteuid() else ""
    return f"{sudo}{command.format(sudo=sudo)} {headers.format(python_version) if python_version else compiler}"
