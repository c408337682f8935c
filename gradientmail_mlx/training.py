"""mlx-lm's ``train`` as a node of a run.

The run is joined before the first batch, so that training starts with the run's parameters. It is left before mlx-lm
writes the adapter file. After Ctrl-C, and after a SIGTERM without a handler of the program's own, the node publishes
its last steps. After an exception it leaves at once. If only the last merge fails, mlx-lm still writes its file, and
the error is raised afterwards: hours of training aren't lost.
"""

import logging
import os
from collections.abc import Callable, Sequence, Sized
from dataclasses import replace
from functools import partial

import mlx.core as mx
from mlx.nn import Module
from mlx.optimizers import Optimizer
from mlx_lm.tuner import trainer as stock
from mlx_lm.tuner.callbacks import TrainingCallback

from gradientmail_core.adapters.mlx import MlxModel
from gradientmail_core.adapters.mlx_checkpoint import MlxCheckpoint
from gradientmail_core.adapters.mlx_distributed import MlxProcesses
from gradientmail_core.adapters.mlx_parameter_selection import sample_weights
from gradientmail_core.engine.min_nodes import DEFAULT_MIN_NODES
from gradientmail_core.errors import ConfigurationError
from gradientmail_core.events import (
    Callback,
    join_names,
)
from gradientmail_core.mailbox import Mailbox
from gradientmail_core.mailbox.secret import resolve_secret
from gradientmail_core.protocol.heartbeats_and_node_timeouts import LEASE_TIMEOUT, PROGRESS_TIMEOUT
from gradientmail_core.session import Algorithm, Session
from gradientmail_core.session.deprecated import accept_old_arguments
from gradientmail_core.session.evaluation_weights import DEFAULT_EVALUATION, EvaluationMode
from gradientmail_core.session.joining import check_steps_left
from gradientmail_core.session.node_session import NodeProcesses, NodeSession, SingleProcess
from gradientmail_core.session.plugin_options import TrainerOptions
from gradientmail_core.session.plugin_stages import TrainerStages
from gradientmail_core.session.stopping import sigterm
from gradientmail_core.tensors.batchnorm_buffers import DEFAULT_BUFFERS, BufferMode
from gradientmail_mlx.callback import DataOptions, NodeCallback, expect_iterations, model_of
from gradientmail_mlx.data import IterateBatches, TokenCounter, count_tokens
from gradientmail_mlx.late_join import skip_to_run
from gradientmail_mlx.remote_checkpoint_contents import DataPosition
from gradientmail_mlx.split_work import Schedules, TrainerJob

logger = logging.getLogger("gradientmail")


