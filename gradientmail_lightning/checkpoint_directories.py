"""Keeps the checkpoints of nodes apart that share a disk.

The first node uses the directory itself, so that ``fit(ckpt_path="last")`` finds its checkpoints after a crash. The
others add their name to it.
"""

import logging
import os
from pathlib import Path
from typing import TYPE_CHECKING, cast

from gradientmail_core.plugin.torch import Claim, claim_file, is_lockable

if TYPE_CHECKING:
    from lightning.pytorch import Trainer
    from lightning.pytorch.callbacks import ModelCheckpoint

logger = logging.getLogger("gradientmail")


class CheckpointDirectories:
    """The directories of one trainer's checkpoint callbacks."""

    def __init__(self) -> None:
        self._without_directory: list[ModelCheckpoint] = []
        self._claims: dict[str, Claim] = {}

    def __reduce__(self) -> tuple[type, tuple[()]]:
        return type(self), ()  # a copy holds no lock

    def find_undecided(self, trainer: "Trainer", *, is_job: bool = False) -> None:
        """Remember the callbacks without a directory. Call this before Lightning chooses one for them.

        The nodes of a job run the same script, so a directory that it names may be shared, too.
        """
        callbacks = cast("list[ModelCheckpoint]", trainer.checkpoint_callbacks)
        self._without_directory = [
            callback
            for callback in callbacks
            if (path := getattr(callback, "dirpath", "")) is None
            or (is_job and path and "://" not in str(path) and is_lockable(Path(path).parent))
        ]

    def separate(self, trainer: "Trainer", node: str) -> None:
        """Add the name of this ``node`` to directories that another node uses. All processes call this."""
        for callback in self._without_directory:
            directory = str(callback.dirpath or "")
            if not trainer.strategy.broadcast(trainer.is_global_zero and self._claim(directory)):
                callback.dirpath = os.path.join(directory, node)
                if trainer.is_global_zero:
                    logger.warning("Another node saves its checkpoints in %s: using %s", directory, callback.dirpath)
        self._without_directory = []

    def release(self) -> None:
        """Let other nodes use the directories. Training has ended."""
        claims, self._claims = self._claims, {}
        for claim in claims.values():
            claim.release()

    def _claim(self, directory: str) -> bool:
        if directory in self._claims:
            return True
        # All nodes share a bucket, and files can't be locked there.
        claim = claim_file(Path(f"{directory}.lock")) if "://" not in directory else None
        if claim is not None:
            self._claims[directory] = claim
        return claim is not None
