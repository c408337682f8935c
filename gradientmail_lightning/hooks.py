"""The callback through which the strategy takes part in Lightning's loops. It is always the trainer's first callback.

It is the first one because weight averaging, checkpoints and validation must see the parameters that a session has
written. It is a callback because the strategy's own hooks run after all callbacks, and because Lightning's tuners
remove the callbacks: they can search for a learning rate without joining the run.
"""

import signal
from typing import TYPE_CHECKING, Protocol

from gradientmail_lightning.checkpoint_directories import CheckpointDirectories
from gradientmail_lightning.internals import outlive_other_processes, share_sigterm, starts_batch_norm_epoch
from gradientmail_lightning.remote_checkpoint_contents import NODE_STATE

if TYPE_CHECKING:
    from lightning.pytorch import LightningModule, Trainer


class FitHandler(Protocol):
    """What happens at each point of a training. The strategy implements it."""

    node: str

    def set_up_training(self, trainer: "Trainer") -> None:
        """The trainer is about to restore a checkpoint."""
        ...

    def begin_training(self, trainer: "Trainer") -> None:
        """Training starts; the checkpoint is restored, and the sanity check is over."""
        ...

    def count_batch(self, trainer: "Trainer", batch: object, *, is_first: bool) -> None:
        """A training step on ``batch`` starts, the first one of its epoch if ``is_first``."""
        ...

    def finish_batch(self, trainer: "Trainer", module: "LightningModule", batch: object) -> None:
        """The training step is over, and so is the optimizer's, if there was one."""
        ...

    def report_loss(self, trainer: "Trainer", outputs: object) -> None:
        """The training step has returned ``outputs``."""
        ...

    def begin_evaluation(self, trainer: "Trainer") -> None:
        """A validation or a test starts."""
        ...

    def end_evaluation(self) -> None:
        """The validation or the test is over, and nothing was saved yet."""
        ...

    def leave_run(self) -> None:
        """The last training step is over."""
        ...

    def end_training(self, trainer: "Trainer") -> None:
        """Training is over, and the last checkpoint is saved."""
        ...

    def abort_run(self, reason: str | BaseException) -> None:
        """Training failed or was interrupted."""
        ...

    def node_state(self) -> dict[str, object]:
        """What a checkpoint stores for the node, as plain types."""
        ...

    def load_node_state(self, state: dict[str, object]) -> None:
        """A checkpoint with this state is being restored."""
        ...


class SessionHooks:
    """Forwards the trainer's events to ``handler``. Combined with the ``Callback`` class of each Lightning package."""

    def __init__(self, handler: FitHandler) -> None:
        self._handler = handler
        self._directories = CheckpointDirectories()

    @property
    def state_key(self) -> str:
        """The key of :meth:`state_dict` in a checkpoint."""
        return NODE_STATE

    def setup(self, trainer: "Trainer", pl_module: "LightningModule", stage: str) -> None:
        """Look at the trainer before it chooses directories and restores a checkpoint."""
        self._directories.find_undecided(trainer)
        if stage == "fit":
            share_sigterm(trainer)
            self._handler.set_up_training(trainer)

    def teardown(self, trainer: "Trainer", pl_module: "LightningModule", stage: str) -> None:
        """Give up the directories for checkpoints."""
        self._directories.release()

    def on_fit_start(self, trainer: "Trainer", pl_module: "LightningModule") -> None:
        """Use other directories for checkpoints than the nodes that share this disk."""
        self._directories.separate(trainer, self._handler.node)

    def on_train_start(self, trainer: "Trainer", pl_module: "LightningModule") -> None:
        """Join the run."""
        self._handler.begin_training(trainer)

    def on_train_epoch_start(self, trainer: "Trainer", pl_module: "LightningModule") -> None:
        """Leave before stochastic weight averaging replaces the model, for an epoch that only updates BatchNorm."""
        if any(starts_batch_norm_epoch(callback, trainer.current_epoch) for callback in trainer.callbacks):  # type: ignore[attr-defined]  # set later
            self._handler.leave_run()

    def on_train_batch_start(
        self, trainer: "Trainer", pl_module: "LightningModule", batch: object, batch_idx: int
    ) -> None:
        """Count the batch now, because the module may change it."""
        self._handler.count_batch(trainer, batch, is_first=batch_idx == 0)

    def on_train_batch_end(
        self, trainer: "Trainer", pl_module: "LightningModule", outputs: object, batch: object, batch_idx: int
    ) -> None:
        """Step the session here: in manual optimization, gradients may be in use until now."""
        self._handler.report_loss(trainer, outputs)
        self._handler.finish_batch(trainer, pl_module, batch)

    def on_train_end(self, trainer: "Trainer", pl_module: "LightningModule") -> None:
        """Leave the run, before other callbacks copy or save the final model."""
        self._handler.end_training(trainer)

    def on_validation_start(self, trainer: "Trainer", pl_module: "LightningModule") -> None:
        """Load the parameters to validate."""
        self._handler.begin_evaluation(trainer)

    def on_validation_end(self, trainer: "Trainer", pl_module: "LightningModule") -> None:
        """Restore the node's own parameters, before other callbacks save them."""
        self._handler.end_evaluation()

    def on_test_start(self, trainer: "Trainer", pl_module: "LightningModule") -> None:
        """Load the parameters to test."""
        self._handler.begin_evaluation(trainer)

    def on_test_end(self, trainer: "Trainer", pl_module: "LightningModule") -> None:
        """Restore the node's own parameters."""
        self._handler.end_evaluation()

    def on_exception(self, trainer: "Trainer", pl_module: "LightningModule", exception: BaseException) -> None:
        """Leave the run at once. After Ctrl-C or SIGTERM, the first process publishes the last steps before."""
        if trainer.received_sigterm:
            outlive_other_processes(trainer)
            if isinstance(exception, SystemExit) and exception.code is None:
                # Lightning would end the process with code 0, as if it had finished.
                exception.code = 128 + signal.SIGTERM
        self._handler.abort_run(exception)
        self._directories.release()

    def state_dict(self) -> dict[str, object]:
        """The node's position in the run and in its data."""
        return self._handler.node_state()

    def load_state_dict(self, state: dict[str, object]) -> None:
        """Continue from ``state`` once the run is joined."""
        self._handler.load_node_state(state)
