"""The base of the callbacks that connect one call of mlx-lm's ``train`` to a run.

mlx-lm asks for the next batch when an iteration is complete: the parameters are evaluated, and nothing is being
computed. A session can then write parameters, and the next compiled step reads them. After the last iteration mlx-lm
asks for no batch, but it reports the loss, and then writes the adapter file. So the last step is made in that report,
and so is the close, and the file contains the merged parameters. After an exception there is no such report, so the run
isn't left as if training had finished.

With gradient accumulation, ``grad_accumulation_steps`` iterations are one step. mlx-lm drops a remainder at the end,
and so does the session.
"""

from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping, Sized
from contextlib import suppress
from dataclasses import dataclass

import mlx.core as mx
from mlx_lm.tuner import trainer as mlx_trainer
from mlx_lm.tuner.callbacks import TrainingCallback

from gradientmail_core import ConfigurationError, Session
from gradientmail_core.plugin import DEFAULT_EVALUATION, METRIC_PREFIX, EvaluationMode, check_data_options
from gradientmail_core.plugin.mlx import MlxModel
from gradientmail_mlx import data


@dataclass(frozen=True, slots=True)
class DataOptions:
    """How a node reads and counts its data, and which weights it validates.

    The fields are the arguments of :func:`gradientmail_mlx.train` with the same names.
    """

    iterate_batches: data.IterateBatches = mlx_trainer.iterate_batches
    tokens: data.TokenCounter = data.count_tokens
    max_batch_size: int | None = None
    own_order: bool = True
    evaluate: EvaluationMode = DEFAULT_EVALUATION

    def __post_init__(self) -> None:
        check_data_options(tokens=self.tokens, max_batch_size=self.max_batch_size, evaluate=self.evaluate)


