"""Sets of a job's steps, stored as ranges."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Annotated

from msgspec import Meta

from gradientmail_core.protocol.strict_json import Count, InvalidField

MAX_RANGES = 20_000
"""A record can hold this many ranges, even if they have the largest numbers."""


@dataclass(frozen=True, slots=True)
class StepSet:
    """An immutable set of a job's step numbers, stored as ranges. It supports ``|``, ``&``, ``-`` and ``len``.

    Attributes:
        ranges: Pairs ``(start, stop)``, where ``stop`` is exclusive. They are sorted, and neither empty nor adjacent.
    """

    ranges: Annotated[tuple[tuple[Count, Count], ...], Meta(max_length=MAX_RANGES)] = ()

    def check(self) -> None:
        last_stop = -1
        for start, stop in self.ranges:
            if not last_stop < start < stop:
                raise InvalidField("the ranges of steps don't ascend")
            last_stop = stop

    @classmethod
    def between(cls, start: int, stop: int) -> "StepSet":
        """Return the steps from ``start`` to ``stop`` - 1."""
        return cls(((start, stop),) if start < stop else ())

    @classmethod
    def of(cls, steps: Iterable[int]) -> "StepSet":
        """Return the set of the given steps, which may come in any order."""
        # The union sorts the ranges, and joins adjacent ones.
        return cls() | cls(tuple((step, step + 1) for step in steps))

    def __len__(self) -> int:
        return sum(stop - start for start, stop in self.ranges)

    def __bool__(self) -> bool:
        return bool(self.ranges)

    def __iter__(self) -> Iterator[int]:
        for start, stop in self.ranges:
            yield from range(start, stop)

    def __or__(self, other: "StepSet") -> "StepSet":
        """Return the union of both sets. Ranges that overlap or touch are joined."""
        if not other.ranges:
            return self
        joined: list[tuple[int, int]] = []
        for start, stop in sorted(self.ranges + other.ranges):
            if joined and start <= joined[-1][1]:
                joined[-1] = joined[-1][0], max(joined[-1][1], stop)
            else:
                joined.append((start, stop))
        return StepSet(tuple(joined))

    def __sub__(self, other: "StepSet") -> "StepSet":
        if not (self.ranges and other.ranges):
            return self
        remaining: list[tuple[int, int]] = []
        holes = other.ranges
        index = 0
        for start, stop in self.ranges:
            while index < len(holes) and holes[index][0] < stop:
                hole_start, hole_stop = holes[index]
                if start < hole_start:
                    remaining.append((start, hole_start))
                start = max(start, hole_stop)
                if hole_stop > stop:  # this hole may also reach into the next range
                    break
                index += 1
            if start < stop:
                remaining.append((start, stop))
        return StepSet(tuple(remaining))

    def __and__(self, other: "StepSet") -> "StepSet":
        return self - (self - other)

    def first(self, count: int) -> "StepSet":
        """Return the ``count`` lowest steps, or all if there are fewer."""
        taken = []
        for start, stop in self.ranges:
            if count <= 0:
                break
            taken.append((start, min(stop, start + count)))
            count -= stop - start
        return StepSet(tuple(taken))


NO_STEPS = StepSet()
