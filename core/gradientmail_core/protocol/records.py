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
from typing import Literal, TypeAlias, get_args

from gradientmail_core.mailbox.base import CreateGuarantee
from gradientmail_core.protocol.format_versions import FORMATS, NEWEST_FORMAT, READABLE_SINCE
from gradientmail_core.protocol.keys import MAX_ROUND, is_blob_key
from gradientmail_core.protocol.step_sets import StepSet, parse_steps
from gradientmail_core.protocol.strict_json import (
    HEX,
    MAX_COUNT,
    SHA256,
    Fields,
    InvalidField,
    Rejected,
    canonical_json,
    parse_object,
    parse_or_reject,
)
from gradientmail_core.protocol.update_checks import Rate, UpdateChecks, parse_checks, parse_rate, parse_skipped
from gradientmail_core.tensors.schema import ROLES

FORMAT = 1
"""The format of a record that has no fields of a later one. The run's own format is in its manifest."""

STEPS_FORMAT = 3
"""The format of a snapshot or commit that names the steps of a shared job."""
MEASURES_FORMAT = 5
"""The format of a commit that also has measures."""

MAX_MANIFEST_BYTES = 64 * 2**20
MAX_RECORD_BYTES = 2**20
MAX_PARTICIPANTS_BYTES = 8 * 2**20
MAX_PARTICIPANTS = 4096
MAX_LISTED = 64
"""Most participants, and most refusals, in a round record itself. Longer lists are stored in a payload of their own."""

MAX_DIMENSIONS = 64
MAX_SECONDS = 1e6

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
    key: str
    sha256: str
    codec: str
    result_sha256: str | None = None


@dataclass(frozen=True, slots=True)
class BasePart:
    """A group of tensors of a fragment's initial parameters, which is hashed and uploaded as one object.

    Attributes:
        pieces: The positions of its pieces in the fragment's layout. Their values are stored one after the other.
        sha256: The digest of the values in ``codec``.
        codec: ``"BF16"`` if that holds the values exactly, and otherwise ``"F32"``.
    """

    pieces: tuple[int, ...]
    sha256: str
    codec: str


@dataclass(frozen=True, slots=True)
class Participant:
    """A commit record's entry for a snapshot (a node's update) that was merged in the round.

    * ``node``, ``incarnation``: the process that published it.
    * ``snapshot``: digest of its :class:`SnapshotRecord`.
    * ``steps``, ``tokens``: the training it contains.
    * ``weight``: its share of the merge; the weights of a round sum to 1.
    * ``loss``: its training loss, if known. Nodes don't use it.
    """

    node: str
    incarnation: str
    snapshot: str
    steps: int
    tokens: int
    weight: float
    loss: float | None = None


@dataclass(frozen=True, slots=True)
class Refusal:
    """A commit record's entry for a snapshot (a node's update) that was not merged, with the reason.

    Attributes:
        incarnation: The random id of the node's process that published the snapshot.
        snapshot: The digest of the snapshot's :class:`SnapshotRecord`.
    """

    node: str
    incarnation: str
    snapshot: str
    reason: RefusalReason


@dataclass(frozen=True, slots=True)
class BatchShare:
    """A node's part of the global batch, in a run that divides the batch by the nodes' speeds.

    * ``samples``: samples per batch.
    * ``speed``: the node's smoothed speed in samples per second; 0 if unknown.
    """

    node: str
    samples: int
    speed: float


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

    step_seconds: float = 0.0
    quorum_seconds: float = 0.0
    commit_seconds: float = 0.0
    grace_seconds: float = 0.0
    delta_norm: float = 0.0
    lag_steps: float = 0.0
    slowest_step_seconds: float = 0.0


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

    first_digest: str | None = None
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

    run: str
    node: str
    nonce: str
    schema: tuple[tuple[str, tuple[int, ...], str], ...]
    plan: tuple[tuple[tuple[str, int, int], ...], ...]
    algorithm: Mapping[str, object]
    create_guarantee: CreateGuarantee
    aggregators: tuple[str, ...]
    frozen_fingerprint: str | None
    parameters: tuple[Section, ...]
    list_before_get: bool = False
    attribute: str | None = None
    format: int = NEWEST_FORMAT
    base: tuple[tuple[BasePart, ...], ...] = ()
    splits_work: bool = False
    conventions: Conventions = Conventions()
    is_mlx_adapter: bool = False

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

    interval: float = 0.0
    delay: float = 0.0
    is_game: bool = False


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

    run: str
    round: int
    node: str
    nonce: str
    prev: str
    step: int
    next_step: int
    newest_step: int
    aggregator: str
    sections: tuple[Section, ...]
    participants: tuple[Participant, ...]
    refusals: tuple[Refusal, ...]
    estimates: Estimates
    cosine: float | None
    merged_tokens: int
    final: bool = False
    shares: tuple[BatchShare, ...] = ()
    unlisted_participants: int = 0
    skipped: int | None = None
    reached_step: int = 0
    job_steps: StepSet | None = None
    format: int = FORMAT
    measures: JobMeasures | None = None
    checks: UpdateChecks | None = None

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

    run: str
    round: int
    node: str
    incarnation: str
    base: str
    data: str
    codec: str
    steps: int
    tokens: int
    local_step: int
    step_seconds: float
    early: bool = False
    final: bool = False
    preempted: bool = False
    commits_since_join: int = 0
    run_step: int = 0
    lag_steps: int = 0
    loss: float | None = None
    job_steps: StepSet | None = None
    format: int = FORMAT
    rate: Rate | None = None
    skipped_steps: StepSet | None = None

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

    run: str
    node: str
    incarnation: str
    nonce: str
    format: int = FORMAT

    def encode(self) -> bytes:
        """Return the claim as canonical JSON."""
        return canonical_json(self)


