"""Asks IPython whether it runs this code. That its packages are imported proves nothing: scripts import them too."""

import sys
from typing import Any


def find_shell() -> Any:
    """Return the shell of IPython that runs this code, in a notebook or a terminal; None in a plain program."""
    ipython = sys.modules.get("IPython")
    return None if ipython is None else ipython.get_ipython()


def find_kernel() -> Any:
    """Return the kernel of the notebook that runs this code; None outside a notebook."""
    return getattr(find_shell(), "kernel", None)


def is_notebook() -> bool:
    """Return whether a notebook runs this code."""
    return find_kernel() is not None
