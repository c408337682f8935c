"""A callback that lets a Hugging Face ``Trainer`` train with other nodes.

A session exists from the start of a training to its last step. Each optimizer step that changed the parameters is a
step of the session. It is made in ``on_step_end``, before the Trainer logs, evaluates and saves, so all of these see
the merged parameters.

The Trainer has no event for the end of the last step, and none for an exception. When ``on_train_end`` is called, it
has already loaded the best checkpoint, which a last merge would overwrite. So the session is closed at the first event
that shows the end. For exceptions, the callback wraps some of the trainer's methods.
"""

import os
import sys
import weakref
from collections.abc import Callable, Collection, Iterable, Mapping, MutableMapping, Sequence
from pathlib import Path
from typing import TypeAlias, cast

import torch.distributed as dist
from torch import nn
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle
from transformers import Trainer, TrainerCallback, TrainerControl, TrainerState, TrainingArguments
from transformers.utils import logging as transformers_logging

from gradientmail_core.adapters.data_loading.torch_elastic_batches import CommonOrder, ElasticBatchSampler
from gradientmail_core.adapters.data_loading.torch_sample_counting import count_samples
from gradientmail_core.adapters.data_loading.torch_sampler_seeding import describe_fixed_order
from gradientmail_core.adapters.description.torch_fingerprint import sample_weights
from gradientmail_core.adapters.optimizer_step_hooks import is_skipped, reports_steps
from gradientmail_core.adapters.torch import TorchModel
from gradientmail_core.adapters.torch_distributed import TorchProcesses
from gradientmail_core.algorithms.global_batch import BatchPart
from gradientmail_core.engine.min_nodes import DEFAULT_MIN_NODES
from gradientmail_core.errors import ConfigurationError
from gradientmail_core.events import Callback
from gradientmail_core.mailbox import Mailbox
from gradientmail_core.protocol.heartbeats_and_node_timeouts import LEASE_TIMEOUT, PROGRESS_TIMEOUT
from gradientmail_core.session import Algorithm, Session
from gradientmail_core.session.deprecated import accept_old_arguments
from gradientmail_core.session.evaluation_weights import DEFAULT_EVALUATION, EvaluationMode
from gradientmail_core.session.joining import check_steps_left
from gradientmail_core.session.metrics import METRIC_PREFIX, PROGRESS_BAR_METRICS
from gradientmail_core.session.name_after_restart import new_node_name, resume_node_name
from gradientmail_core.session.node_session import NodeProcesses, NodeSession, SingleProcess, describe_overtaken
from gradientmail_core.session.plugin_options import TrainerOptions, check_data_options, describe_unmerged_buffers
from gradientmail_core.session.stages.stage import Stage, describe_next_stage
from gradientmail_core.session.stopping import sigterm
from gradientmail_core.tensors.batchnorm_buffers import DEFAULT_BUFFERS, BufferMode
from gradientmail_core.tensors.model import Model
from gradientmail_hf.compared_on_join import describe_recipe, describe_trainer
from gradientmail_hf.data import (
    batches_done_in_epoch,
    can_share_order,
    resize_batches,
    samples_before_step,
    seed_sampler,
    why_batches_fixed,
    why_order_fixed,
)
from gradientmail_hf.late_join import (
    FastForward,
    fast_forward_trainer,
    resume_trainer,
    shift_epoch_arguments,
    shift_old_loop,
    skip_to_end,
)
from gradientmail_hf.local_checkpoint_file import Progress, read_progress, write_progress
from gradientmail_hf.remote_checkpoint_contents import TrainerCheckpoint
from gradientmail_hf.split_work import TrainerJob
from gradientmail_hf.trainer_access import Method, find_caller, insert_callback, wrap_method
from gradientmail_hf.unsupported_trainers import (
    check_not_searching,
    check_remote_checkpoints,
    check_splittable,
    check_trainer,
)

TokenCounter: TypeAlias = Callable[[object], int]
"""Returns the size of a batch, in tokens or samples."""

logger = transformers_logging.get_logger("transformers.gradientmail")


