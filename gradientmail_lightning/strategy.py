"""Turns a Lightning strategy into one that trains with other nodes.

Lightning checks in many places which of its own strategies it has. So each GradientMail strategy is a subclass of a
stock strategy with a mixin: precision plugins, samplers, compilation and launchers work as usual.

A session exists from the start of a training to its end. It counts a step for each batch in which an optimizer changed
the parameters. The optimizers report this through PyTorch's post-step hook: there is no step in a batch that only
accumulates gradients or whose gradients overflowed in fp16. The samples of such a batch count with the next step. If
several optimizers step in one batch, as in a GAN, that is one step.
"""

import logging
import os
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import ExitStack, nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple, TypeAlias, cast

import torch
from torch import Tensor
from torch.nn import Module
from torch.optim import Optimizer
from torch.utils.data import DataLoader
from torch.utils.hooks import RemovableHandle

from gradientmail_core.adapters.data_loading.shared_queue_dataset import SharedQueueDataset
from gradientmail_core.adapters.data_loading.torch_elastic_batches import BatchSizeFn, CommonOrder
from gradientmail_core.adapters.data_loading.torch_sample_counting import count_samples
from gradientmail_core.adapters.data_loading.torch_sampler_seeding import describe_fixed_order
from gradientmail_core.adapters.description.torch_fingerprint import sample_weights
from gradientmail_core.adapters.optimizer_step_hooks import is_skipped, reports_steps
from gradientmail_core.adapters.torch import TorchModel
from gradientmail_core.adapters.torch_distributed import TorchProcesses
from gradientmail_core.adapters.torch_parameter_names import is_a
from gradientmail_core.algorithms.global_batch import BatchPart
from gradientmail_core.engine.min_nodes import DEFAULT_MIN_NODES
from gradientmail_core.errors import ConfigurationError
from gradientmail_core.events import Callback
from gradientmail_core.mailbox import Mailbox
from gradientmail_core.protocol.heartbeats_and_node_timeouts import LEASE_TIMEOUT, PROGRESS_TIMEOUT
from gradientmail_core.session import Algorithm, Session
from gradientmail_core.session.deprecated import accept_old_arguments
from gradientmail_core.session.environment_variables import (
    SettingValue,
    algorithm_from_settings,
)
from gradientmail_core.session.evaluation_weights import DEFAULT_EVALUATION
from gradientmail_core.session.joining import check_steps_left
from gradientmail_core.session.metrics import METRIC_PREFIX, PROGRESS_BAR_METRICS
from gradientmail_core.session.name_after_restart import new_node_name, resume_node_name
from gradientmail_core.session.node_session import NodeProcesses, NodeSession, SingleProcess, describe_overtaken
from gradientmail_core.session.plugin_options import TrainerOptions, check_data_options, describe_unmerged_buffers
from gradientmail_core.session.stages.stage import Stage, describe_next_stage
from gradientmail_core.sinks import Reporter
from gradientmail_core.tensors.batchnorm_buffers import DEFAULT_BUFFERS, BufferMode
from gradientmail_core.tensors.model import Model
from gradientmail_lightning.compared_on_join import describe_trainer
from gradientmail_lightning.data import ElasticLoaders, ShuffledLoaders
from gradientmail_lightning.global_batch_order import follow_common_order
from gradientmail_lightning.hooks import SessionHooks
from gradientmail_lightning.late_join import count_steps, fast_forward_trainer, skip_batches
from gradientmail_lightning.remote_checkpoint_contents import RestoreMixin, TrainerCheckpoint
from gradientmail_lightning.shared_datasets import SharedDatasets
from gradientmail_lightning.sigterm import interruptible_waits, stop_after_batch
from gradientmail_lightning.split_work import JobLoader, TrainerJob

if TYPE_CHECKING:
    from lightning.pytorch import LightningModule, Trainer

TokenCounter: TypeAlias = Callable[[Any], int]
"""Returns the size of a batch, in tokens or samples."""


class SavedFile(NamedTuple):
    """A checkpoint that was saved while the node was in the run."""

    step: int
    weights_only: bool


