"""The main records of a run (manifest, commits and snapshots): their fields, their encoding, and their parsers.

A record is a JSON object in canonical form, so equal records have equal bytes. The sha256 of these bytes identifies a
record: a snapshot names the record it was trained from, and each round record names the one before it.

Parsers return the record, or a :class:`Rejected` with the reason. Their verdict depends only on the bytes and the
manifest, so every node judges an object alike. Run, node and incarnation are in the body, because some stores drop
object metadata.
"""

import hashlib
from collections.abc import Mapping
from dataclasses import asdict, dataclass, replace
from functools import lru_cache
from typing import Annotated, Final, Literal, TypeAlias, TypeVar

from msgspec import Meta

from gradientmail_core.mailbox.base import CreateGuarantee
from gradientmail_core.protocol.format_versions import FORMATS, NEWEST_FORMAT, READABLE_SINCE
from gradientmail_core.protocol.keys import MAX_FRAGMENTS, MAX_ROUND, is_blob_key
from gradientmail_core.protocol.step_sets import StepSet
from gradientmail_core.protocol.strict_json import (
    MAX_COUNT,
    Adjust,
    Count,
    Hex,
    InvalidField,
    Name,
    Number,
    Omissible,
    Rejected,
    Seconds,
    Sha256,
    Text,
    canonical_json,
    clamped,
    convert,
    decode,
    load_object,
    matching,
    parse_or_reject,
    record_fields,
)
from gradientmail_core.protocol.update_checks import Rate, UpdateChecks, limit_skipped
from gradientmail_core.tensors.schema import Role

FORMAT: Final = 1
"""The constant ``format`` in most records. The run's own format is in its manifest."""

MAX_MANIFEST_BYTES = 64 * 2**20
MAX_RECORD_BYTES = 2**20
MAX_PARTICIPANTS_BYTES = 8 * 2**20
MAX_PARTICIPANTS = 4096
MAX_LISTED = 64
"""Most participants, and most refusals, in a round record itself. Longer lists are stored in a payload of their own."""

MAX_DIMENSIONS = 64

Round: TypeAlias = Annotated[int, Meta(ge=0, le=MAX_ROUND)]
Steps: TypeAlias = Annotated[int, Meta(ge=0, le=2**31)]
MeanSteps: TypeAlias = Annotated[Number, clamped(0.0, MAX_COUNT)]
Shape: TypeAlias = Annotated[tuple[Count, ...], Meta(max_length=MAX_DIMENSIONS)]
TensorEntry: TypeAlias = tuple[Annotated[str, Meta(max_length=512)], Shape, Role]
Row: TypeAlias = Annotated[int, Meta(ge=-1, le=MAX_COUNT)]
Pieces: TypeAlias = Annotated[tuple[tuple[str, Row, Row], ...], Meta(min_length=1)]

SectionName: TypeAlias = Literal["parameters", "change", "copy", "outer_state", "residual", "participants"]
"""The kinds of payloads that a commit can have:

* ``parameters``: the fragment's parameters.
* ``change``: the difference to the parameters of the version before, in a smaller format.
* ``copy``: the parameters of an earlier version, namely that of the round in its key.
* ``outer_state``: the state of the outer optimizer, such as its momentum. Beside a ``copy``, it is as old as that.
* ``residual``: what rounding left out of the parameters; it is added before the next outer step.
* ``participants``: the complete lists of participants and refusals, as JSON.
"""

RefusalReason: TypeAlias = Literal[
    "zero_steps", "schema", "stale", "missing", "corrupt", "nonfinite", "outlier", "unsigned", "run", "unusual"
]
"""Why a snapshot was not merged; :data:`gradientmail_core.events.REFUSAL_EXPLANATIONS` explains each reason."""


def digest(body: bytes | bytearray | memoryview | str) -> str:
    """Return the sha256 of ``body`` in hex."""
    return hashlib.sha256(body.encode() if isinstance(body, str) else body).hexdigest()


