"""Guards the variables of a script whose machine differs from the user's computer.

A script that reads a variable which only that computer has would train with a default value, and so differently from
the other machines. One that chooses its card by number would take that of another node, or train on the CPU of a
host that has no such card.
"""

from __future__ import annotations

import os
import sys
from typing import Any

VISIBLE = "CUDA_VISIBLE_DEVICES"
PASSING_ON = ("os", "posixpath", "collections.abc", "_collections_abc")
"""These modules only read a variable for their caller, as ``os.getenv`` does."""


def install(withheld: list[str]) -> None:
    """Patch ``os.environ`` so that the script exits if it reads one of the ``withheld`` variables that isn't set.

    Libraries read variables about the machine, so only reads from the project's code and from Hydra's files count.

    Args:
        withheld: The names of variables that the user's computer has.
    """
    original_class: Any = type(os.environ)
    missing = set(withheld).difference(os.environ)
    project = os.path.join(os.path.abspath(__file__).rpartition("/packages/")[0], "files", "")

    def read(variables: Any, name: str) -> Any:
        try:
            return original_class.__getitem__(variables, name)
        except KeyError:
            if name in missing and _is_called_from(project):
                raise SystemExit(
                    f"gradientmail run: The script reads the variable {name}, which this host didn't get."
                ) from None
            raise

    os.environ.__class__ = type(original_class.__name__, (original_class,), {"__getitem__": read})


def keep_card(card: str) -> None:
    """Patch ``os.environ`` so that any choice of GPUs means this node's ``card``. The script may still hide all."""
    original_class: Any = type(os.environ)
    card = card or os.environ.get(VISIBLE, "0")

    def write(variables: Any, name: str, value: str) -> None:
        original_class.__setitem__(variables, name, card if name == VISIBLE and value not in ("", "-1") else value)

    os.environ.__class__ = type(original_class.__name__, (original_class,), {"__setitem__": write})
    if VISIBLE in os.environ:
        os.environ[VISIBLE] = os.environ[VISIBLE]  # a shell script may have chosen


def _is_called_from(project: str) -> bool:
    """Return whether the code that is reading ``os.environ`` is below the folder ``project``, or in OmegaConf.

    It inspects the stack, so only the patched ``__getitem__`` may call it, and directly.
    """
    frame = sys._getframe(2)
    while frame.f_back is not None and frame.f_globals.get("__name__") in PASSING_ON:
        frame = frame.f_back
    path = frame.f_globals.get("__file__") or "/"
    return os.path.abspath(path).startswith(project) or "/omegaconf/" in path
