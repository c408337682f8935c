"""Turns a Lightning strategy into one that trains with other nodes.

Lightning checks in many places which of its own strategies it has. So each GradientMail strategy is a subclass of a
stock strategy with a mixin: precision plugins, samplers, compilation and launchers work as usual.

The mixin joins and leaves the run through the core's :class:`Training`, and hands the rest of the work over:

* :class:`TrainerJob`: with ``split_work``, the nodes share the trainer's steps. :class:`JobSetup` prepares that.
* :class:`SeparateSteps`: without it, every node makes all steps on its own batches.
* :class:`StepCounter` and :class:`LastCheckpoints` serve both modes.

Special cases (Lightning):

* Only ``fit`` joins the run; ``fast_dev_run`` and the tuners don't. The merged weights replace yours after the last
  step, so change weights in ``on_train_end`` or later.
* A duration as ``val_check_interval`` follows each machine's own clock. For ``gradientmail compare``, give a number of
  batches.
* On a shared disk, separate the machines' logs with ``CSVLogger("logs", name=strategy.node)``.
"""

import os
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, ClassVar

from torch.nn import Module
from torch.optim import Optimizer

from gradientmail_core import ConfigurationError, Mailbox
from gradientmail_core.plugin import (
    DEFAULT_EVALUATION,
    DEFAULT_MIN_NODES,
    LEASE_TIMEOUT,
    PROGRESS_TIMEOUT,
    Algorithm,
    BufferMode,
    Callback,
    HostsLike,
    NodeProcesses,
    Participant,
    SettingValue,
    SingleProcess,
    Stage,
    TrainerOptions,
    Training,
    algorithm_from_settings,
    reject_misplaced_settings,
)
from gradientmail_core.plugin.torch import SharedQueueDataset, TorchModel, ask_leader, new_node_name, resume_node_name
from gradientmail_core.sinks import Reporter
from gradientmail_lightning import internals
from gradientmail_lightning.job_setup import JobSetup
from gradientmail_lightning.last_checkpoints import LastCheckpoints
from gradientmail_lightning.lightning_access import LightningAccess
from gradientmail_lightning.messages import Messages
from gradientmail_lightning.remote_checkpoint_contents import RestoreMixin, TrainerCheckpoint
from gradientmail_lightning.separate_steps import SeparateSteps
from gradientmail_lightning.split_work import TrainerJob, get_job
from gradientmail_lightning.step_counter import StepCounter, TokenCounter
from gradientmail_lightning.trainer_settings import get_callbacks, get_settings
from gradientmail_lightning.tuned_settings import TunedSettings

if TYPE_CHECKING:
    from lightning.pytorch import LightningModule, Trainer
    from lightning.pytorch.utilities.types import STEP_OUTPUT


