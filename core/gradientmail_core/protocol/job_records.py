"""Keys and records of a job that the nodes share (``split_work``).

A *job* is the training that a script describes for one machine: optimizer steps from 0, each on certain samples.

Created once and never changed::

    job/assignments/{n:010d}        which process trains which steps; the valid one with the highest n counts
"""

from dataclasses import dataclass, replace
from typing import Annotated

from msgspec import Meta

from gradientmail_core.mailbox.base import Mailbox
from gradientmail_core.protocol.format_versions import NEWEST_FORMAT
from gradientmail_core.protocol.keys import JOB
from gradientmail_core.protocol.numbered_records import find_newer_record
from gradientmail_core.protocol.records import MAX_PARTICIPANTS, MAX_RECORD_BYTES
from gradientmail_core.protocol.step_sets import NO_STEPS, StepSet
from gradientmail_core.protocol.strict_json import (
    Count,
    Hex,
    InvalidField,
    Name,
    Number,
    Omissible,
    Rejected,
    Seconds,
    canonical_json,
    clamped,
    convert,
    load_object,
    parse_or_reject,
)
from gradientmail_core.utils.limits import MAX_WHOLE, check_limit

FIRST_JOB_FORMAT = 3
"""The oldest ``format`` of an assignment. The last one before an upgrade still counts."""


@dataclass(frozen=True, slots=True)
class Job:
    """The size of a training that the nodes share.

    Attributes:
        steps: The optimizer steps of the whole training.
        epoch_steps: The steps of an epoch; 0 if unknown.
        samples: The samples of an epoch; 0 if unknown.
    """

    steps: Count
    epoch_steps: Count = 0
    samples: Count = 0

    def __post_init__(self) -> None:
        """Refuse an invalid number of steps, and cap the size of an epoch at what a record can hold."""
        # Other nodes would reject the assignments. Endless data often claims a length of sys.maxsize.
        object.__setattr__(self, "steps", check_limit("the job's number of steps", self.steps))
        for name in ("epoch_steps", "samples"):
            object.__setattr__(self, name, int(min(getattr(self, name), MAX_WHOLE)))

    def __str__(self) -> str:
        epochs = f" in epochs of {self.epoch_steps:,}" if self.epoch_steps else ""
        return f"{self.steps:,} steps{epochs}" + (f" on {self.samples:,} samples" if self.samples else "")


@dataclass(frozen=True, slots=True)
class Holder:
    """A process's entry in the assignment of a shared job: the steps that it has reserved, and its progress.

    Attributes:
        incarnation: The random id of the node's process.
        steps: The steps that the process has claimed and that aren't merged yet.
        untrained: How many of these steps it had yet to train at its last claim.
        step_seconds: How long a step took at its last claim; 0 if it hadn't measured that.
        since: The number of the assignment since which it trains; None while it rests.
        prefetched: How many steps its data loader keeps ready.
        is_late: Whether its training stands still. Other nodes may then take its steps, except those in ``sent``.
        sent: The steps that it has sent to a merge.
        slow_speed: The bytes per second of its connection if that has proved slow; otherwise 0.
        transfer_seconds: How long it takes to download a fragment's merge and to upload its next update.
    """

    node: Name
    incarnation: Hex
    steps: StepSet = NO_STEPS
    untrained: Count = 0
    step_seconds: Seconds = 0.0
    since: Omissible[Count | None] = 0
    prefetched: Omissible[Count] = 0
    is_late: Omissible[bool] = False
    sent: Omissible[StepSet] = NO_STEPS
    slow_speed: Omissible[Count] = 0
    transfer_seconds: Omissible[Annotated[Number, clamped(0.0)]] = 0.0

    @property
    def is_resting(self) -> bool:
        """Whether the process trains almost no steps for now, because more training nodes would harm the model."""
        return self.since is None

    @property
    def process(self) -> tuple[str, str]:
        """The node's name and the random id of its process, which together identify the holder."""
        return self.node, self.incarnation


@dataclass(frozen=True, slots=True)
class Assignment:
    """The record that says which process trains which steps of a shared job.

    Each step is free, has one holder, or was merged.

    Attributes:
        nonce: Random hex that makes this attempt's bytes unique.
        earlier: The steps that were trained before the run was created, for example up to a checkpoint.
        free: The steps that any process may claim.
        holders: The processes, each with the unmerged steps that it has claimed.
    """

    run: Hex
    nonce: Hex
    job: Job
    earlier: StepSet
    free: StepSet
    holders: Annotated[tuple[Holder, ...], Meta(max_length=MAX_PARTICIPANTS)] = ()
    format: Annotated[int, Meta(ge=FIRST_JOB_FORMAT, le=NEWEST_FORMAT)] = NEWEST_FORMAT

    def check(self) -> None:
        wanted = self.wanted
        if self.free - wanted or any(holder.steps - wanted for holder in self.holders):
            raise InvalidField("it names steps that the job doesn't have")

    @property
    def wanted(self) -> StepSet:
        """The steps that the run has to merge: all of the job's, except those trained before the run was created."""
        return StepSet.between(0, self.job.steps) - self.earlier

    def encode(self) -> bytes:
        return canonical_json(self)


def assignment_key(number: int) -> str:
    """Return the mailbox key of a job's ``number``-th assignment of steps to processes, counted from 0."""
    return f"{JOB}assignments/{number:010d}"


def parse_assignment(body: bytes, run: str) -> Assignment | Rejected:
    """Parse the record that assigns a job's steps to processes, or return why it is invalid.

    Records of another run are rejected too, and so are the *fences* with which an upgrade stops old nodes.
    """

    def parse() -> Assignment:
        stored = load_object(body, MAX_RECORD_BYTES)
        if any(name.startswith("fence") for name in stored):
            raise InvalidField("it only stops nodes of earlier versions")
        # The next assignment is a changed copy of this one.
        return replace(convert(stored, Assignment, run=run), format=NEWEST_FORMAT)

    return parse_or_reject(parse)


async def find_newer_assignment(mailbox: Mailbox, run: str, count: int) -> tuple[int, Assignment | None]:
    """Search the mailbox for a job's newest assignment of steps, skipping the first ``count`` known ones.

    For n new assignments this takes O(log n) requests. If the store misses one for a moment, the result is older.

    Returns:
        How many assignments exist, and the newest valid one among the new ones; None if there is no such one.
    """
    return await find_newer_record(
        mailbox, assignment_key, lambda body: parse_assignment(body, run), count, MAX_RECORD_BYTES
    )