@accept_old_arguments("gradientmail_mlx.train")
def train(
    model: Module,
    optimizer: Optimizer,
    train_dataset: Sized,
    val_dataset: Sized | None = None,
    args: stock.TrainingArgs | None = None,
    loss: Callable[..., object] = stock.default_loss,
    iterate_batches: IterateBatches = stock.iterate_batches,
    training_callback: TrainingCallback | None = None,
    *,
    session: Session | None = None,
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
    """Train like ``mlx_lm.tuner.trainer.train``, together with other nodes. Accepts its arguments and these:

    * ``mailbox``: URL of the bucket or directory that the nodes share, or a mailbox object
      (default: ``GRADIENTMAIL_MAILBOX`` in the environment).
    * ``split_work``: the machines share the ``iters``, and so finish sooner; the same on every node
      (default: ``GRADIENTMAIL_SPLIT_WORK``, else every node makes all of them).
    * ``algorithm``: how the models are merged, the same on every node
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
      starts with the same ``node`` continues with the remaining ``iters`` (default:
      ``GRADIENTMAIL_REMOTE_CHECKPOINT_EVERY``, else never).
    * ``callbacks``: functions that receive every event of the session, instead of the one that prints the important
      events.
    * ``buffers``: with ``"local"``, each node keeps the running statistics of its BatchNorm layers (default: they are
      merged).
    * ``session``: a session of ``model``, joined or not, instead of the arguments above. It is closed at the end.
    * ``tokens``: function that returns the size of a batch (default: its tokens without padding).
    * ``max_batch_size``: with ``global_batch_size``, the most rows of an iteration.
    * ``own_order``: shuffle differently from every other node.
    * ``evaluate``: ``"global"`` validates the last merged parameters, ``"local"`` the node's own.

    Under ``mlx.launch``, call this on all processes with the same arguments. Raises what :meth:`Session.join`,
    :meth:`Session.step` and :meth:`Session.close` raise, and what mlx-lm raises.
    """
    args = stock.TrainingArgs() if args is None else args
    settings = (mailbox, split_work, algorithm, max_cost, node, remote_checkpoint_every, buffers)
    if session is not None and any(setting is not None for setting in settings):
        raise ConfigurationError(
            "Both a session and the settings of a new one were passed.",
            "Pass either session=, or mailbox= and the others.",
        )
    if session is not None:
        _warn_ignored(
            secret=secret is not None and resolve_secret(secret, {}) != session._secret,
            encrypt=encrypt and not session._encrypt,
            min_nodes=min_nodes != DEFAULT_MIN_NODES,
            syncer=syncer is not None,
            role=role is not None,
            lease_timeout=lease_timeout != LEASE_TIMEOUT,
            progress_timeout=progress_timeout != PROGRESS_TIMEOUT,
            close_timeout=close_timeout is not None,
            callbacks=callbacks is not None,
        )
    options = DataOptions(iterate_batches, tokens, max_batch_size, own_order, evaluate)
    adapter = MlxModel(model, buffers=buffers or DEFAULT_BUFFERS) if session is None else model_of(session, model)
    adapter.track_optimizer(optimizer)
    processes = _make_processes(adapter)
    position: DataPosition | None = None
    stages: TrainerStages | None = None
    if session is None:
        run = TrainerOptions()
        run.set_options(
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
        stages, checkpoint = run.stages, None
        if run.remote_checkpoint_every is not None:
            if processes.size > 1:
                raise ConfigurationError(
                    "remote_checkpoint_every doesn't support nodes with several processes.",
                    "Save adapter files on disk instead.",
                )
            position = DataPosition()
            checkpoint = MlxCheckpoint(model, optimizer, position=position)
        notice = stages.choose(
            None, model, sample_weights(model), 0, from_checkpoint=position is not None, is_job=False
        )
        if notice is not None and processes.is_leader:
            print(f"GradientMail: {notice}", flush=True)
        session = run.make_session(adapter, run.fixed_name, checkpoint)
    node_session = NodeSession(processes, lambda _: session)
    schedules = Schedules(optimizer)  # joining may restore the optimizer
    is_restartable = position is not None
    sigterm.exit_on_sigterm()
    try:
        node_session.join()
        if stages is not None:
            stages.begin(sample_weights(model))
        job, done = None, 0
        if session.splits_work:
            open_batches = partial(
                iterate_batches,
                dataset=train_dataset,
                batch_size=args.batch_size,
                max_seq_length=args.max_seq_length,
                loop=True,
                comm_group=mx.distributed.init(),
            )
            job = TrainerJob(node_session, args, schedules, len(train_dataset), open_batches)
            is_resumed = position is not None and position.is_restored
            check_steps_left(
                session.mailbox_url, run_step=job.position, trained_steps=int(is_resumed), last_step=job.steps
            )
            args, position = replace(args, iters=job.steps * args.grad_accumulation_steps), None
        else:
            if position is not None and position.is_restored:
                done = position.iterations
            elif stages is None or not stages.is_further:
                done = skip_to_run(node_session, args, schedules)
            if position is not None:
                position.iterations = done
            expect_iterations(node_session, args, done)
            args = replace(args, iters=max(args.iters - done, 0)) if done else args
        callback = NodeCallback(
            node_session,
            args,
            options,
            training_callback,
            position,
            defers_close_error=True,
            job=job,
            previous_iterations=done,
        )
        (stock.train if job is None else job.make_train())(
            model,
            optimizer,
            train_dataset,
            val_dataset,
            args=args,
            loss=loss,
            iterate_batches=callback.iterate_batches,
            training_callback=callback,
        )
        node_session.close()  # without iterations there was no last report
        if stages is not None:
            stages.finish(0, model, sample_weights(model))
        if callback.close_error is not None:
            raise callback.close_error
    except BaseException as error:
        reason = f"{type(error).__name__}: {error}".removesuffix(": ")
        if stages is None:
            node_session.abort(reason)
        else:
            stages.abort(node_session, reason, model, is_restartable=is_restartable)
        raise
    finally:
        sigterm.restore_default_sigterm()


def _warn_ignored(**is_given: bool) -> None:
    if names := [name for name, given in is_given.items() if given]:
        logger.warning(
            "gradientmail_mlx.train ignores %s, because it got a session. Pass such settings to Session(...).",
            join_names(names),
        )


def _make_processes(model: MlxModel) -> NodeProcesses:
    group = mx.distributed.init()
    return MlxProcesses(model, group) if group.size() > 1 else SingleProcess(model)