@dataclass(frozen=True, slots=True)
class Section:
    """A commit record's reference to one of its payloads, such as the file with a fragment's parameters.

    * ``name``: what the payload contains.
    * ``key``: where it is stored.
    * ``sha256``: digest of its data before compression.
    * ``codec``: the format of its numbers, such as ``"BF16"``.
    * ``result_sha256``: only for a ``change``: identifies the parameters that result from applying it. See
      :attr:`Conventions.has_result_checksums`.
    """

    name: SectionName
    key: Text
    sha256: Sha256
    codec: Name
    result_sha256: Sha256 | None = None

    def check(self) -> None:
        if not is_blob_key(self.key):
            raise InvalidField("the key of a section is not a payload's key")
        if (self.result_sha256 is not None) != (self.name == "change"):
            raise InvalidField("result_sha256 must be given for a change, and for nothing else")


@dataclass(frozen=True, slots=True)
class BasePart:
    """A group of tensors of a fragment's initial parameters, which is hashed and uploaded as one object.

    Attributes:
        pieces: The positions of its pieces in the fragment's layout. Their values are stored one after the other.
        sha256: The digest of the values in ``codec``.
        codec: ``"BF16"`` if that holds the values exactly, and otherwise ``"F32"``.
    """

    pieces: Annotated[tuple[int, ...], Meta(max_length=10**6)]
    sha256: Sha256
    codec: Annotated[str, matching("F32|BF16")]


@dataclass(frozen=True, slots=True)
class Participant:
    """A commit record's entry for a snapshot (a node's update) that was merged in the round.

    * ``node``, ``incarnation``: the process that published it.
    * ``snapshot``: digest of its :class:`SnapshotRecord`.
    * ``steps``, ``tokens``: the training it contains.
    * ``weight``: its share of the merge; the weights of a round sum to 1.
    * ``loss``: its training loss, if known. Nodes don't use it.
    """

    node: Name
    incarnation: Hex
    snapshot: Sha256
    steps: Count
    tokens: Count
    weight: Annotated[float, Meta(ge=0, le=1)]
    loss: Number | None = None


@dataclass(frozen=True, slots=True)
class Refusal:
    """A commit record's entry for a snapshot (a node's update) that was not merged, with the reason.

    Attributes:
        incarnation: The random id of the node's process that published the snapshot.
        snapshot: The digest of the snapshot's :class:`SnapshotRecord`.
    """

    node: Name
    incarnation: Name
    snapshot: Name
    reason: RefusalReason


@dataclass(frozen=True, slots=True)
class BatchShare:
    """A node's part of the global batch, in a run that divides the batch by the nodes' speeds.

    * ``samples``: samples per batch.
    * ``speed``: the node's smoothed speed in samples per second; 0 if unknown.
    """

    node: Name
    samples: Annotated[int, Meta(ge=1, le=2**31)]
    speed: Annotated[float, Meta(ge=0, le=1e308)]


@dataclass(frozen=True, slots=True)
class Estimates:
    """Moving averages over a fragment's rounds, from which nodes predict the next round.

    * ``step_seconds``: time of one optimizer step.
    * ``quorum_seconds``: from the first accepted snapshot to the quorum.
    * ``commit_seconds``: from the decision to merge to the commit.
    * ``grace_seconds``: the grace period of the last round.
    * ``delta_norm``: L2 norm of a delta, divided by the square root of its steps.
    * ``lag_steps``: optimizer steps that a node makes between its snapshot and the arrival of the commit.
    * ``slowest_step_seconds``: time of one optimizer step on the slowest node of the last round.
    """

    step_seconds: Seconds = 0.0
    quorum_seconds: Seconds = 0.0
    commit_seconds: Seconds = 0.0
    grace_seconds: Seconds = 0.0
    delta_norm: Annotated[Number, clamped(0.0)] = 0.0
    lag_steps: MeanSteps = 0.0
    slowest_step_seconds: Omissible[Seconds] = 0.0


@dataclass(frozen=True, slots=True)
class Conventions:
    """How the nodes of a run write its objects. A new run has the defaults, and ``migrate/`` sets those of older ones.

    Attributes:
        first_digest: The digest that the first commits name as their predecessor; None for that of this manifest.
        has_result_checksums: Whether a change names its result by a checksum, and not by the sha256 of its payload.
        has_payload_checksums: Whether deltas and changes may have a checksum in place of their sha256.
        has_older_seeds: Whether the launcher must seed scripts with ``gradientmail_older_seeding.py``.
        has_pulse: Whether the nodes of a job send a heartbeat every few seconds.
        allows_compaction: Whether all readers know a job that ``gc`` has compacted.
    """

    first_digest: Sha256 | None = None
    has_result_checksums: bool = True
    has_payload_checksums: bool = True
    has_older_seeds: bool = False
    has_pulse: bool = True
    allows_compaction: bool = True