def _check_format(fields: Fields) -> None:
    """Raise :class:`InvalidField` unless this library can read the record's ``format``."""
    version = fields.count("format")
    if version not in FORMATS:
        raise InvalidField(f"it has format {version}, but this version reads formats up to {max(FORMATS)}")


def _encode_record(record: RoundRecord | SnapshotRecord) -> bytes:
    """Return a commit or snapshot record as canonical JSON, without the fields of shared jobs that it doesn't use.

    The stored ``format`` is :data:`MEASURES_FORMAT` if the record has measures, :data:`STEPS_FORMAT` if it has only
    steps of a job, and otherwise the record's own, which is 1.
    """
    fields = {name: getattr(record, name) for name in record.__slots__}
    omitted_if_none = ("checks", "rate", "skipped_steps")
    fields = {name: value for name, value in fields.items() if value is not None or name not in omitted_if_none}

    if fields.get("measures") is not None:
        return canonical_json(fields | {"format": MEASURES_FORMAT})
    fields.pop("measures", None)
    if record.job_steps is None:
        del fields["job_steps"]
        return canonical_json(fields)
    return canonical_json(fields | {"format": STEPS_FORMAT})


def _parse_job_steps(fields: Fields) -> StepSet | None:
    """Parse the ``job_steps`` of a commit or snapshot record; return None if its format has no such field."""
    return parse_steps(fields, "job_steps") if fields.count("format") in (STEPS_FORMAT, MEASURES_FORMAT) else None


def _parse_measures(fields: Fields) -> JobMeasures:
    """Parse a commit's :class:`JobMeasures`, and clamp each number to its valid range."""
    interval, delay = (min(max(fields.number(name), 0.0), MAX_COUNT) for name in ("interval", "delay"))
    return JobMeasures(interval, delay, "is_game" in fields and fields.flag("is_game"))


def _check_run(fields: Fields, run: str) -> None:
    """Raise :class:`InvalidField` unless the record belongs to the run with this id."""
    if fields.text("run", HEX) != run:
        raise InvalidField("it belongs to another run")


def _parse_section(fields: Fields) -> Section:
    """Parse a record's reference to a payload; raise :class:`InvalidField` if any of its fields is invalid."""
    name = fields.text("name")
    if name not in get_args(SectionName):
        raise InvalidField(f"unknown section {name[:20]!r}")
    key = fields.text("key")
    if not is_blob_key(key):
        raise InvalidField("the key of a section is not a payload's key")
    result_sha256 = fields.optional_text("result_sha256", SHA256)
    if (result_sha256 is not None) != (name == "change"):
        raise InvalidField("result_sha256 must be given for a change, and for nothing else")
    sha256 = fields.text("sha256", SHA256)
    codec = fields.text("codec", longest=64)
    return Section(name, key, sha256, codec, result_sha256)  # type: ignore[arg-type]  # the name was checked above


def _parse_sections(fields: Fields, name: str, max_count: int) -> tuple[Section, ...]:
    """Parse the field ``name`` as a list of at most ``max_count`` references to payloads."""
    return tuple(_parse_section(section) for section in fields.objects(name, max_count))


