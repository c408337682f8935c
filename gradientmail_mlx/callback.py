"""The callback for mlx-lm's own ``train``.

mlx-lm gives a callback only a few reports: no model, no optimizer, no start, no exception, and no say in which
iteration comes next. So the callback makes ``train`` hand over each call that has it, and that call then runs like one
of :func:`gradientmail_mlx.train`.
"""

import inspect
import os
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Sized
from typing import Any, Final

import mlx.core as mx
from mlx.optimizers import Optimizer
from mlx_lm.tuner import trainer as mlx_trainer
from mlx_lm.tuner.callbacks import TrainingCallback

from gradientmail_core import ConfigurationError, Mailbox, Session
from gradientmail_core.plugin import (
    DEFAULT_EVALUATION,
    DEFAULT_MIN_NODES,
    LEASE_TIMEOUT,
    PROGRESS_TIMEOUT,
    Algorithm,
    BufferMode,
    Callback,
    EvaluationMode,
    HostsLike,
    SessionOptions,
    SingleProcess,
    join_names,
    reject_misplaced_settings,
)
from gradientmail_mlx import data
from gradientmail_mlx.internals import VERSIONS, redirect_train
from gradientmail_mlx.node_callback import DataOptions, NodeCallback, expect_end_of_others, model_of
from gradientmail_mlx.options import choose_options
from gradientmail_mlx.separate_steps_callback import SeparateStepsCallback
from gradientmail_mlx.training import TrainCall, run_training

_CALL: Final = "train(model, optimizer, data, args=args, training_callback=callback)"
_UNUSED: Final["weakref.WeakSet[GradientMailCallback]"] = weakref.WeakSet()
"""The callbacks that were created since a training last began with one."""


class GradientMailCallback(TrainingCallback):
    """Shares the training of mlx-lm's own ``train`` with other machines, so that it finishes sooner.

        from mlx_lm.tuner.trainer import train

        callback = GradientMailCallback(on="mac-2")
        train(model, optimizer, data, args=args, training_callback=callback)

    The node joins when ``train`` begins. It leaves before mlx-lm writes the last adapter file, or after an exception.

    * ``training_callback``: another callback. It gets the reports with the session's metrics.
    * ``session``: a joined session of the model, instead of ``mailbox`` and the other settings of a new one.
    * ``args``, ``optimizer``: with a ``session`` that doesn't split work, the callback then also works in a copy of
      mlx-lm's loop. Pass ``iterate_batches=callback.iterate_batches`` to that loop, or it merges only at its reports.
    * ``iterate_batches``: the function behind ``callback.iterate_batches``.

    The other arguments are those of :func:`gradientmail_mlx.train`.

    Raises:
        ConfigurationError: An argument can't work. ``train`` raises it, too, if it is called without this callback.
    """

    @reject_misplaced_settings("GradientMailCallback")
    def __init__(
        self,
        session: Session | None = None,
        args: mlx_trainer.TrainingArgs | None = None,
        *,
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
        optimizer: Optimizer | None = None,
        training_callback: TrainingCallback | None = None,
        iterate_batches: data.IterateBatches = mlx_trainer.iterate_batches,
        tokens: data.TokenCounter = data.count_tokens,
        max_batch_size: int | None = None,
        own_order: bool = True,
        evaluate: EvaluationMode = DEFAULT_EVALUATION,
    ) -> None:
        _check_session(session)
        self._options = choose_options(locals())
        self.wrapped_callback = training_callback  # mlx-lm's own callbacks use this name
        self._session = session
        self._iterate_batches = iterate_batches
        self._tokens = tokens
        self._is_training = False
        self._node_callback: NodeCallback | None = None
        """Set if this callback steps the user's session in any loop. Otherwise it takes over mlx-lm's ``train``."""

        if session is not None and args is not None and not session.splits_work:
            data_options = DataOptions(iterate_batches, tokens, max_batch_size, own_order, evaluate)
            node_session = _open_node(session, args, optimizer)
            self._node_callback = SeparateStepsCallback(node_session, args, data_options, training_callback)
        else:
            redirect_train(GradientMailCallback._take_over_train)
            _UNUSED.add(self)

    def iterate_batches(
        self,
        dataset: Sized,
        batch_size: int,
        max_seq_length: int,
        loop: bool = False,
        *,
        comm_group: mx.distributed.Group | None = None,
    ) -> Iterator[data.Batch]:
        """Return batches like mlx-lm's function of this name, for the argument ``iterate_batches`` of its loop.

        Only a callback with a ``session`` and ``args`` needs this: it then counts each step between two batches.
        """
        if loop:
            self._check_training()
        iterate = self._iterate_batches if self._node_callback is None else self._node_callback.iterate_batches
        return iterate(
            dataset=dataset, batch_size=batch_size, max_seq_length=max_seq_length, loop=loop, comm_group=comm_group
        )

    def on_train_loss_report(self, train_info: Mapping[str, float]) -> None:
        """Pass mlx-lm's report of the training loss on to ``training_callback``.

        With a ``session`` and ``args``, this also counts steps, adds the run's metrics, and leaves after the last step.
        """
        self._check_training()
        receiver = self._node_callback or self.wrapped_callback
        if receiver is not None:
            receiver.on_train_loss_report(dict(train_info))

    def on_val_loss_report(self, val_info: Mapping[str, float]) -> None:
        """Pass mlx-lm's report of a validation on to ``training_callback``."""
        self._check_training()
        receiver = self._node_callback or self.wrapped_callback
        if receiver is not None:
            receiver.on_val_loss_report(dict(val_info))

    def _check_training(self) -> None:
        """Raise :class:`ConfigurationError` if a loop uses this callback although it can't take part in the run."""
        if self._node_callback is None and not self._is_training:
            raise ConfigurationError(
                "GradientMailCallback was given to another loop than mlx-lm's train, so it can't take part in the run.",
                f"Import train from mlx_lm.tuner.trainer, and call {_CALL}.",
            )

    @staticmethod
    def _take_over_train(original_train: Callable[..., object], /, *args: Any, **kwargs: Any) -> object:
        """Stand in for mlx-lm's ``train``: a call with this callback trains in the run, and any other stays as it is.

        Raises:
            ConfigurationError: The script has created such a callback, but doesn't pass it to this call.
        """
        arguments = inspect.signature(original_train).bind(*args, **kwargs).arguments
        callback = _find_callback(arguments.get("training_callback"))
        if callback is None and _UNUSED:
            raise ConfigurationError(
                "This call of mlx-lm's train lacks the script's GradientMailCallback, so this machine would train "
                "alone.",
                f"Write {_CALL}. Pass your own callback as GradientMailCallback(training_callback=...). If this call "
                "should train alone, create the callback after it.",
            )
        if isinstance(callback, GradientMailCallback) and callback._node_callback is None:
            callback._run_training(arguments)
            return None
        return original_train(*args, **kwargs)

    def _run_training(self, arguments: Mapping[str, Any]) -> None:
        """Join the run, carry out a call of mlx-lm's ``train`` with these ``arguments`` in it, and leave."""
        _UNUSED.clear()
        if unknown := sorted(arguments.keys() - inspect.signature(TrainCall).parameters.keys()):
            raise ConfigurationError(
                f"GradientMailCallback doesn't know these arguments of train: {join_names(unknown)}.",
                f"Leave them out, or install mlx-lm {VERSIONS}.",
            )
        call = TrainCall(**arguments)
        if call.iterate_batches in (mlx_trainer.iterate_batches, self.iterate_batches):
            call = call._replace(iterate_batches=self._iterate_batches)
        self._is_training = True
        try:
            run_training(call, self._options, self._session, self._tokens)
        finally:
            self._is_training = False