@dataclass(frozen=True, slots=True)
class Manifest:
    """The contents of ``manifest.json``, which defines a run: its tensors, fragments, settings and initial model.

    Only an upgrade replaces the manifest. It counts as version 0 of every fragment.

    * ``run``: id of the run, random hex.
    * ``node``, ``nonce``: the node that created it, and random hex that makes this attempt's bytes unique.
    * ``schema``: name, shape and role of every merged tensor.
    * ``attribute``: the attribute of the creator's module that contains all tensors, if their names leave it out.
      Exported files contain it in their names.
    * ``plan``: for each fragment, its pieces as ``(tensor, first row, end row)``. The end row is exclusive; rows are
      ``-1, -1`` for a whole tensor.
    * ``algorithm``: the settings that all nodes must share.
    * ``create_guarantee``: how reliable conditional writes are in this store, as its creator measured.
    * ``aggregators``: for each fragment, the node that aggregates the first round.
    * ``frozen_fingerprint``: digest of the parameters that are not trained; None if all are.
    * ``parameters``: for each fragment, the initial parameters.
    * ``list_before_get``: nodes read only keys that a listing shows, because the store may remember that a key was
      missing.
    * ``base``: for each fragment, the parts in which nodes upload the initial parameters after the manifest. Then
      ``parameters`` only stand for these, and no object has their keys. Empty if they were uploaded before.
    * ``splits_work``: the nodes share a job.
    * ``conventions``: stored only in a job that was upgraded.
    * ``is_mlx_adapter``: the creator's module has mlx-lm's names for the tensors that have PEFT's here. Exported files
      get mlx-lm's.
    """

    run: Hex
    node: Name
    nonce: Hex
    schema: Annotated[tuple[TensorEntry, ...], Meta(max_length=10**6)]
    plan: Annotated[tuple[Pieces, ...], Meta(min_length=1, max_length=MAX_FRAGMENTS)]
    algorithm: Mapping[str, object]
    create_guarantee: CreateGuarantee
    aggregators: tuple[Name, ...]
    frozen_fingerprint: Sha256 | None
    parameters: tuple[Section, ...]
    list_before_get: bool = False
    attribute: Text | None = None
    format: int = NEWEST_FORMAT
    base: tuple[tuple[BasePart, ...], ...] = ()
    splits_work: bool = False
    conventions: Omissible[Conventions] = Conventions()
    is_mlx_adapter: Omissible[bool] = False

    def check(self) -> None:
        if self.format not in FORMATS:
            raise InvalidField(f"it has format {self.format}, but this version reads formats up to {max(FORMATS)}")
        if any(start > stop for pieces in self.plan for _, start, stop in pieces):
            raise InvalidField("a piece of the plan ends before it begins")
        covered = [sorted(piece for part in parts for piece in part.pieces) for parts in self.base]
        if covered and covered != [list(range(len(pieces))) for pieces in self.plan]:
            raise InvalidField("the base doesn't contain each piece of the plan exactly once")
        if not len(self.plan) == len(self.aggregators) == len(self.parameters):
            raise InvalidField("plan, aggregators and parameters must have one entry for each fragment")
        try:
            canonical_json(self.algorithm)
        except ValueError:  # a number such as 1e999
            raise InvalidField("the algorithm has a number that is not finite") from None

    def encode(self) -> bytes:
        """Return the manifest as canonical JSON, without the optional fields that it doesn't use."""
        fields = asdict(self) | {READABLE_SINCE: FORMATS[self.format]}
        if self.conventions == Conventions():
            del fields["conventions"]
        if not self.is_mlx_adapter:
            del fields["is_mlx_adapter"]
        return canonical_json(fields)


@dataclass(frozen=True, slots=True)
class JobMeasures:
    """Statistics of a fragment's recent merges in a shared job, which decide how many nodes train.

    The numbers come from merges of several nodes, and are 0 until there have been such merges.

    * ``interval``: a node's steps from one merge to the next.
    * ``delay``: the mean of the interval and of the steps until a merge arrives.
    * ``is_game``: whether a node has reported that its optimizers follow different losses.
    """

    interval: MeanSteps = 0.0
    delay: MeanSteps = 0.0
    is_game: Omissible[bool] = False