def _parse_participant(fields: Fields) -> Participant:
    """Parse a commit's entry for a merged snapshot; raise :class:`InvalidField` if it is invalid."""
    weight = fields.number("weight")
    if not 0 <= weight <= 1:
        raise InvalidField("a weight is not between 0 and 1")
    return Participant(
        node=fields.text("node", longest=64),
        incarnation=fields.text("incarnation", HEX),
        snapshot=fields.text("snapshot", SHA256),
        steps=fields.count("steps"),
        tokens=fields.count("tokens"),
        weight=weight,
        loss=fields.optional_number("loss"),
    )


def _parse_share(fields: Fields) -> BatchShare:
    """Parse a node's share of the global batch; raise :class:`InvalidField` if it is invalid or empty."""
    samples = fields.count("samples", 2**31)
    speed = fields.number("speed")
    if samples < 1 or speed < 0:
        raise InvalidField("a batch share needs at least one sample and a speed that is not negative")
    return BatchShare(fields.text("node", longest=64), samples, speed)


def _parse_refusal(fields: Fields) -> Refusal:
    """Parse a commit's entry for a refused snapshot; raise :class:`InvalidField` if it is invalid."""
    reason = fields.text("reason")
    if reason not in get_args(RefusalReason):
        raise InvalidField(f"unknown refusal reason {reason[:20]!r}")
    return Refusal(
        node=fields.text("node", longest=64),
        incarnation=fields.text("incarnation", longest=64),
        snapshot=fields.text("snapshot", longest=64),
        reason=reason,  # type: ignore[arg-type]  # checked against the known reasons above
    )


def _parse_estimates(fields: Fields) -> Estimates:
    """Parse a commit's moving averages, and clamp each of them to its valid range."""
    return Estimates(
        step_seconds=_parse_seconds(fields, "step_seconds"),
        quorum_seconds=_parse_seconds(fields, "quorum_seconds"),
        commit_seconds=_parse_seconds(fields, "commit_seconds"),
        grace_seconds=_parse_seconds(fields, "grace_seconds"),
        delta_norm=max(fields.number("delta_norm"), 0.0),
        lag_steps=min(max(fields.number("lag_steps"), 0.0), MAX_COUNT),
        # Records of earlier versions of the library lack it.
        slowest_step_seconds=_parse_seconds(fields, "slowest_step_seconds")
        if "slowest_step_seconds" in fields
        else 0.0,
    )


def _parse_seconds(fields: Fields, name: str) -> float:
    """Parse the field ``name`` as a duration, clamped to the range from 0 to :data:`MAX_SECONDS`."""
    # Bounded, so that no sum or product of a few durations becomes infinite.
    return min(max(fields.number(name), 0.0), MAX_SECONDS)


def _parse_tensor(item: object) -> tuple[str, tuple[int, ...], str]:
    """Parse an entry of the manifest's schema as ``(name, shape, role)``, or raise :class:`InvalidField`."""
    match item:
        case [str() as name, [*shape], str() as role] if len(name) <= 512 and role in ROLES:
            sizes = tuple(size for size in shape if type(size) is int and 0 <= size <= MAX_COUNT)
            if len(sizes) == len(shape) <= MAX_DIMENSIONS:
                return name, sizes, role
    raise InvalidField("a tensor is not [name, shape, role]")


def _parse_aggregator(item: object) -> str:
    """Return a node name from the manifest; raise :class:`InvalidField` unless it is a short enough string."""
    if not isinstance(item, str) or len(item) > 64:
        raise InvalidField("an aggregator is not a node id")
    return item


def _parse_piece(item: object) -> tuple[str, int, int]:
    """Parse a fragment's piece as ``(tensor name, first row, end row)``, or raise :class:`InvalidField`."""
    match item:
        case [str() as name, int() as start, int() as stop] if -1 <= start <= stop <= MAX_COUNT:
            return name, start, stop
    raise InvalidField("a piece of the plan is not [tensor, first row, last row]")


def _parse_pieces(item: object) -> tuple[tuple[str, int, int], ...]:
    """Parse one fragment of the manifest's plan: a non-empty list of ``(tensor name, first row, end row)``."""
    if not isinstance(item, list) or not item:
        raise InvalidField("a fragment of the plan is not a list of pieces")
    return tuple(_parse_piece(piece) for piece in item)


def _parse_base_parts(item: object) -> tuple[BasePart, ...]:
    """Parse the manifest's list of the parts in which one fragment's initial parameters are uploaded."""
    if not isinstance(item, list):
        raise InvalidField("a fragment of the base is not a list of parts")
    return tuple(_parse_base_part(Fields(part, "a part of the base")) for part in item)


