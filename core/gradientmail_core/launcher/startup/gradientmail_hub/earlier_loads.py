"""Finds what a script with ``on=`` has loaded before anything could watch it, and watches it from then on.

Such a script still has the repository's name or a path into its folder in memory: in its arguments, in a model's
configuration, or in a dataset's table. The names of other projects' repositories aren't there.
"""

from __future__ import annotations

import gc
import importlib
import inspect
import os
import re
import sys
from contextlib import suppress
from types import CodeType, ModuleType
from typing import Any

from . import LOADS, list_changes
from .calls import name_prepared_folder
from .witness import note

MOST_ITEMS = 10_000
"""A longer list or dictionary holds samples or a vocabulary, and searching those could take minutes."""
LONGEST_PATH = 1024
_CONTAINERS = frozenset({dict, list, tuple, set, frozenset})
_identify = object.__hash__  # as unique as id(), which would run the audit hooks each time
_IN_SNAPSHOT = re.compile(r"(/.*/[a-z]+s--[^/]+)/snapshots/[0-9a-f]{40}")


def begin_notes(path: str) -> None:
    """Note in the file ``path`` what this process has loaded, and what it loads later. A second call does nothing."""
    if os.environ.get(LOADS) == path:
        return
    with open(path, "ab"):
        os.environ[LOADS] = path
    importlib.import_module("..gradientmail_hooks", __package__).ImportHooks(list_changes()).install()
    if "huggingface_hub.constants" in sys.modules:
        _note_held(_collect_strings())
    note(is_training=True)


def _note_held(strings: set[str]) -> None:
    """Note the cached repositories and prepared datasets that one of the ``strings`` names."""
    cache = sys.modules["huggingface_hub.constants"].HF_HUB_CACHE
    folders = {match[1] for text in strings if "/snapshots/" in text and (match := _IN_SNAPSHOT.match(text))}
    for name in _list_names(cache):
        if "--" in name and "/".join(name.split("--")[1:]) in strings:
            folders.add(os.path.join(cache, name))
    for folder in folders:
        note(folder=folder)

    if "datasets.naming" in sys.modules:
        cache = sys.modules["datasets.config"].HF_DATASETS_CACHE
        names = _list_names(cache)
        likely = set(map(_simplify, names))  # converting every string would take longer than finding them
        named = {name_prepared_folder(text) for text in strings if _simplify(text) in likely}
        for name in named.intersection(names):
            note(dataset=os.path.join(cache, name))
        for folder in {os.path.dirname(text) for text in strings if text.endswith(".arrow") and os.path.isabs(text)}:
            note(prepared=folder)


def _simplify(name: str) -> str:
    """Return what a dataset's name and that of its prepared folder have in common."""
    return name.lower().replace("_", "").replace("/", "")


def _list_names(folder: str) -> list[str]:
    """Return the names in a folder; none if it is missing."""
    with suppress(OSError):
        return os.listdir(folder)
    return []


def _collect_strings() -> set[str]:
    """Return the short strings that can be reached from the script's own modules and from the running functions.

    The globals of libraries are left out. They hold most of the process's objects, and name repositories as examples.
    """
    pending: list[Any] = []
    seen = {_identify(sys.modules)}
    for name, module in list(sys.modules.items()):
        # A plain attribute access would load a lazy module.
        namespace = object.__getattribute__(module, "__dict__") if issubclass(type(module), ModuleType) else {}
        path = str(namespace.get("__file__") or "")
        is_own = path and "-packages" not in path and name.partition(".")[0] not in sys.stdlib_module_names
        if is_own or name == "__main__":
            pending.append(namespace)
        seen.add(_identify(namespace))
    frame = inspect.currentframe()
    while frame is not None:
        pending += [frame.f_code.co_consts, dict(frame.f_locals)]
        frame = frame.f_back

    strings = set()
    while pending:
        holders = [one for one in pending if type(one) not in _CONTAINERS or len(one) <= MOST_ITEMS]
        pending = []
        for value in gc.get_referents(*holders):
            if type(value) is str:
                strings.add(value)
            elif (key := _identify(value)) not in seen:
                seen.add(key)
                pending.append(value.co_consts if type(value) is CodeType else value)
    return {text for text in strings if len(text) <= LONGEST_PATH}
