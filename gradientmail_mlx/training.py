"""Runs mlx-lm's ``train`` as one node of a run.

The run is joined before the first batch, so that training starts with the run's parameters. It is left before mlx-lm
writes the adapter file. After Ctrl-C, and after a SIGTERM without a handler of the program's own, the node publishes
its last steps. After an exception it leaves at once. If only the last merge fails, mlx-lm still writes its file, and
the error is raised afterwards: hours of training aren't lost.

Special cases (mlx-lm):

* Nodes that share a disk need different values of ``--adapter-path``. Only the last adapter file is sure to hold the
  merged parameters.
* The processes of ``mlx.launch`` are one node, which was tested with the ring backend on one machine. After Ctrl-C,
  their last step may be trained twice.
* On a Linux CPU, MLX is much faster with OpenBLAS in ``LD_PRELOAD``.
* In your own MLX loop, the optimizer is reset after NaN only if you call ``session.model.track_optimizer(optimizer)``.
"""

import os
import sys
from collections.abc import Callable, Sequence, Sized
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple, cast

import mlx.core as mx
from mlx.nn import Module
from mlx.optimizers import Optimizer
from mlx_lm.tuner import trainer as mlx_trainer
from mlx_lm.tuner.callbacks import TrainingCallback

from gradientmail_core import ConfigurationError, Mailbox, Session
from gradientmail_core.plugin import (
    DEFAULT_BUFFERS,
    DEFAULT_EVALUATION,
    DEFAULT_MIN_NODES,
    LEASE_TIMEOUT,
    OWN_SAVE,
    PROGRESS_TIMEOUT,
    Algorithm,
    BufferMode,
    Callback,
    EvaluationMode,
    HostsLike,
    Identity,
    NodeProcesses,
    Samples,
    SingleProcess,
    TrainerAccess,
    TrainerOptions,
    TrainerStages,
    Training,
    add_command,
    fingerprint,
    is_same_adapter,
    print_message,
    reject_misplaced_settings,
    select_values,
    sum_adapter,
)
from gradientmail_core.plugin.mlx import MlxCheckpoint, MlxModel, MlxProcesses, sample_weights
from gradientmail_mlx.data import IterateBatches, TokenCounter, count_tokens
from gradientmail_mlx.evaluations import TrainerEvaluator
from gradientmail_mlx.internals import Schedules, sample_rates, sample_rows
from gradientmail_mlx.node_callback import DataOptions, NodeCallback, expect_end_of_others, model_of
from gradientmail_mlx.options import choose_options
from gradientmail_mlx.remote_checkpoint_contents import DataPosition
from gradientmail_mlx.separate_steps_callback import SeparateStepsCallback
from gradientmail_mlx.split_work import TrainerJob, drop_incomplete_step


class TrainCall(NamedTuple):
    """The arguments of mlx-lm's ``train``."""

    model: Module
    optimizer: Optimizer
    train_dataset: Sized
    val_dataset: Sized | None = None
    args: mlx_trainer.TrainingArgs | None = None
    loss: Callable[..., object] = mlx_trainer.default_loss
    iterate_batches: IterateBatches = mlx_trainer.iterate_batches
    training_callback: TrainingCallback | None = None


@reject_misplaced_settings("train")
def train(
    model: Module,
    optimizer: Optimizer,
    train_dataset: Sized,
    val_dataset: Sized | None = None,
    args: mlx_trainer.TrainingArgs | None = None,
    loss: Callable[..., object] = mlx_trainer.default_loss,
    iterate_batches: IterateBatches = mlx_trainer.iterate_batches,
    training_callback: TrainingCallback | None = None,
    *,
    session: Session | None = None,
    on: HostsLike | None = None,
    mailbox: str | os.PathLike[str] | Mailbox | None = None,
    split_work: bool | None = None,
    algorithm: Algorithm | None = None,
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
    buffers: BufferMode | None = None,
    tokens: TokenCounter = count_tokens,
    max_batch_size: int | None = None,
    own_order: bool = True,
    evaluate: EvaluationMode = DEFAULT_EVALUATION,
) -> None:
    """Train like ``mlx_lm.tuner.trainer.train``, together with other machines, and so finish sooner.

        train(model, optimizer, data, args=args, on="mac-2")

    It accepts mlx-lm's arguments and these:

    * ``on``: machines that share the training's steps, which you reach with ssh: a name, a list, or :class:`Hosts`.
    * ``mailbox``: URL of the bucket or directory that the nodes share. Without ``on``, start the script on each
      machine yourself.
    * ``session``: a session of ``model``, joined or not, instead of the settings of a new one. It is closed at the end.
    * ``tokens``: function that returns the size of a batch (default: its tokens without padding).
    * ``max_batch_size``: with ``global_batch_size``, the most rows of an iteration.

    :class:`gradientmail_core.plugin.TrainerOptions` describes the others, which all integrations have.

    Under ``mlx.launch``, call this on all processes with the same arguments. Raises what :meth:`Session.join`,
    :meth:`Session.step` and :meth:`Session.close` raise, and what mlx-lm raises.
    """
    options = choose_options(locals())
    call = TrainCall(model, optimizer, train_dataset, val_dataset, args, loss, iterate_batches, training_callback)
    run_training(call, options, session, tokens)


