"""Python imports this when a process under ``gradientmail run`` starts. It then gives way to the one it hides."""

import importlib
import os
import sys

HOOKS = "_GRADIENTMAIL_HOOKS"
"""The path of a module whose ``install`` takes the place of the launcher's."""


def _start() -> None:
    here = os.path.dirname(__file__)
    place, name = os.path.split(os.environ.get(HOOKS) or os.path.join(here, "gradientmail_hooks"))
    sys.path.insert(0, place)
    importlib.import_module(name).install()
    folders = {os.path.realpath(here), os.path.realpath(place)}
    sys.path[:] = [entry for entry in sys.path if os.path.realpath(entry) not in folders]
    own = sys.modules.pop(__name__)
    try:
        importlib.import_module(__name__)
    except ImportError as error:
        if error.name != __name__:
            raise
    finally:
        sys.modules.setdefault(__name__, own)


_start()
