"""The batches of a shared job's steps, also on a machine with another batch size than the job's first one.

mlx-lm's order depends on its batch size. So every machine reads the batches of the first one, and cuts the rows of each
step into batches of its own size.

Special cases (mlx-lm):

* If a machine lacks memory, halve ``--batch-size``, and double ``--grad-accumulation-steps`` and ``--iters``. Your own
  ``iterate_batches`` must then return arrays with one row for each sample, and its batch size must divide the first
  machine's.
"""

import itertools
from collections.abc import Iterator, Sequence, Sized
from typing import Final, cast

import mlx.core as mx
from mlx_lm.tuner import trainer as mlx_trainer

from gradientmail_core.plugin import JobSteps, Ranks, StepBatches, StepShape, StreamSource, make_step_mismatch
from gradientmail_mlx.data import Batch, IterateBatches

_CANNOT_CUT: Final = "The script's iterate_batches makes batches that can't be cut or joined to that size."


class JobBatches(StreamSource):
    """Reads the batches of a shared job's steps from mlx-lm's endless ``iterate_batches``.

    Args:
        dataset: The training data.
        iterate_batches: mlx-lm's function, or the script's own.
        args: This machine's batch size, accumulation and sequence length.
        first: The batch size and accumulation of the job's first machine, if its batch size is another. Batches are
            then read in that size, and cut into this machine's.
    """

    def __init__(
        self,
        dataset: Sized,
        iterate_batches: IterateBatches,
        args: mlx_trainer.TrainingArgs,
        first: StepShape | None = None,
    ) -> None:
        self._iterate_batches = iterate_batches
        self._args = args
        self._own_shape = StepShape(1, args.batch_size, args.grad_accumulation_steps)
        self._first_shape = first or self._own_shape
        self._is_cut = first is not None
        self._group = mx.distributed.init()
        self._endless: Iterator[Batch] = iter(())
        super().__init__(
            self._take_pass,
            self._first_shape.batches,
            Ranks(),
            span_passes=True,
            dataset=cast("Sequence[object]", dataset),
            # mlx-lm divides each batch among its processes, so their number changes what one of them sees.
            compares_batches=self._is_cut or self._group.size() == 1,
        )
        self.shapes = self._own_shape, self._own_shape

    def follow(self, first: StepShape, job: JobSteps) -> "JobBatches":
        """Return a source that reads the data in the order of the job's ``first`` machine; this one if that does.

        Raises:
            RunMismatch: The script's own batches can't be cut from the first machine's size to this machine's.
        """
        # A batch size of 0 belongs to a PyTorch trainer whose sampler packs. Its batches aren't ours anyway.
        if first.batch in (0, self._own_shape.batch) or not job.compares_data:
            return self
        if self._iterate_batches is not mlx_trainer.iterate_batches and first.batch % self._own_shape.batch:
            raise self._make_refusal(first)
        return JobBatches(self._dataset, self._iterate_batches, self._args, first)

    def read(self, step: int, job: JobSteps) -> StepBatches:
        """Return the batches of the job's ``step``, in this machine's batch size."""
        step_batches = super().read(step, job)
        if not self._is_cut:
            return step_batches
        batches = cast("list[Batch]", list(step_batches.batches))
        are_mlx_batches = self._iterate_batches is mlx_trainer.iterate_batches
        own_batches = list(self._rebatch(batches) if are_mlx_batches else self._slice(batches))
        return StepBatches(len(own_batches), iter(own_batches))

    def _take_pass(self, number: int) -> Iterator[Batch]:
        """Return the batches of one pass over the data, from an endless iterator that pass 0 creates."""
        if number == 0:
            self._endless = self._iterate_batches(
                dataset=self._dataset,
                batch_size=self._first_shape.batch,
                max_seq_length=self._args.max_seq_length,
                loop=True,
                comm_group=None if self._is_cut else self._group,
            )
        return itertools.islice(self._endless, max(len(self._dataset) // self._first_shape.batch, 1))

    def _rebatch(self, batches: list[Batch]) -> Iterator[Batch]:
        """Take the rows out of mlx-lm's own batches, and yield them in newly padded batches of this machine's size."""
        rows = []
        for tokens, spans in batches:
            pairs = zip(cast("list[list[int]]", tokens.tolist()), cast("list[list[int]]", spans.tolist()), strict=True)
            rows += [(row[:length], offset) for row, (offset, length) in pairs]
        size = self._own_shape.batch
        for start in range(0, len(rows), size):
            yield from mlx_trainer.iterate_batches(
                rows[start : start + size], size, self._args.max_seq_length, comm_group=self._group
            )

    def _slice(self, batches: list[Batch]) -> Iterator[Batch]:
        """Cut a script's own batches to this machine's size, and yield this process's rows of each piece.

        Raises:
            RunMismatch: A batch has a part that isn't an array with one row for each sample.
        """
        size = self._own_shape.batch
        for batch in batches:
            if not all(getattr(part, "shape", ())[:1] == (self._first_shape.batch,) for part in batch):
                raise self._make_refusal(self._first_shape)
            for start in range(0, self._first_shape.batch, size):
                rows = slice(start + self._group.rank(), start + size, self._group.size())
                yield tuple(part[rows] for part in batch)

    def _make_refusal(self, first: StepShape) -> Exception:
        """Return the error for a script whose batches can't be cut or joined to those of the ``first`` machine."""
        return make_step_mismatch(self._own_shape, first, _CANNOT_CUT, StepShape(1, first.batch, first.batches))