class GradientMailCallback(TrainerOptions, TrainerCallback):
    """Lets a ``Trainer`` take part in a run: ``Trainer(..., callbacks=[GradientMailCallback(mailbox=...)])``.

    * ``mailbox``: URL of the bucket or directory that the nodes share, or a mailbox object
      (default: ``GRADIENTMAIL_MAILBOX`` in the environment).
    * ``split_work``: the machines share the trainer's steps and epochs, and so finish sooner; the same on every node
      (default: ``GRADIENTMAIL_SPLIT_WORK``, else every node makes all the steps).
    * ``algorithm``: how the models are merged, the same on every node
      (default: ``DiLoCo()`` with the settings in the environment).
    * ``max_cost``: most dollars for each node's traffic and requests, such as ``"20/day"``, the same on every node
      (default: ``GRADIENTMAIL_MAX_COST`` in the environment, else $25 a day unless ``sync_every`` is set).
    * ``node``: name of this node (default: ``GRADIENTMAIL_NODE``, else the host name and a random suffix; a training
      that resumes on the same machine keeps its name).
    * ``min_nodes``: wait for this many nodes before training starts.
    * ``syncer``: name of the only node that merges, the same on every node; for stores without conditional writes
      (default: ``GRADIENTMAIL_SYNCER``, else none).
    * ``role``: ``"both"``; ``"learner"`` for a node that never merges for others; ``"either"`` for one that pauses
      training while it is elected to merge for all (default: ``GRADIENTMAIL_ROLE``, else ``"both"``).
    * ``secret``: text, or a file with text, that all nodes of the run share; objects that were written without it are
      ignored (default: ``GRADIENTMAIL_SECRET``, else none).
    * ``encrypt``: also encrypt everything in the mailbox. Needs a secret.
    * ``lease_timeout``: seconds without a sign of life after which other nodes consider this one crashed.
    * ``progress_timeout``: seconds without a training step after which other nodes stop waiting for this one.
    * ``close_timeout``: when training ends, seconds without progress after which the node stops waiting for its last
      ones.
    * ``remote_checkpoint_every``: save the whole training state to the mailbox every so many steps. A process that
      starts with the same ``node`` continues from there (default: ``GRADIENTMAIL_REMOTE_CHECKPOINT_EVERY``, else
      never).
    * ``tokens``: function that returns the size of a batch (default: the tokens in ``input_ids``, else the samples).
    * ``buffers``: ``"statistics"`` merges the running statistics of BatchNorm and similar layers, ``"mean"`` all
      buffers, and ``"local"`` none; the same on every node (default: ``"statistics"``, with a warning if there are
      others).
    * ``own_order``: read other samples than every other node.
    * ``max_batch_size``: with ``global_batch_size``, the largest batch of one process.
    * ``follow_run``: start at the run's current step, so that ``max_steps`` and ``num_train_epochs`` hold for the whole
      run.
    * ``evaluate``: ``"global"`` evaluates the last merged parameters while training, ``"local"`` the node's own.
    * ``callbacks``: functions that receive every event of the session, instead of the one that prints the important
      events.

    Raises :class:`ConfigurationError` for arguments that can't work. Trainers are checked when the callback is
    attached.
    """

    @accept_old_arguments("gradientmail_hf.GradientMailCallback")
    def __init__(
        self,
        mailbox: str | os.PathLike[str] | Mailbox | None = None,
        algorithm: Algorithm | None = None,
        *,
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
        tokens: TokenCounter | None = None,
        buffers: BufferMode | None = None,
        own_order: bool = True,
        max_batch_size: int | None = None,
        follow_run: bool = True,
        evaluate: EvaluationMode = DEFAULT_EVALUATION,
        callbacks: Sequence[Callback] | None = None,
    ) -> None:
        check_data_options(tokens=tokens, max_batch_size=max_batch_size, evaluate=evaluate)
        self.set_options(
            mailbox=mailbox,
            algorithm=algorithm,
            split_work=split_work,
            max_cost=max_cost,
            node=node,
            min_nodes=min_nodes,
            syncer=syncer,
            role=role,
            secret=secret,
            encrypt=encrypt,
            lease_timeout=lease_timeout,
            progress_timeout=progress_timeout,
            close_timeout=close_timeout,
            remote_checkpoint_every=remote_checkpoint_every,
            callbacks=callbacks,
        )
        self.node = self.fixed_name
        self._tokens = tokens
        self._buffers = buffers
        self._own_order = own_order
        self._max_batch_size = max_batch_size
        self._follow_run = follow_run
        self._evaluates_committed = evaluate == "global"

        self._attached: weakref.WeakSet[Trainer] = weakref.WeakSet()
        self._trainer: Trainer | None = None
        self._has_trained = False

        # of the current training
        self._node_name = self.node or ""
        self._node_session: NodeSession[Session] | None = None
        self._adapter: TorchModel | None = None
        self._remote_checkpoint: TrainerCheckpoint | None = None
        self._batches: ElasticBatchSampler | None = None
        self._fast_forward: FastForward | None = None
        self._job: TrainerJob | None = None
        self._metrics: dict[str, float] = {}
        self._trainer_tokens: int | None = None
        self._step_hook: RemovableHandle | None = None
        self._has_overflow = False

    # -- the trainer's methods -----------------------------------------------------------------------------

    def attach(self, trainer: Trainer) -> None:
        """Take part in the trainings of ``trainer``. The callback calls this itself; calling it again has no effect.

        Raises :class:`ConfigurationError` for Megatron-LM, and if the trainer has another such callback.
        """
        check_trainer(trainer)
        insert_callback(trainer, self)
        self._trainer = trainer
        if trainer in self._attached:
            return
        self._attached.add(trainer)
        # If the callback is added during train(), it is too late to wrap that: then _run_epoch() notices exceptions.
        wrap_method(trainer, "train", self._abort_on_exception)
        wrap_method(trainer, "_run_epoch", self._wrap_epoch)
        wrap_method(trainer, "training_step", self._wrap_training_step)
        if not hasattr(trainer, "_run_epoch"):  # transformers 4
            wrap_method(trainer, "training_step", self._abort_on_exception)
        wrap_method(trainer, "evaluate", self._wrap_evaluate)
        wrap_method(trainer, "_save_checkpoint", self._wrap_save)

    def _abort_on_exception(self, stock: Method) -> Method:
        def guarded(*args: object, **kwargs: object) -> object:
            try:
                return stock(*args, **kwargs)
            except BaseException as error:
                self._abort(f"{type(error).__name__}: {error}".removesuffix(": "))
                raise

        return guarded

    def _wrap_epoch(self, stock: Method) -> Method:
        run_epoch = self._abort_on_exception(stock)

        def run_epoch_of_run(*args: object, **kwargs: object) -> object:
            """Skip the part of the epochs that the run has behind it."""
            if self._job is not None:
                return self._abort_on_exception(self._job.run_epoch)(stock, kwargs)
            if self._fast_forward is None:
                return run_epoch(*args, **kwargs)
            assert self._trainer is not None
            state = self._trainer.state
            if state.global_step >= state.max_steps:
                return None
            return run_epoch(*args, **shift_epoch_arguments(kwargs, self._fast_forward, self._trainer.args.output_dir))

        return run_epoch_of_run

    def _wrap_training_step(self, stock: Method) -> Method:
        def count_and_train(model: nn.Module, inputs: object, *args: object, **kwargs: object) -> object:
            if self._node_session is not None and self._trainer_tokens is None:
                self._node_session.add_samples((self._tokens or count_samples)(inputs))
            if self._remote_checkpoint is not None:
                self._remote_checkpoint.restore_random_state()
            loss = stock(model, inputs, *args, **kwargs)
            if self._batches is not None:
                self._batches.mark_trained()
            return loss

        return count_and_train

    def _wrap_evaluate(self, stock: Method) -> Method:
        def evaluate(*args: object, **kwargs: object) -> object:
            if self._node_session is None:
                return stock(*args, **kwargs)
            with self._node_session.evaluation(committed=self._evaluates_committed):
                return stock(*args, **kwargs)

        return evaluate

    def _wrap_save(self, stock: Method) -> Method:
        def leave_and_save(*args: object, **kwargs: object) -> object:
            """Leave before the last checkpoint, if another callback, such as early stopping, ended the training."""
            if self._trainer is not None and self._trainer.control.should_training_stop:
                self._leave()
            return stock(*args, **kwargs)

        return leave_and_save

    # -- the trainer's events ------------------------------------------------------------------------------

    def on_init_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: object
    ) -> None:
        """Attach to the trainer that is being created."""
        caller = find_caller(self)
        if caller is not None:
            self.attach(caller.trainer)

    def on_train_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: object
    ) -> None:
        """Join the run. A checkpoint is restored by now, and no batch was read yet."""
        # auto_find_batch_size starts again without an end, and so does a notebook whose cell was interrupted.
        self._abort("a new training started")
        self._fast_forward = self._job = None
        caller = find_caller(self)
        if caller is None:
            raise ConfigurationError(
                "GradientMailCallback was not called by a Trainer.",
                "Pass it to a transformers.Trainer as callbacks=[...].",
            )
        self.attach(caller.trainer)
        check_not_searching(state)
        if state.global_step >= state.max_steps:
            return
        try:
            self._join(args, state, kwargs, caller.checkpoint)
            shift_old_loop(caller.trainer, self._fast_forward)
            if state.global_step >= state.max_steps:
                control.should_training_stop = True
                self._leave()
        except BaseException as error:
            self._abort(f"{type(error).__name__} while joining")
            raise

    def on_epoch_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: object
    ) -> None:
        """Continue in another run if parameters became trainable."""
        self._begin_next_stage_if_needed(state, kwargs)

    def on_step_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: object
    ) -> None:
        """Count a step, unless the gradient scaler skipped the optimizer's. Leave after the last one."""
        if self._node_session is None:
            return
        is_skipped = self._has_overflow or getattr(kwargs["optimizer"], "step_was_skipped", False)
        self._has_overflow = False
        has_merged = not is_skipped and self._step(self._node_session, state)
        if self._job is not None:
            self._job.finish_step()
        if has_merged or (self._job is None and state.global_step >= state.max_steps):
            self._begin_next_stage_if_needed(state, kwargs)
        if self._job is not None:
            self._job.wait_for_step(control)
        elif self._node_session.is_overtaken and self._trainer is not None:
            if state.is_world_process_zero:
                logger.warning("GradientMail: %s", describe_overtaken(state.global_step, state.max_steps))
            skip_to_end(self._trainer, kwargs["train_dataloader"], control)
        if state.global_step >= state.max_steps:
            self._leave()

    def on_epoch_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: object
    ) -> None:
        """Leave if this was the last epoch."""
        if control.should_training_stop:
            self._leave()

    def on_log(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: object) -> None:
        """Add the session's metrics to the logs of the training."""
        logs = kwargs.get("logs")
        if not isinstance(logs, MutableMapping):
            return
        if "train_runtime" in logs:  # the summary at the end
            self._leave()
        if "loss" in logs and self._node_session is not None:
            self._node_session.report_loss(logs["loss"])
        if "loss" in logs or "train_runtime" in logs:
            metrics = {METRIC_PREFIX + name: value for name, value in self._refresh_metrics().items()}
            logs.update(metrics)
            if metrics and state.log_history:
                state.log_history[-1].update(metrics)

    def on_save(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: object) -> None:
        """Save the node's position in the run and in its data next to the checkpoint."""
        session = self._node_session.session if self._node_session is not None else None
        if session is None or not state.is_world_process_zero:
            return
        folder = Path(args.output_dir or ".", f"checkpoint-{state.global_step}")
        step, rounds = session.global_step, session.rounds_seen
        stage = self.stages.current.state_dict()
        write_progress(
            folder, Progress(self._node_name, step, rounds, session.state_dict(), self._data_position(), stage)
        )

    def on_train_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: object
    ) -> None:
        """Leave if no earlier event showed the end."""
        self._leave()

    # -- one training --------------------------------------------------------------------------------------

    def _join(
        self, args: TrainingArguments, state: TrainerState, parts: Mapping[str, object], checkpoint: str | None
    ) -> None:
        """Join the run with the trainer's ``parts``, which may have been restored from the directory ``checkpoint``."""
        model, optimizer, loader = parts["model"], parts["optimizer"], parts["train_dataloader"]
        assert isinstance(model, nn.Module) and self._trainer is not None
        if self.split_work:
            check_splittable(self._trainer)
            if args.auto_find_batch_size and state.is_world_process_zero:
                logger.warning(
                    "GradientMail: auto_find_batch_size doesn't work with split_work. All machines need the batch "
                    "size that the job began with, so the run refuses this one if it tries a smaller one after "
                    "running out of memory. Set a per_device_train_batch_size that fits on every machine."
                )
        progress = read_progress(Path(checkpoint)) if checkpoint is not None else None
        self._node_name = self.node or self._node_name or new_node_name()
        if progress is not None:
            self._node_name = self.node or resume_node_name(progress.node, self._node_name)
        self._choose_stage(
            state, Stage.parse(progress.stage) if progress else None, from_checkpoint=checkpoint is not None
        )
        self._metrics = {}
        sigterm.exit_on_sigterm()
        # A checkpoint that the user chose takes precedence, and so does what this process has trained.
        is_resumed = checkpoint is not None or self._has_trained
        session = progress.session if progress is not None else None
        node = self._join_stage(model, optimizer, session, is_resumed=is_resumed)
        self.stages.begin(sample_weights(self._model))
        if self._buffers is None and node.is_leader and self._adapter is not None and self._adapter.unmerged_buffers:
            logger.warning("GradientMail: %s", describe_unmerged_buffers(self._adapter.unmerged_buffers))
        self._trainer_tokens = state.num_input_tokens_seen if self._does_trainer_count_tokens(args) else None
        if self.split_work:
            self._job = job = TrainerJob(self._trainer, cast("Iterable[object]", loader))
            check_steps_left(
                self.mailbox, run_step=job.join(node), trained_steps=state.global_step, last_step=state.max_steps
            )
            job.begin()
            return
        if self._remote_checkpoint is not None and self._remote_checkpoint.restored is not None:
            self._fast_forward = resume_trainer(self._trainer, loader, self._remote_checkpoint.restored.step)
        if self._follow_run and not self.stages.is_repeated:
            self._follow(self._trainer, loader, node)
        node.expect_steps(state.max_steps - state.global_step, follows_run=self._follow_run)
        self._prepare_data(args, state, loader, progress, node)
        if self._remote_checkpoint is not None:
            self._remote_checkpoint.omit_unsaved_data(loader, has_position=self._batches is not None)

    def _choose_stage(self, state: TrainerState, saved: Stage | None, *, from_checkpoint: bool) -> None:
        """Choose a new run if this training doesn't continue the one that this process has finished last."""
        assert self._trainer is not None
        notice = self.stages.choose(
            saved,
            self._model,
            sample_weights(self._model),
            state.global_step,
            from_checkpoint=from_checkpoint,
            is_job=self.split_work,
            recipe=describe_recipe(self._trainer),
        )
        if notice is not None and state.is_world_process_zero:
            logger.warning("GradientMail: %s", notice)

    @property
    def _model(self) -> nn.Module:
        assert self._trainer is not None
        return cast(nn.Module, getattr(self._trainer.model, "_orig_mod", self._trainer.model))

    def _join_stage(
        self,
        model: nn.Module,
        optimizer: object,
        saved: Mapping[str, object] | None,
        *,
        is_resumed: bool,
        trained: Collection[str] = (),
    ) -> NodeSession[Session]:
        """Join the run of the current stage, with the ``saved`` state of an earlier session.

        If training ``is_resumed``, nothing is restored from a remote checkpoint. ``trained`` has the names of the
        parameters that earlier stages have merged.
        """
        assert self._trainer is not None
        stock_optimizer = getattr(optimizer, "optimizer", optimizer)
        self._adapter = adapter = TorchModel(
            model,
            buffers=self._buffers or DEFAULT_BUFFERS,
            trained=trained,
            optimizers=[stock_optimizer] if isinstance(stock_optimizer, Optimizer) else [],
        )
        adapter.trainer_description = describe_trainer(self._trainer)
        if isinstance(stock_optimizer, Optimizer) and reports_steps(stock_optimizer):
            adapter.track_optimizer(stock_optimizer)
            self._step_hook = stock_optimizer.register_step_post_hook(self._note_overflow)
        processes = _make_processes(self._trainer, adapter)
        if self.remote_checkpoint_every is not None:
            check_remote_checkpoints(processes.size, uses_deepspeed=adapter.uses_deepspeed)
            self._remote_checkpoint = TrainerCheckpoint(
                self._trainer, model, optimizer, self._data_position, is_ignored=is_resumed
            )
        self._node_session = node = NodeSession(processes, self._open_session)
        node.join(saved)
        return node

    def _begin_next_stage_if_needed(self, state: TrainerState, parts: Mapping[str, object]) -> None:
        """If parameters became trainable, leave the run, and continue in one that merges them, too."""
        unfrozen = self._adapter.find_newly_trainable() if self._adapter is not None else []
        if not unfrozen or self._adapter is None or self._node_session is None or self._trainer is None:
            return
        trained = self._adapter.parameter_names
        if self._job is not None:
            self._job.leave_stage(self._node_session)
        self._node_session.close()
        if self._step_hook is not None:
            self._step_hook.remove()
        self.stages.advance(state.global_step)
        if state.is_world_process_zero:
            logger.warning("GradientMail: %s", describe_next_stage(unfrozen))
        model = parts["model"]
        assert isinstance(model, nn.Module)
        node = self._join_stage(model, parts["optimizer"], None, is_resumed=True, trained=trained)
        if self._job is not None:
            self._job.join(node)
            return
        if self._follow_run:
            fast_forward_trainer(self._trainer, parts["train_dataloader"], self.stages.find_run_step(node))
        node.expect_steps(state.max_steps - state.global_step, follows_run=self._follow_run)

    def _step(self, node: NodeSession[Session], state: TrainerState) -> bool:
        """Count a step; whether merged parameters were written into the model."""
        self._has_trained = True
        if self._trainer_tokens is not None:
            node.add_samples(state.num_input_tokens_seen - self._trainer_tokens)
            self._trainer_tokens = state.num_input_tokens_seen
        # The trainer's own count is that of all processes.
        changed = node.step(is_total=self._trainer_tokens is not None)
        if changed:
            self._update_progress_bar()
        return changed

    def _leave(self) -> None:
        if self._node_session is not None:
            assert self._trainer is not None
            self._node_session.close()
            self.stages.finish(self._trainer.state.global_step, self._model, sample_weights(self._model))
            self._refresh_metrics()
            self._forget_run()
            sigterm.restore_default_sigterm()

    def _abort(self, reason: str) -> None:
        node = self._node_session
        self._forget_run()
        try:
            if node is not None:
                self.stages.abort(node, reason, self._model, is_restartable=self.remote_checkpoint_every is not None)
        finally:
            sigterm.restore_default_sigterm()  # any sooner, the signal would end the process while it leaves

    def _forget_run(self) -> None:
        if self._job is not None:
            self._job.close()
        self._node_session = self._adapter = self._batches = self._remote_checkpoint = None
        if self._step_hook is not None:
            self._step_hook.remove()
        self._step_hook, self._has_overflow = None, False

    def _open_session(self, model: Model) -> Session:
        checkpoint = self._remote_checkpoint
        # A new process gets to a later stage in the same way, and would ignore its checkpoint, too.
        is_restorable = not (self.stages.current.number and checkpoint is not None and checkpoint.is_ignored)
        return self.make_session(model, self._node_name, checkpoint, is_restorable=is_restorable)

    def _follow(self, trainer: Trainer, loader: object, node: NodeSession[Session]) -> None:
        """Move the trainer forward to the run's current step."""
        state = trainer.state
        step = self.stages.find_run_step(node)
        check_steps_left(self.mailbox, run_step=step, trained_steps=state.global_step, last_step=state.max_steps)
        skipped = fast_forward_trainer(trainer, loader, step)
        if skipped is None:
            return
        self._fast_forward = skipped
        if not node.is_leader:
            return
        if state.global_step >= state.max_steps:
            logger.warning(
                "GradientMail: the run is at step %d, and this trainer ends at step %d: nothing is left to train. "
                "To continue the run, increase max_steps. To count this node's own steps, set follow_run=False.",
                state.global_step,
                state.max_steps,
            )
        else:
            logger.warning(
                "GradientMail: continuing at step %d of %d, where the run is (%d steps skipped).",
                state.global_step,
                state.max_steps,
                skipped.steps,
            )

    def _note_overflow(self, optimizer: Optimizer, args: object, kwargs: object) -> None:
        self._has_overflow = is_skipped(optimizer)

    def _does_trainer_count_tokens(self, args: TrainingArguments) -> bool:
        """Whether to use the trainer's own count: if the user enabled it, and always with GRPO."""
        is_enabled = getattr(args, "include_num_input_tokens_seen", "no") not in ("no", False)
        return self._tokens is None and (is_enabled or hasattr(self._trainer, "num_generations"))

    # -- data ----------------------------------------------------------------------------------------------

    def _prepare_data(
        self,
        args: TrainingArguments,
        state: TrainerState,
        loader: object,
        progress: Progress | None,
        node: NodeSession[Session],
    ) -> None:
        """Let the trainer's loader shuffle in the node's own order, with batches that follow the node's share."""
        whole = self.algorithm.global_batch_size
        is_common = self._own_order and node.batch_part is not None and can_share_order(loader)
        if is_common:
            seed_sampler(loader, args.seed if args.data_seed is None else args.data_seed)
        elif self._own_order:
            self._shuffle(args, loader, node)
        if whole is None:
            return
        reason = why_batches_fixed(loader)
        if reason is not None:
            logger.warning("GradientMail: the training batches keep their size, because %s.", reason)
            return
        accumulated = args.gradient_accumulation_steps
        parts, largest = args.world_size * accumulated, self._max_batch_size or sys.maxsize
        position: Mapping[str, object] | int = self._find_data_position(args, progress)
        # Only a node that continues alone, where it stopped, keeps its own position.
        is_moved = self._fast_forward is not None and self._fast_forward.steps > 0
        is_alone = node.batch_part is not None and node.batch_part.is_whole
        if is_common and (is_moved or not is_alone) and not args.ignore_data_skip:
            position = samples_before_step(loader, state.global_step, accumulated, whole)
        self._batches = resize_batches(
            loader,
            lambda: min(-(-self._batch_share // parts), largest),
            rank=args.process_index,
            world=args.world_size,
            skipped=0 if args.ignore_data_skip else batches_done_in_epoch(loader, state.global_step, accumulated),
            position=position,
            common=CommonOrder(self._get_batch_part, lambda: accumulated, self._max_batch_size) if is_common else None,
        )

    def _shuffle(self, args: TrainingArguments, loader: object, node: NodeSession[Session]) -> None:
        """Let the loader shuffle in the node's own order, if that differs from the trainer's."""
        reason = why_order_fixed(loader)
        if reason is not None:
            if node.is_leader:
                logger.warning("GradientMail: %s", describe_fixed_order(reason))
            return
        stock_seed = args.seed if args.data_seed is None else args.data_seed
        seed = node.run_on_leader(lambda session: session.data_seed(stock_seed))
        must_be_reproducible = self.algorithm.global_batch_size is not None or self.remote_checkpoint_every is not None
        if seed != stock_seed or must_be_reproducible:
            seed_sampler(loader, seed)

    @property
    def _batch_share(self) -> int:
        share = self._node_session.batch_share if self._node_session is not None else None
        return share or 1

    def _get_batch_part(self) -> BatchPart | None:
        return self._node_session.batch_part if self._node_session is not None else None

    def _data_position(self) -> Mapping[str, object]:
        """The position of elastic batches in the data; empty if the batches aren't elastic."""
        return self._batches.state_dict() if self._batches is not None else {}

    def _find_data_position(self, args: TrainingArguments, progress: Progress | None) -> Mapping[str, object]:
        """Where elastic batches start: at the position in a checkpoint, else about where the run is in its epoch."""
        restored = self._remote_checkpoint.restored if self._remote_checkpoint is not None else None
        if restored is not None and restored.data_position:
            return restored.data_position
        # Another node's position belongs to another order of the data.
        if progress is not None and progress.data_position and progress.node == self._node_name:
            return progress.data_position
        place = self._fast_forward.position if self._fast_forward is not None else None
        if place is None or args.ignore_data_skip:
            return {}
        samples = place.batches * args.train_batch_size * args.world_size
        return {"pass": place.epoch, "position": samples}

    # -- metrics -------------------------------------------------------------------------------------------

    def _refresh_metrics(self) -> dict[str, float]:
        """The session's metrics; after the training, the last ones."""
        if self._node_session is not None:
            self._metrics = self._node_session.metrics()
        return self._metrics

    def _update_progress_bar(self) -> None:
        assert self._trainer is not None
        metrics = self._refresh_metrics()
        shown = {label: int(metrics[name]) for name, label in PROGRESS_BAR_METRICS.items() if name in metrics}
        for callback in self._trainer.callback_handler.callbacks:
            bar = getattr(callback, "training_bar", None)
            if bar is not None and shown:
                bar.set_postfix(shown, refresh=False)


def _make_processes(trainer: Trainer, adapter: TorchModel) -> NodeProcesses:
    if not (dist.is_available() and dist.is_initialized()) or dist.get_world_size() == 1:
        return SingleProcess(adapter)
    same_data = 1
    for degree in ("get_tp_size", "get_cp_size", "get_sp_size"):
        same_data *= getattr(trainer, degree, lambda: 1)()
    return TorchProcesses(adapter, trainer.args.device, replicas=dist.get_world_size() // same_data)
