"""Lets the same ``LightningCLI`` command start again in its folder, as a restarted or a second node does."""

import os
from typing import TYPE_CHECKING

from fsspec.core import url_to_fs

from gradientmail_core.plugin.torch import is_a
from gradientmail_lightning.trainer_settings import get_callbacks

if TYPE_CHECKING:
    from lightning.pytorch import Trainer


def allow_same_config(trainer: "Trainer") -> None:
    """Let ``SaveConfigCallback`` overwrite its file if the text stays the same. Any other file is protected.

    All processes call this, before that callback's ``setup``.
    """
    for callback in get_callbacks(trainer):
        if not is_a(callback, "SaveConfigCallback"):
            continue
        if callback.save_to_log_dir and not (callback.overwrite or callback.already_saved):
            files, path = url_to_fs(os.path.join(trainer.log_dir or "", callback.config_filename))
            is_saved = trainer.is_global_zero and files.isfile(path)
            is_same = is_saved and files.read_text(path) == callback.parser.dump(callback.config, skip_none=False)
            callback.overwrite = trainer.strategy.broadcast(is_same)