class NodeCallback(TrainingCallback, ABC):
    """Connects one call of mlx-lm's ``train`` to a run that the node has joined, and leaves the run at its end.

    mlx-lm gets it as its ``training_callback``, and its :meth:`iterate_batches` as the source of batches. This class
    handles reports and validation. Training batches and steps come from ``TrainerJob`` (with ``split_work``) or
    ``SeparateStepsCallback`` (without).

    Args:
        args: The arguments of this call of ``train``.
        options: How the node reads its data.
        next_callback: The script's own callback, which gets all reports.
        defers_close_error: Store an error of leaving in ``close_error`` instead of raising it, so that mlx-lm can
            still write its adapter file.
        previous_iterations: The iterations before this call, which the reports for ``next_callback`` count too.
    """

    def __init__(
        self,
        args: mlx_trainer.TrainingArgs,
        options: DataOptions,
        next_callback: TrainingCallback | None = None,
        *,
        defers_close_error: bool = False,
        previous_iterations: int = 0,
    ) -> None:
        self.close_error: Exception | None = None
        self._args = args
        self._options = options
        self._next_callback = next_callback
        self._defers_close_error = defers_close_error
        self._previous_iterations = previous_iterations
        self._last_report: Mapping[str, float] = {}
        self._printed_summary = ""

    @property
    @abstractmethod
    def _node(self) -> Session:
        """The session of the run that the node is in."""

    # -- called by mlx-lm ----------------------------------------------------------------------------------

    def iterate_batches(
        self,
        dataset: Sized,
        batch_size: int,
        max_seq_length: int,
        loop: bool = False,
        *,
        comm_group: mx.distributed.Group | None = None,
    ) -> Iterator[data.Batch]:
        """Return mlx-lm's batches: with ``loop`` those for training, which the run counts, else for a validation."""
        if loop:
            return self._iterate_training(dataset, batch_size, max_seq_length, comm_group)
        return self._iterate_validation(dataset, batch_size, max_seq_length, comm_group)

    def on_train_loss_report(self, train_info: Mapping[str, float]) -> None:
        """Print the run's state if it is new, and pass the report on with its metrics. Leave before the last one."""
        self._node.report_loss(train_info["train_loss"])
        iteration = int(train_info["iteration"])
        is_last = self._count_reported_steps(iteration, train_info)
        if is_last:
            self._leave()

        metrics = self._node.metrics()
        # After the end, a count without the machines that have left would look like a crash.
        if metrics and not is_last and (summary := _summarize(metrics)) != self._printed_summary:
            self._printed_summary = summary
            print(f"GradientMail: {summary}", flush=True)
        prefixed = {METRIC_PREFIX + name: value for name, value in metrics.items()}
        if is_last or iteration < self._args.iters:  # a step may follow what seemed to be this node's last one
            self._pass_on({**train_info, "iteration": self._previous_iterations + iteration, **prefixed})

    def on_val_loss_report(self, val_info: Mapping[str, float]) -> None:
        """Pass a validation's report on to the script's callback, with the earlier iterations added to its count."""
        if self._next_callback is not None:
            iteration = self._previous_iterations + int(val_info["iteration"])
            self._next_callback.on_val_loss_report({**val_info, "iteration": iteration})

    # -- for subclasses ------------------------------------------------------------------------------------

    @abstractmethod
    def _iterate_training(
        self, dataset: Sized, batch_size: int, max_seq_length: int, group: mx.distributed.Group | None
    ) -> Iterator[data.Batch]:
        """Yield the batches that this node trains, and count their tokens in the run."""

    @abstractmethod
    def _count_reported_steps(self, iteration: int, train_info: Mapping[str, float]) -> bool:
        """At the report of ``iteration``, count the steps that only a report shows. Return whether training ends."""

    def _count_tokens(self, batch: data.Batch) -> None:
        """Add the size of a training batch to the node's next step."""
        self._node.add_samples(self._options.tokens(batch), data.name_unit(self._options.tokens))

    def _pass_on(self, report: Mapping[str, float]) -> None:
        """Give a training report to the script's callback, unless it has got one for this or a later iteration."""
        if self._next_callback is not None and report["iteration"] > self._last_report.get("iteration", 0):
            self._last_report = report
            self._next_callback.on_train_loss_report(dict(report))

    def _iterate_validation(
        self, dataset: Sized, batch_size: int, max_seq_length: int, group: mx.distributed.Group | None
    ) -> Iterator[data.Batch]:
        """Yield a validation's batches, while no other node waits for this one.

        With ``evaluate="global"``, the model holds the run's merged parameters meanwhile.
        """
        is_global = self._options.evaluate == "global"
        # When mlx-lm has enough batches, it closes this generator on all processes. That isn't an error.
        with self._node.evaluation(committed=is_global), suppress(GeneratorExit):
            yield from self._call_iterate_batches(dataset, batch_size, max_seq_length, loop=False, group=group)

    def _call_iterate_batches(
        self, dataset: Sized, rows: int, max_seq_length: int, *, loop: bool, group: mx.distributed.Group | None
    ) -> Iterator[data.Batch]:
        """Return a new iterator from the script's or mlx-lm's ``iterate_batches``, with ``rows`` in each batch."""
        return iter(
            self._options.iterate_batches(
                dataset=dataset, batch_size=rows, max_seq_length=max_seq_length, loop=loop, comm_group=group
            )
        )

    def _leave(self) -> None:
        """Load the merged model and leave the run. With ``defers_close_error``, an error is stored, not raised."""
        try:
            self._node.close()
        except Exception as error:
            if not self._defers_close_error:
                raise
            self.close_error = error


def expect_end_of_others(node: Session, args: mlx_trainer.TrainingArgs) -> None:
    """Tell the session that the run ends at the last step of ``args``, unless the run is past that.

    A node that couldn't skip to the run's step makes all its iterations, so the other nodes end before it.
    """
    last_step = args.iters // args.grad_accumulation_steps
    node.run_on_leader(lambda leader: leader.expect_last_step(last_step) if leader.global_step < last_step else None)


def model_of(session: Session, module: object = None) -> MlxModel:
    """Return the session's adapter for an MLX model.

    Raises :class:`ConfigurationError` if the session has another kind of model, or one other than a given ``module``.
    """
    model = session.model
    if isinstance(model, MlxModel) and (module is None or module is model.module):
        return model
    raise ConfigurationError(
        "The session has another model than the one to be trained.", "Pass the same mlx.nn.Module to both."
    )


def _summarize(metrics: Mapping[str, float]) -> str:
    """Return the run's state for the console, such as "2 machines in the run"."""
    nodes = round(metrics.get("live_nodes", 0))
    return f"{nodes} {'machine' if nodes == 1 else 'machines'} in the run"
