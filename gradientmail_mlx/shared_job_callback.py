"""Gives mlx-lm's ``train`` its batches and reports with ``split_work``, where the nodes divide the steps among them."""

from collections.abc import Iterator, Mapping, Sized

import mlx.core as mx
from mlx_lm.tuner import trainer as mlx_trainer
from mlx_lm.tuner.callbacks import TrainingCallback

from gradientmail_core import Session
from gradientmail_mlx import data
from gradientmail_mlx.node_callback import DataOptions, NodeCallback
from gradientmail_mlx.split_work import TrainerJob


class SharedJobCallback(NodeCallback):
    """The callback for mlx-lm's ``train`` with ``split_work``: ``job`` chooses the batches and counts the steps.

    The script's callback also gets the reports that are due in the steps of other nodes. An error of leaving the run is
    stored in ``close_error``.
    """

    def __init__(
        self,
        node: Session,
        args: mlx_trainer.TrainingArgs,
        options: DataOptions,
        next_callback: TrainingCallback | None,
        job: TrainerJob,
    ) -> None:
        super().__init__(node, args, options, next_callback, defers_close_error=True)
        self._job = job
        job.on_followed_step = self._repeat_report

    @property
    def _node(self) -> Session:
        """This node's part in the current run, because a job may move to another run."""
        return self._job.node or self._first_node

    def on_val_loss_report(self, val_info: Mapping[str, float]) -> None:
        """Pass a validation's report on unless its result comes later, and give the model its own weights back."""
        if not self._job.is_validation_deferred:
            super().on_val_loss_report(val_info)
        if self._job.driver.evaluations is not None:
            self._job.driver.evaluations.release()

    def _iterate_training(
        self, dataset: Sized, batch_size: int, max_seq_length: int, group: mx.distributed.Group | None
    ) -> Iterator[data.Batch]:
        """Yield the batches of this node's steps in the job, and count their tokens. The arguments are ignored."""
        while True:
            batch = self._job.read_batch()
            self._count_tokens(batch)
            yield batch

    def _count_reported_steps(self, iteration: int, train_info: Mapping[str, float]) -> bool:
        """After the last iteration, count its step and wait for the job's end. Return whether the job has ended."""
        return iteration >= self._args.iters and self._job.finish()

    def _pass_on(self, report: Mapping[str, float]) -> None:
        """Give a training report to the script's callback, with the tokens of the whole job."""
        tokens = self._job.log.find_tokens(int(report["iteration"]))
        super()._pass_on(report if tokens is None else {**report, "trained_tokens": tokens})

    def _repeat_report(self, last_iteration: int) -> None:
        """Give the script's callback the reports that are due in another node's step, with this node's latest numbers.

        That step ends with ``last_iteration``. Nothing is reported before this node's own first report.
        """
        if not self._last_report:
            return
        for iteration in range(last_iteration - self._args.grad_accumulation_steps + 1, last_iteration + 1):
            if iteration % self._args.steps_per_report == 0 or iteration == self._args.iters:
                self._pass_on({**self._last_report, "iteration": iteration})
