"""The training loss that a program reports, for people who look at the run."""

import math
from typing import SupportsFloat

LOSS_INTERVAL_SECONDS = 0.2
"""Reading a loss waits for the GPU, which slows down steps that are much shorter than this."""


class TrainingLoss:
    """Averages the losses of one node. One thread may report them while another one reads the average."""

    def __init__(self) -> None:
        self._reported: list[float] = []
        self._average: float | None = None
        self._next_read_at = 0.0

    def sample(self, loss: SupportsFloat, now: float) -> None:
        """Add a loss, given as a number or a tensor, but skip it if the last one was added under 0.2 s ago.

        Args:
            now: The current time in seconds.
        """
        if now >= self._next_read_at:
            self._next_read_at = now + LOSS_INTERVAL_SECONDS
            get_item = getattr(loss, "item", None)  # float() warns about tensors with a gradient
            self.report(float(loss if get_item is None else get_item()))

    def report(self, loss: float) -> None:
        """Add a loss to the next average. NaN and infinity are ignored."""
        if math.isfinite(loss):
            self._reported.append(loss)

    def average(self) -> float | None:
        """Return the mean of the losses since the last call, and start collecting again.

        Without new losses, returns the previous result, which is None before the first loss.
        """
        reported = self._reported
        self._reported = []
        if reported:
            self._average = round(sum(reported) / len(reported), 6)
        return self._average