@dataclass(frozen=True, slots=True)
class RoundRecord:
    """The commit record of a round (one merge of one fragment). Once it exists, all nodes continue from its result.

    Identity:

    * ``run``, ``round``: the round ``version * fragments + fragment`` creates this version of the fragment.
    * ``node``, ``nonce``: the node that wrote it, and random hex that makes this attempt's bytes unique.
    * ``prev``: digest of the fragment's previous record.

    Steps, counted in optimizer steps of the run:

    * ``step``: when the round was due.
    * ``next_step``: when the fragment's next round is due.
    * ``newest_step``: the furthest step that the aggregator knows any node to have reached.
    * ``reached_step``: the furthest step that nodes had probably reached when the record was written. Until the next
      round is due, every node trains ``next_step - reached_step`` steps.

    Result:

    * ``sections``: the committed payloads. If nothing could be merged, these are the previous version's.
    * ``participants``, ``refusals``: the snapshots that were merged and those that were not, at most
      :data:`MAX_LISTED` of each. If there are more, the section ``participants`` names the complete lists.
    * ``unlisted_participants``: number of participants that are only in the complete list.
    * ``cosine``: mean cosine similarity over all pairs of merged deltas; None if there were fewer than two.
    * ``merged_tokens``: tokens merged into the fragment since the run began.
    * ``final``: only nodes that were leaving took part, and the outer optimizer's state is unchanged.
    * ``job_steps``: only with a shared job: its steps that were merged into the fragment since the run began.
    * ``skipped``: the previous version, if its parameters were lost and this one is based on an older one.

    Next round:

    * ``aggregator``: the node that aggregates it.
    * ``estimates``: the fragment's usual timings.
    * ``measures``: only with a shared job: what decides the nodes' rates, and how many train.
    * ``checks``: only with a shared job: what its updates are compared with, and which nodes are suspected of a fault.
    * ``shares``: how the live nodes divide the global batch; only in rounds of fragment 0 with ``share="speed"``.
    """

    run: Hex
    round: Round
    node: Name
    nonce: Hex
    prev: Sha256
    step: Count
    next_step: Count
    newest_step: Count
    aggregator: Name
    sections: Annotated[tuple[Section, ...], Meta(max_length=8)]
    participants: Annotated[tuple[Participant, ...], Meta(max_length=MAX_PARTICIPANTS)]
    refusals: Annotated[tuple[Refusal, ...], Meta(max_length=MAX_PARTICIPANTS)]
    estimates: Estimates
    cosine: Number | None
    merged_tokens: Count
    final: bool = False
    shares: Annotated[tuple[BatchShare, ...], Meta(max_length=MAX_PARTICIPANTS)] = ()
    unlisted_participants: Annotated[int, Meta(ge=0, le=MAX_PARTICIPANTS)] = 0
    skipped: Count | None = None
    reached_step: Count = 0
    job_steps: Omissible[StepSet | None] = None
    measures: Omissible[JobMeasures | None] = None
    checks: Omissible[UpdateChecks | None] = None

    def check(self) -> None:
        if self.next_step <= self.step:
            raise InvalidField("next_step is not after step")
        if not any(section.name in ("parameters", "change") for section in self.sections):
            raise InvalidField("it names no parameters")
        if self.measures is not None and self.job_steps is None:
            raise InvalidField("job_steps is missing")

    @property
    def mean_loss(self) -> float | None:
        """The participants' training loss, weighted by their tokens; None if none of them reports one."""
        losses = [
            (participant.loss, participant.tokens)
            for participant in self.participants
            if participant.loss is not None and participant.tokens
        ]
        if not losses:
            return None
        return sum(loss * tokens for loss, tokens in losses) / sum(tokens for _, tokens in losses)

    def encode(self) -> bytes:
        """Return the commit record as canonical JSON. The sha256 of these bytes identifies it."""
        return _encode_record(self)

    @property
    def participant_count(self) -> int:
        """Number of merged snapshots, including those that are not listed in the record itself."""
        return len(self.participants) + self.unlisted_participants

    @property
    def participants_section(self) -> Section | None:
        """The payload with the complete lists of participants and refusals; None if the record's own are complete."""
        return next((section for section in self.sections if section.name == "participants"), None)

    @property
    def is_void(self) -> bool:
        """Whether the round has merged no snapshot, so that the parameters are those of the version before."""
        return not self.participants


