"""Gives mlx-lm's ``train`` its batches and counts its steps without ``split_work``: every node makes all steps."""

from collections.abc import Iterator, Mapping, Sized
from typing import Final

import mlx.core as mx
from mlx_lm.tuner import trainer as mlx_trainer
from mlx_lm.tuner.callbacks import TrainingCallback

from gradientmail_core import Session
from gradientmail_core.plugin import describe_overtaken
from gradientmail_mlx import data
from gradientmail_mlx.node_callback import DataOptions, NodeCallback
from gradientmail_mlx.remote_checkpoint_contents import DataPosition

_NO_BATCH: Final[data.Batch] = ()


class SeparateStepsCallback(NodeCallback):
    """The callback for mlx-lm's ``train`` without ``split_work``: the node makes all steps, on its own batches.

    It counts each step between two batches. If the loop reads its batches elsewhere, it counts them at the reports.
    With a ``position``, the data continues there, and the position is kept up to date for remote checkpoints. The other
    arguments are those of :class:`NodeCallback`.
    """

    def __init__(
        self,
        node: Session,
        args: mlx_trainer.TrainingArgs,
        options: DataOptions,
        next_callback: TrainingCallback | None = None,
        position: DataPosition | None = None,
        *,
        defers_close_error: bool = False,
        previous_iterations: int = 0,
    ) -> None:
        super().__init__(
            args,
            options,
            next_callback,
            defers_close_error=defers_close_error,
            previous_iterations=previous_iterations,
        )
        self._session = node
        self._position = position
        self._sees_batches = False
        self._counted_iterations = 0
        self._reported_tokens = 0

    @property
    def _node(self) -> Session:
        return self._session

    # -- batches -------------------------------------------------------------------------------------------

    def _iterate_training(
        self, dataset: Sized, batch_size: int, max_seq_length: int, group: mx.distributed.Group | None
    ) -> Iterator[data.Batch]:
        """Yield this node's training batches, and count each optimizer step when mlx-lm asks for the next batch.

        With a ``global_batch_size``, the batches follow the node's share of it. If the data ends, or faster nodes have
        reached the last step, the node leaves the run and the batches end.
        """
        self._sees_batches = True
        rank, ranks = (group.rank(), group.size()) if group is not None else (0, 1)
        common_rows = self._find_common_rows(dataset, ranks)
        if common_rows:
            rows = common_rows
            batches = self._start_common_batches(dataset, common_rows, max_seq_length)
        else:
            rows, batches = self._continue_batches(dataset, max_seq_length, group)

        iteration = 0
        while True:
            if self._is_step_complete(iteration):  # the size must not change while gradients accumulate
                next_rows = common_rows or self._choose_rows(dataset, batch_size, group)
                if next_rows != rows:
                    rows = next_rows
                    batches = self._start_batches(dataset, next_rows, max_seq_length, group)

            batch = self._read_batch(batches)
            if batch is _NO_BATCH:
                self._leave()
                return
            if common_rows and self._node.batch_part is not None:
                passes = (self._previous_iterations + iteration) // (len(dataset) // common_rows)
                batch = data.take_own_rows(batch, self._node.batch_part, passes, rank, ranks)
            self._count_tokens(batch)
            iteration += 1
            yield batch

            self._finish_iteration(iteration)
            if self._node.is_overtaken:  # mlx-lm writes its file when the batches end
                if self._node.is_leader:
                    trained = self._previous_iterations + iteration
                    last = self._previous_iterations + self._args.iters
                    print(f"GradientMail: {describe_overtaken(trained, last)}", flush=True)
                self._leave()
                return

    def _continue_batches(
        self, dataset: Sized, max_seq_length: int, group: mx.distributed.Group | None
    ) -> tuple[int, Iterator[data.Batch]]:
        """Return the batch size and the iterator at the position in the data that a remote checkpoint has restored.

        Without such a position, return 0 and an empty iterator, and with ``own_order`` seed this node's own order.
        """
        position = self._position
        if position is None or not position.is_restored:
            if self._options.own_order:
                data.change_order(lambda seed: self._node.run_on_leader(lambda leader: leader.data_seed(seed)))
            return 0, iter([])
        with position.replay_generator(), position.use_own_generator():
            batches = self._call_iterate_batches(dataset, position.rows, max_seq_length, loop=True, group=group)
            for _ in range(position.read_batches):
                next(batches, _NO_BATCH)
        return position.rows, batches

    def _start_batches(
        self, dataset: Sized, rows: int, max_seq_length: int, group: mx.distributed.Group | None
    ) -> Iterator[data.Batch]:
        """Return a new endless iterator over batches of ``rows``, and note its start for remote checkpoints."""
        if self._position is None:
            return self._call_iterate_batches(dataset, rows, max_seq_length, loop=True, group=group)
        self._position.start_iterator(rows)
        with self._position.use_own_generator():
            return self._call_iterate_batches(dataset, rows, max_seq_length, loop=True, group=group)

    def _start_common_batches(self, dataset: Sized, rows: int, max_seq_length: int) -> Iterator[data.Batch]:
        """Return the endless batches of ``rows`` that all nodes read alike, from this node's first iteration on."""
        if self._position is not None:
            self._position.start_iterator(rows)
        first_pass, skipped = divmod(self._previous_iterations, len(dataset) // rows)
        return data.read_common_order(
            lambda: self._call_iterate_batches(dataset, rows, max_seq_length, loop=False, group=None),
            first_pass,
            skipped,
        )

    def _read_batch(self, batches: Iterator[data.Batch]) -> data.Batch:
        """Return the next batch, or ``_NO_BATCH`` at the end, and advance the position for remote checkpoints."""
        if self._position is None:
            return next(batches, _NO_BATCH)
        with self._position.use_own_generator():
            batch = next(batches, _NO_BATCH)
        self._position.read_batches += 1
        return batch

    def _find_common_rows(self, dataset: Sized, ranks: int) -> int:
        """Return the rows that all nodes together train in an iteration, if they can divide common batches; else 0.

        That needs a ``global_batch_size``, ``own_order``, mlx-lm's own batches, and no lower ``max_batch_size``.
        """
        part = self._node.batch_part
        options = self._options
        if part is None or not options.own_order or options.iterate_batches is not mlx_trainer.iterate_batches:
            return 0
        rows = data.rows_per_iteration(sum(part.sizes), self._args.grad_accumulation_steps, ranks, len(dataset))
        return rows if rows <= (options.max_batch_size or rows) else 0

    def _choose_rows(self, dataset: Sized, batch_size: int, group: mx.distributed.Group | None) -> int:
        """Return the rows of the next iteration: ``batch_size``, or else by the node's share of a global batch size.

        The share is limited by ``max_batch_size`` and by the size of the data.
        """
        share = self._node.batch_share
        if share is None:
            return batch_size
        limits = [self._options.max_batch_size, len(dataset) if hasattr(dataset, "__len__") else None]
        limit = min((limit for limit in limits if limit is not None), default=share)
        ranks = group.size() if group is not None else 1
        return data.rows_per_iteration(share, self._args.grad_accumulation_steps, ranks, limit)

    # -- steps ---------------------------------------------------------------------------------------------

    def _count_reported_steps(self, iteration: int, train_info: Mapping[str, float]) -> bool:
        """At a report, count the steps that no request for a batch shows. Return whether ``iteration`` is the last."""
        is_last = iteration >= self._args.iters
        if not self._sees_batches:
            self._count_steps_until(iteration, int(train_info["trained_tokens"]))
        elif is_last:
            self._finish_iteration(iteration)
        return is_last

    def _is_step_complete(self, iterations: int) -> bool:
        """Return whether this number of iterations is a whole number of optimizer steps."""
        return iterations % self._args.grad_accumulation_steps == 0

    def _finish_iteration(self, iteration: int) -> None:
        """Count a step in the run if the optimizer has stepped in ``iteration``. Does nothing the second time."""
        if iteration <= self._counted_iterations:
            return
        self._counted_iterations = iteration
        if self._position is not None:
            self._position.iterations = self._previous_iterations + iteration
        if self._is_step_complete(iteration):
            self._node.count_step()

    def _count_steps_until(self, iteration: int, tokens: int) -> None:
        """Count all steps between the last report and ``iteration``, for a loop that shows only its reports.

        ``tokens`` is mlx-lm's total so far. The first of these steps gets all new tokens.
        """
        accumulation = self._args.grad_accumulation_steps
        self._node.add_samples(tokens - self._reported_tokens, "tokens")
        for _ in range(iteration // accumulation - self._counted_iterations // accumulation):
            self._node.count_step()
        self._counted_iterations = iteration
        self._reported_tokens = tokens