class GradientMailMixin(TrainerOptions, RestoreMixin):
    """Arguments of every GradientMail strategy. All others are passed to the stock strategy.

    * ``mailbox``: URL of the bucket or directory that the nodes share, or a mailbox object
      (default: ``GRADIENTMAIL_MAILBOX`` in the environment).
    * ``split_work``: the machines share the trainer's steps and epochs, and so finish sooner; the same on every node
      (default: ``GRADIENTMAIL_SPLIT_WORK``, else every node makes all the steps).
    * ``algorithm``: how the models are merged, the same on every node; also a dictionary of ``DiLoCo``'s settings
      (default: ``DiLoCo()`` with the settings in the environment).
    * ``max_cost``: most dollars for each node's traffic and requests, such as ``"20/day"``, the same on every node
      (default: ``GRADIENTMAIL_MAX_COST`` in the environment, else $25 a day unless ``sync_every`` is set).
    * ``node``: name of this node (default: ``GRADIENTMAIL_NODE``, else the host name and a random suffix).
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
    * ``callbacks``: functions that receive every event of the session, instead of the one that prints the important
      events. They aren't Lightning callbacks.
    * ``tokens``: function that returns the size of a batch (default: the tokens in ``input_ids``, else the samples).
    * ``own_order``: read other samples than every other node.
    * ``buffers``: ``"statistics"`` merges the running statistics of BatchNorm and similar layers, ``"mean"`` all
      buffers, and ``"local"`` none; the same on every node (default: ``"statistics"``, with a warning if there are
      others).
    * ``max_batch_size``: with ``global_batch_size``, the largest batch of one process.
    * ``epoch``: with ``global_batch_size``, ``"steps"`` keeps the number of batches in an epoch, and ``"samples"``
      makes an epoch one pass over the data, whose number of batches isn't known in advance.
    * ``evaluate``: ``"global"`` validates and tests the last merged parameters, ``"local"`` the node's own.
    * ``follow_run``: start at the run's current step, so that ``max_steps`` and ``max_epochs`` hold for the whole run.
    """

    _hooks_class: ClassVar[type[SessionHooks]]
    _namespace: ClassVar[str]
    _supports_remote_checkpoint: ClassVar[bool] = True

    @accept_old_arguments("gradientmail_lightning.GradientMailStrategy")
    def __init__(
        self,
        mailbox: str | os.PathLike[str] | Mailbox | None = None,
        algorithm: dict[str, SettingValue | dict[str, SettingValue]] | Algorithm | None = None,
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
        check_data_options(tokens=tokens, max_batch_size=max_batch_size, evaluate=evaluate)
        if epoch not in ("steps", "samples"):
            raise ConfigurationError(f"epoch is {epoch!r}.", "Use 'steps' or 'samples'.")
        super().__init__(**stock)  # type: ignore[arg-type]  # each stock strategy has its own
        self.event_callbacks: tuple[Callback, ...] = (Reporter(),) if callbacks is None else tuple(callbacks)
        self.set_options(
            mailbox=os.fspath(mailbox) if isinstance(mailbox, os.PathLike) else mailbox,
            algorithm=algorithm_from_settings(algorithm) if isinstance(algorithm, dict) else algorithm,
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
            callbacks=self.event_callbacks,
        )
        self.node = self.fixed_name or new_node_name()
        if self.remote_checkpoint_every is not None and not self._supports_remote_checkpoint:
            raise ConfigurationError(
                "remote_checkpoint_every doesn't support sharded models.", "Save checkpoints on disk instead."
            )
        self.follows_run = follow_run
        self._tokens = tokens or count_samples
        self._own_order = own_order
        self._buffers = buffers
        self._max_batch_size = max_batch_size
        self._evaluates_committed = evaluate == "global"

        batch_size_fn: BatchSizeFn | None = None
        if self.algorithm.global_batch_size is not None:
            batch_size_fn = self._compute_batch_size
        self._follows_share = batch_size_fn is not None
        self._elastic_loaders = ElasticLoaders(batch_size_fn, self._warn_fixed_batches, one_pass=epoch == "samples")
        self._shares_order = own_order and epoch == "steps"
        self._stock_loader: object = None
        keeps_position = self._follows_share or self.remote_checkpoint_every is not None
        self._shuffled_loaders = ShuffledLoaders(keeps_position=keeps_position)
        self._shared_datasets = SharedDatasets(self.algorithm, self._join_for_data, batch_size_fn)
        self._remote_checkpoint = TrainerCheckpoint(self.mailbox, self.event_callbacks, secret)

        self._node_session: NodeSession[Session] | None = None
        self._adapter: TorchModel | None = None
        self._job: TrainerJob | None = None
        self._is_moved = False
        self._skipped_batches = 0
        self._searches_rate = self._joins_late = False
        self._evaluation = ExitStack()
        self._may_join_for_data = self._joined_for_data = False
        self._saved_files: dict[str, SavedFile] = {}
        self._loaded_state: Mapping[str, object] = {}
        self._progress: dict[str, object] = {}
        self._batch_share: int | None = None
        self._steps = 0
        self._step_hooks: list[RemovableHandle] = []
        self._optimizer_stepped = False
        self._batch_counted = False

    # -- methods of a Lightning strategy -------------------------------------------------------------------

    def connect(self, model: "LightningModule") -> None:
        """Add the hooks as the trainer's first callback, if the model has a trainer by now."""
        super().connect(model)
        self._elastic_loaders.begin()
        self._shuffled_loaders.begin()
        self._stock_loader, self._is_moved = None, False
        self._shared_datasets.begin()
        self._may_join_for_data = False
        callbacks = model.trainer.callbacks if model._trainer is not None else None  # type: ignore[attr-defined]  # typed as if it had none
        if callbacks is not None and not any(isinstance(callback, SessionHooks) for callback in callbacks):
            callbacks.insert(0, self._hooks_class(self))

    @property
    def optimizers(self) -> list[Optimizer]:
        """The stock strategy's optimizers. Their steps are noted, also after Lightning replaces them."""
        return self._optimizers

    @optimizers.setter
    def optimizers(self, optimizers: list[Optimizer]) -> None:
        super(GradientMailMixin, type(self)).optimizers.fset(self, optimizers)  # type: ignore[attr-defined]  # a property
        for hook in self._step_hooks:
            hook.remove()
        hooked = [optimizer for optimizer in optimizers if reports_steps(optimizer)]
        self._step_hooks = [optimizer.register_step_post_hook(self._note_optimizer_step) for optimizer in hooked]

    def optimizer_step(
        self,
        optimizer: Optimizer,
        closure: Callable[[], object],
        model: "LightningModule | Module | None" = None,
        **kwargs: object,
    ) -> object:
        """The stock step."""
        result = super().optimizer_step(optimizer, closure, model, **kwargs)
        if not reports_steps(getattr(optimizer, "_optimizer", optimizer)):
            self._optimizer_stepped = True  # can't tell whether it was skipped
        return result

    def process_dataloader(self, dataloader: object) -> object:
        """The stock loader; for training, in the node's own order and with batches that follow its share."""
        loader = stock = super().process_dataloader(dataloader)
        trainer = self.lightning_module.trainer if self.lightning_module is not None else None
        if trainer is None or not trainer.training:
            return loader
        if self.split_work:
            return JobLoader(cast("Iterable[object]", loader), trainer)
        is_shared = isinstance(getattr(loader, "dataset", None), SharedQueueDataset)
        if self._own_order and not is_shared and not trainer.overfit_batches:  # type: ignore[attr-defined]  # set later
            loader = self._shuffled_loaders.add(loader, trainer.current_epoch)
            if self._node_session is not None:
                self._shuffle(self._node_session)
        elif self.remote_checkpoint_every is not None:
            self._remote_checkpoint.omit_unseeded_order(loader)
        # A tuner has removed the hooks, and tries batch sizes of its own.
        has_hooks = any(isinstance(callback, SessionHooks) for callback in trainer.callbacks)  # type: ignore[attr-defined]  # set later
        if not has_hooks or trainer.fast_dev_run or trainer.overfit_batches:  # type: ignore[attr-defined]  # set later
            return loader
        if is_shared:
            return self._shared_datasets.replace(cast("DataLoader[object]", loader), trainer, *self.replica)
        if self._follows_share or self.remote_checkpoint_every is not None:
            self._stock_loader, loader = stock, self._elastic_loaders.replace(loader)
            if self._node_session is not None:
                self._share_order(trainer)
        return loader

    def save_checkpoint(
        self, checkpoint: dict[str, object], filepath: str | Path, storage_options: object = None
    ) -> None:
        """The stock method. Checkpoints of the last step are noted, to be saved again with the merged parameters."""
        super().save_checkpoint(checkpoint, filepath, storage_options=storage_options)
        if self._node_session is not None:
            step = cast(int, checkpoint["global_step"])
            self._saved_files = {path: saved for path, saved in self._saved_files.items() if saved.step == step}
            self._saved_files[os.fspath(filepath)] = SavedFile(step, weights_only="optimizer_states" not in checkpoint)

    def remove_checkpoint(self, filepath: str | Path) -> None:
        """The stock method."""
        super().remove_checkpoint(filepath)
        self._saved_files.pop(os.fspath(filepath), None)

    def barrier(self, name: str | None = None) -> None:
        """The stock barrier."""
        super().barrier(name)  # type: ignore[safe-super]  # each stock strategy has one
        # From here on the checkpoint is restored and no tuner is running.
        self._may_join_for_data = self._may_join_for_data or name == "run-stage"

    def teardown(self) -> None:
        """Leave the run if that hasn't happened yet, then the stock teardown."""
        self.abort_run("the strategy was torn down")
        super().teardown()

    def _note_optimizer_step(self, optimizer: Optimizer, args: object, kwargs: object) -> None:
        if not is_skipped(optimizer):
            self._optimizer_stepped = True

    # -- called by the hooks -------------------------------------------------------------------------------

    def set_up_training(self, trainer: "Trainer") -> None:
        """Let the trainer restore the node's newest remote checkpoint. Note whether it will search a learning rate."""
        self._searches_rate |= any(is_a(callback, "LearningRateFinder") for callback in trainer.callbacks)  # type: ignore[attr-defined]  # set later
        if self.remote_checkpoint_every is not None and not trainer.fast_dev_run:  # type: ignore[attr-defined]  # set later
            self._remote_checkpoint.download(trainer, self.node)

    def begin_training(self, trainer: "Trainer") -> None:
        """Join the run, unless a loader needed it earlier. Raises what :meth:`Session.join` raises.

        If all parameters are frozen, a callback may still unfreeze some, so the run is joined with the first batch.
        """
        assert self.lightning_module is not None
        self._elastic_loaders.mark_complete()
        self._joins_late = not any(parameter.requires_grad for parameter in self.lightning_module.parameters())
        if self.split_work:
            return self._begin_job(trainer)
        if self._joins_late:
            if self._share_order(trainer):
                iter(trainer.fit_loop._data_fetcher)  # type: ignore[arg-type]  # it exists while training
            return
        if not self._joined_for_data:
            self._join_run(trainer)
        self._joined_for_data = False
        node = self._node_session
        if node is not None and self._share_order(trainer):
            iter(trainer.fit_loop._data_fetcher)  # type: ignore[arg-type]  # it exists while training
        elif node is not None and not self._elastic_loaders.is_restored and self._shuffle(node):
            # Lightning has created the iterators already, and their workers may have read in the stock order.
            self._elastic_loaders.restart()
            iter(trainer.fit_loop._data_fetcher)  # type: ignore[arg-type]  # it exists while training
        if node is not None and node.is_leader and self._shuffled_loaders.why_fixed is not None:
            self._logger.warning("GradientMail: %s", describe_fixed_order(self._shuffled_loaders.why_fixed))
        if self.follows_run:
            self._shared_datasets.fast_forward_epoch(trainer)
        self._warn_about_found_rate()

    def _begin_job(self, trainer: "Trainer") -> None:
        if self._joins_late:
            raise ConfigurationError(
                "All parameters are frozen when training begins, so split_work can't join the run yet.",
                "Unfreeze the first ones before trainer.fit().",
            )
        job = None if trainer.fast_dev_run else TrainerJob(trainer, lambda: self._begin_next_stage_if_needed(trainer))  # type: ignore[attr-defined]  # set later
        self._join_run(trainer)
        if job is not None and self._node_session is not None:
            self._job, (trained, last) = job, count_steps(trainer)
            with interruptible_waits():
                step = job.join(self._node_session)
                check_steps_left(self.mailbox, run_step=step, trained_steps=trained, last_step=last)
                job.begin()
        self._warn_about_found_rate()

    def count_batch(self, trainer: "Trainer", batch: object, *, is_first: bool) -> None:
        """Count the samples of a batch before it is trained on. Before an epoch, also look for unfrozen parameters."""
        if self._joins_late:
            self._joins_late = False
            self._join_run(trainer)
        if is_first and self._job is None:
            self._begin_next_stage_if_needed(trainer)
        skipped, self._skipped_batches = self._skipped_batches, 0
        if skipped:
            skip_batches(trainer, skipped)
        if self._node_session is None or self._adapter is None:
            return
        self._remote_checkpoint.restore_random_state()
        self._optimizer_stepped = False
        self._batch_counted = batch is not None  # a module can also fetch its batches itself
        if self._batch_counted:
            self._node_session.add_samples(self._tokens(batch))

    def finish_batch(self, trainer: "Trainer", module: "LightningModule", batch: object) -> None:
        """Count a step if an optimizer stepped in this batch."""
        self._elastic_loaders.mark_trained()
        self._shared_datasets.mark_trained()
        if self._node_session is None or self._adapter is None:
            return
        if not self._batch_counted and batch is not None:
            self._node_session.add_samples(self._tokens(batch))
        changed = self._optimizer_stepped and self._step(trainer, module, self._node_session)
        if self._job is not None and not self._job.finish_batch():
            return
        if changed:
            self._begin_next_stage_if_needed(trainer)
        if self._job is not None and not trainer.received_sigterm:
            with interruptible_waits():
                self._job.wait_for_step()

    def _step(self, trainer: "Trainer", module: "LightningModule", node: NodeSession[Session]) -> bool:
        """Count a step; whether merged parameters were written into the model."""
        self._optimizer_stepped = False
        with interruptible_waits():
            changed = node.step()
        if node.must_stop:  # the notice of a spot machine reaches only the first process
            stop_after_batch(trainer)
        self._batch_share = node.batch_share
        self._steps += 1
        if node.is_overtaken and not trainer.should_stop:
            trainer.should_stop, (trained, last) = True, count_steps(trainer)
            if self.is_global_zero:
                self._log_info(describe_overtaken(trained, last or trained))
        if changed:
            self._log_metrics(trainer, module, PROGRESS_BAR_METRICS)
        steps = self._steps if self._job is None else count_steps(trainer)[0]
        if steps % (trainer.log_every_n_steps or 50) == 0:  # type: ignore[attr-defined]  # set later
            self._log_metrics(trainer, module)
        return changed

    def report_loss(self, trainer: "Trainer", outputs: object) -> None:
        """Show the loss in ``gradientmail status``, if the training step returned one."""
        loss = outputs.get("loss") if isinstance(outputs, Mapping) else None
        if self._node_session is not None and isinstance(loss, Tensor) and loss.numel() == 1:
            # Lightning has divided it by the number of batches in a step.
            self._node_session.report_loss(loss * trainer.accumulate_grad_batches)

    def begin_evaluation(self, trainer: "Trainer") -> None:
        """Load the parameters to evaluate. Outside of a training, the last merged ones come from the mailbox.

        Raises what :func:`gradientmail_core.session.load_latest` raises.
        """
        is_alone = self._node_session is None and trainer.state.fn in ("validate", "test")
        if is_alone and self._evaluates_committed:
            assert self.lightning_module is not None
            processes = self._make_processes(self._make_adapter(self.lightning_module))
            self._node_session = NodeSession(processes, self._open_session, mailbox=self.mailbox, secret=self._secret)
        if self._node_session is not None:
            self._evaluation.enter_context(self._node_session.evaluation(committed=self._evaluates_committed))

    def end_evaluation(self) -> None:
        """Restore the node's own parameters, bit for bit."""
        self._evaluation.close()
        if self._node_session is not None and not self._node_session.is_joined:
            self.leave_run()

    def end_training(self, trainer: "Trainer") -> None:
        """Leave the run. If that changes the model, save the checkpoints of the last step again."""
        adapter, saved_files = self._adapter, self._saved_files
        last_files = {path: saved for path, saved in saved_files.items() if saved.step == trainer.global_step}
        before = adapter.fingerprint if adapter is not None and last_files else None
        self.leave_run()
        if not trainer.fast_dev_run:  # type: ignore[attr-defined]  # set later
            module = trainer.lightning_module
            self.stages.finish(count_steps(trainer)[0], module, sample_weights(module))
        # Saving is a collective, and the statistics of BatchNorm may have changed on some processes only.
        if (
            adapter is not None
            and last_files
            and self.reduce_boolean_decision(adapter.fingerprint != before, all=False)
        ):
            for path, saved in last_files.items():
                trainer.save_checkpoint(path, weights_only=saved.weights_only)

    def leave_run(self, within: float | None = None) -> None:
        """Wait for the rounds in flight, load the newest commit into the model, and leave.

        With ``within``, this takes at most so many seconds, and a failure only ends it.
        """
        if self._node_session is not None:
            try:
                with interruptible_waits() if within is None else nullcontext():
                    self._node_session.close(within=within)
            except Exception as error:
                if within is None:
                    raise
                self._node_session.abort(f"{type(error).__name__} while leaving")
        self._forget_run()

    def abort_run(self, reason: str) -> None:
        """Leave the run at once; only after a signal with the last steps. Never raises; does nothing outside of a run.

        The model keeps the node's own parameters, also during an evaluation.
        """
        if self._node_session is not None:
            is_restartable = self.remote_checkpoint_every is not None
            self.stages.abort(self._node_session, reason, self.lightning_module, is_restartable=is_restartable)
        self._forget_run()

    def node_state(self) -> dict[str, object]:
        """The node's position in the run and in its data, as plain types."""
        state = self.progress()
        streams = self._elastic_loaders.state()
        if streams:
            state["streams"] = streams
        units = self._shared_datasets.state()
        if units:
            state["units"] = units
        if self.stages.current.number:
            state["stage"] = self.stages.current.state_dict()
        if self._node_session is not None and self._node_session.is_leader:
            state["session"] = self._node_session.state_dict()
        return state

    def load_node_state(self, state: Mapping[str, object]) -> None:
        """Continue from ``state`` when the run is joined; in the data only if this node saved it."""
        self._loaded_state = state
        saved_node = state.get("node")
        if isinstance(saved_node, str) and self.fixed_name is None:
            self.node = self.broadcast(resume_node_name(saved_node, self.node) if self.is_global_zero else self.node)
        streams = state.get("streams")
        if isinstance(streams, list) and state.get("node") == self.node:
            self._elastic_loaders.restore(streams)
        units = state.get("units")
        if isinstance(units, dict) and state.get("node") == self.node:
            self._shared_datasets.restore(units)

    # -- one run -------------------------------------------------------------------------------------------

    @property
    def session(self) -> Session | None:
        """The session, on the node's first process and while it is in a run."""
        return self._node_session.session if self._node_session is not None else None

    @property
    def replica(self) -> tuple[int, int]:
        """This process's index among those of the node that read different data, and their number."""
        return 0, 1

    def progress(self) -> dict[str, object]:
        """The node's name, and the run's step and round as this node knows them; after training, those of its end."""
        if self.session is not None:
            step, rounds = self.session.global_step, self.session.rounds_seen
            self._progress = {"node": self.node, "global_step": step, "rounds": rounds}
        return dict(self._progress)

    def _join_run(self, trainer: "Trainer") -> None:
        self.abort_run("a new training started")
        self._may_join_for_data = False
        if trainer.fast_dev_run:  # type: ignore[attr-defined]  # set later
            self._log_info("fast_dev_run doesn't join the run")
            return
        loaded, self._loaded_state = self._loaded_state, {}
        self._choose_stage(trainer, Stage.parse(loaded.get("stage")) if loaded else None)
        self._steps = 0
        self._join_stage(trainer, loaded.get("session"))
        self.stages.begin(sample_weights(trainer.lightning_module))
        if self._buffers is None and self._adapter is not None:
            self._warn_about_buffers(self._adapter.unmerged_buffers)

    def _choose_stage(self, trainer: "Trainer", saved: Stage | None) -> None:
        """Choose a new run if this training doesn't continue the one that this process has finished last."""
        module, (step, _) = trainer.lightning_module, count_steps(trainer)
        # With remote checkpoints, a new strategy stands for a restart, also if none of them is usable.
        is_restart = self.remote_checkpoint_every is not None and self._remote_checkpoint.is_unused
        from_checkpoint = trainer.ckpt_path is not None or is_restart
        notice = self.stages.choose(
            saved, module, sample_weights(module), step, from_checkpoint=from_checkpoint, is_job=self.split_work
        )
        if notice is not None and self.is_global_zero:
            self._logger.warning("GradientMail: %s", notice)

    def _join_stage(self, trainer: "Trainer", saved: object = None, trained: Collection[str] = ()) -> None:
        """Join the run of the current stage, with the ``saved`` state of an earlier session.

        ``trained`` has the names of the parameters that earlier stages have merged.
        """
        assert self.lightning_module is not None
        self._adapter = self._make_adapter(self.lightning_module, trained)
        self._adapter.trainer_description = describe_trainer(trainer)
        for optimizer in self.optimizers:
            self._adapter.track_optimizer(optimizer)
        self._remote_checkpoint.begin(trainer, replicas=self.replica[1])
        self._optimizer_stepped = self._batch_counted = False
        self._node_session = NodeSession(
            self._make_processes(self._adapter), self._open_session, is_stopping=lambda: trainer.received_sigterm
        )
        with interruptible_waits():
            self._node_session.join(saved if isinstance(saved, dict) else None)
        if self.split_work:
            return
        _, last_step = count_steps(trainer)
        self._batch_share = self._node_session.batch_share
        if self.follows_run and not self.stages.is_repeated:
            self._fast_forward(trainer, self._node_session)
        if last_step is not None:
            self._node_session.expect_steps(last_step - count_steps(trainer)[0], follows_run=self.follows_run)

    def _shuffle(self, node: NodeSession[Session]) -> bool:
        """Let the new train loaders shuffle in this node's own order; returns whether that is another one."""
        return self._shuffled_loaders.shuffle(lambda seed: node.run_on_leader(lambda session: session.data_seed(seed)))

    def _share_order(self, trainer: "Trainer") -> bool:
        """With a global batch, let the train loader read the order of all nodes; returns whether it does."""
        whole, batches, stock = self.algorithm.global_batch_size, self._elastic_loaders.only_batches, self._stock_loader
        if not self._shares_order or whole is None or batches is None or not isinstance(stock, DataLoader):
            return False
        common = CommonOrder(self._get_batch_part, lambda: trainer.accumulate_grad_batches, self._max_batch_size)
        part = self._get_batch_part()
        if part is None and not self._joins_late:
            return False
        # Only a node that continues alone, where it stopped, keeps its own position.
        is_own = not self._is_moved and (part is None or part.is_whole)
        return follow_common_order(
            trainer,
            stock,
            batches,
            common,
            global_batch_size=whole,
            replica=self.replica,
            skipped_batches=self._skipped_batches,
            saved=self._elastic_loaders.position if is_own else None,
        )

    def _get_batch_part(self) -> BatchPart | None:
        return self._node_session.batch_part if self._node_session is not None else None

    def _begin_next_stage_if_needed(self, trainer: "Trainer") -> None:
        """If parameters became trainable, leave the run, and continue in one that merges them, too."""
        unfrozen = self._adapter.find_newly_trainable() if self._adapter is not None else []
        if self._adapter is None or not unfrozen:
            return
        trained, job, self._job = self._adapter.parameter_names, self._job, None
        if job is not None and self._node_session is not None:
            job.leave_stage(self._node_session)
        self.leave_run()
        self.stages.advance(count_steps(trainer)[0])
        self._shared_datasets.begin()
        if self.is_global_zero:
            self._logger.warning("GradientMail: %s", describe_next_stage(unfrozen))
        self._join_stage(trainer, trained=trained)
        if job is not None and self._node_session is not None:
            self._job = job
            job.join(self._node_session)

    def _join_for_data(self, trainer: "Trainer") -> NodeSession[Session] | None:
        """The node's session for a loader that needs it before training begins; None outside of a run."""
        if self._node_session is None and self._may_join_for_data and not trainer.fit_loop.skip:
            self._join_run(trainer)
            self._joined_for_data = True
        return self._node_session

    def _fast_forward(self, trainer: "Trainer", node: NodeSession[Session]) -> None:
        step = self.stages.find_run_step(node)
        trained, last = count_steps(trainer)
        check_steps_left(self.mailbox, run_step=step, trained_steps=trained, last_step=last)
        skipped, self._skipped_batches = fast_forward_trainer(trainer, step)
        self._is_moved = skipped > 0
        if skipped and self.is_global_zero:
            self._log_info(f"continuing at step {step}, where the run is ({skipped} steps skipped)")

    def _forget_run(self) -> None:
        self.progress()
        if self._job is not None:
            self._job.close()
        self._node_session = self._adapter = self._job = None
        self._evaluation.pop_all()  # after an exception, abort() has restored the parameters
        self._joined_for_data = False
        self._saved_files = {}

    def _make_adapter(self, module: "LightningModule", trained: Collection[str] = ()) -> TorchModel:
        optimizers = [getattr(optimizer, "_optimizer", optimizer) for optimizer in self.optimizers]
        return TorchModel(module, buffers=self._buffers or DEFAULT_BUFFERS, trained=trained, optimizers=optimizers)

    def _make_processes(self, adapter: TorchModel) -> NodeProcesses:
        return SingleProcess(adapter)

    def _open_session(self, model: Model) -> Session:
        # A new process downloads its checkpoint from the first stage.
        return self.make_session(
            model, self.node, self._remote_checkpoint, is_restorable=not self.stages.current.number
        )

    def _compute_batch_size(self) -> int:
        """The size of one process's next batch, rounded up."""
        trainer = self.lightning_module.trainer if self.lightning_module is not None else None
        # Loaders may prefetch before the run is joined: then assume that min_nodes nodes start it.
        share = self._batch_share or -(-(self.algorithm.global_batch_size or 1) // self.min_nodes)
        parts = self.replica[1] * (trainer.accumulate_grad_batches if trainer is not None else 1)
        size = -(-share // parts)
        return size if self._max_batch_size is None else min(size, self._max_batch_size)

    # -- messages ------------------------------------------------------------------------------------------

    def _warn_fixed_batches(self, reason: str) -> None:
        if self.remote_checkpoint_every is not None:
            self._remote_checkpoint.omit("the position in the data", reason)
        if self.is_global_zero and self._follows_share:
            self._logger.warning("GradientMail: the train loaders keep their batch size: %s.", reason)

    def _warn_about_buffers(self, names: list[str]) -> None:
        if names and self.is_global_zero:
            self._logger.warning("GradientMail: %s", describe_unmerged_buffers(names))

    def _warn_about_found_rate(self) -> None:
        searched, self._searches_rate = self._searches_rate, False
        if searched and self.is_global_zero and self.optimizers:
            self._logger.warning(
                "GradientMail: the learning rate finder chose %.3g for this node. Each node searches by itself, so "
                "others may train with another learning rate. To use one for all, set it in your script.",
                self.optimizers[0].param_groups[0]["lr"],
            )

    def _log_metrics(self, trainer: "Trainer", module: "LightningModule", only: Collection[str] | None = None) -> None:
        if self._node_session is None or trainer.barebones:
            return
        for name, value in self._node_session.metrics().items():
            if only is None or name in only:
                module.log(
                    METRIC_PREFIX + name,
                    value,
                    prog_bar=name in PROGRESS_BAR_METRICS,
                    logger=bool(trainer.loggers),
                    on_step=True,
                    on_epoch=False,
                    batch_size=1,
                    rank_zero_only=True,
                )

    @property
    def _logger(self) -> logging.Logger:
        """A child of Lightning's own logger, which prints to the terminal."""
        return logging.getLogger(f"{self._namespace}.gradientmail")

    def _log_info(self, text: str) -> None:
        self._logger.info("GradientMail: %s", text)


class SingleProcessMixin(GradientMailMixin):
    """A node of one process on one device."""

    _root_device: torch.device

    @property
    def parallel_devices(self) -> list[torch.device]:
        """Empty, so that Lightning sets the devices that it chose for the trainer."""
        return []

    @parallel_devices.setter
    def parallel_devices(self, devices: list[torch.device] | None) -> None:
        if devices and len(devices) > 1:
            raise ConfigurationError(
                f"GradientMailStrategy trains on one device, and the trainer has {len(devices)}.",
                "Use devices=1, or GradientMailDDPStrategy or GradientMailModelParallelStrategy for several.",
            )
        if devices:
            self._root_device = devices[0]


class MultiProcessMixin(GradientMailMixin):
    """A node of several processes. The first one holds the session."""

    def setup_environment(self) -> None:
        """The stock setup. Then all processes use the node name of the first one."""
        super().setup_environment()
        self.node = self.broadcast(self.node)

    @property
    def replica(self) -> tuple[int, int]:
        """As for one process. With tensor parallelism, several processes read the same data and share an index."""
        kwargs = self.distributed_sampler_kwargs  # type: ignore[attr-defined]  # of ParallelStrategy
        return cast(int, kwargs["rank"]), cast(int, kwargs["num_replicas"])

    def _make_processes(self, adapter: TorchModel) -> NodeProcesses:
        return TorchProcesses(adapter, self.root_device, replicas=self.replica[1])
