"""The records with which a shared job finds faulty machines: the sizes of recent updates, and the refused ones."""

import itertools
import math
from dataclasses import dataclass
from typing import Final

from gradientmail_core.protocol.step_sets import NO_STEPS, StepSet, parse_steps
from gradientmail_core.protocol.strict_json import Fields

MAX_SIZES: Final = 8
MAX_SUSPECTS: Final = 16
MAX_REFUSALS: Final = 3
"""A hard batch explains one refusal, and bad luck a second one. At this number, the node leaves."""
MAX_SKIPPED: Final = 5
"""The most steps that a job skips because they give NaN.

These are too few to matter, and cover a bad sample in a few epochs. More mean that the training diverges.
"""
MAX_FAILURES: Final = 32
MAX_STEP_RANGES: Final = 64  # keeps the record small
LARGEST: Final = 1e60
"""Stored numbers are cut to this, so that their products stay finite."""


@dataclass(frozen=True, slots=True)
class Rate:
    """The learning rate of a node's update, with the facts about its optimizer that bound the update's size.

    Attributes:
        is_adaptive: True for an optimizer like Adam, whose step moves each weight by about ``value`` at most.
        is_game: True if the node's optimizers follow different losses, as those of a GAN do.
    """

    value: float
    is_adaptive: bool
    is_game: bool = False


@dataclass(frozen=True, slots=True)
class UpdateSize:
    """How far one update of a node has moved the weights.

    Attributes:
        distance: The root mean square of the weights' changes.
        steps: The optimizer steps in the update.
        rate: The learning rate of these steps; None if it is unknown.
    """

    node: str
    distance: float
    steps: int
    rate: Rate | None = None

    @property
    def pace(self) -> float:
        """The distance normalized to one step: ``distance / (sqrt(steps) * learning rate)``.

        With SGD, that is the size of a gradient. An unknown rate counts as 1, and the result is at most
        :data:`LARGEST`.
        """
        unit = math.sqrt(self.steps) * (1.0 if self.rate is None else self.rate.value)
        return min(self.distance / unit, LARGEST) if unit else LARGEST


@dataclass(frozen=True, slots=True)
class Suspect:
    """A node that may be faulty, because an update of it was refused as too large or not finite.

    Attributes:
        size: The size of its last refused update. An update that wasn't finite has a distance of 0.
        steps: The steps of the job that this update contained.
        refusals: How many of its updates were refused in short succession.
        merges: How many of its updates were merged since.
        is_faulty: True if hard batches don't explain the refusals.
    """

    size: UpdateSize
    steps: StepSet = NO_STEPS
    refusals: int = 1
    merges: int = 0
    is_faulty: bool = False

    @property
    def node(self) -> str:
        """The name of the suspected node."""
        return self.size.node

    @property
    def must_leave(self) -> bool:
        """Whether the node has reached :data:`MAX_REFUSALS` refused updates, so that it must leave the job."""
        return self.refusals >= MAX_REFUSALS


@dataclass(frozen=True, slots=True)
class Failure:
    """An update that contained NaN or infinity: its node, and those of its steps that must still be trained again."""

    node: str
    steps: StepSet


@dataclass(frozen=True, slots=True)
class UpdateChecks:
    """The history with which a shared job finds faulty machines. Each commit passes it on to the fragment's next.

    Attributes:
        recent: The sizes of the last merged updates, oldest first.
        highest_rate: The highest learning rate of all merged updates.
        suspects: An entry for each node with refused updates. The most recently refused node comes last.
        unchecked: The last node of which an unusual update was merged, because no other node could repeat its steps.
        highest_pace: The highest :attr:`UpdateSize.pace` that two nodes have reached in one round, or a lone first
            node.
        held: The run's first update, while it waits for another node to confirm a size that its rate doesn't explain.
        failures: The updates that weren't finite, while it is unknown whether a step or the machine is the cause.
        skipped_steps: The steps that have given NaN on two machines.
    """

    recent: tuple[UpdateSize, ...] = ()
    highest_rate: float = 0.0
    suspects: tuple[Suspect, ...] = ()
    unchecked: str | None = None
    highest_pace: float = 0.0
    held: UpdateSize | None = None
    failures: tuple[Failure, ...] = ()
    skipped_steps: StepSet = NO_STEPS

    def find_suspect(self, node: str) -> Suspect | None:
        """Return the entry about a node's refused updates; None if the node isn't suspected of a fault."""
        return next((suspect for suspect in self.suspects if suspect.node == node), None)


def parse_rate(fields: Fields) -> Rate | None:
    """Parse the learning rate in a record's field ``rate``; return None if the field is missing or null."""
    if not fields.has_value("rate"):
        return None
    rate = fields.object("rate")
    return Rate(_parse_amount(rate, "value"), rate.flag("is_adaptive"), "is_game" in rate and rate.flag("is_game"))


def parse_checks(fields: Fields) -> UpdateChecks | None:
    """Parse the history for finding faulty machines in a commit's field ``checks``; None if it has none."""
    if not fields.has_value("checks"):
        return None
    checks = fields.object("checks")
    failures = checks.objects("failures", MAX_FAILURES) if "failures" in checks else ()
    return UpdateChecks(
        recent=tuple(map(_parse_size, checks.objects("recent", MAX_SIZES))),
        highest_rate=_parse_amount(checks, "highest_rate"),
        highest_pace=_parse_amount(checks, "highest_pace"),
        held=_parse_size(checks.object("held")) if checks.has_value("held") else None,
        suspects=tuple(map(_parse_suspect, checks.objects("suspects", MAX_SUSPECTS))),
        unchecked=checks.text("unchecked", longest=64) if checks.has_value("unchecked") else None,
        failures=tuple(
            Failure(failure.text("node", longest=64), parse_steps(failure, "steps")) for failure in failures
        ),
        skipped_steps=parse_skipped(checks),
    )


def parse_skipped(fields: Fields) -> StepSet:
    """Parse the steps that were skipped because they give NaN, from a record's optional field ``skipped_steps``.

    Only the first :data:`MAX_STEP_RANGES` steps are returned. That is more than :data:`MAX_SKIPPED`, because nodes that
    skip at the same time may exceed their limit.
    """
    steps = parse_steps(fields, "skipped_steps") if "skipped_steps" in fields else NO_STEPS
    return StepSet.of(itertools.islice(steps, MAX_STEP_RANGES))


def _parse_amount(fields: Fields, name: str) -> float:
    """Parse the field ``name`` as a number, clamped to the range from 0 to :data:`LARGEST`."""
    return min(max(fields.number(name), 0.0), LARGEST)


def _parse_size(fields: Fields) -> UpdateSize:
    """Parse the stored size of a node's update. It counts as at least one step."""
    node = fields.text("node", longest=64)
    steps = max(fields.count("steps"), 1)
    return UpdateSize(node, _parse_amount(fields, "distance"), steps, parse_rate(fields))


def _parse_suspect(fields: Fields) -> Suspect:
    """Parse a commit's entry for a node whose updates were refused, or raise :class:`InvalidField`."""
    return Suspect(
        refusals=fields.count("refusals", MAX_REFUSALS),
        merges=fields.count("merges"),
        size=_parse_size(fields.object("size")),
        steps=parse_steps(fields, "steps"),
        is_faulty=fields.flag("is_faulty"),
    )
