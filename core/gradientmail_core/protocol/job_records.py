"""Keys and records of a job that the nodes share (``split_work``).

A *job* is the training that a script describes for one machine: optimizer steps from 0, each on certain samples.

Created once and never changed::

    job/assignments/{n:010d}        which process trains which steps; the valid one with the highest n counts
"""

from dataclasses import dataclass

from gradientmail_core.mailbox.base import Mailbox
from gradientmail_core.protocol.format_versions import FORMATS, NEWEST_FORMAT
from gradientmail_core.protocol.keys import JOB
from gradientmail_core.protocol.numbered_records import find_newer_record
from gradientmail_core.protocol.records import MAX_PARTICIPANTS, MAX_RECORD_BYTES, MAX_SECONDS, STEPS_FORMAT
from gradientmail_core.protocol.step_sets import NO_STEPS, StepSet, parse_steps
from gradientmail_core.protocol.strict_json import (
    HEX,
    Fields,
    InvalidField,
    Rejected,
    canonical_json,
    parse_object,
    parse_or_reject,
)
from gradientmail_core.utils.limits import MAX_WHOLE, check_limit


@dataclass(frozen=True, slots=True)
class Job:
    """The size of a training that the nodes share.

    Attributes:
        steps: The optimizer steps of the whole training.
        epoch_steps: The steps of an epoch; 0 if unknown.
        samples: The samples of an epoch; 0 if unknown.
    """

    steps: int
    epoch_steps: int = 0
    samples: int = 0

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

    node: str
    incarnation: str
    steps: StepSet = NO_STEPS
    untrained: int = 0
    step_seconds: float = 0.0
    since: int | None = 0
    prefetched: int = 0
    is_late: bool = False
    sent: StepSet = NO_STEPS
    slow_speed: int = 0
    transfer_seconds: float = 0.0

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

    run: str
    nonce: str
    job: Job
    earlier: StepSet
    free: StepSet
    holders: tuple[Holder, ...] = ()
    format: int = NEWEST_FORMAT

    @property
    def wanted(self) -> StepSet:
        """The steps that the run has to merge: all of the job's, except those trained before the run was created."""
        return StepSet.between(0, self.job.steps) - self.earlier

    def encode(self) -> bytes:
        """Return the assignment as canonical JSON."""
        return canonical_json(self)


def assignment_key(number: int) -> str:
    """Return the mailbox key of a job's ``number``-th assignment of steps to processes, counted from 0."""
    return f"{JOB}assignments/{number:010d}"


def parse_assignment(body: bytes, run: str) -> Assignment | Rejected:
    """Parse the record that assigns a job's steps to processes, or return why it is invalid.

    Records of another run are rejected too, and so are the *fences* with which an upgrade stops old nodes.
    """

    def parse() -> Assignment:
        fields = parse_object(body, MAX_RECORD_BYTES)
        if not STEPS_FORMAT <= fields.count("format") <= NEWEST_FORMAT or fields.text("run", HEX) != run:
            raise InvalidField("it belongs to another run")
        if "fence" in fields or any(f"fence_{number}" in fields for number in FORMATS):
            raise InvalidField("it only stops nodes of earlier versions")

        job = fields.object("job")
        assignment = Assignment(
            run=run,
            nonce=fields.text("nonce", HEX),
            job=Job(job.count("steps"), job.count("epoch_steps"), job.count("samples")),
            earlier=parse_steps(fields, "earlier"),
            free=parse_steps(fields, "free"),
            holders=tuple(_parse_holder(holder) for holder in fields.objects("holders", MAX_PARTICIPANTS)),
        )

        named_steps = (assignment.free, *(holder.steps for holder in assignment.holders))
        if any(steps - assignment.wanted for steps in named_steps):
            raise InvalidField("it names steps that the job doesn't have")
        return assignment

    return parse_or_reject(parse)


def _parse_holder(fields: Fields) -> Holder:
    """Parse a process's entry in an assignment, or raise :class:`InvalidField`.

    Newer fields have defaults, because the last assignment before an upgrade may lack them.
    """
    return Holder(
        node=fields.text("node", longest=64),
        incarnation=fields.text("incarnation", HEX),
        steps=parse_steps(fields, "steps"),
        untrained=fields.count("untrained"),
        step_seconds=min(max(fields.number("step_seconds"), 0.0), MAX_SECONDS),
        since=fields.optional_count("since") if "since" in fields else 0,
        prefetched=fields.count("prefetched") if "prefetched" in fields else 0,
        is_late="is_late" in fields and fields.flag("is_late"),
        sent=parse_steps(fields, "sent") if "sent" in fields else NO_STEPS,
        slow_speed=fields.count("slow_speed") if "slow_speed" in fields else 0,
        transfer_seconds=max(fields.number("transfer_seconds"), 0.0) if "transfer_seconds" in fields else 0.0,
    )


async def find_newer_assignment(mailbox: Mailbox, run: str, count: int) -> tuple[int, Assignment | None]:
    """Search the mailbox for a job's newest assignment of steps, skipping the first ``count`` known ones.

    For n new assignments this takes O(log n) requests. If the store misses one for a moment, the result is older.

    Returns:
        How many assignments exist, and the newest valid one among the new ones; None if there is no such one.
    """
    return await find_newer_record(
        mailbox, assignment_key, lambda body: parse_assignment(body, run), count, MAX_RECORD_BYTES
    )