@dataclass(frozen=True, slots=True)
class SnapshotRecord:
    """Describes a node's delta for a round; stored in the metadata of the snapshot's payload.

    Identity:

    * ``run``, ``round``, ``node``, ``incarnation``: the round it is for, and the process that published it.
    * ``base``: digest of the record whose parameters the node started from.
    * ``data``: sha256 of the payload's data.
    * ``codec``: the format of the delta's numbers.

    Training that the delta contains:

    * ``steps``, ``tokens``: optimizer steps and tokens since the fragment was last aligned.
    * ``job_steps``: only with a shared job: which of its steps these are.
    * ``rate``: only with a shared job, if known: the learning rate of these steps.
    * ``skipped_steps``: only with a shared job: all that this process has undone because they give NaN, if any.
    * ``commits_since_join``: commits of the fragment that the node has aligned with since it joined the run.
    * ``early``: taken before its due step, because the round was about to close without it.
    * ``final``: taken because the node is leaving, and waits for the merge.
    * ``preempted``: taken because the node's machine is taken away. It has left before the merge.

    State of the node:

    * ``local_step``: optimizer steps the node has made itself.
    * ``run_step``: the run's current step, as the node counts it.
    * ``step_seconds``: its median time for one step.
    * ``lag_steps``: the median number of steps that it made between a snapshot and the arrival of the commit.
    * ``loss``: its average training loss since its last snapshot, if known.
    """

    run: Hex
    round: Round
    node: Name
    incarnation: Hex
    base: Sha256
    data: Sha256
    codec: Name
    steps: Steps
    tokens: Count
    local_step: Count
    step_seconds: Seconds
    early: bool = False
    final: bool = False
    preempted: bool = False
    commits_since_join: Count = 0
    run_step: Count = 0
    lag_steps: Count = 0
    loss: Number | None = None
    job_steps: Omissible[StepSet | None] = None
    rate: Omissible[Rate | None] = None
    skipped_steps: Omissible[Annotated[StepSet | None, Adjust(lambda steps: limit_skipped(steps) or None)]] = None

    @property
    def has_stopped_training(self) -> bool:
        """Whether this is its node's last snapshot, because the node is leaving or was preempted."""
        return self.final or self.preempted

    def encode(self) -> str:
        """Return the record as canonical JSON text. Its sha256 identifies the snapshot in the commit record."""
        return _encode_record(self).decode()


@dataclass(frozen=True, slots=True)
class Claim:
    """A record with which a process reserves a task, such as creating the run or aggregating a round.

    Its key names the task, and only one process can create that key.

    Attributes:
        incarnation: The random id of the node's process.
        nonce: Random hex that makes this attempt's bytes unique.
    """

    run: Hex
    node: Name
    incarnation: Hex
    nonce: Hex
    format: Literal[1] = FORMAT

    def encode(self) -> bytes:
        return canonical_json(self)


@dataclass(frozen=True, slots=True)
class _CompleteLists:
    """The payload with all participants and refusals of a round."""

    participants: Annotated[tuple[Participant, ...], Meta(max_length=MAX_PARTICIPANTS)]
    refusals: Annotated[tuple[Refusal, ...], Meta(max_length=MAX_PARTICIPANTS)]


@dataclass(frozen=True, slots=True)
class _Tag:
    format: int


_Record = TypeVar("_Record", RoundRecord, SnapshotRecord)
_JOB_FIELDS: Final = ("job_steps", "measures", "checks", "rate", "skipped_steps")


def _choose_format(record: RoundRecord | SnapshotRecord) -> int:
    """Return the ``format`` with which a commit or snapshot is stored: 5 with measures, 3 with only a job's steps."""
    if isinstance(record, RoundRecord) and record.measures is not None:
        return 5
    return FORMAT if record.job_steps is None else 3