def expects_callback(arguments: Iterable[object]) -> bool:
    """Return whether a call of mlx-lm's ``train`` has our callback among its ``arguments``, or should have it.

    It should if the script has created a callback that no training has used yet.
    """
    return bool(_UNUSED) or any(_find_callback(argument) is not None for argument in arguments)


def _find_callback(callback: object) -> GradientMailCallback | NodeCallback | None:
    """Return ``callback`` if it is GradientMail's, or else such a callback that it wraps; None if there is none.

    mlx-lm's own callbacks, such as the one for W&B, wrap another.
    """
    while callback is not None and not isinstance(callback, GradientMailCallback | NodeCallback):
        callback = inspect.getattr_static(callback, "wrapped_callback", None)
    return callback


def _check_session(session: object) -> None:
    """Raise :class:`ConfigurationError` unless the argument ``session`` is None or a joined session."""
    if isinstance(session, str | os.PathLike):
        raise ConfigurationError(
            "The first argument of GradientMailCallback is a session.",
            f"Write GradientMailCallback(mailbox={os.fspath(session)!r}).",
        )
    if session is not None and not getattr(session, "is_joined", False):
        raise ConfigurationError(
            "The session is not joined.", "Train inside `with Session(...) as session`, or pass mailbox= instead."
        )


def _open_node(session: Session, args: mlx_trainer.TrainingArgs, optimizer: Optimizer | None) -> Session:
    """Wrap a user's joined ``session`` for a loop in which this node makes all steps of ``args`` itself.

    Raises:
        ConfigurationError: The session has no MLX model, or the node has several processes.
    """
    model = model_of(session)
    if optimizer is not None:
        model.track_optimizer(optimizer)
    processes = mx.distributed.init().size()
    if processes > 1:
        raise ConfigurationError(f"This node has {processes} processes.", "Pass mailbox= instead of a session.")
    node = Session.for_trainer(SingleProcess(model), SessionOptions(session).make_participant)
    node.join()
    node.expect_steps(args.iters // args.grad_accumulation_steps, follows_run=True)
    expect_end_of_others(node, args)
    return node
