"""Judges a trial against one machine with the same script: is the model *as good*, and what is the *speed-up*?"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from statistics import fmean

import numpy as np

from benchmarks.finetune.grid import SHORTER_SHARE
from benchmarks.finetune.rows import Result, Rows, Trial


@dataclass(frozen=True, slots=True)
class Verdict:
    """A trial's result beside one machine's, with the limits within which it counts as equally good.

    Attributes:
        alone: The result of one machine with the same script.
        most_loss: The highest held-out loss that is as good.
        least_accuracy: The lowest accuracy that is as good.
        most_untrained_loss: The highest loss on untrained text that doesn't count as forgetting more. None if the task
            has no such text.
    """

    result: Result
    alone: Result
    most_loss: float
    least_accuracy: float
    most_untrained_loss: float | None

    @property
    def is_as_good(self) -> bool:
        return self.result.loss <= self.most_loss and self.result.accuracy >= self.least_accuracy

    @property
    def forgets_more(self) -> bool:
        return self.most_untrained_loss is not None and (self.result.untrained_loss or 0.0) > self.most_untrained_loss

    @property
    def time_ratio(self) -> float:
        """One machine's time divided by the trial's. It is the speed-up if the model is as good."""
        return self.alone.seconds / self.result.seconds


def judge(trial: Trial, rows: Rows) -> Verdict | None:
    """Compare a trial's result with one machine's. Return None while a needed row is missing.

    The margin is what one machine loses with 90 % of the steps, or the range of its seeds if that is larger. Margins
    come from the plain loop, also for trials by the clock. Forgetting is compared with one machine's trainings of other
    lengths at the same held-out loss, or with the nearest one.
    """
    plain = Trial(trial.task, "alone", trial.steps, trial.rate, trial.seed)
    needed = trial, replace(plain, timing=trial.timing), plain, replace(plain, steps=round(SHORTER_SHARE * trial.steps))
    if any(key not in rows for key in needed):
        return None
    result, alone, whole, shorter = (rows[key] for key in needed)
    seeds = [row for other, row in rows.items() if replace(other, seed=plain.seed) == plain]
    lengths = [row for other, row in rows.items() if replace(other, steps=plain.steps) == plain]

    def find_range(read: Callable[[Result], float]) -> float:
        return max(map(read, seeds)) - min(map(read, seeds))

    most_untrained_loss = None
    if alone.untrained_loss is not None and whole.untrained_loss is not None:
        losses, untrained = zip(*sorted((row.loss, row.untrained_loss) for row in lengths), strict=True)
        further = float(np.interp(whole.loss + result.loss - alone.loss, losses, untrained)) - whole.untrained_loss
        most_untrained_loss = alone.untrained_loss + further + find_range(lambda row: row.untrained_loss or 0.0)
    return Verdict(
        result,
        alone,
        alone.loss + max(shorter.loss - whole.loss, find_range(lambda row: row.loss)),
        alone.accuracy - max(whole.accuracy - shorter.accuracy, find_range(lambda row: row.accuracy)),
        most_untrained_loss,
    )


def average(verdicts: Sequence[Verdict]) -> Verdict:
    """Return the verdict on the means of several seeds."""

    def combine(results: Sequence[Result]) -> Result:
        loss, accuracy, untrained, seconds, merges = (
            fmean(getattr(result, name) or 0.0 for result in results)
            for name in ("loss", "accuracy", "untrained_loss", "seconds", "merges")
        )
        return Result(loss, accuracy, untrained, seconds, merges=merges)

    return Verdict(
        combine([verdict.result for verdict in verdicts]),
        combine([verdict.alone for verdict in verdicts]),
        fmean(verdict.most_loss for verdict in verdicts),
        fmean(verdict.least_accuracy for verdict in verdicts),
        fmean(verdict.most_untrained_loss or 0.0 for verdict in verdicts) or None,
    )
