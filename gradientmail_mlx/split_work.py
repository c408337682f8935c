"""Lets mlx-lm's ``train`` train its share of a job (``split_work``).

mlx-lm counts its iterations with ``range``, and reports, validates and saves by that count. A copy of its function gets
another ``range``, which follows the job, and a progress bar that can jump. mlx-lm itself stays unchanged.
"""

import itertools
from collections.abc import Callable, Iterator
from types import FunctionType
from typing import cast

import mlx.core as mx
from mlx.optimizers import MultiOptimizer, Optimizer
from mlx_lm.tuner import trainer as stock

from gradientmail_core.adapters.data_loading.split_work_lists_and_streams import Ranks, StreamSource
from gradientmail_core.errors import ConfigurationError
from gradientmail_core.job.position import Interval
from gradientmail_core.protocol.job_records import Job
from gradientmail_core.session import Session
from gradientmail_core.session.node_session import NodeSession
from gradientmail_core.session.shared_job import SharedJob, on_leader_of
from gradientmail_mlx.data import Batch


class Schedules:
    """The schedules of an optimizer before its job. MLX computes them from the optimizer's step."""

    def __init__(self, optimizer: Optimizer) -> None:
        parts = optimizer.optimizers if isinstance(optimizer, MultiOptimizer) else [optimizer]
        self._first_steps = [(part, int(part.step.item())) for part in parts if part._schedulers]

    def move_to(self, position: int) -> None:
        """Let the next step use the values that follow ``position`` steps of the job."""
        for optimizer, first_step in self._first_steps:
            optimizer.state["step"] = mx.array(first_step + position, mx.uint64)


class TrainerJob:
    """The job of ``args`` on so many ``samples``. ``open_batches`` returns the endless batches of one machine.

    mlx-lm drops iterations at the end that are too few for a step, so the job leaves them out.
    """

    def __init__(
        self,
        node: NodeSession[Session],
        args: stock.TrainingArgs,
        schedules: Schedules,
        samples: int,
        open_batches: Callable[[], Iterator[Batch]],
    ) -> None:
        self._node, self._schedules, self._open_batches = node, schedules, open_batches
        self._accumulate = accumulate = args.grad_accumulation_steps
        self._epoch_batches = max(samples // args.batch_size, 1)
        self._endless: Iterator[Batch] = iter(())
        self._shared = SharedJob(
            on_leader_of(node),
            Job(args.iters // accumulate, 0, samples),
            StreamSource(self._open_pass, accumulate, Ranks(), span_passes=True),
            intervals=[
                Interval(every / accumulate)
                for every in (args.steps_per_report, args.steps_per_eval, args.steps_per_save)
            ],
        )
        self._batches: Iterator[object] = iter(())
        self._iteration = 0
        self._is_in_step = False

    @property
    def position(self) -> int:
        """The steps that all nodes have trained."""
        return self._shared.position

    @property
    def steps(self) -> int:
        """The steps of the whole job."""
        return self._shared.job.steps

    def _open_pass(self, number: int) -> Iterator[Batch]:
        if number == 0:
            self._endless = self._open_batches()
        return itertools.islice(self._endless, self._epoch_batches)

    def make_train(self) -> Callable[..., object]:
        """Return mlx-lm's ``train`` for this job. Its batches must come from :meth:`read_batch`."""
        train = stock.train
        if not isinstance(train, FunctionType) or "range" not in train.__code__.co_names:
            raise ConfigurationError(
                "split_work doesn't know how this version of mlx-lm counts its iterations.",
                "Install the version that docs/compatibility.md names, or leave split_work out.",
            )
        names = {**train.__globals__, "range": lambda *_: self._count_iterations()}
        if "TrainUI" in names:
            names["TrainUI"] = self._make_progress_bar
        return FunctionType(train.__code__, names, train.__name__, train.__defaults__, train.__closure__)

    def _make_progress_bar(self, *args: object, **kwargs: object) -> object:
        bar = vars(stock)["TrainUI"](*args, **kwargs)
        advance, shown = bar.advance, 0

        def catch_up() -> None:
            nonlocal shown
            for _ in range(shown, self._iteration):
                advance()
            shown = max(shown, self._iteration)

        bar.advance = catch_up
        return bar

    def read_batch(self) -> Batch:
        """Return the batch of the iteration that begins."""
        return cast(Batch, next(self._batches))

    def _count_iterations(self) -> Iterator[int]:
        shared, furthest = self._shared, 0
        while shared.wait_for_step():
            self._batches, self._is_in_step = shared.begin_step().batches, True
            furthest = max(furthest, shared.position)  # a step may follow what seemed to be this node's last one
            self._schedules.move_to(furthest - 1)
            end = shared.position * self._accumulate
            for iteration in range(end - self._accumulate + 1, end + 1):
                self._iteration = iteration
                yield iteration
            self._finish_step()
        self._schedules.move_to(shared.position)

    def finish(self) -> bool:
        """After the last known step of this node, wait for the job's end. Return False if another step turns up."""
        self._finish_step()
        return not self._shared.wait_for_step()

    def _finish_step(self) -> None:
        if self._is_in_step:
            self._is_in_step = False
            self._node.step()
            self._shared.finish_step()