def _parse_base_part(fields: Fields) -> BasePart:
    """Parse the manifest's entry for one part of the initial parameters, or raise :class:`InvalidField`."""
    items = fields.items("pieces", 10**6)
    codec = fields.text("codec")
    pieces = tuple(piece for piece in items if type(piece) is int)
    if len(pieces) != len(items) or codec not in ("F32", "BF16"):
        raise InvalidField("a part of the base has invalid pieces or an unknown codec")
    return BasePart(pieces, fields.text("sha256", SHA256), codec)


def _parse_conventions(fields: Fields) -> Conventions:
    return Conventions(
        first_digest=fields.optional_text("first_digest", SHA256),
        has_result_checksums=fields.flag("has_result_checksums"),
        has_payload_checksums=fields.flag("has_payload_checksums"),
        has_older_seeds=fields.flag("has_older_seeds"),
        has_pulse=fields.flag("has_pulse"),
        allows_compaction=fields.flag("allows_compaction"),
    )


def parse_manifest(body: bytes) -> Manifest | Rejected:
    """Parse a run's ``manifest.json``, or return why it is invalid.

    This doesn't check that the fragments fit the model's tensors; ``manifest_layouts`` does.
    """

    def parse() -> Manifest:
        fields = parse_object(body, MAX_MANIFEST_BYTES)
        _check_format(fields)
        guarantee = fields.text("create_guarantee")
        if guarantee not in get_args(CreateGuarantee):
            raise InvalidField(f"unknown create guarantee {guarantee[:20]!r}")

        manifest = Manifest(
            run=fields.text("run", HEX),
            node=fields.text("node", longest=64),
            nonce=fields.text("nonce", HEX),
            schema=tuple(_parse_tensor(item) for item in fields.items("schema", 10**6)),
            plan=tuple(_parse_pieces(item) for item in fields.items("plan", 1000)),
            algorithm=fields.mapping("algorithm"),
            create_guarantee=guarantee,  # type: ignore[arg-type]  # one of the values checked above
            aggregators=tuple(_parse_aggregator(item) for item in fields.items("aggregators", 1000)),
            frozen_fingerprint=fields.optional_text("frozen_fingerprint", SHA256),
            parameters=_parse_sections(fields, "parameters", 1000),
            list_before_get=fields.flag("list_before_get"),
            attribute=fields.optional_text("attribute"),
            format=fields.count("format"),
            base=tuple(map(_parse_base_parts, fields.items("base", 1000))),
            splits_work=fields.flag("splits_work"),
            conventions=_parse_conventions(fields.object("conventions")) if "conventions" in fields else Conventions(),
            is_mlx_adapter="is_mlx_adapter" in fields and fields.flag("is_mlx_adapter"),
        )

        covered = [sorted(piece for part in parts for piece in part.pieces) for parts in manifest.base]
        if covered and covered != [list(range(len(pieces))) for pieces in manifest.plan]:
            raise InvalidField("the base doesn't contain each piece of the plan exactly once")
        if not len(manifest.plan) == len(manifest.aggregators) == len(manifest.parameters) > 0:
            raise InvalidField("plan, aggregators and parameters must have one entry for each fragment")
        return manifest

    return parse_or_reject(parse)


def parse_round(body: bytes, run: str, round: int) -> RoundRecord | Rejected:
    """Parse the commit record of a round; reject it if it is invalid, or of another run or round."""
    return _parse_round(bytes(body), run, round)


@lru_cache(maxsize=32)  # several nodes in one process, such as simulated ones, read the same bytes
def _parse_round(body: bytes, run: str, round: int) -> RoundRecord | Rejected:
    """Parse and check the commit record of a round, or return why it is invalid. The results are cached."""

    def parse() -> RoundRecord:
        fields = parse_object(body, MAX_RECORD_BYTES)
        _check_format(fields)
        _check_run(fields, run)
        record = RoundRecord(
            run=run,
            round=fields.count("round", MAX_ROUND),
            node=fields.text("node", longest=64),
            nonce=fields.text("nonce", HEX),
            prev=fields.text("prev", SHA256),
            step=fields.count("step"),
            next_step=fields.count("next_step"),
            newest_step=fields.count("newest_step"),
            aggregator=fields.text("aggregator", longest=64),
            sections=_parse_sections(fields, "sections", 8),
            participants=tuple(_parse_participant(item) for item in fields.objects("participants", MAX_PARTICIPANTS)),
            refusals=tuple(_parse_refusal(item) for item in fields.objects("refusals", MAX_PARTICIPANTS)),
            estimates=_parse_estimates(fields.object("estimates")),
            cosine=fields.optional_number("cosine"),
            merged_tokens=fields.count("merged_tokens"),
            final=fields.flag("final"),
            shares=tuple(_parse_share(item) for item in fields.objects("shares", MAX_PARTICIPANTS)),
            unlisted_participants=fields.count("unlisted_participants", MAX_PARTICIPANTS),
            skipped=fields.optional_count("skipped"),
            reached_step=fields.count("reached_step"),
            checks=parse_checks(fields),
            job_steps=_parse_job_steps(fields),
            measures=_parse_measures(fields.object("measures")) if fields.count("format") == MEASURES_FORMAT else None,
        )

        if record.round != round:
            raise InvalidField(f"it is the record of round {record.round}")
        if record.next_step <= record.step:
            raise InvalidField("next_step is not after step")
        if not any(section.name in ("parameters", "change") for section in record.sections):
            raise InvalidField("it names no parameters")
        return record

    return parse_or_reject(parse)


