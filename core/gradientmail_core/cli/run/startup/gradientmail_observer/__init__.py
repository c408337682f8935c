"""The part of ``gradientmail compare`` that runs in each Python process of the user's command.

Like the hooks beside it, it imports no framework, and works in an environment without GradientMail.
"""

import functools
import gc
import json

from .hooks import Hooks, ImportHooks
from .old_optimizers import drop_old_optimizers
from .probes import Probes
from .recorder import Orders, Recorder
from .redirects import Redirects
from .writes import Writes

STARTUP_GC_THRESHOLD = 100_000
"""With Python's default, the garbage collector takes a sixth of the time that the frameworks need to be imported."""


def install(hooks: Hooks, orders: str) -> None:
    """Observe this process, and keep it from doing harm."""
    threshold = gc.get_threshold()[0]
    gc.set_threshold(STARTUP_GC_THRESHOLD)

    def begin() -> None:
        hooks.end_guards()
        if gc.get_threshold()[0] == STARTUP_GC_THRESHOLD:
            gc.set_threshold(threshold)

    recorder = Recorder(Orders(**json.loads(orders)), begin)
    hooks.shares = recorder.orders.is_shared
    ImportHooks(Writes(recorder).changes).install()
    ImportHooks(Redirects(recorder).changes).install()
    if recorder.orders.drops_optimizers and not recorder.orders.is_replaced:  # a replacement resumes from them
        ImportHooks({"transformers.trainer": functools.partial(drop_old_optimizers, recorder.orders.disk)}).install()
    ImportHooks(Probes(recorder).changes).install()
