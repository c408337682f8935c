"""Keys and records of a job that the nodes share (``split_work``).

A *job* is the training that a script describes for one machine: optimizer steps from 0, each on certain samples.

Created once and never changed::

    job/assignments/{n:010d}        who is to train which steps; the valid one with the highest n counts
"""

from dataclasses import dataclass

from gradientmail_core.limits import MAX_WHOLE, check_limit
from gradientmail_core.mailbox.base import Mailbox
from gradientmail_core.protocol.keys import JOB
from gradientmail_core.protocol.numbered_records import find_newer_record
from gradientmail_core.protocol.records import (
    JOB_FORMAT,
    MAX_PARTICIPANTS,
    MAX_RECORD_BYTES,
    MAX_SECONDS,
    SCALED_JOB_FORMAT,
    UNITED_JOB_FORMAT,
)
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

_FORMATS = JOB_FORMAT, SCALED_JOB_FORMAT, UNITED_JOB_FORMAT
_FIRST_FORMATS = {"since": SCALED_JOB_FORMAT} | dict.fromkeys(("prefetched", "is_late", "sent"), UNITED_JOB_FORMAT)


@dataclass(frozen=True, slots=True)
class Job:
    """A training of so many ``steps``. An epoch has ``epoch_steps`` steps on ``samples`` samples; 0 if unknown."""

    steps: int
    epoch_steps: int = 0
    samples: int = 0

    def __post_init__(self) -> None:
        # Other nodes would reject the assignments. Endless data often claims a length of sys.maxsize.
        object.__setattr__(self, "steps", check_limit("the job's number of steps", self.steps))
        for name in ("epoch_steps", "samples"):
            object.__setattr__(self, name, int(min(getattr(self, name), MAX_WHOLE)))

    @property
    def new_data(self) -> StepSet:
        """The steps that repeat no sample, as far as that is known: the first epoch, or all of a stream."""
        return StepSet.between(0, self.epoch_steps or (0 if self.samples else self.steps))

    def __str__(self) -> str:
        epochs = f" in epochs of {self.epoch_steps:,}" if self.epoch_steps else ""
        return f"{self.steps:,} steps{epochs}" + (f" on {self.samples:,} samples" if self.samples else "")


@dataclass(frozen=True, slots=True)
class Holder:
    """A process with the ``steps`` that it has claimed and that weren't merged yet.

    At its last claim, ``untrained`` of them were left, and one took ``step_seconds``; 0 if it hadn't measured that.
    It trains ``since`` the assignment with this number; None while it rests. Format 3 lacks that.

    From format 6 on: its loader keeps ``prefetched`` steps ready. While it ``is_late``, its training stands still, and
    other nodes may take its steps, except those that it has ``sent`` to a merge.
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

    @property
    def is_resting(self) -> bool:
        return self.since is None

    @property
    def process(self) -> tuple[str, str]:
        return self.node, self.incarnation


@dataclass(frozen=True, slots=True)
class Assignment:
    """Who is to train which steps. Each step is ``free``, has one holder, or was merged.

    ``earlier`` steps were trained before the run was created, for example up to a checkpoint.
    """

    run: str
    nonce: str
    job: Job
    earlier: StepSet
    free: StepSet
    holders: tuple[Holder, ...] = ()
    format: int = JOB_FORMAT

    @property
    def wanted(self) -> StepSet:
        """The steps that the run has to merge."""
        return StepSet.between(0, self.job.steps) - self.earlier

    def encode(self) -> bytes:
        """Return the canonical bytes."""
        names = [name for name in Holder.__slots__ if _FIRST_FORMATS.get(name, JOB_FORMAT) <= self.format]
        holders = [{name: getattr(one, name) for name in names} for one in self.holders]
        return canonical_json({name: getattr(self, name) for name in self.__slots__} | {"holders": holders})


def assignment_key(number: int) -> str:
    """Return the key of the ``number``-th assignment."""
    return f"{JOB}assignments/{number:010d}"


def parse_assignment(body: bytes, run: str) -> Assignment | Rejected:
    """Return the assignment in ``body`` if it belongs to the run."""

    def parse() -> Assignment:
        fields = parse_object(body, MAX_RECORD_BYTES)
        if (number := fields.count("format")) not in _FORMATS or fields.text("run", HEX) != run:
            raise InvalidField("it belongs to another run")
        job = fields.object("job")
        assignment = Assignment(
            run=run,
            nonce=fields.text("nonce", HEX),
            job=Job(job.count("steps"), job.count("epoch_steps"), job.count("samples")),
            earlier=parse_steps(fields, "earlier"),
            free=parse_steps(fields, "free"),
            holders=tuple(_parse_holder(one, number) for one in fields.objects("holders", MAX_PARTICIPANTS)),
            format=number,
        )
        if any(steps - assignment.wanted for steps in (assignment.free, *(one.steps for one in assignment.holders))):
            raise InvalidField("it names steps that the job doesn't have")
        return assignment

    return parse_or_reject(parse)


def _parse_holder(fields: Fields, format: int) -> Holder:
    is_united = format >= UNITED_JOB_FORMAT
    return Holder(
        node=fields.text("node", longest=64),
        incarnation=fields.text("incarnation", HEX),
        steps=parse_steps(fields, "steps"),
        untrained=fields.count("untrained"),
        step_seconds=min(max(fields.number("step_seconds"), 0.0), MAX_SECONDS),
        since=0 if format == JOB_FORMAT else fields.optional_count("since"),
        prefetched=fields.count("prefetched") if is_united else 0,
        is_late=is_united and fields.flag("is_late"),
        sent=parse_steps(fields, "sent") if is_united else NO_STEPS,
    )


async def find_newer_assignment(mailbox: Mailbox, run: str, count: int) -> tuple[int, Assignment | None]:
    """Return how many assignments were written, and the newest valid one after the first ``count``, if there is one.

    For n new ones this takes O(log n) requests. If the store misses one for a moment, the result is older.
    """
    return await find_newer_record(
        mailbox, assignment_key, lambda body: parse_assignment(body, run), count, MAX_RECORD_BYTES
    )
