"""The summary of a process's logs, such as GRPO's reward. Together these give the curves of ``status``.

Overwritten by its process::

    job/logs/{incarnation}
"""

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Annotated, Final, NamedTuple

from msgspec import Meta

from gradientmail_core.protocol.keys import JOB
from gradientmail_core.protocol.records import MAX_RECORD_BYTES
from gradientmail_core.protocol.strict_json import Count, Number, Rejected, canonical_json, clamped, decode
from gradientmail_core.utils.arithmetic import ceil_div

LOGS: Final = f"{JOB}logs/"
MAX_POINTS = 100
MAX_NAMES = 48
MAX_NAME_LENGTH = 80
"""A point for each percent of the job, and twice the names that GRPO logs, keep an object below the size limit."""
LARGEST: Final = 1e100
"""Larger numbers are left out, so that weighted sums stay finite."""


class Point(NamedTuple):
    """A point on the curve of a logged number.

    Attributes:
        step: The step of the job at which the number was last logged.
        mean: The number's mean since the point before.
        trained_steps: How many trained steps that mean covers.
    """

    step: int
    mean: float
    trained_steps: int


@dataclass(frozen=True, slots=True)
class LoggedNumbers:
    """The metrics that one process's trainer has logged, averaged over each percent of the job.

    Attributes:
        points: For each metric's name, its points by the percent of the job in which they end.
        steps: The length of the job.
    """

    points: Mapping[str, Mapping[int, Point]] = field(default_factory=dict)
    steps: int = 0

    def add(self, numbers: Mapping[str, float], step: int, steps: int, trained: int) -> "LoggedNumbers":
        """Return a copy in which newly logged metrics are averaged into the points of the job's current percent.

        Huge or non-finite values, very long names, and new names beyond :data:`MAX_NAMES` are left out.

        Args:
            numbers: The metrics by name.
            step: The step of the job after which they were logged.
            steps: The length of the job.
            trained: How many of this process's steps they cover. This is their weight in the mean.
        """
        percent = ceil_div(step * MAX_POINTS, steps)
        points = dict(self.points)
        for name, value in numbers.items():
            has_room = name in points or len(points) < MAX_NAMES
            if abs(value) < LARGEST and len(name) <= MAX_NAME_LENGTH and has_room:
                curve = points.get(name, {})
                earlier = curve.get(percent, Point(0, 0.0, 0))
                points[name] = {**curve, percent: _combine([earlier, Point(step, value, trained)])}
        return LoggedNumbers(points, steps)

    def encode(self) -> bytes:
        """Return the curves as canonical JSON, with the means rounded to six significant digits."""

        def describe(percent: int, point: Point) -> dict[str, float]:
            mean = float(f"{point.mean:.6g}")
            return {"part": percent, "step": point.step, "mean": mean, "steps": point.trained_steps}

        curves = [
            {"name": name, "points": [describe(percent, point) for percent, point in curve.items()]}
            for name, curve in self.points.items()
        ]
        return canonical_json({"curves": curves, "steps": self.steps})


@dataclass(frozen=True, slots=True)
class _StoredPoint:
    part: Count
    step: Count
    mean: Number
    steps: Annotated[Count, clamped(1)]


@dataclass(frozen=True, slots=True)
class _StoredCurve:
    name: Annotated[str, Meta(max_length=MAX_NAME_LENGTH)]
    points: Annotated[tuple[_StoredPoint, ...], Meta(max_length=MAX_POINTS + 1)]


@dataclass(frozen=True, slots=True)
class _StoredNumbers:
    curves: Annotated[tuple[_StoredCurve, ...], Meta(max_length=MAX_NAMES)]
    steps: Count


def parse_numbers(body: bytes) -> LoggedNumbers | Rejected:
    """Parse the stored curves of the metrics that a process has logged, or return why they are invalid."""
    stored = decode(body, _StoredNumbers, MAX_RECORD_BYTES)
    if isinstance(stored, Rejected):
        return stored
    points = {
        curve.name: {
            point.part: Point(point.step, point.mean, point.steps)
            for point in curve.points
            if abs(point.mean) < LARGEST
        }
        for curve in stored.curves
    }
    return LoggedNumbers(points, stored.steps)


def merge_curves(logs: Iterable[LoggedNumbers]) -> dict[str, tuple[tuple[int, float], ...]]:
    """Combine the logged metrics of all processes into one curve of sorted ``(step, mean)`` pairs for each name.

    Points in the same percent of the job are averaged. Each counts with the steps that its process has trained.
    """
    groups_by_name: dict[str, dict[tuple[int, int], list[Point]]] = {}
    for log in logs:
        for name, points in log.points.items():
            for percent, point in points.items():
                groups_by_name.setdefault(name, {}).setdefault((percent, log.steps), []).append(point)
    return {
        name: tuple(sorted((point.step, point.mean) for point in map(_combine, groups.values())))
        for name, groups in groups_by_name.items()
    }


def _combine(points: list[Point]) -> Point:
    """Average several points into one at their latest step, weighting each by its trained steps."""
    trained_steps = sum(point.trained_steps for point in points)
    step = max(point.step for point in points)
    mean = math.fsum(point.mean * point.trained_steps for point in points) / trained_steps
    return Point(step, mean, trained_steps)
