"""Gives nodes that share a disk separate directories for their checkpoints.

The first node uses the directory itself, so that ``fit(ckpt_path="last")`` finds its checkpoints after a crash. The
others add their name to it.
"""

import logging
from typing import TYPE_CHECKING, cast

from gradientmail_core.plugin import UNTOUCHED_FOLDERS, OutputFolders

if TYPE_CHECKING:
    from lightning.pytorch import Trainer
    from lightning.pytorch.callbacks import ModelCheckpoint

logger = logging.getLogger("gradientmail")


class CheckpointDirectories:
    """Changes the directories of one trainer's checkpoint callbacks if another node uses them already."""

    def __init__(self) -> None:
        self._undecided: list[tuple[ModelCheckpoint, bool]] = []
        self._folders = OutputFolders()

    def __reduce__(self) -> tuple[type, tuple[()]]:
        return type(self), ()  # a copy holds no lock

    def find_undecided(self, trainer: "Trainer", *, is_job: bool = False) -> None:
        """Remember the checkpoint callbacks without a directory. Call this before Lightning chooses one for them.

        Args:
            is_job: Whether the nodes share the steps (``split_work``). They then run the same script, so callbacks with
                a directory are remembered, too.
        """
        self._undecided = []
        for callback in cast("list[ModelCheckpoint]", trainer.checkpoint_callbacks):
            path = getattr(callback, "dirpath", "")
            is_default = path is None
            if is_default or (is_job and path):
                self._undecided.append((callback, is_default))

    def separate(self, trainer: "Trainer", node: str) -> None:
        """Claim the remembered callbacks' directories, and add ``node`` to the names of those that are taken.

        All processes of the node must call this.
        """
        for callback, is_default in self._undecided:
            directory = str(callback.dirpath or "")
            own_directory = None
            if trainer.is_global_zero:
                own_directory = self._folders.choose(directory, UNTOUCHED_FOLDERS, node, needs_lock=is_default)
            if own_directory is not None:
                logger.warning("Another node saves its checkpoints in %s: using %s", directory, own_directory)
            callback.dirpath = trainer.strategy.broadcast(own_directory) or callback.dirpath
        self._undecided = []

    def release(self) -> None:
        """Give up the claims on the directories, so that other nodes can use them after this training."""
        self._folders.release()
