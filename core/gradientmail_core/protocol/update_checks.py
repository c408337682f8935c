"""The records with which a shared job finds faulty machines: the sizes of recent updates, and the refused ones."""

import math
from dataclasses import dataclass
from typing import Annotated, Final, TypeAlias

from msgspec import Meta

from gradientmail_core.protocol.step_sets import NO_STEPS, StepSet
from gradientmail_core.protocol.strict_json import Adjust, Count, Name, Number, Omissible, clamped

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

Amount: TypeAlias = Annotated[Number, clamped(0.0, LARGEST)]


def limit_skipped(steps: StepSet) -> StepSet:
    """Return the steps that count, of those that a record names as skipped because they give NaN.

    These are more than :data:`MAX_SKIPPED`, because nodes that skip at the same time may exceed their limit.
    """
    return steps.first(MAX_STEP_RANGES)


@dataclass(frozen=True, slots=True)
class Rate:
    """The learning rate of a node's update, with the facts about its optimizer that bound the update's size.

    Attributes:
        is_adaptive: True for an optimizer like Adam, whose step moves each weight by about ``value`` at most.
        is_game: True if the node's optimizers follow different losses, as those of a GAN do.
    """

    value: Amount
    is_adaptive: bool
    is_game: Omissible[bool] = False


@dataclass(frozen=True, slots=True)
class UpdateSize:
    """How far one update of a node has moved the weights.

    Attributes:
        distance: The root mean square of the weights' changes.
        steps: The optimizer steps in the update.
        rate: The learning rate of these steps; None if it is unknown.
    """

    node: Name
    distance: Amount
    steps: Annotated[Count, clamped(1)]
    rate: Omissible[Rate | None] = None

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
    refusals: Annotated[int, Meta(ge=0, le=MAX_REFUSALS)] = 1
    merges: Count = 0
    is_faulty: bool = False

    @property
    def node(self) -> str:
        return self.size.node

    @property
    def must_leave(self) -> bool:
        """Whether the node has reached :data:`MAX_REFUSALS` refused updates, so that it must leave the job."""
        return self.refusals >= MAX_REFUSALS


@dataclass(frozen=True, slots=True)
class Failure:
    """An update that contained NaN or infinity: its node, and those of its steps that must still be trained again."""

    node: Name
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

    recent: Annotated[tuple[UpdateSize, ...], Meta(max_length=MAX_SIZES)] = ()
    highest_rate: Amount = 0.0
    suspects: Annotated[tuple[Suspect, ...], Meta(max_length=MAX_SUSPECTS)] = ()
    unchecked: Omissible[Name | None] = None
    highest_pace: Amount = 0.0
    held: Omissible[UpdateSize | None] = None
    failures: Omissible[Annotated[tuple[Failure, ...], Meta(max_length=MAX_FAILURES)]] = ()
    skipped_steps: Omissible[Annotated[StepSet, Adjust(limit_skipped)]] = NO_STEPS

    def find_suspect(self, node: str) -> Suspect | None:
        """Return the entry about a node's refused updates; None if the node isn't suspected of a fault."""
        return next((suspect for suspect in self.suspects if suspect.node == node), None)
