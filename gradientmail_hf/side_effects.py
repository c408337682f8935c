"""Keeps the machines of a job from disturbing each other outside of the run: on a shared disk, and on the Hub."""

import time
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from accelerate.utils import broadcast_object_list
from transformers import Trainer, TrainingArguments

from gradientmail_core.plugin import HEAD_START_SECONDS, Once, Training
from gradientmail_core.plugin.torch import claim_file, is_lockable, taking_turns
from gradientmail_hf import internals
from gradientmail_hf.trainer_access import logger

UNPUSHED: Final = "_"
"""The Trainer uploads no file or folder whose name begins with this."""


class OutputDirectory:
    """Gives a trainer a folder of its own for its checkpoints while another node trains in the same ``output_dir``."""

    def __init__(self) -> None:
        self._undo = ExitStack()

    def separate(self, args: TrainingArguments, node: str) -> None:
        """Collective. Choose the folder of the training that begins."""
        lock, own = Path(args.output_dir or ".", f"{UNPUSHED}training.lock"), None
        if args.save_strategy == "no":
            return
        if args.process_index == 0:
            if (claim := claim_file(lock)) is not None:
                self._undo.callback(claim.release)
            elif is_lockable(lock.parent):
                (own := lock.with_name(f"{UNPUSHED}node-{node}")).mkdir(exist_ok=True)
                logger.warning("GradientMail: another node saves its checkpoints in %s: using %s", lock.parent, own)
        if (own := broadcast_object_list([own])[0]) is not None:
            self._undo.callback(setattr, args, "output_dir", args.output_dir)
            args.output_dir = str(own)

    def release(self) -> None:
        """Return to the script's directory, so that the final model is saved there whichever node is left."""
        self._undo.close()


def save_in_turns(trainer: Trainer) -> None:
    """Keep nodes that end together from writing the final model's files at the same time."""

    def wrap(stock: internals.Method) -> internals.Method:
        def save(*args: object, **kwargs: object) -> object:
            with taking_turns(Path(trainer.args.output_dir or ".", f"{UNPUSHED}saving.lock")):
                return stock(*args, **kwargs)

        return save

    internals.wrap_method(trainer, internals.WRITE_MODEL, wrap)


class HubPushes:
    """Lets one machine push a trainer's checkpoints and its result. Another one takes over if it stops doing so."""

    def __init__(self, trainer: Trainer, training: Training) -> None:
        self._trainer, self._training = trainer, training
        self._checkpoints: list[Once] = []
        self._results: set[str] = set()
        self._is_pusher = False
        internals.wrap_method(trainer, internals.PUSH_CHECKPOINT, self._wrap_checkpoint)
        internals.wrap_method(trainer, "push_to_hub", self._wrap_result)

    def _name(self, what: str) -> Once:
        trainer = self._trainer
        repository = trainer.args.hub_model_id or vars(trainer)["hub_model_id"]
        repository = repository or Path(trainer.args.output_dir or "").absolute().name
        return Once(f"push {what} of stage {self._training.stage_number} to {str(repository).rpartition('/')[2]}")

    def _wrap_checkpoint(self, stock: internals.Method) -> internals.Method:
        def push_checkpoint(*args: object, **kwargs: object) -> object:
            trainer, ask, seen = self._trainer, self._training.ask, self._checkpoints
            if trainer.args.process_index or trainer.args.hub_strategy == "end":
                return stock(*args, **kwargs)
            seen.append(self._name(f"checkpoint {trainer.state.global_step}"))
            if len(seen) == 1:
                self._is_pusher = ask(self._name("checkpoints").take)
            elif len(seen) > 2 and not self._is_pusher:
                self._is_pusher = not any(ask(earlier.is_taken) for earlier in seen[-3:-1])
            self._is_pusher = self._is_pusher and ask(seen[-1].take)
            return stock(*args, **kwargs) if self._is_pusher else None

        return push_checkpoint

    def _wrap_result(self, stock: internals.Method) -> internals.Method:
        def push_result(*args: object, **kwargs: object) -> object:
            trainer = self._trainer
            if trainer.args.process_index or not trainer.state.global_step:
                return stock(*args, **kwargs)
            result = self._name(f"result {trainer.state.global_step}")
            if result.key not in self._results and not self._take(result):
                logger.warning(
                    "GradientMail: another machine pushes this model to the Hub. To push it from here anyway, call "
                    "trainer.model.push_to_hub(...)."
                )
                internals.save_without_pushing(trainer)
                return None
            self._results.add(result.key)
            try:
                return stock(*args, **kwargs)
            except BaseException:
                self._results.discard(result.key)
                self._training.ask(result.give_back)
                raise

        return push_result

    def _take(self, result: Once) -> bool:
        for _ in range(HEAD_START_SECONDS if self._checkpoints and not self._is_pusher else 0):
            if self._training.ask(result.is_taken):
                return False
            time.sleep(1)
        return self._training.ask(result.take)
