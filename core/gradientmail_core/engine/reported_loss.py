"""The training loss that a program reports, for people who look at the run."""

import math


class TrainingLoss:
    """Averages the losses of one node. One thread may report them while another one reads the average."""

    def __init__(self) -> None:
        self._reported: list[float] = []
        self._average: float | None = None

    def report(self, loss: float) -> None:
        """Add a loss. One that isn't finite is ignored."""
        if math.isfinite(loss):
            self._reported.append(loss)

    def average(self) -> float | None:
        """The average of the losses since the last call, or the last result if there are none; None at first."""
        reported, self._reported = self._reported, []
        if reported:
            self._average = round(sum(reported) / len(reported), 6)
        return self._average
