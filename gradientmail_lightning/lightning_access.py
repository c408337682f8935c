"""Answers the core's questions about a Lightning trainer."""

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Protocol

from gradientmail_core.plugin import Description, Identity, NodeProcesses, TrainerOptions, add_command
from gradientmail_core.plugin.torch import TorchAccess, TorchModel, describe_held_out, describe_tokenizer
from gradientmail_lightning import internals
from gradientmail_lightning.late_join import count_steps
from gradientmail_lightning.messages import Messages
from gradientmail_lightning.past import TrainerPast
from gradientmail_lightning.remote_checkpoint_contents import TrainerCheckpoint
from gradientmail_lightning.split_work import TrainerJob
from gradientmail_lightning.trainer_settings import get_settings, has_callback
from gradientmail_lightning.tuned_settings import TunedSettings

if TYPE_CHECKING:
    from lightning.pytorch import Trainer


class BeginStage(Protocol):
    """Prepares the strategy for a stage: the run that a ``fit`` joins, or a later one after layers were unfrozen."""

    def __call__(self, trainer: "Trainer", adapter: TorchModel, *, is_later: bool) -> None: ...


class LightningAccess(TorchAccess):
    """Lets the core's :class:`Training` read and move a Lightning trainer, without knowing Lightning.

    The strategy creates one when it joins a run, ends a training, or evaluates outside of one. ``Training`` calls it
    on the training thread.

    Args:
        checkpoint: Provides the contents of remote checkpoints.
        begin_stage: Called during ``fit``, before each run is joined.
        make_processes: Returns the node's processes for an adapter of the model.
        skip_to: Moves a trainer forward to a step.

    Attributes:
        job: With ``split_work``, the trainer's part in the job. It is set before the run is joined.
    """

    handles_sigterm = True

    def __init__(
        self,
        trainer: "Trainer",
        options: TrainerOptions,
        *,
        checkpoint: TrainerCheckpoint,
        tuned: TunedSettings,
        messages: Messages,
        begin_stage: BeginStage,
        make_processes: Callable[[TorchModel], NodeProcesses],
        skip_to: Callable[["Trainer", int], None],
    ) -> None:
        super().__init__(trainer.lightning_module, options)
        self._trainer = trainer
        self._tuned = tuned
        self._messages = messages
        self._begin_stage = begin_stage
        self._make_processes = make_processes
        self._skip_to = skip_to
        self.checkpoint = checkpoint
        self.job: TrainerJob | None = None

    def open_stage(self) -> NodeProcesses:
        """Create the adapter for the parameters that the next run merges, and return the node's processes with it."""
        strategy = self._trainer.strategy
        is_later = self.adapter is not None
        optimizers = [internals.unwrap_optimizer(optimizer) for optimizer in strategy.optimizers]
        adapter = self.adapt(
            self.module, optimizers, lambda: [strategy.model, strategy.precision_plugin, *strategy.optimizers]
        )
        if self._trainer.state.fn == "fit":
            adapter.trainer_description = _describe_trainer(self._trainer)
            self._begin_stage(self._trainer, adapter, is_later=is_later)
        return self._make_processes(adapter)

    def count_steps(self) -> tuple[int, int | None]:
        """Return the steps that the trainer has made, and its last step; None if that is unknown or reached."""
        return count_steps(self._trainer)

    def identify(self) -> Identity:
        """Return the length, the schedule, the hyperparameters and the data that tell this training from others.

        Values that a tuner has searched are left out, because each node may find other ones.
        """
        trainer = self._trainer
        settings: dict[str, object] = {
            "trainer": "Lightning",
            "length": f"{trainer.max_steps} steps" if trainer.max_steps > 0 else f"{trainer.max_epochs} epochs",
            "schedule": _name_schedulers(trainer),
            "limits": [trainer.limit_train_batches, get_settings(trainer).limit_val_batches],
        }
        arguments = {"gradient_clip_val": trainer.gradient_clip_val, "max_epochs": trainer.max_epochs}
        if self._tuned.learning_rate:
            settings["learning_rate"] = None
        else:
            for owner in (self.module, vars(trainer).get("datamodule")):
                arguments |= getattr(owner, "hparams", {})

        loader = self.find_data()
        step_samples = (getattr(loader, "batch_size", 1) or 1) * trainer.accumulate_grad_batches * trainer.world_size
        compared_samples = None if self._tuned.batch_size else step_samples
        identity = self.make_identity(settings, arguments, loader, trainer.val_dataloaders, compared_samples)
        checkpoint_folders = [getattr(callback, "dirpath", None) for callback in trainer.checkpoint_callbacks]
        return add_command(identity, [trainer.default_root_dir, *checkpoint_folders])

    def find_data(self) -> object:
        """Return the trainer's train loader, or the ``loader`` inside it if it is a wrapper."""
        return getattr(self._trainer.train_dataloader, "loader", self._trainer.train_dataloader)

    def find_obstacle(self) -> str:
        """Return why only one machine can train with this trainer, and what to change; else an empty text."""
        if self._tuned.learning_rate:
            return (
                "Each machine's learning rate finder may choose another rate. To share the job, set one in your script."
            )
        if has_callback(self._trainer, "ModelPruning"):
            return "Each machine would prune other weights. To share the job, prune before or after it."
        return ""

    def make_past(self) -> TrainerPast:
        """Return the object that passes a checkpoint's best models and early stopping to machines that lack it."""
        return TrainerPast(self._trainer)

    def make_job(self) -> TrainerJob:
        """Return ``job``, which was created before the run was joined."""
        assert self.job is not None, "it is made before joining, so that a trainer that can't share leaves no run"
        return self.job

    def skip_to(self, step: int) -> None:
        """Move the trainer's counters and schedulers forward to ``step``, because the node joins late."""
        self._skip_to(self._trainer, step)

    def tell(self, text: str) -> None:
        """Log a warning, on the node's first process only."""
        self._messages.tell(text)

    def is_stopping(self) -> bool:
        """Return whether the trainer has received SIGTERM."""
        return self._trainer.received_sigterm

    def waiting(self) -> AbstractContextManager[None]:
        """Return a context in which SIGTERM ends a wait for other nodes."""
        return internals.interruptible_waits()


def _name_schedulers(trainer: "Trainer") -> list[str] | None:
    """Return the class names of the trainer's schedulers.

    Returns None if the trainer resumes a checkpoint, because callbacks such as SWA exchange them during a training.
    """
    if trainer.ckpt_path is not None:
        return None
    return [type(config.scheduler).__name__ for config in trainer.lr_scheduler_configs]


def _describe_trainer(trainer: "Trainer") -> Description:
    """Describe a trainer for the comparison between nodes: its tokenizer, length, schedulers and validation data.

    The tokenizer is the data module's. The validation data counts only if it is loaded by now.
    """
    datamodule = getattr(trainer, "datamodule", None)
    tokenizer = describe_tokenizer(datamodule)
    training: dict[str, object] = {
        "max_steps": trainer.max_steps,
        "max_epochs": trainer.max_epochs,
        "held_out": describe_held_out(trainer.val_dataloaders, is_exact=False),
    }
    if (schedulers := _name_schedulers(trainer)) is not None:
        training["schedulers"] = schedulers
    return Description(
        model={"tokenizer": tokenizer} if tokenizer else {},
        training=training,
        tokenizer=getattr(datamodule, "tokenizer", None),
    )
