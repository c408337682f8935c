"""The callback through which the strategy takes part in Lightning's loops. It is always the trainer's first callback.

It is the first one because weight averaging, checkpoints and validation must see the parameters that a session has
written. It is a callback because the strategy's own hooks run after all callbacks, and because Lightning's tuners
remove the callbacks: they can search for a learning rate without joining the run.
"""

import signal
from typing import TYPE_CHECKING

from gradientmail_lightning.checkpoint_directories import CheckpointDirectories
from gradientmail_lightning.internals import count_trained_epochs, outlive_other_processes, share_sigterm
from gradientmail_lightning.job_setup import JobSetup
from gradientmail_lightning.remote_checkpoint_contents import NODE_STATE
from gradientmail_lightning.saved_config import allow_same_config
from gradientmail_lightning.script_hooks import END, ZERO_GRAD
from gradientmail_lightning.strategy import GradientMailMixin

if TYPE_CHECKING:
    from lightning.pytorch import LightningModule, Trainer


class SessionHooks:
    """The callback that forwards a trainer's events to the strategy, and to the job if the nodes share one.

    The strategy adds it to the trainer when a model is connected. It is combined with the ``Callback`` class of each
    Lightning package.
    """

    def __init__(self, strategy: GradientMailMixin, job_setup: JobSetup) -> None:
        self._strategy = strategy
        self._job_setup = job_setup
        self._directories = CheckpointDirectories()

    @property
    def state_key(self) -> str:
        """The key of :meth:`state_dict` in a checkpoint."""
        return NODE_STATE

    def setup(self, trainer: "Trainer", pl_module: "LightningModule", stage: str) -> None:
        """Note which checkpoint directories are still open. For ``fit``, prepare SIGTERM and remote checkpoints.

        This runs before Lightning chooses directories and restores a checkpoint.
        """
        if stage == "fit":
            allow_same_config(trainer)
            share_sigterm(trainer)
            self._strategy.set_up_training(trainer)
        self._directories.find_undecided(trainer, is_job=self._job_setup.is_enabled and stage == "fit")

    def teardown(self, trainer: "Trainer", pl_module: "LightningModule", stage: str) -> None:
        """Let other nodes use this trainer's checkpoint directories."""
        self._directories.release()

    def on_fit_start(self, trainer: "Trainer", pl_module: "LightningModule") -> None:
        """Choose other checkpoint directories than the nodes that share this disk, and note that ``fit`` began."""
        self._directories.separate(trainer, self._strategy.node)
        self._job_setup.expect_training()

    def on_train_start(self, trainer: "Trainer", pl_module: "LightningModule") -> None:
        """Join the run. In a job that is ahead, show the initial weights to the other ``on_train_start`` hooks."""
        self._strategy.begin_training(trainer)
        if (job := self._strategy.job) is not None:
            job.show_initial_weights()

    def on_train_epoch_start(self, trainer: "Trainer", pl_module: "LightningModule") -> None:
        """Leave the run before the extra epoch in which stochastic weight averaging only updates BatchNorm.

        That callback replaces the model for this epoch.
        """
        if trainer.current_epoch >= count_trained_epochs(trainer):
            self._strategy.leave_run()

    def on_train_batch_start(
        self, trainer: "Trainer", pl_module: "LightningModule", batch: object, batch_idx: int
    ) -> None:
        """Count the batch's samples, unless another node has trained it. Later, the module may change the batch."""
        job = self._strategy.job
        if job is None or not job.is_following:
            self._strategy.count_batch(trainer, batch, is_first=batch_idx == 0)
        if job is not None:
            job.begin_batch(batch, batch_idx)

    def on_before_zero_grad(self, trainer: "Trainer", pl_module: "LightningModule", optimizer: object) -> None:
        """Let the script's hooks of this name see each step of a job once. Many update a moving average here."""
        if (job := self._strategy.job) is not None:
            job.hooks.prepare(ZERO_GRAD, optimizer, is_followed=job.is_following)

    def on_before_backward(self, trainer: "Trainer", pl_module: "LightningModule", loss: object) -> None:
        """In a job, show the training step its ``global_step`` again, or in manual optimization note the pass.

        The hook ``on_before_zero_grad`` has set the counter back to the real one.
        """
        if (job := self._strategy.job) is None:
            return
        if job.manual is None:
            job.hooks.show_missed()
        else:
            job.manual.watch.note_backward()

    def on_train_batch_end(
        self, trainer: "Trainer", pl_module: "LightningModule", outputs: object, batch: object, batch_idx: int
    ) -> None:
        """Report the loss and the step to the session, unless another node has trained the batch.

        That can't happen sooner: in manual optimization, gradients may be in use until now.
        """
        job = self._strategy.job
        if job is not None:
            job.end_batch(outputs)
        if job is None or not job.is_following:
            self._strategy.report_loss(trainer, outputs)
            self._strategy.finish_batch(trainer, pl_module, batch)
        if job is not None:
            job.hooks.prepare(END, outputs, batch, batch_idx, is_followed=job.is_following)

    def on_train_end(self, trainer: "Trainer", pl_module: "LightningModule") -> None:
        """Leave the run, before other callbacks copy or save the final model."""
        self._strategy.end_training(trainer)

    def on_validation_start(self, trainer: "Trainer", pl_module: "LightningModule") -> None:
        """Load the parameters to evaluate."""
        self._strategy.begin_evaluation(trainer)

    def on_validation_end(self, trainer: "Trainer", pl_module: "LightningModule") -> None:
        """Restore the node's own parameters, before other callbacks save them."""
        self._strategy.end_evaluation()

    on_test_start = on_validation_start
    on_test_end = on_validation_end

    def on_exception(self, trainer: "Trainer", pl_module: "LightningModule", exception: BaseException) -> None:
        """Leave the run at once. After Ctrl-C or SIGTERM, the first process publishes its last steps first."""
        if trainer.received_sigterm:
            outlive_other_processes(trainer)
            if isinstance(exception, SystemExit) and exception.code is None:
                # Lightning would end the process with code 0, as if it had finished.
                exception.code = 128 + signal.SIGTERM
        self._job_setup.note_failure(trainer, exception)
        self._strategy.abort_run(exception)
        self._directories.release()

    def state_dict(self) -> dict[str, object]:
        """Return the node's position in the run and in its data, for a checkpoint."""
        return self._strategy.node_state()

    def load_state_dict(self, state: dict[str, object]) -> None:
        """Give the strategy a checkpoint's ``state``, from which it continues once the run is joined."""
        self._strategy.load_node_state(state)