def run_training(call: TrainCall, options: TrainerOptions, session: Session | None, tokens: TokenCounter) -> None:
    """Join the run, carry out a ``call`` of mlx-lm's ``train`` in it, and leave.

    Args:
        call: The arguments for mlx-lm.
        options: The options of the run.
        session: The user's own session, if ``options`` were made from one.
        tokens: Returns the size of a batch.
    """
    args = mlx_trainer.TrainingArgs() if call.args is None else call.args
    evaluate = cast(EvaluationMode, options.evaluate)
    data_options = DataOptions(call.iterate_batches, tokens, options.max_batch_size, options.own_order, evaluate)
    if session is None:
        adapter = MlxModel(call.model, buffers=options.buffers or DEFAULT_BUFFERS)
    else:
        adapter = model_of(session, call.model)
    adapter.track_optimizer(call.optimizer)

    training = Training(options)
    access = MlxAccess(adapter, call.optimizer, args, options)
    options.follow_stored_run(lambda work: access.open_stage().run(work))
    job = _prepare_job(call, args, data_options, training, access) if training.splits_work else None
    run_loop = mlx_trainer.train if job is None else job.make_train()

    try:
        node = training.join(access, options.fixed_name, from_checkpoint=access.checkpoint is not None)
        callback: NodeCallback
        if job is not None:
            args = drop_incomplete_step(args)
            callback = job
        else:
            # A remote checkpoint or a late join has moved the position, and mlx-lm always counts from 0.
            done = access.position.iterations
            expect_end_of_others(node, args)
            args = replace(args, iters=max(args.iters - done, 0)) if done else args
            callback = SeparateStepsCallback(
                node,
                args,
                data_options,
                call.training_callback,
                access.position if access.checkpoint is not None else None,
                defers_close_error=True,
                previous_iterations=done,
            )

        run_loop(
            call.model,
            call.optimizer,
            call.train_dataset,
            call.val_dataset,
            args=args,
            loss=call.loss,
            iterate_batches=callback.iterate_batches,
            training_callback=callback,
        )
        training.finish(access)
        if callback.close_error is not None:
            raise callback.close_error
    except BaseException as error:
        training.abort(error)
        raise


def _prepare_job(
    call: TrainCall, args: mlx_trainer.TrainingArgs, options: DataOptions, training: Training, access: "MlxAccess"
) -> TrainerJob:
    """Return the shared job of a ``call`` of ``train``, and give ``access`` the job, its data and its identity."""
    access.data = call.train_dataset
    access.identity = _identify(call.model, call.optimizer, args, call.train_dataset, call.val_dataset)
    access.job = TrainerJob(
        training, args, call.optimizer, access.schedules, call.train_dataset, options, call.training_callback
    )
    if call.val_dataset:
        access.job.evaluator = TrainerEvaluator(
            call.model,
            call.optimizer,
            drop_incomplete_step(args),
            call.training_callback,
            dataset=call.val_dataset,
            loss=call.loss,
            iterate_batches=call.iterate_batches,
        )
    return access.job


def _identify(
    model: Module, optimizer: Optimizer, args: mlx_trainer.TrainingArgs, data: Sized, held_out: Sized | None
) -> Identity:
    """Return the settings, model and data that tell this training from others in the same mailbox."""
    steps = args.iters // args.grad_accumulation_steps
    settings = {
        "trainer": "mlx-lm",
        "length": f"{steps} steps",
        "learning_rate": " ".join(f"{rate:.3g}" for rate in sample_rates(optimizer, steps)),
        "data's samples": str(len(data)),
        "held-out data's samples": str(len(held_out or ())),
    }
    details = select_values(vars(optimizer) | {"max_seq_length": args.max_seq_length, "val": args.val_batches})
    details |= {"optimizer": type(optimizer).__name__, "layers": fingerprint(repr(model))[:16]}
    circumstances = {"batch size": str(args.batch_size * args.grad_accumulation_steps)}
    if rows := sample_rows(data):
        circumstances["data"] = fingerprint(rows)[:16]

    # An adapter file has no step, but a new adapter is zero.
    adapter = sum_adapter(sample_weights(model))
    folder = Path(args.adapter_file).parent
    if any(adapter) and _is_saved_in(folder, adapter):
        circumstances[OWN_SAVE] = "1"
    identity = Identity(settings, details, circumstances, is_resumed=any(adapter))

    # iters counts batches, and the length in steps is a setting. mlx-lm's --adapter-path is its output.
    return add_command(identity, [folder], known=("iters", "adapter_path"))


