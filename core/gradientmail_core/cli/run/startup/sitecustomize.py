"""Python imports this when a process under ``gradientmail run`` starts. It then gives way to the one it hides."""

import importlib
import os
import sys


def _start() -> None:
    if "_GRADIENTMAIL_COMPARE" not in os.environ:
        importlib.import_module("gradientmail_hooks").install()
    elif "gradientmail_observer" not in sys.modules:  # it installs those hooks, except in a stock run
        importlib.import_module("gradientmail_observer").install(os.environ["_GRADIENTMAIL_COMPARE"])
    folder = os.path.realpath(os.path.dirname(__file__))
    sys.path[:] = [entry for entry in sys.path if os.path.realpath(entry) != folder]
    own = sys.modules.pop(__name__)
    try:
        importlib.import_module(__name__)
    except ImportError as error:
        if error.name != __name__:
            raise
    finally:
        sys.modules.setdefault(__name__, own)


_start()
