"""Tells a thread's watchers before that thread overwrites, deletes or lists files."""

import os
import sys
import threading
from collections.abc import Callable
from functools import cache, wraps
from pathlib import Path
from typing import Any, Final

from gradientmail_core.events import logger
from gradientmail_core.utils.loaded_files import STREAMS

_NATIVE_WRITERS: Final = (
    ("torch.serialization", "_open_zipfile_writer", 0),
    ("safetensors.torch", "serialize_file", 1),
    ("safetensors.numpy", "serialize_file", 1),
    ("mlx.core", "save_safetensors", 0),
    ("mlx.core", "savez", 0),
)
"""Functions that open a file without an audit event: the module, the name, and the index of the path argument."""
CACHES: Final = frozenset({"__pycache__", ".cache"})
WRITE: Final = "write"
REMOVAL: Final = "removal"
LISTING: Final = "listing"

Watcher = Callable[[str, Path], None]
"""Gets what its thread is about to do, and the real path. Streams, caches and watchers' actions are left out."""
_watchers: list[tuple[Watcher, tuple[int, int]]] = []
"""Each watcher with its thread, in the order in which they are told."""
_busy_threads: set[tuple[int, int]] = set()


def watch(watcher: Watcher, *, is_first: bool = False) -> None:
    """Tell ``watcher`` what the current thread does, until :func:`unwatch`. With ``is_first``, before the others."""
    unwatch(watcher)
    _install_audit_hook()
    for module, name, path_index in _NATIVE_WRITERS:
        original = getattr(sys.modules.get(module), name, None)
        if original is not None and not hasattr(original, "reports_writes"):
            setattr(sys.modules[module], name, _wrap_writer(original, path_index))
    _watchers.insert(0 if is_first else len(_watchers), (watcher, _identify_thread()))


def unwatch(watcher: Watcher) -> bool:
    """Stop telling ``watcher``. Return whether it was watching, which it never is in a forked process."""
    for other, (process, thread) in _watchers.copy():
        if other == watcher:
            _watchers.remove((watcher, (process, thread)))
            return process == os.getpid()
    return False


def _identify_thread() -> tuple[int, int]:
    return os.getpid(), threading.get_ident()


def _report(action: str, target: object, *, follows_link: bool = True) -> None:
    """Call the current thread's watchers. With ``follows_link``, the action changes a link's target, not the link."""
    thread = _identify_thread()
    watchers = [watcher for watcher, watched in _watchers.copy() if watched == thread]
    if not watchers or thread in _busy_threads or not isinstance(target, str | bytes | os.PathLike):
        return
    name = os.fsdecode(target)
    path = Path(os.path.realpath(name))
    if name.startswith(STREAMS) or CACHES.intersection(path.parts) or (os.path.islink(name) and not follows_link):
        return
    _busy_threads.add(thread)
    try:
        for watcher in watchers:
            watcher(action, path)
    except FileNotFoundError:  # another process of the machine has just set it aside
        pass
    except OSError as error:
        logger.warning("GradientMail: The earlier %s can't be kept: %s.", path, error.strerror)
    finally:
        _busy_threads.remove(thread)


def _wrap_writer(original: Callable[..., object], path_index: int) -> Callable[..., object]:
    """Wrap a function that saves a file, so that it first reports the path in its argument number ``path_index``."""

    @wraps(original)
    def write(*args: object, **kwargs: object) -> object:
        if len(args) > path_index:
            _report(WRITE, args[path_index])
        return original(*args, **kwargs)

    vars(write)["reports_writes"] = True
    return write


@cache  # an audit hook can't be removed
def _install_audit_hook() -> None:
    """Install, once per process, the audit hook that reports what Python itself does with files."""

    def audit(event: str, args: tuple[Any, ...]) -> None:
        if not _watchers:
            return
        if event == "open" and args[2] & os.O_TRUNC:  # path, mode, flags
            _report(WRITE, args[0])
        elif event == "os.rename" and args[-1] in (None, -1):  # the last one is a folder that the path is relative to
            if os.path.realpath(args[0]) != os.path.realpath(args[1]):
                _report(WRITE, args[1], follows_link=False)
        elif event in ("os.remove", "shutil.rmtree") and args[-1] in (None, -1):
            _report(REMOVAL, args[0], follows_link=False)
        elif event in ("os.listdir", "os.scandir"):
            _report(LISTING, args[0])

    sys.addaudithook(audit)