class GradientMailMixin(TrainerOptions, RestoreMixin):
    """Lets a Lightning strategy train one model with other machines.

    These are the arguments of every GradientMail strategy. All others are passed to the stock strategy.

    * ``on``: machines that share the training's steps, which you reach with ssh: a name, a list, or :class:`Hosts`.
    * ``mailbox``: URL of the bucket or directory that the nodes share. Without ``on``, start the script on each
      machine yourself.
    * ``algorithm``: may also be a dictionary of ``DiLoCo``'s settings.
    * ``callbacks``: functions that receive every event of the session. They aren't Lightning callbacks.
    * ``epoch``: with ``global_batch_size``, ``"steps"`` keeps the number of batches in an epoch, and ``"samples"``
      makes an epoch one pass over the data, whose number of batches isn't known in advance.

    :class:`gradientmail_core.plugin.TrainerOptions` describes the others, which all integrations have.
    """

    _hooks_class: ClassVar[type]
    _namespace: ClassVar[str]
    _supports_remote_checkpoint: ClassVar[bool] = True

    @reject_misplaced_settings("GradientMailStrategy", "timeout")  # Lightning's DDP takes a timeout
    def __init__(
        self,
        mailbox: str | os.PathLike[str] | Mailbox | None = None,
        algorithm: dict[str, SettingValue | dict[str, SettingValue]] | Algorithm | None = None,
        *,
        on: HostsLike | None = None,
        split_work: bool | None = None,
        max_cost: float | str | None = None,
        node: str | None = None,
        min_nodes: int = DEFAULT_MIN_NODES,
        syncer: str | None = None,
        role: str | None = None,
        secret: str | os.PathLike[str] | None = None,
        encrypt: bool = False,
        lease_timeout: float = LEASE_TIMEOUT,
        progress_timeout: float = PROGRESS_TIMEOUT,
        close_timeout: float | None = None,
        remote_checkpoint_every: int | None = None,
        callbacks: Sequence[Callback] | None = None,
        tokens: TokenCounter | None = None,
        own_order: bool = True,
        buffers: BufferMode | None = None,
        max_batch_size: int | None = None,
        epoch: str = "steps",
        evaluate: str = DEFAULT_EVALUATION,
        follow_run: bool = True,
        **stock: object,
    ) -> None:
        if epoch not in ("steps", "samples"):
            raise ConfigurationError(f"epoch is {epoch!r}.", "Use 'steps' or 'samples'.")
        super().__init__(**stock)  # type: ignore[arg-type]  # each stock strategy has its own
        self.event_callbacks = (Reporter(),) if callbacks is None else tuple(callbacks)
        mailbox = os.fspath(mailbox) if isinstance(mailbox, os.PathLike) else mailbox
        algorithm = algorithm_from_settings(dict(algorithm)) if isinstance(algorithm, Mapping) else algorithm
        self.set_options(locals() | {"callbacks": self.event_callbacks})
        self.node = self.fixed_name or new_node_name()
        if self.remote_checkpoint_every is not None and not self._supports_remote_checkpoint:
            raise ConfigurationError(
                "remote_checkpoint_every doesn't support sharded models.", "Save checkpoints on disk instead."
            )

        self._training = Training(self)
        self._messages = Messages(self, self._namespace)
        self._remote_checkpoint = TrainerCheckpoint(self.mailbox, self.event_callbacks, self._secret)
        self._job_setup = JobSetup(self, self._training, self._messages)
        self._separate_steps = SeparateSteps(
            self,
            self._training,
            self._messages,
            self._remote_checkpoint,
            count_step_batches=self._count_step_batches,
            shares_order=own_order and epoch == "steps",
            one_pass=epoch == "samples",
        )
        self._step_counter = StepCounter(self._training, self._messages, tokens, self._separate_steps.note_batch_share)
        self._last_checkpoints = LastCheckpoints()
        self._tuned_settings = TunedSettings(self._messages)
        self._evaluation = ExitStack()
        self._loaded_state: Mapping[str, object] = {}
        self._progress: dict[str, object] = {}

    # -- called by Lightning -------------------------------------------------------------------------------

    def connect(self, model: "LightningModule") -> None:
        """Connect the model. If it has a trainer by now, add the plugin's hooks as that trainer's first callback."""
        super().connect(model)
        self._separate_steps.reset()
        if internals.find_trainer(model) is not None and not self._has_hooks(model.trainer):
            get_callbacks(model.trainer).insert(0, self._hooks_class(self, self._job_setup))

    @property
    def optimizers(self) -> list[Optimizer]:
        """The stock strategy's optimizers. Their steps are counted, also after Lightning replaces them."""
        return self._optimizers

    @optimizers.setter
    def optimizers(self, optimizers: list[Optimizer]) -> None:
        super(GradientMailMixin, type(self)).optimizers.fset(self, optimizers)  # type: ignore[attr-defined]  # a property
        self._step_counter.watch(optimizers)

    def optimizer_step(
        self,
        optimizer: Optimizer,
        closure: Callable[[], object],
        model: "LightningModule | Module | None" = None,
        **kwargs: object,
    ) -> object:
        """Step the optimizer as usual, and note the attempt, because not every optimizer reports its own steps."""
        result = super().optimizer_step(optimizer, closure, model, **kwargs)
        self._step_counter.note_attempted_step(internals.unwrap_optimizer(optimizer))
        return result

    def setup(self, trainer: "Trainer") -> None:
        """Set up the model, optimizers and schedulers. With ``split_work``, adapt the trainer to its job first."""
        if trainer.state.fn != "fit" or self._is_trial(trainer):
            return super().setup(trainer)
        with self._job_setup.setting_up(trainer, replicas=self.replica[1]):
            return super().setup(trainer)

    def process_dataloader(self, dataloader: object) -> object:
        """Return the loader that the trainer reads. A train loader is replaced by one with this node's batches."""
        loader = super().process_dataloader(dataloader)
        trainer = self.lightning_module.trainer if self.lightning_module is not None else None
        if trainer is None:
            return loader
        if not trainer.training:
            return self._job_setup.wrap_evaluation_loader(loader, trainer)
        is_trial = self._is_trial(trainer)
        if self._splits_by_default and isinstance(getattr(loader, "dataset", None), SharedQueueDataset):
            self.split_work = False
        if not is_trial:
            self._splits_by_default = False  # all later loaders must be wrapped like this one
        if self._training.splits_work:
            return self._job_setup.wrap_loader(loader, trainer)
        return self._separate_steps.wrap_loader(loader, trainer, self.replica, is_trial=is_trial)

    def barrier(self, name: str | None = None) -> None:
        """Wait for the node's other processes. After the barrier ``run-stage``, a loader may join the run early."""
        super().barrier(name)  # type: ignore[safe-super]  # each stock strategy has one
        if name == "run-stage":  # from here on, the checkpoint is restored and no tuner is running
            self._separate_steps.allow_early_join(self._join_run)

    def on_train_start(self) -> None:
        """In a shared job, wait for this node's first step. It runs after the hooks of callbacks and module."""
        super().on_train_start()
        if (job := self.job) is not None:
            job.catch_up()

    def on_train_batch_start(self, batch: object, batch_idx: int) -> None:
        """In a shared job, set the ``global_step`` that the training step sees. No other hook follows this one."""
        super().on_train_batch_start(batch, batch_idx)
        if (job := self.job) is not None:
            job.before_training_step(batch)

    def training_step(self, *args: object, **kwargs: object) -> "STEP_OUTPUT":
        """Run the module's step, with random numbers that no other step of a shared job has."""
        with self._training.step_noise():
            output: STEP_OUTPUT = super().training_step(*args, **kwargs)
            if (job := self.job) is not None and job.small_batches is not None:
                output = job.small_batches.weigh(output)
        return output

    def on_train_end(self) -> None:
        """After a shared job, give all machines the same weights, also if a hook has copied an average into them."""
        super().on_train_end()
        self._job_setup.on_train_end()

    def save_checkpoint(
        self, checkpoint: dict[str, object], filepath: str | Path, storage_options: object = None
    ) -> None:
        """Save a checkpoint. If it is of the last step, :meth:`end_training` saves it again with the merged model."""
        job = self.job
        real_loop_state = job.decisions.real_loop_state if job is not None else None
        if real_loop_state is not None:  # it is named after an earlier step, but must continue where its schedulers are
            checkpoint["loops"] = real_loop_state
        super().save_checkpoint(checkpoint, filepath, storage_options=storage_options)
        # A file with a scored model stays as it is. A lone node's differs from its merge only by rounding.
        has_company = job is not None and job.driver.data.has_jumped
        is_scored = real_loop_state is not None or (self._training.holds_scored_model and has_company)
        if self._training.node is not None and not is_scored:
            self._last_checkpoints.add(filepath, checkpoint)

    def remove_checkpoint(self, filepath: str | Path) -> None:
        """Delete a checkpoint file, and make sure that it isn't saved again when training ends."""
        super().remove_checkpoint(filepath)
        self._last_checkpoints.discard(filepath)

    def teardown(self) -> None:
        """Leave the run if that hasn't happened yet, undo the changes to the trainer, and tear down as usual."""
        if (trainer := self._job_setup.find_skipped_trainer(self.lightning_module)) is not None:
            # Lightning has skipped a finished training. Other machines may lack its model, and must count it.
            self.begin_training(trainer)
            self.end_training(trainer)
            self.on_train_end()
        self.abort_run("the strategy was torn down")
        self._job_setup.teardown()
        self._step_counter.remove_hooks()
        super().teardown()

    # -- called by the plugin's callback, in hooks.py ------------------------------------------------------

    def set_up_training(self, trainer: "Trainer") -> None:
        """Note which settings the trainer's tuners search. Read the run's mode, and the node's remote checkpoint."""
        self._tuned_settings.find_tuners(trainer)
        if get_settings(trainer).fast_dev_run:
            return
        self.follow_stored_run(partial(ask_leader, trainer.world_size))
        if self.remote_checkpoint_every is not None:
            self._remote_checkpoint.download(trainer, self.node)

    def begin_training(self, trainer: "Trainer") -> None:
        """Join the run, unless a loader needed it earlier. Raises what :meth:`Session.join` raises.

        If all parameters are frozen, a callback may still unfreeze some, so the run is joined with the first batch.
        """
        assert self.lightning_module is not None
        is_frozen = not any(parameter.requires_grad for parameter in self.lightning_module.parameters())
        if self._training.splits_work:
            self._job_setup.begin_training(trainer, self._join_run, is_frozen=is_frozen)
        else:
            self._separate_steps.begin_training(trainer, self._join_run, self.replica, is_frozen=is_frozen)
        if not is_frozen:
            self._tuned_settings.warn_about_learning_rate(trainer, is_job=self._training.splits_work)

    def count_batch(self, trainer: "Trainer", batch: object, *, is_first: bool) -> None:
        """Count the samples of a batch before it is trained on. Before an epoch, also look for unfrozen parameters."""
        self._separate_steps.begin_batch(trainer, is_first=is_first)
        if self._training.node is not None:
            self._remote_checkpoint.restore_random_state()
            self._step_counter.begin_batch(self._training.node, batch)

    def finish_batch(self, trainer: "Trainer", module: "LightningModule", batch: object) -> None:
        """Count a step if an optimizer stepped in this batch. That may write merged parameters into the model."""
        self._separate_steps.mark_trained()
        if self._training.node is not None:
            self._step_counter.finish_batch(self._training.node, trainer, module, batch)

    def report_loss(self, trainer: "Trainer", outputs: object) -> None:
        """Show the loss in ``gradientmail status``, if the training step returned one."""
        self._step_counter.report_loss(trainer, outputs)

    def begin_evaluation(self, trainer: "Trainer") -> None:
        """Load the parameters to evaluate. Outside of a training, the last merged ones come from the mailbox.

        Raises what :func:`gradientmail_core.session.load_latest` raises.
        """
        is_outside_training = self._training.node is None and trainer.state.fn in ("validate", "test")
        if is_outside_training and self.evaluates_committed:
            self._training.open(self._make_access(trainer))
        self._evaluation.enter_context(self._training.evaluation())
        self._evaluation.enter_context(self._job_setup.watching_validation(trainer))

    def end_evaluation(self) -> None:
        """Restore the node's own parameters, bit for bit. Close a session that was opened only for the evaluation."""
        self._evaluation.close()
        if self._training.node is not None and not self._training.node.is_joined:
            self.leave_run()

    def end_training(self, trainer: "Trainer") -> None:
        """Leave the run. If that changes the model, save the checkpoints of the last step again."""
        with self._last_checkpoints.saving_again_if_changed(trainer):
            self.leave_run()
            if not get_settings(trainer).fast_dev_run:
                self._training.finish(self._make_access(trainer))

    def leave_run(self) -> None:
        """Wait for the merges in progress, load the merged model, and leave the run. Does nothing outside of a run."""
        session = self.session
        with self._job_setup.leaving():
            self._training.leave()
        self._forget_run(session)

    def abort_run(self, reason: str | BaseException) -> None:
        """Leave the run at once, with the node's own parameters. Only after a signal are its last steps published."""
        session = self.session
        self._job_setup.abort()
        self._training.abort(reason)
        self._forget_run(session)

    def node_state(self) -> dict[str, object]:
        """Return the node's position in the run and in its data, as plain types for a checkpoint."""
        state = self.progress() | self._separate_steps.state_dict()
        if (job := self.job) is not None and job.driver.evaluations is not None:
            state["decisions"] = dict(job.decisions.reached)  # up to which steps it has handled validation results
        if self.stages.current.number:
            state["stage"] = self.stages.current.state_dict()
        if self._training.node is not None and self._training.node.is_leader:
            state["session"] = self._training.node.state_dict()
        return state

    def load_node_state(self, state: Mapping[str, object]) -> None:
        """Continue from a saved :meth:`node_state` at the next join; in the data only if this node has saved it."""
        self._loaded_state = state
        saved_node = state.get("node")
        if isinstance(saved_node, str) and self.fixed_name is None:
            self.node = self.broadcast(resume_node_name(saved_node, self.node) if self.is_global_zero else self.node)
        if saved_node == self.node:
            self._separate_steps.load_state_dict(state)

    # -- the run -------------------------------------------------------------------------------------------

    @property
    def session(self) -> Participant | None:
        """The node's part in the run, on its first process and while it is in a run."""
        return self._training.node.participant if self._training.node is not None else None

    @property
    def job(self) -> TrainerJob | None:
        """The trainer's part in a shared job; None while the node isn't in one."""
        return get_job(self._training)

    @property
    def replica(self) -> tuple[int, int]:
        """This process's index among those of the node that read different data, and their number."""
        return 0, 1

    def progress(self) -> dict[str, object]:
        """Return the node's name, and the run's step and round as this node knows them, or knew them when it left."""
        self._note_progress(self.session)
        return dict(self._progress)

    def _note_progress(self, session: Participant | None) -> None:
        """Remember the session's step and round for :meth:`progress`. Without a session, keep the earlier ones."""
        if session is not None:
            self._progress = {"node": self.node, "global_step": session.global_step, "rounds": session.rounds_seen}

    def _join_run(self, trainer: "Trainer") -> None:
        """Abort any earlier run, and join with the state from the trainer's checkpoint.

        A ``fast_dev_run`` doesn't join.
        """
        self.abort_run("a new training started")
        self._separate_steps.forbid_early_join()
        if get_settings(trainer).fast_dev_run:
            self._messages.info("fast_dev_run doesn't join the run")
            return

        loaded = self._loaded_state
        self._loaded_state = {}
        access = self._make_access(trainer)
        self._step_counter.reset_steps()
        self._job_setup.prepare_join(trainer, access, loaded)
        # With remote checkpoints, a new strategy stands for a restart, also if none of them is usable.
        is_restart = self.remote_checkpoint_every is not None and self._remote_checkpoint.is_unused
        self._training.join(
            access,
            self.node,
            stage=Stage.parse(loaded.get("stage")) if loaded else None,
            saved=loaded.get("session"),
            from_checkpoint=trainer.ckpt_path is not None or is_restart,
        )
        access.warn_about_buffers()

    def _begin_stage(self, trainer: "Trainer", adapter: TorchModel, *, is_later: bool) -> None:
        """Prepare the helpers for a run that the node is about to join.

        Args:
            is_later: Whether this ``fit`` has opened a run before, for example before layers were unfrozen.
        """
        if is_later:
            self._forget_run(None)
        self._separate_steps.begin_stage(is_later=is_later)
        self._remote_checkpoint.begin(trainer, replicas=self.replica[1])
        self._step_counter.reset_batch()
        self._last_checkpoints.watch(adapter)

    def _forget_run(self, session: Participant | None) -> None:
        """Drop the state of the run that the node has left. Only the last progress of its ``session`` is kept."""
        self._note_progress(session)
        self._evaluation.pop_all()  # after an exception, abort() has restored the parameters
        self._separate_steps.forget_run()
        self._last_checkpoints.clear()

    def _make_access(self, trainer: "Trainer") -> LightningAccess:
        """Return the object through which the core reads and moves the trainer."""
        return LightningAccess(
            trainer,
            self,
            checkpoint=self._remote_checkpoint,
            tuned=self._tuned_settings,
            messages=self._messages,
            begin_stage=self._begin_stage,
            make_processes=self._make_processes,
            skip_to=self._separate_steps.skip_to,
        )

    def _make_processes(self, adapter: TorchModel) -> NodeProcesses:
        """Return the node's processes, as the core sees them. By default, the node has only this process."""
        return SingleProcess(adapter)

    def _count_step_batches(self) -> int:
        """Return how many batches of all the node's processes make one optimizer step."""
        trainer = self.lightning_module.trainer if self.lightning_module is not None else None
        return self.replica[1] * (trainer.accumulate_grad_batches if trainer is not None else 1)

    def _has_hooks(self, trainer: "Trainer") -> bool:
        """Return whether the plugin's callback is among the trainer's callbacks."""
        return any(isinstance(callback, self._hooks_class) for callback in get_callbacks(trainer))

    def _is_trial(self, trainer: "Trainer") -> bool:
        """Return whether the trainer won't join: in a ``fast_dev_run``, or while a tuner has removed the hooks."""
        return not self._has_hooks(trainer) or bool(get_settings(trainer).fast_dev_run)
