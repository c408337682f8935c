"""The part of ``gradientmail compare`` that runs in each Python process of the user's command.

Like the hooks beside it, it imports no framework, and works in an environment without GradientMail.
"""

import json

from .guard import Guard
from .hooks import Hooks, ImportHooks
from .probes import Probes
from .recorder import Orders, Recorder


def install(hooks: Hooks, orders: str) -> None:
    """Observe this process, and keep it from doing harm."""
    recorder = Recorder(Orders(**json.loads(orders)), hooks.end_guards)
    hooks.shares = recorder.orders.is_shared
    ImportHooks(Guard(recorder).changes).install()
    ImportHooks(Probes(recorder).changes).install()
