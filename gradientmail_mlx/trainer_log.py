"""Lets mlx-lm print the losses and the trained tokens of its whole job."""

import math
from collections.abc import Sequence
from typing import Final

from mlx_lm.tuner import trainer as mlx_trainer

from gradientmail_core.plugin import Entry, SharedLog, ceil_div, is_amount
from gradientmail_mlx.internals import TrainingReport

_SERIES: Final = "mlx-lm "
"""The beginning of the labels. The step's remaining iterations follow, because mlx-lm also reports within a step."""
_TOKENS: Final = "mlx-lm's tokens"


class TrainerLog(SharedLog):
    """Holds back the lines that mlx-lm prints about its training, and prints the job's instead.

    Attributes:
        joined_at: The job's step when this node began. No lines are printed for earlier steps.
    """

    def __init__(self, args: mlx_trainer.TrainingArgs) -> None:
        super().__init__(resumed_at=0)  # mlx-lm always counts from 0
        self.joined_at = 0
        self._accumulate = args.grad_accumulation_steps
        self._report_every = args.steps_per_report
        self._last_iteration = args.iters - args.iters % self._accumulate
        self._print: TrainingReport = lambda *_: None
        self._last_values: dict[str, float] = {}
        self._uncounted_steps: list[int] = []
        self._counted_tokens = 0

    def wrap_report(self, original: TrainingReport) -> TrainingReport:
        """Return the stand-in for the ``original`` function with which mlx-lm prints a line about its training."""
        self._print = original
        return self._report

    def end_step_with_next_iteration(self, number: int) -> None:
        """Note that the next iteration completes the job's step ``number``. mlx-lm's next report has its tokens."""
        self._uncounted_steps.append(number)

    def follow_step(self, position: int) -> None:
        """Make the reports that are due in another node's step, with this node's latest numbers."""
        end = position * self._accumulate
        for iteration in range(end - self._accumulate + 1, end + 1):
            if self._last_values and (iteration % self._report_every == 0 or iteration == self._last_iteration):
                self._add_report(iteration)

    def find_tokens(self, iteration: int) -> int | None:
        """Return the job's tokens up to ``iteration``; None if mlx-lm's own count is right, or there is no other."""
        position = ceil_div(iteration, self._accumulate)
        if self.is_own(position):
            return None
        total = self.find_totals(position).get(_TOKENS)
        if total is None and self._last_values:  # the job's log has no counts yet
            total = self._counted_tokens / max(self.trained, 1) * position
        return None if total is None else round(total * iteration / (position * self._accumulate))

    def show(self, entries: Sequence[Entry]) -> None:
        """Print a line for each entry after the node's join."""
        for entry in entries:
            remaining = entry.label.removeprefix(_SERIES)
            if entry.label.startswith(_SERIES) and remaining.isdecimal() and entry.position > self.joined_at:
                loss, speed, tokens = (entry.values.get(name) for name in ("loss", "speed", "tokens"))
                self._print(
                    entry.position * self._accumulate - int(remaining),
                    loss if isinstance(loss, float) else math.nan,
                    speed if is_amount(speed) else math.nan,
                    round(tokens) if is_amount(tokens) else 0,
                )

    def _report(self, iteration: int, loss: float, speed: float, own_tokens: int) -> None:
        """Take a report of mlx-lm, whose speed and tokens are this node's."""
        if self._uncounted_steps:
            self.count(self._uncounted_steps, {_TOKENS: own_tokens - self._counted_tokens})
            self._uncounted_steps = []
            self._counted_tokens = own_tokens
        self._last_values = {"loss": loss, "speed": speed, "tokens": own_tokens}
        self._add_report(iteration)

    def _add_report(self, iteration: int) -> None:
        """Add the latest numbers to the job's log as those of ``iteration``. A lone node also prints them."""
        position = ceil_div(iteration, self._accumulate)
        remaining = position * self._accumulate - iteration
        values = self._last_values | {"tokens": self.find_tokens(iteration) or self._last_values["tokens"]}
        self.add(position, _SERIES, values, {} if remaining else {"tokens": _TOKENS}, detail=str(remaining))
        if self.is_direct(position):
            self._print(iteration, values["loss"], values["speed"], int(values["tokens"]))
