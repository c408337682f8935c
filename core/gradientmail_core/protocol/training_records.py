"""The trainings of a mailbox, and where their runs are.

Created once in the mailbox itself, also for runs in its folders::

    job/trainings/{n:010d}                      a training, another description of it, or its move to a checkpoint;
                                                the last record names the training that readers mean

Written with a plain put::

    job/best/{stage}-{file}-{part}              the best model from before that checkpoint; an empty part ends a file
    job/replaced                                in the run that the training has moved away from
    job/stopped                                 in a run that a machine has left after Ctrl-C
"""

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from gradientmail_core.protocol.keys import JOB
from gradientmail_core.protocol.records import MAX_RECORD_BYTES
from gradientmail_core.protocol.strict_json import HEX, Fields, Rejected, parse_object, parse_or_reject

REPLACED: Final = f"{JOB}replaced"
STOPPED: Final = f"{JOB}stopped"
MAX_STAGE: Final = 900_000
"""The name of a folder has six digits for it, and further stages need room."""
MAX_WEIGHTS: Final = 64
MAX_TENSORS: Final = 48
"""Enough to meet one of the few kinds of layers into which an adapter was merged."""
_TAG: Final = re.compile(r"([0-9a-f]{8})?\Z")
_SEEDS: Final = re.compile(r"([0-9a-f]{16})?\Z")

ANY: Final = "*"
"""Stands for a hyperparameter with a path, the date or the host's name. It equals every other value."""
HASHED: Final = "#"
"""Begins the digest of a text. Texts aren't stored, because they may be keys."""
POSITIONAL: Final = "argument "
"""Begins the label of an argument without a flag, as in ``argument 1``."""
IN_FILE: Final = " in the configuration"
"""Ends the label of an option that comes from a configuration file."""
CONTENT_OF: Final = "the content of "
"""Comes before the label of an option, where the files that it names are meant."""
SCRIPT: Final = "the script"


@dataclass(frozen=True, slots=True)
class Content:
    """What a command has found at a path that one of its options names.

    Attributes:
        files: The digests of the files that were there before the command, separated by spaces.
        written: Those of the files that the command has written itself, before this training.
        is_output: Whether the path holds the project's own folder, and so fills up while the command runs.
    """

    files: str = ""
    written: str = ""
    is_output: bool = False

    def find_extra(self, other: "Content") -> set[str]:
        """Return the digests of the files that were here before the command, and that ``other`` lacks."""
        return set(self.files.split()).difference(other.files.split(), other.written.split())


@dataclass(frozen=True, slots=True)
class Command:
    """A training's command line. Texts and files are stored as digests.

    Attributes:
        options: The values of its arguments and of the entries in its configuration files, by labels such as ``--lr``.
            Those that are known to be the machine's are left out.
        code: The script, and the modules of its project.
        batch: The product of its options for the batch size and the accumulation.
        paths: The files that were there before the command, for each of the ``options`` that names any.
        addresses: ``"mailbox"`` or ``"node"``, for each of the ``options`` whose value the script has passed as that.
        configurations: The project's small files of settings that the script has opened by itself, by their paths.
    """

    options: Mapping[str, str] = field(default_factory=dict)
    code: Mapping[str, str] = field(default_factory=dict)
    batch: str = "1"
    paths: Mapping[str, Content] = field(default_factory=dict)
    addresses: Mapping[str, str] = field(default_factory=dict)
    configurations: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Weights:
    """A sample of a model's initial weights, by which a machine recognizes the training that it belongs to.

    Attributes:
        tensors: A few values of some trained tensors, by the tensors' names.
        origin: ``"loaded"`` from a pretrained model, ``"trained"`` if they look so, ``"seeded"``, ``"added"`` to a
            frozen model, or empty if unknown.
        adapter: Sums of values from the half of a LoRA adapter that begins as zeros. Empty without such an adapter.
    """

    tensors: Mapping[str, tuple[float, ...]] = field(default_factory=dict)
    origin: str = ""
    adapter: tuple[float, ...] = ()


