"""Keeps the machines of a job from disturbing each other outside of the run: on a shared disk, and on the Hub."""

from contextlib import ExitStack
from pathlib import Path

from accelerate.utils import broadcast_object_list
from transformers import Trainer, TrainingArguments

from gradientmail_core.plugin import TRAINER_FOLDERS, Once, OutputFolders, Training, elect_uploader, make_upload_task
from gradientmail_core.plugin.torch import holding_file_lock
from gradientmail_hf import internals
from gradientmail_hf.trainer_access import logger


class OutputDirectory:
    """Gives a trainer a folder of its own for its checkpoints while another node trains in the same ``output_dir``."""

    def __init__(self) -> None:
        self._undo = ExitStack()
        self._folders = OutputFolders()

    def separate(self, args: TrainingArguments, node: str) -> None:
        """If another node uses ``args.output_dir``, set it to a subfolder for this ``node`` until :meth:`release`.

        All processes must call this when a training begins.
        """
        if args.save_strategy == "no":
            return
        script_folder = str(Path(args.output_dir or "."))
        own_folder = self._folders.choose(script_folder, TRAINER_FOLDERS, node) if args.process_index == 0 else None
        if own_folder is not None:
            Path(own_folder).mkdir(exist_ok=True)
            logger.warning(
                "GradientMail: Another node saves its checkpoints in %s: using %s", script_folder, own_folder
            )

        own_folder = broadcast_object_list([own_folder])[0]
        if own_folder is not None:
            self._undo.callback(setattr, args, "output_dir", args.output_dir)
            args.output_dir = own_folder

    def release(self) -> None:
        """Restore the script's ``output_dir`` and unlock it, so that any remaining node saves the final model there."""
        self._undo.close()
        self._folders.release()


def save_in_turns(trainer: Trainer) -> None:
    """Let the trainer save its model under a file lock, so that nodes on one disk don't write at the same time."""

    def wrap(original: internals.Method) -> internals.Method:
        def save(*args: object, **kwargs: object) -> object:
            with holding_file_lock(Path(trainer.args.output_dir or ".", "_saving.lock")):
                return original(*args, **kwargs)

        return save

    internals.wrap_method(trainer, internals.WRITE_MODEL, wrap)


class HubPushes:
    """Lets only one machine push a trainer's checkpoints and its final model to the Hugging Face Hub.

    Another machine takes over if that one stops pushing. The constructor wraps the trainer's methods.
    """

    def __init__(self, trainer: Trainer, training: Training) -> None:
        self._trainer = trainer
        self._training = training
        self._checkpoints: list[Once] = []
        self._results: set[str] = set()
        self._is_pusher = False
        internals.wrap_method(trainer, internals.PUSH_CHECKPOINT, self._wrap_checkpoint)
        internals.wrap_method(trainer, "push_to_hub", self._wrap_result)

    def _name_upload(self, what: str) -> Once:
        """Return the token for uploading ``what`` to the trainer's repository, which only one machine can take."""
        trainer = self._trainer
        repository = trainer.args.hub_model_id or vars(trainer)["hub_model_id"]
        repository = repository or Path(trainer.args.output_dir or "").absolute().name
        return make_upload_task(what, self._training.stage_number, str(repository).rpartition("/")[2])

    def _wrap_checkpoint(self, original: internals.Method) -> internals.Method:
        """Wrap the push of a checkpoint, so that only the elected machine makes it."""

        def push_checkpoint(*args: object, **kwargs: object) -> object:
            trainer = self._trainer
            ask = self._training.ask
            uploads = self._checkpoints
            if trainer.args.process_index or trainer.args.hub_strategy == "end":
                return original(*args, **kwargs)

            uploads.append(self._name_upload(f"checkpoint {trainer.state.global_step}"))
            if len(uploads) == 1:
                self._is_pusher = elect_uploader(self._name_upload("checkpoints"), ask)
            elif len(uploads) > 2 and not self._is_pusher:
                # Take over if no machine has pushed either of the two checkpoints before this one.
                self._is_pusher = not any(ask(earlier.is_taken) for earlier in uploads[-3:-1])
            self._is_pusher = self._is_pusher and elect_uploader(uploads[-1], ask)
            return original(*args, **kwargs) if self._is_pusher else None

        return push_checkpoint

    def _wrap_result(self, original: internals.Method) -> internals.Method:
        """Wrap ``push_to_hub``, so that one machine uploads the trained model, and the others only save it to disk."""

        def push_result(*args: object, **kwargs: object) -> object:
            trainer = self._trainer
            if trainer.args.process_index or not trainer.state.global_step:
                return original(*args, **kwargs)
            upload = self._name_upload(f"result {trainer.state.global_step}")
            gives_way = bool(self._checkpoints) and not self._is_pusher
            if upload.key not in self._results and not elect_uploader(upload, self._training.ask, gives_way=gives_way):
                logger.warning(
                    "GradientMail: Another machine pushes this model to the Hub. To push it from here anyway, call "
                    "trainer.model.push_to_hub(...)."
                )
                internals.save_without_pushing(trainer)
                return None
            self._results.add(upload.key)
            try:
                # If the upload fails, another machine may make it.
                return original(*args, **kwargs)
            except BaseException:
                self._results.discard(upload.key)
                self._training.ask(upload.give_back)
                raise

        return push_result
