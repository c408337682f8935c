"""On a host, stops a script that reads a variable which only the user's computer has. It would train with a default."""

from __future__ import annotations

import os
import sys
from typing import Any

PASSING_ON = ("os", "posixpath", "collections.abc", "_collections_abc")


def install(withheld: list[str]) -> None:
    """Watch these names. Libraries read variables about the machine, so only the project and Hydra's files count."""
    stock: Any = type(os.environ)
    missing = set(withheld).difference(os.environ)
    project = os.path.join(os.path.abspath(__file__).rpartition("/packages/")[0], "files", "")

    def read(variables: Any, name: str) -> Any:
        try:
            return stock.__getitem__(variables, name)
        except KeyError:
            if name in missing and _is_called_from(project):
                raise SystemExit(
                    f"gradientmail run: The script reads the variable {name}, which this host didn't get."
                ) from None
            raise

    os.environ.__class__ = type(stock.__name__, (stock,), {"__getitem__": read})


def _is_called_from(project: str) -> bool:
    frame = sys._getframe(2)
    while frame.f_back is not None and frame.f_globals.get("__name__") in PASSING_ON:
        frame = frame.f_back
    path = frame.f_globals.get("__file__") or "/"
    return os.path.abspath(path).startswith(project) or "/omegaconf/" in path