@dataclass(frozen=True, slots=True)
class Data:
    """Digests of a dataset's samples, by which a machine recognizes the training that it belongs to.

    Attributes:
        fields: For each field of the samples, the digests of its values in many samples.
        prompt: A digest of the prefix that the first samples have in common.
        openings: A digest of the few tokens that follow this prefix in each of them.
    """

    fields: Mapping[str, str] = field(default_factory=dict)
    prompt: str = ""
    openings: str = ""


@dataclass(frozen=True, slots=True)
class Evidence:
    """The facts about a training that don't come from its trainer: its command, weights, data and machine.

    Attributes:
        data: None before a loop has shown its data, or if each machine has its own.
        machine: A digest of the GPUs and the libraries' versions.
    """

    command: Command = Command()
    weights: Weights = Weights()
    data: Data | None = None
    machine: str = ""


@dataclass(frozen=True, slots=True)
class Identity:
    """The facts by which a machine recognizes its training among those of a mailbox, before it joins.

    Only values that two machines both have are compared.

    Attributes:
        settings: The same on all machines, such as the trainer and its learning rate.
        details: Usually the same, such as the seed and the model's layers.
        circumstances: May change with the machine or the day, such as a digest of the data.
        command: A digest of the process's arguments, and of the files that they name.
        step: The step of its checkpoint.
        is_resumed: Whether it has a checkpoint. Some have no step.
        evidence: None up to format 10, and up to format 12 without a launcher.
    """

    settings: Mapping[str, str] = field(default_factory=dict)
    details: Mapping[str, str] = field(default_factory=dict)
    circumstances: Mapping[str, str] = field(default_factory=dict)
    command: str = ""
    processes: int = 1
    step: int = 0
    is_resumed: bool = False
    evidence: Evidence | None = None


@dataclass(frozen=True, slots=True)
class Beginning:
    """Where the run of a training is stored in the mailbox, and from which checkpoint it starts.

    Attributes:
        stage: The number in the name of the run's folder.
        tag: The hex digits in that name, or empty.
        step: The step after which the run begins.
        is_resumed: Whether it starts from a checkpoint. Some have no step.
        decisions: The state that the trainer had reached by its evaluations until then, such as its best model, as
            JSON.
    """

    stage: int = 0
    tag: str = ""
    step: int = 0
    is_resumed: bool = False
    decisions: str = ""


@dataclass(frozen=True, slots=True)
class Start:
    """One start of a command. All its trainings and hosts have the same.

    Attributes:
        time: When it began, in seconds since 1970. That also tells it from other starts.
        command: The command as ``status`` shows it.
        digest: A digest of the whole command, and of the files that it names.
        seeds: The id of the random numbers that were drawn for it. Empty outside of the project's own mailbox.
    """

    time: float
    command: str = ""
    digest: str = ""
    seeds: str = ""


@dataclass(frozen=True, slots=True)
class TrainingRecord:
    """An entry in a mailbox's list of trainings: how to recognize a training, and where its run is.

    Attributes:
        training: The random id of the training.
        after: The id of the training that the same command ran before; None for the command's first.
        start: The start that has written the record. None up to format 12.
        is_removed: Whether the user has deleted the training. Its earlier records then don't count.
        instead_of: The id of an unfinished training that differs, if the user was told how to continue that instead.
    """

    training: str
    after: str | None
    identity: Identity
    beginning: Beginning
    start: Start | None = None
    is_removed: bool = False
    instead_of: str | None = None

    @property
    def seeds(self) -> str:
        """The id of the random numbers with which the training's script has run, or an empty string."""
        return self.start.seeds if self.start else ""


def training_key(number: int) -> str:
    """Return the key of the ``number``-th entry in a mailbox's list of trainings, counted from 0."""
    return f"{JOB}trainings/{number:010d}"


def best_key(stage: int, file: int, part: int) -> str:
    """Return the key of a part of one file of the best model from before the checkpoint that a run starts from.

    Args:
        stage: The number of that run's folder.
    """
    return f"{JOB}best/{stage}-{file}-{part}"


