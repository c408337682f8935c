"""The strategy's work before and after a job, in which the nodes share the steps of one training."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from typing import TYPE_CHECKING, cast

from gradientmail_core import ConfigurationError
from gradientmail_core.plugin import TrainerOptions, Training
from gradientmail_core.plugin.torch import report_shortage
from gradientmail_lightning import internals
from gradientmail_lightning.job_loader import JobLoader, hiding_count, list_stand_ins
from gradientmail_lightning.lightning_access import LightningAccess
from gradientmail_lightning.messages import Messages
from gradientmail_lightning.script_hooks import watching_state
from gradientmail_lightning.small_batches import SmallEvaluations
from gradientmail_lightning.split_work import TrainerJob, get_job
from gradientmail_lightning.step_fit import TrainerFit

if TYPE_CHECKING:
    from lightning.pytorch import LightningModule, Trainer


class JobSetup:
    """Prepares a trainer to share its steps with other nodes (``split_work``), and cleans up afterwards.

    The strategy has one for all its trainings, and calls it from its hooks. While the node is in a job, a
    :class:`TrainerJob` takes the trainer through the steps. Without ``split_work``, the strategy
    calls neither ``wrap_loader`` nor ``begin_training``, and the other methods have no effect.
    """

    def __init__(self, options: TrainerOptions, training: Training, messages: Messages) -> None:
        self._options = options
        self._training = training
        self._messages = messages
        self._fit: TrainerFit | None = None
        self._evaluations = SmallEvaluations()
        self._is_evaluating = False
        """Stays True after an exception, whereas the trainer's own stage may have been restored by then."""
        self._awaits_training = False
        self._changed_by_validation: set[str] = set()
        self._share_final_weights: Callable[[], None] | None = None

    @property
    def is_enabled(self) -> bool:
        """Whether the nodes share the steps. It turns False if a lone node has to continue with its own loop."""
        return self._training.splits_work

    # -- before training -----------------------------------------------------------------------------------

    @contextmanager
    def setting_up(self, trainer: "Trainer", replicas: int) -> Iterator[None]:
        """Return the context for the strategy's ``setup``, so that the schedulers are created for the job's steps.

        If the job's first machine has another number of processes, the train loaders are loaded on entry, which
        adapts the gradient accumulation.

        Args:
            replicas: The number of the node's processes that read different data.
        """
        if not self.is_enabled:
            yield
            return
        self._fit = TrainerFit(trainer, self._options, replicas)
        with hiding_count(trainer):
            self._fit.load_early()
            yield

    def wrap_loader(self, loader: object, trainer: "Trainer") -> JobLoader:
        """Return a stand-in for a train loader, through which Lightning reads the batches of the job."""
        return JobLoader(cast("Iterable[object]", loader), trainer, self._fit, self._messages.tell)

    def wrap_evaluation_loader(self, loader: object, trainer: "Trainer") -> object:
        """Return the loader of a validation, test or prediction, with smaller batches if the card was too small."""
        return self._evaluations.shrink(loader, trainer) if self.is_enabled else loader

    def expect_training(self) -> None:
        """Note that a ``fit`` has started, so that :meth:`find_skipped_trainer` notices if training never begins."""
        self._awaits_training = self.is_enabled

    def begin_training(self, trainer: "Trainer", join: Callable[["Trainer"], None], *, is_frozen: bool) -> None:
        """Let the script see its own train loaders again instead of the stand-ins, and ``join`` the run.

        Raises:
            ConfigurationError: If the model ``is_frozen``, which means that no parameter is trainable.
        """
        if is_frozen:
            raise ConfigurationError(
                "All parameters are frozen when training begins, so split_work can't join the run yet.",
                "Unfreeze the first ones before trainer.fit(), or pass split_work=False.",
            )
        self._evaluations.finish_loading()
        internals.hide_stand_ins(trainer, JobLoader)
        internals.release_combined_loader(trainer, [stand_in.loader for stand_in in list_stand_ins(trainer)])
        with self._fit.joining() if self._fit is not None else nullcontext():
            join(trainer)

    def prepare_join(self, trainer: "Trainer", access: LightningAccess, saved: Mapping[str, object]) -> None:
        """Create the trainer's part in the job as ``access.job``, and restore what a checkpoint has ``saved``.

        Raises:
            ConfigurationError: If the trainer's steps can't be shared.
        """
        if self.is_enabled:
            access.job = TrainerJob(
                trainer, access, self._training, self._changed_by_validation, access.find_obstacle()
            )
            access.job.decisions.restore(saved.get("decisions"))

    # -- while training ------------------------------------------------------------------------------------

    def note_failure(self, trainer: "Trainer", error: BaseException) -> None:
        """If the trainer has run out of memory, tell the launcher with which batches."""
        if self._is_evaluating or trainer.predicting:
            report_shortage(error, "evaluation", self._evaluations.batch)
        elif self._training.job is not None:
            self._training.job.note_failure(error)

    @contextmanager
    def watching_validation(self, trainer: "Trainer") -> Iterator[None]:
        """Return a context that records which attributes of the module a validation changes.

        By default, every node makes each validation of a module that keeps such state.
        """
        if not self.is_enabled:
            yield
            return
        self._evaluations.finish_loading()
        with watching_state(trainer.lightning_module, self._changed_by_validation):
            self._is_evaluating = True
            yield
            self._is_evaluating = False

    # -- after training ------------------------------------------------------------------------------------

    @contextmanager
    def leaving(self) -> Iterator[None]:
        """Return the context for leaving the run. Its end prepares :meth:`on_train_end`, if the node was in a job."""
        job = get_job(self._training)
        yield
        if job is not None:
            self._share_final_weights = job.watch_end()

    def on_train_end(self) -> None:
        """Give all machines the same weights, if the script's last hooks have changed them, as averaging does."""
        share = self._share_final_weights
        self._share_final_weights = None
        if share is not None:
            share()

    def find_skipped_trainer(self, module: "LightningModule | None") -> "Trainer | None":
        """Return the module's trainer if its ``fit`` never began to train because its checkpoint was finished."""
        if not self._awaits_training or module is None:
            return None
        trainer = module.trainer
        is_finished = trainer.ckpt_path is not None and trainer.global_step and trainer.num_training_batches
        return trainer if is_finished else None

    def abort(self) -> None:
        """Stop expecting a training to begin, and cancel the pending exchange of the final weights."""
        self._awaits_training = False
        self._is_evaluating = False
        self._share_final_weights = None

    def teardown(self) -> None:
        """Give the trainer its own accumulation and batch limits back, if they were adapted to the job."""
        self._evaluations.finish_loading()
        if self._fit is not None:
            self._fit.undo.close()
            self._fit = None
