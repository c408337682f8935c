"""The demo's measurements as plain values.

Losses are in nats per token, on the held-out sample. Seconds are wall-clock time since the command was started.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from statistics import fmean
from typing import Literal


@dataclass(frozen=True, slots=True)
class Point:
    """One point of a loss curve."""

    step: int
    seconds: float
    loss: float


@dataclass(frozen=True, slots=True)
class ChurnEvent:
    """A node that joined late or was killed. ``step`` is that of the node whose curve is drawn."""

    what: Literal["join", "kill"]
    node: str
    pid: int
    step: int
    seconds: float


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of one training run.

    Attributes:
        loss: The loss of the model that the first node's script has saved.
        seconds: The time until the last command has ended.
        curve: The loss curve of the first node.
        steps: How many steps each node has trained itself.
        requests: The total over all nodes, up to the last report of each. The same holds for ``bytes``.
    """

    seed: int
    loss: float
    seconds: float
    curve: tuple[Point, ...]
    steps: dict[str, int]
    commits: int = 0
    requests: int = 0
    bytes: int = 0
    events: tuple[ChurnEvent, ...] = ()


@dataclass(frozen=True, slots=True)
class Results:
    """Results of all experiments. ``alone`` and ``merged`` have one outcome per seed."""

    alone: tuple[Outcome, ...]
    merged: tuple[Outcome, ...]
    churn: Outcome | None
    seconds: float


def mean(outcomes: Iterable[Outcome], figure: Callable[[Outcome], float]) -> float:
    """The mean of a figure over several runs."""
    return fmean(figure(outcome) for outcome in outcomes)


def ratio(results: Results, figure: Callable[[Outcome], float]) -> float:
    """Return the mean of a figure over the runs with several nodes, divided by its mean for one node alone."""
    return mean(results.merged, figure) / mean(results.alone, figure)