def parse_training(body: bytes | str) -> TrainingRecord | Rejected:
    """Parse an entry of a mailbox's list of trainings, or return why it is invalid."""

    def parse() -> TrainingRecord:
        fields = parse_object(body, MAX_RECORD_BYTES)
        identity_fields = fields.object("identity")
        beginning_fields = fields.object("beginning")
        identity = Identity(
            settings=_parse_texts(identity_fields, "settings"),
            details=_parse_texts(identity_fields, "details"),
            circumstances=_parse_texts(identity_fields, "circumstances"),
            command=identity_fields.text("command"),
            processes=identity_fields.count("processes"),
            step=identity_fields.count("step"),
            is_resumed=identity_fields.flag("is_resumed"),
            evidence=_parse_evidence(identity_fields) if fields.mapping("identity").get("evidence") else None,
        )
        beginning = Beginning(
            stage=beginning_fields.count("stage", MAX_STAGE),
            tag=beginning_fields.text("tag", _TAG),
            decisions=beginning_fields.text("decisions", longest=MAX_RECORD_BYTES),
            step=beginning_fields.count("step"),
            is_resumed=beginning_fields.flag("is_resumed"),
        )
        after = fields.optional_text("after", HEX)
        start = _parse_start(fields.object("start")) if fields.has_value("start") else None
        is_removed = "is_removed" in fields and fields.flag("is_removed")
        instead_of = fields.text("instead_of", HEX) if fields.has_value("instead_of") else None
        return TrainingRecord(fields.text("training", HEX), after, identity, beginning, start, is_removed, instead_of)

    return parse_or_reject(parse)


def _parse_start(fields: Fields) -> Start:
    """Parse the field ``start`` of a training."""
    return Start(fields.number("time"), fields.text("command"), fields.text("digest"), fields.text("seeds", _SEEDS))


def _parse_evidence(identity: Fields) -> Evidence:
    """Parse the field ``evidence`` of a training's identity: its command, initial weights, data and machine."""
    fields = identity.object("evidence")
    command = _parse_command(fields.object("command"))

    weight_fields = fields.object("weights")
    tensors = {name: _parse_weights(weight_fields.object("tensors"), name) for name in weight_fields.mapping("tensors")}
    adapter = _parse_weights(weight_fields, "adapter") if "adapter" in weight_fields else ()
    weights = Weights(tensors, weight_fields.text("origin"), adapter)

    data = None
    if identity.mapping("evidence").get("data") is not None:
        data_fields = fields.object("data")
        data = Data(_parse_texts(data_fields, "fields"), data_fields.text("prompt"), data_fields.text("openings"))
    return Evidence(command, weights, data, fields.text("machine"))


def _parse_command(fields: Fields) -> Command:
    """Parse the command in a training's evidence."""
    paths = {}
    for label in fields.mapping("paths") if "paths" in fields else ():  # format 11 has none
        content = fields.object("paths").object(label)
        files, written = (content.text(name, longest=MAX_RECORD_BYTES) for name in ("files", "written"))
        paths[label] = Content(files, written, content.flag("is_output"))
    texts = ("options", "code", *(name for name in ("addresses", "configurations") if name in fields))  # format 13
    return Command(batch=fields.text("batch"), paths=paths, **{name: _parse_texts(fields, name) for name in texts})


def _parse_weights(fields: Fields, name: str) -> tuple[float, ...]:
    """Parse the field ``name`` as a list of at most :data:`MAX_WEIGHTS` finite numbers."""
    return tuple(Fields({"weight": item}).number("weight") for item in fields.items(name, MAX_WEIGHTS))


def _parse_texts(fields: Fields, name: str) -> dict[str, str]:
    """Parse the field ``name`` as a JSON object whose values are all strings."""
    return {key: fields.object(name).text(key, longest=MAX_RECORD_BYTES) for key in fields.mapping(name)}


def parse_decisions(beginning: Beginning) -> Mapping[str, object]:
    """Parse the JSON in which a run's beginning stores what its trainer had decided by earlier evaluations.

    Returns an empty mapping if ``beginning.decisions`` isn't a valid JSON object.
    """
    try:
        decisions = json.loads(beginning.decisions)
    except (ValueError, RecursionError):
        return {}
    return decisions if isinstance(decisions, dict) else {}