def _is_saved_in(folder: Path, adapter: tuple[float, ...]) -> bool:
    """Return whether one of the files in ``folder`` holds the adapter with these sums."""
    for path in sorted(folder.glob("*.safetensors"), reverse=True):
        with suppress(RuntimeError, ValueError):  # a kill may have cut it off
            arrays = cast("dict[str, mx.array]", mx.load(str(path)))
            saved = Module()
            for name in (name for name in arrays if name.rpartition(".")[2] == "lora_b"):
                saved[name] = arrays[name]
            if is_same_adapter(adapter, sum_adapter(sample_weights(saved))):
                return True
    return False


class MlxAccess(TrainerAccess):
    """Gives the core's :class:`Training` access to one call of mlx-lm's ``train``: its model, steps and schedules.

    ``run_training`` creates it, and with ``split_work`` sets ``job``, ``data`` and ``identity``. Each call of ``train``
    counts its iterations from 0, so ``position`` has those that a remote checkpoint or a late join adds.
    """

    restores_later_stages = True
    identity = Identity()
    data: object = None

    def __init__(
        self, adapter: MlxModel, optimizer: Optimizer, args: mlx_trainer.TrainingArgs, options: TrainerOptions
    ) -> None:
        self._group = mx.distributed.init()
        self._adapter = adapter
        self.module: Module = adapter.module
        self._accumulate = args.grad_accumulation_steps
        self._steps = args.iters // args.grad_accumulation_steps
        self.adapter = adapter
        self.schedules = Schedules(optimizer)  # before the join, which may restore the optimizer
        self.position = DataPosition()
        self.job: TrainerJob | None = None
        if options.remote_checkpoint_every is not None:
            if self._group.size() > 1:
                raise ConfigurationError(
                    "remote_checkpoint_every doesn't support nodes with several processes.",
                    "Save adapter files on disk instead.",
                )
            self.checkpoint = MlxCheckpoint(self.module, optimizer, position=self.position)

    def open_stage(self) -> NodeProcesses:
        """Return the node's processes with the model: one, or all ranks of ``mlx.launch``."""
        adapter = self._adapter
        group = self._group
        return MlxProcesses(adapter, group) if group.size() > 1 else SingleProcess(adapter)

    def sample_weights(self) -> Samples:
        """Return a few values of each trained tensor, which tell a new model from a trained one."""
        return sample_weights(self.module)

    def count_steps(self) -> tuple[int, int]:
        """Return the optimizer steps that ``position`` has counted, at most up to the last one, and that last step."""
        return min(self.position.iterations // self._accumulate, self._steps), self._steps

    def identify(self) -> Identity:
        """Return the settings that tell this training from others; empty without ``split_work``."""
        return self.identity

    def find_data(self) -> object:
        """Return the training dataset; None without ``split_work``."""
        return self.data

    def make_job(self) -> TrainerJob:
        """Return the job that ``run_training`` has prepared, and tell it whether a remote checkpoint was restored."""
        assert self.job is not None
        self.job.is_restored = self.position.is_restored
        return self.job

    def find_run_step(self, node: Session, stages: TrainerStages) -> int:
        """Return the run's step if other nodes are in the middle of this training, so that this one skips there.

        Otherwise return 0, also after a remote checkpoint, or if this process has trained in the run before.
        """
        if self.position.is_restored or stages.is_further:
            return 0
        step = node.run_on_leader(lambda leader: leader.global_step if leader.metrics()["live_nodes"] > 1 else 0)
        return step if step < self._steps else 0

    def skip_to(self, step: int) -> None:
        """Move the optimizer's schedules and the count of iterations forward to optimizer step ``step``."""
        self.schedules.move_to(step)
        self.position.iterations = step * self._accumulate

    def tell(self, text: str) -> None:
        """Print ``text``, on the first process only."""
        if self._group.rank() == 0:
            print_message(f"GradientMail: {text}", sys.stdout)
