"""Saves the checkpoints of a training's last step again, so that they hold the final, merged model."""

import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple, cast

from gradientmail_core.plugin.torch import TorchModel

if TYPE_CHECKING:
    from lightning.pytorch import Trainer


class SavedFile(NamedTuple):
    """A checkpoint file that was saved while the node was in the run, at the trainer's ``global_step``."""

    step: int
    weights_only: bool


class LastCheckpoints:
    """Tracks the checkpoint files of the newest step, and saves them again if leaving the run changes the model.

    Lightning saves its last checkpoints before training ends, with the node's own parameters. The node loads the
    final merged parameters only afterwards, when it leaves the run.
    """

    def __init__(self) -> None:
        self._adapter: TorchModel | None = None
        self._files: dict[str, SavedFile] = {}

    def watch(self, adapter: TorchModel) -> None:
        """Use this adapter of the model to detect changes of the parameters."""
        self._adapter = adapter

    def add(self, path: str | Path, checkpoint: Mapping[str, object]) -> None:
        """Remember a file that was just saved, and forget the files of all other steps."""
        step = cast(int, checkpoint["global_step"])
        self._files = self._select_files(step)
        self._files[os.fspath(path)] = SavedFile(step, weights_only="optimizer_states" not in checkpoint)

    def discard(self, path: str | Path) -> None:
        """Forget a file that Lightning has deleted, so that it isn't saved again."""
        self._files.pop(os.fspath(path), None)

    def clear(self) -> None:
        """Forget all files and the model. The files stay on disk."""
        self._adapter = None
        self._files = {}

    @contextmanager
    def saving_again_if_changed(self, trainer: "Trainer") -> Iterator[None]:
        """If the model changes within this context, save the files of the trainer's current step again at its end.

        All processes of the node must enter the context.
        """
        # Leaving the run clears both attributes.
        adapter = self._adapter
        files = self._select_files(trainer.global_step)
        if adapter is None or not files:
            yield
            return

        fingerprint_before = adapter.fingerprint
        yield
        # Saving is a collective, and the statistics of BatchNorm may have changed on some processes only.
        if trainer.strategy.reduce_boolean_decision(adapter.fingerprint != fingerprint_before, all=False):
            for path, saved in files.items():
                trainer.save_checkpoint(path, weights_only=saved.weights_only)

    def _select_files(self, step: int) -> dict[str, SavedFile]:
        """Return the remembered files that were saved at ``step``, by path."""
        return {path: saved for path, saved in self._files.items() if saved.step == step}