def _encode_record(record: RoundRecord | SnapshotRecord) -> bytes:
    """Return a commit or snapshot record as canonical JSON, without the fields of shared jobs that it doesn't use."""
    used = {
        name: value for name, value in record_fields(record).items() if value is not None or name not in _JOB_FIELDS
    }
    return canonical_json(used | {"format": _choose_format(record)})


def _read_record(body: bytes | str, kind: type[_Record], **expected: object) -> _Record:
    """Parse what :func:`_encode_record` returned, or raise :class:`InvalidField`."""
    stored = load_object(body, MAX_RECORD_BYTES)
    record = convert(stored, kind, **expected)
    convert(stored, _Tag, format=_choose_format(record))
    return record


def parse_manifest(body: bytes) -> Manifest | Rejected:
    """Parse a run's ``manifest.json``, or return why it is invalid.

    This doesn't check that the fragments fit the model's tensors; ``manifest_layouts`` does.
    """
    return decode(body, Manifest, MAX_MANIFEST_BYTES)


def parse_round(body: bytes, run: str, round: int) -> RoundRecord | Rejected:
    """Parse the commit record of a round; reject it if it is invalid, or of another run or round."""
    return _parse_round(bytes(body), run, round)


@lru_cache(maxsize=32)  # several nodes in one process, such as simulated ones, read the same bytes
def _parse_round(body: bytes, run: str, round: int) -> RoundRecord | Rejected:
    """Parse and check the commit record of a round, or return why it is invalid. The results are cached."""
    return parse_or_reject(lambda: _read_record(body, RoundRecord, run=run, round=round))


def has_too_many_listed(record: RoundRecord) -> bool:
    """Return whether a commit record has more than :data:`MAX_LISTED` participants, or refusals.

    The complete lists must then be stored in a separate object.
    """
    return max(len(record.participants), len(record.refusals)) > MAX_LISTED


def encode_participants(record: RoundRecord) -> bytes:
    """Return all participants and refusals of a commit record as JSON, for storing them in a separate object."""
    return canonical_json(_CompleteLists(record.participants, record.refusals))


def shorten_record(record: RoundRecord, complete_lists: Section) -> RoundRecord:
    """Return a commit record that keeps only its first :data:`MAX_LISTED` participants and refusals.

    Args:
        complete_lists: The reference to the object with the complete lists. It is added to the record's sections.
    """
    return replace(
        record,
        participants=record.participants[:MAX_LISTED],
        refusals=record.refusals[:MAX_LISTED],
        unlisted_participants=max(len(record.participants) - MAX_LISTED, 0),
        sections=(*record.sections, complete_lists),
    )


def restore_participants(record: RoundRecord, body: bytes) -> RoundRecord | Rejected:
    """Return a shortened commit record with its complete lists of participants and refusals put back.

    Args:
        body: The downloaded object with the complete lists. It is rejected unless it matches the record.
    """
    section = record.participants_section
    lists = _parse_participants(bytes(body), section.sha256 if section is not None else "")
    if isinstance(lists, Rejected):
        return lists
    full = replace(record, participants=lists.participants, refusals=lists.refusals, unlisted_participants=0)
    if full.participant_count != record.participant_count:
        return Rejected("its number of participants differs from the record's")
    return full


@lru_cache(maxsize=16)  # as above; the lists of a thousand nodes take half a megabyte
def _parse_participants(body: bytes, sha256: str) -> _CompleteLists | Rejected:
    """Parse the object with a round's complete participants and refusals, if its digest is ``sha256``.

    Returns both lists, or why the object is invalid. The results are cached.
    """
    if digest(body) != sha256:
        return Rejected("its digest differs from the one in the record")
    return decode(body, _CompleteLists, MAX_PARTICIPANTS_BYTES)


def parse_snapshot(text: str, run: str) -> SnapshotRecord | Rejected:
    """Parse the record in the metadata of a snapshot (a node's update); reject it if invalid or of another run."""
    return parse_or_reject(lambda: _read_record(text, SnapshotRecord, run=run))


def parse_claim(body: bytes, run: str | None) -> Claim | Rejected:
    """Parse a process's claim on a task, or return why it is invalid.

    Args:
        run: The id of the run that the claim must belong to; None accepts any run.
    """
    if run is None:
        return decode(body, Claim, MAX_RECORD_BYTES)
    return decode(body, Claim, MAX_RECORD_BYTES, run=run)