def has_too_many_listed(record: RoundRecord) -> bool:
    """Return whether a commit record has more than :data:`MAX_LISTED` participants, or refusals.

    The complete lists must then be stored in a separate object.
    """
    return max(len(record.participants), len(record.refusals)) > MAX_LISTED


def encode_participants(record: RoundRecord) -> bytes:
    """Return all participants and refusals of a commit record as JSON, for storing them in a separate object."""
    return canonical_json({"participants": record.participants, "refusals": record.refusals})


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
    participants, refusals = lists
    full = replace(record, participants=participants, refusals=refusals, unlisted_participants=0)
    if full.participant_count != record.participant_count:
        return Rejected("its number of participants differs from the record's")
    return full


@lru_cache(maxsize=16)  # as above; the lists of a thousand nodes take half a megabyte
def _parse_participants(body: bytes, sha256: str) -> tuple[tuple[Participant, ...], tuple[Refusal, ...]] | Rejected:
    """Parse the object with a round's complete participants and refusals, if its digest is ``sha256``.

    Returns both lists, or why the object is invalid. The results are cached.
    """

    def parse() -> tuple[tuple[Participant, ...], tuple[Refusal, ...]]:
        if digest(body) != sha256:
            raise InvalidField("its digest differs from the one in the record")
        fields = parse_object(body, MAX_PARTICIPANTS_BYTES)
        return (
            tuple(_parse_participant(item) for item in fields.objects("participants", MAX_PARTICIPANTS)),
            tuple(_parse_refusal(item) for item in fields.objects("refusals", MAX_PARTICIPANTS)),
        )

    return parse_or_reject(parse)


def parse_snapshot(text: str, run: str) -> SnapshotRecord | Rejected:
    """Parse the record in the metadata of a snapshot (a node's update); reject it if invalid or of another run."""

    def parse() -> SnapshotRecord:
        fields = parse_object(text, MAX_RECORD_BYTES)
        _check_format(fields)
        _check_run(fields, run)
        return SnapshotRecord(
            run=run,
            round=fields.count("round", MAX_ROUND),
            node=fields.text("node", longest=64),
            incarnation=fields.text("incarnation", HEX),
            base=fields.text("base", SHA256),
            data=fields.text("data", SHA256),
            codec=fields.text("codec", longest=64),
            steps=fields.count("steps", 2**31),
            tokens=fields.count("tokens"),
            local_step=fields.count("local_step"),
            step_seconds=_parse_seconds(fields, "step_seconds"),
            early=fields.flag("early"),
            final=fields.flag("final"),
            preempted=fields.flag("preempted"),
            commits_since_join=fields.count("commits_since_join"),
            rate=parse_rate(fields),
            skipped_steps=parse_skipped(fields) or None,
            run_step=fields.count("run_step"),
            lag_steps=fields.count("lag_steps"),
            loss=fields.optional_number("loss"),
            job_steps=_parse_job_steps(fields),
        )

    return parse_or_reject(parse)


def parse_claim(body: bytes, run: str | None) -> Claim | Rejected:
    """Parse a process's claim on a task, or return why it is invalid.

    Args:
        run: The id of the run that the claim must belong to; None accepts any run.
    """

    def parse() -> Claim:
        fields = parse_object(body, MAX_RECORD_BYTES)
        _check_format(fields)
        if run is not None:
            _check_run(fields, run)
        return Claim(
            run=fields.text("run", HEX),
            node=fields.text("node", longest=64),
            incarnation=fields.text("incarnation", HEX),
            nonce=fields.text("nonce", HEX),
        )

    return parse_or_reject(parse)
