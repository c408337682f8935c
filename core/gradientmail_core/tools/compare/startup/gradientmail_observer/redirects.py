"""Redirects a compared command's outputs and mailboxes into its temporary folder, and turns its uploads off."""

from __future__ import annotations

import functools
import os
import re
import zlib
from collections.abc import Callable
from pathlib import Path
from typing import Any

from .hooks import around
from .recorder import Recorder

HUB_CHANGES = re.compile(r"(create|upload|preupload|delete|update|move|super_squash)_")
"""Matches the names of the functions that change something on the Hugging Face Hub."""


class Redirects:
    """Patches libraries, so that a compared command's outputs and mailboxes go to the comparison's temporary folder.

    It also turns off uploads to the Hub. ``changes`` maps a module's name to the function that patches it.
    """

    def __init__(self, recorder: Recorder) -> None:
        self._recorder = recorder
        self._orders = recorder.orders
        self.changes: dict[str, Callable[[Any], None]] = {
            "transformers.training_args": self._redirect_trainer,
            "lightning.pytorch": self._redirect_lightning,
            "pytorch_lightning": self._redirect_lightning,
            "huggingface_hub.hf_api": _mute_hub,
            "gradientmail_core.mailbox.factory": lambda module: around(module, "clean_address")(self._redirect_mailbox),
            "gradientmail_core.session.participant": self._redirect_participant,
            "gradientmail_core.session.session": self._unshare_sessions,
        }

    def _redirect_path(self, path: Any) -> Any:
        """Map an output path or URL to a folder below ``redirected/`` in the machine's copy of the project.

        An empty path, or one that is in the comparison's folder already, is returned unchanged.
        """
        if not path or ("://" not in str(path) and self._recorder.fleet in Path(path).resolve().parents):
            return path
        return os.path.join(
            self._orders.disk + self._orders.original, "redirected", *re.findall(r"\w[^/:]*", str(path))
        )

    def _redirect_trainer(self, module: Any) -> None:
        """Patch ``TrainingArguments`` to redirect ``output_dir``, and to turn off ``push_to_hub`` and ``report_to``."""

        @around(module.TrainingArguments, "__post_init__")
        def create(original_fn: Any, args: Any) -> None:
            args.output_dir = self._redirect_path(args.output_dir)
            args.push_to_hub = False
            args.report_to = "none"
            original_fn(args)

    def _redirect_lightning(self, module: Any) -> None:
        """Patch Lightning to redirect the trainer's ``default_root_dir`` and a checkpoint callback's ``dirpath``."""

        def create(name: str, original_fn: Any, *args: Any, **kwargs: Any) -> None:
            original_fn(
                *args, **{key: self._redirect_path(value) if key == name else value for key, value in kwargs.items()}
            )

        around(module.Trainer, "__init__")(functools.partial(create, "default_root_dir"))
        around(module.callbacks.ModelCheckpoint, "__init__")(functools.partial(create, "dirpath"))

    def _redirect_participant(self, module: Any) -> None:
        """Patch that module to refuse a mailbox outside of the comparison, and not to warn of its variable."""
        around(module, "resolve_mailbox")(self._check_mailbox)
        module.find_overridden_run = lambda *_: []  # the comparison has set that variable, not the user

    def _unshare_sessions(self, module: Any) -> None:
        """In a stock run, make each ``Session`` of the script do nothing, even if it names a mailbox or hosts.

        A plugin's session, and one with ranks or remote checkpoints, can't do without a run. It becomes its only node.
        """
        if not self._orders.is_shared:
            module._needs_run = lambda given: given["ranks"] is not None or given["remote_checkpoint"] is not None

    def _redirect_mailbox(self, original_fn: Any, url: Any) -> str:
        """Map a mailbox's URL to a folder of the comparison, the same on all machines. Wraps ``clean_address``."""
        address = str(original_fn(url))
        runs = str(self._recorder.fleet / "runs")
        name = zlib.crc32(address.replace(self._orders.disk, "").encode())
        return address if runs in address else f"{runs}/{name}"

    def _check_mailbox(self, original_fn: Any, argument: Any) -> Any:
        """Return the mailbox from ``resolve_mailbox``, but exit the process if it is outside of the comparison."""
        mailbox = original_fn(argument)
        if "/".join(self._recorder.fleet.parts[-2:]) not in mailbox.url:
            self._recorder.stop("The script makes its own Mailbox object, which can't be redirected. Pass a URL.")
        return mailbox


def _mute_hub(module: Any) -> None:
    """Replace the functions of ``huggingface_hub`` that upload, create or delete something with mocks."""
    from unittest.mock import MagicMock

    for name in filter(HUB_CHANGES.match, dir(module.HfApi)):
        muted = MagicMock(return_value=MagicMock(repo_id="gradientmail/compare"))
        setattr(module.HfApi, name, muted)
        setattr(module, name, muted)
