"""Keeps a compared command away from the user's files, runs and repositories. It prevents accidents, not attacks."""

from __future__ import annotations

import functools
import os
import re
import shutil
import sys
import zlib
from collections.abc import Callable
from typing import Any

from .hooks import around
from .recorder import Recorder

ENTRY_CHANGES = {
    **dict.fromkeys(["os.remove", "os.rmdir"], ((0, 1),)),
    "os.mkdir": ((0, 2),),
    "os.symlink": ((1, 2),),
    "os.rename": ((0, 2), (1, 3)),
}
"""Audit events that change a directory: the positions of each path, and of the descriptor that it is relative to."""
HARMLESS = re.compile(r"^/proc/|^/dev/(?!shm/.*/)|/__pycache__(/|$)|\.lock$")
HUB_CHANGES = re.compile(r"(create|upload|preupload|delete|update|move|super_squash)_")


class Guard:
    """Checks each write of Python from now on. ``changes`` redirects libraries, and checks their native writers."""

    def __init__(self, recorder: Recorder) -> None:
        self._recorder, self._orders = recorder, recorder.orders
        self.changes: dict[str, Callable[[Any], None]] = {
            "torch": lambda module: self._check_writer(module, "save", 1, "f"),
            "safetensors.torch": lambda module: self._check_writer(module, "serialize_file", 1, "filename"),
            "safetensors.numpy": lambda module: self._check_writer(module, "serialize_file", 1, "filename"),
            "mlx.nn": lambda _: self._check_writer(sys.modules["mlx.core"], "save_safetensors", 0, "file"),
            "transformers.training_args": self._redirect_trainer,
            "lightning.pytorch": self._redirect_lightning,
            "pytorch_lightning": self._redirect_lightning,
            "huggingface_hub.hf_api": _mute_hub,
            "gradientmail_core.mailbox.factory": lambda module: around(module, "clean_address")(self._redirect_run),
            "gradientmail_core.session.session": lambda module: around(module, "resolve_mailbox")(self._check_run),
        }
        sys.addaudithook(self._audit)

    def _audit(self, event: str, args: tuple[Any, ...]) -> None:
        if event == "os.truncate" or (event == "open" and args[2] & (os.O_WRONLY | os.O_RDWR)):
            self._check_write(args[0])
        elif event == "shutil.rmtree":
            self._check_entry(args[0])
        elif event in ENTRY_CHANGES and not (event == "os.mkdir" and os.path.exists(args[0])):
            for path, descriptor in ENTRY_CHANGES[event]:
                if args[descriptor] in (None, -1):
                    self._check_entry(args[path])

    def _check_writer(self, module: Any, name: str, position: int, keyword: str) -> None:
        @around(module, name)
        def write(stock: Any, *args: Any, **kwargs: Any) -> Any:
            self._check_write(args[position] if position < len(args) else kwargs.get(keyword))
            return stock(*args, **kwargs)

    def _check_write(self, path: Any) -> None:
        if not isinstance(path, (str, bytes, os.PathLike)) or os.path.isdir(path):
            return
        self._check_entry(path)
        target = os.path.realpath(os.fsdecode(path))
        if not self._may_change(target):  # the copy has only a link to this file
            os.unlink(path)
            if os.path.exists(target):
                shutil.copyfile(target, path)

    def _check_entry(self, path: Any) -> None:
        folder, name = os.path.split(os.fsdecode(path))
        entry = os.path.join(os.path.realpath(folder), name)
        if not self._may_change(entry):
            self._recorder.stop(
                f"The command was stopped before it changed {entry}, which can't be redirected. "
                "For the comparison, let it write to a new folder with a relative path."
            )

    def _may_change(self, path: str) -> bool:
        if _is_inside(path, self._recorder.fleet) or HARMLESS.search(path):
            return True
        home = os.path.realpath(os.path.expanduser("~"))
        caches = [os.path.join(home, name) for name in (".cache", ".config", ".triton", ".nv", "Library/Caches")]
        caches += [one for name, one in os.environ.items() if re.search("CACHE|^(HF|TORCH)_HOME", name) and one]
        is_original = _is_inside(path, self._orders.original)
        return any(
            _is_inside(path, cache) and not (is_original and _is_inside(self._orders.original, cache))
            for cache in map(os.path.realpath, caches)
        )

    def _redirect(self, path: Any) -> Any:
        if not path or ("://" not in str(path) and _is_inside(os.path.realpath(path), self._recorder.fleet)):
            return path
        return os.path.join(
            self._orders.disk + self._orders.original, "redirected", *re.findall(r"\w[^/:]*", str(path))
        )

    def _redirect_trainer(self, module: Any) -> None:
        @around(module.TrainingArguments, "__post_init__")
        def create(stock: Any, args: Any) -> None:
            args.output_dir, args.push_to_hub, args.report_to = self._redirect(args.output_dir), False, "none"
            stock(args)

    def _redirect_lightning(self, module: Any) -> None:
        def create(name: str, stock: Any, *args: Any, **kwargs: Any) -> None:
            stock(*args, **{key: self._redirect(one) if key == name else one for key, one in kwargs.items()})

        around(module.Trainer, "__init__")(functools.partial(create, "default_root_dir"))
        around(module.callbacks.ModelCheckpoint, "__init__")(functools.partial(create, "dirpath"))

    def _redirect_run(self, stock: Any, url: Any) -> str:
        address, runs = str(stock(url)), str(self._recorder.fleet / "runs")
        name = zlib.crc32(address.replace(self._orders.disk, "").encode())
        return address if runs in address else f"{runs}/{name}"

    def _check_run(self, stock: Any, given: Any) -> Any:
        mailbox = stock(given)
        if self._recorder.fleet.parent.name not in mailbox.url:
            self._recorder.stop("The script makes its own Mailbox object, which can't be redirected. Pass a URL.")
        return mailbox


def _mute_hub(module: Any) -> None:
    from unittest.mock import MagicMock

    for name in filter(HUB_CHANGES.match, dir(module.HfApi)):
        muted = MagicMock(return_value=MagicMock(repo_id="gradientmail/compare"))
        setattr(module.HfApi, name, muted)
        setattr(module, name, muted)


def _is_inside(path: str, folder: str | os.PathLike[str]) -> bool:
    return os.path.join(path, "").startswith(os.path.join(folder, ""))
