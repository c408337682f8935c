"""Passes a checkpoint's best models, early stopping and plateau schedulers to the machines that lack it."""

import os
import re
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import torch
from safetensors.torch import load_file, save_file

from gradientmail_core.plugin import Download, Past
from gradientmail_core.plugin.torch import adopt_plateau, describe_plateau, is_a, replacing
from gradientmail_lightning.decisions import is_monitoring
from gradientmail_lightning.trainer_settings import get_callbacks

if TYPE_CHECKING:
    from lightning.pytorch import Trainer

_FILE_NAME: Final = re.compile(r"[^/\\:\0]{1,200}\.ckpt")


class _SavedModel(NamedTuple):
    """One of the best checkpoint files on this machine. ``key`` is the ``state_key`` of its ``ModelCheckpoint``."""

    key: str
    path: str
    score: float


class _DescribedModel(NamedTuple):
    """One of the best models that a machine has described, with its callback and its path on this machine."""

    number: int
    callback: Any
    path: str
    score: float


class TrainerPast(Past):
    """Exports and imports what a trainer had decided by metrics before the checkpoint at which a job begins.

    That is its best models, and the state of early stopping and of plateau schedulers. Machines without the checkpoint
    get these through the mailbox. Create it after the trainer has restored its checkpoint, if it has one.
    """

    def __init__(self, trainer: "Trainer") -> None:
        callbacks = [callback for callback in get_callbacks(trainer) if is_monitoring(callback)]
        self._trainer = trainer
        self._ranking = {callback.state_key: callback for callback in callbacks if is_a(callback, "ModelCheckpoint")}
        self._stopping = {callback.state_key: callback for callback in callbacks if is_a(callback, "EarlyStopping")}
        self._schedulers = {
            f"scheduler {number}": config.scheduler for number, config in enumerate(trainer.lr_scheduler_configs)
        }
        self._is_adopted = False

    def _find_best(self) -> list[_SavedModel]:
        """Return the best models of all checkpoint callbacks, if their files exist on this machine."""
        return [
            _SavedModel(key, path, float(score))
            for key, callback in self._ranking.items()
            for path, score in callback.best_k_models.items()
            if os.path.isfile(path)
        ]

    def describe(self) -> Mapping[str, object]:
        """Return the state of early stopping and plateau schedulers, and the best files' names and scores, for JSON."""
        return {
            **{key: [callback.wait_count, float(callback.best_score)] for key, callback in self._stopping.items()},
            **{key: describe_plateau(scheduler) for key, scheduler in self._schedulers.items()},
            "best": [(model.key, os.path.basename(model.path), model.score) for model in self._find_best()],
        }

    def list_files(self) -> Sequence[Callable[[Path], Path]]:
        """Return a function for each best model, which writes its weights to a given path as safetensors."""

        def convert(path: str, target: Path) -> Path:
            weights = self._trainer.strategy.checkpoint_io.load_checkpoint(path)["state_dict"]
            tensors = {name: value.contiguous().clone() for name, value in weights.items() if torch.is_tensor(value)}
            save_file(tensors, target)
            return target

        return [partial(convert, model.path) for model in self._find_best()]

    def _parse_best(self, decisions: Mapping[str, object]) -> Iterator[_DescribedModel]:
        """Yield the best models in the result of :meth:`describe`. Skips unknown callbacks and unsafe file names."""
        best = decisions.get("best")
        for number, described in enumerate(best if isinstance(best, list) else ()):
            match described:
                case [str(key), str(name), float(score)] if key in self._ranking and _FILE_NAME.fullmatch(name):
                    callback = self._ranking[key]
                    yield _DescribedModel(number, callback, os.path.join(callback.dirpath, name), score)

    def adopt(self, decisions: Mapping[str, object]) -> None:
        """Give the callbacks and schedulers the state that :meth:`describe` has returned on another machine.

        The best models' files come later, with :meth:`restore_best`.
        """
        self._is_adopted = True
        for key, callback in self._stopping.items():
            match decisions.get(key):
                case [int(count), float(score)]:
                    callback.wait_count = count
                    callback.best_score = torch.tensor(score)
        for key, scheduler in self._schedulers.items():
            adopt_plateau(scheduler, decisions.get(key))

        for callback in self._ranking.values():
            callback.best_k_models = {}
        for model in self._parse_best(decisions):
            callback = model.callback
            callback.best_k_models[model.path] = torch.tensor(model.score, device=self._trainer.strategy.root_device)
            ranked = sorted(callback.best_k_models.items(), key=lambda item: item[1], reverse=callback.mode == "max")
            callback.best_model_path, callback.best_model_score = ranked[0]
            callback.kth_best_model_path, callback.kth_value = ranked[-1]

    def restore_best(self, decisions: Mapping[str, object], download: Download) -> None:
        """Download the described models that are still among the best, and save them as Lightning checkpoints.

        An existing file is kept, unless the trainer has adopted another machine's state. All processes call this.
        """
        strategy = self._trainer.strategy

        def save(weights: Path, checkpoint: dict[str, Any], path: str, **options: Any) -> None:
            if strategy.is_global_zero:
                checkpoint["state_dict"].update(load_file(weights))
                strategy.checkpoint_io.save_checkpoint(checkpoint, path, **options)

        for number, callback, path, _ in self._parse_best(decisions):
            is_needed = path in callback.best_k_models and (self._is_adopted or not os.path.exists(path))
            if not strategy.broadcast(is_needed):
                continue
            nearest_folder = next(filter(Path.is_dir, Path(path).absolute().parents))  # the temporary disk may be full
            with tempfile.TemporaryDirectory(dir=nearest_folder) as folder:
                weights = Path(folder, "model")
                if download(number, weights):
                    with replacing(strategy, save_checkpoint=partial(save, weights)):
                        self._trainer.save_checkpoint(path, weights_only=callback.save_weights_only)
