"""Passes a checkpoint's best model, early stopping and plateau state to the machines that lack that checkpoint."""

import re
import shutil
import tempfile
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from accelerate.utils import broadcast_object_list
from transformers import EarlyStoppingCallback, Trainer

from gradientmail_core.plugin import Download, Past, copy_numbers
from gradientmail_core.plugin.torch import adopt_plateau, describe_plateau

_MODEL_FILE: Final = re.compile(r"[\w-]+\.safetensors(\.index\.json)?|(adapter_config|trainer_state)\.json")
_BEST: Final = ("best_metric", "best_global_step")
_PATIENCE: Final = "early_stopping_patience_counter"


class TrainerPast(Past):
    """Exports and imports what a ``Trainer`` has decided before the checkpoint at which a shared job begins.

    That is its best metric and best model, the patience of early stopping, and the state of ``ReduceLROnPlateau``. The
    machine with the checkpoint describes them, and the others adopt them. Create it after the trainer has restored its
    checkpoint, if it has one.
    """

    def __init__(self, trainer: Trainer) -> None:
        self._trainer = trainer
        self._is_adopted = False
        self._early_stoppers = [
            callback for callback in trainer.callback_handler.callbacks if isinstance(callback, EarlyStoppingCallback)
        ]

    def _find_best_files(self) -> list[Path]:
        """Return the model files in the trainer's best checkpoint, sorted; an empty list if it has no best one."""
        folder = self._trainer.state.best_model_checkpoint
        return sorted(path for path in Path(folder).glob("*") if _MODEL_FILE.fullmatch(path.name)) if folder else []

    def describe(self) -> Mapping[str, object]:
        """Return the best metric and step, the patience counter, the plateau state and the best model's file names."""
        return {
            **{name: getattr(self._trainer.state, name, None) for name in _BEST},
            _PATIENCE: max((getattr(callback, _PATIENCE) for callback in self._early_stoppers), default=0),
            "plateau": describe_plateau(self._trainer.lr_scheduler),
            "files": [path.name for path in self._find_best_files()],
        }

    def list_files(self) -> Sequence[Callable[[Path], Path]]:
        """Return a function for each file of the best checkpoint, which ignores its argument and returns that path."""
        return [partial(lambda existing, _: existing, path) for path in self._find_best_files()]

    def adopt(self, decisions: Mapping[str, object]) -> None:
        """Set the best metric, the patience counter and the plateau state to those that another machine describes."""
        self._is_adopted = True
        self._trainer.state.best_model_checkpoint = None
        copy_numbers(self._trainer.state, decisions, _BEST)
        for callback in self._early_stoppers:
            copy_numbers(callback, decisions, [_PATIENCE])
        adopt_plateau(self._trainer.lr_scheduler, decisions.get("plateau"))

    def restore_best(self, decisions: Mapping[str, object], download: Download) -> None:
        """At the end of training, download the best model from before the job, and make it the best checkpoint.

        Does nothing if the job has found a better model, or if this machine has the files already. If a download fails,
        the trainer has no best checkpoint. All processes must call this.
        """
        state = self._trainer.state
        names = decisions.get("files")
        if state.best_metric != decisions.get("best_metric") or not isinstance(names, list) or not names:
            return
        if not self._is_adopted and broadcast_object_list([bool(self._find_best_files())])[0]:
            return

        names = [name for name in map(str, names) if _MODEL_FILE.fullmatch(name)]
        folder = Path(self._trainer.args.output_dir or ".", f"checkpoint-{state.best_global_step}")
        folder.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=folder.parent) as download_folder:
            is_complete = all(download(number, Path(download_folder, name)) for number, name in enumerate(names))
            state.best_model_checkpoint = str(folder) if is_complete else None
            if is_complete and state.is_world_process_zero:
                folder.mkdir(parents=True, exist_ok=True)
                for name in names:
                    shutil.move(Path(download_folder, name), folder / name)
        self._trainer.accelerator.wait_for_everyone()
