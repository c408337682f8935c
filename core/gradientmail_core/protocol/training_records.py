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
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Annotated, Final, TypeAlias

from msgspec import Meta

from gradientmail_core.protocol.keys import JOB
from gradientmail_core.protocol.records import MAX_RECORD_BYTES
from gradientmail_core.protocol.strict_json import Count, Hex, Number, Omissible, Rejected, Text, decode, matching

REPLACED: Final = f"{JOB}replaced"
STOPPED: Final = f"{JOB}stopped"
MAX_STAGE: Final = 900_000
"""The name of a folder has six digits for it, and further stages need room."""
MAX_WEIGHTS: Final = 64
MAX_TENSORS: Final = 48
"""Enough to meet one of the few kinds of layers into which an adapter was merged."""

SampledValues: TypeAlias = Annotated[tuple[Number, ...], Meta(max_length=MAX_WEIGHTS)]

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
    batch: Text = "1"
    paths: Omissible[Mapping[str, Content]] = field(default_factory=dict)
    addresses: Omissible[Mapping[str, str]] = field(default_factory=dict)
    configurations: Omissible[Mapping[str, str]] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Weights:
    """A sample of a model's initial weights, by which a machine recognizes the training that it belongs to.

    Attributes:
        tensors: A few values of some trained tensors, by the tensors' names.
        origin: ``"loaded"`` from a pretrained model, ``"trained"`` if they look so, ``"seeded"``, ``"added"`` to a
            frozen model, or empty if unknown.
        adapter: Sums of values from the half of a LoRA adapter that begins as zeros. Empty without such an adapter.
    """

    tensors: Mapping[str, SampledValues] = field(default_factory=dict)
    origin: Text = ""
    adapter: Omissible[SampledValues] = ()


@dataclass(frozen=True, slots=True)
class Data:
    """Digests of a dataset's samples, by which a machine recognizes the training that it belongs to.

    Attributes:
        fields: For each field of the samples, the digests of its values in many samples.
        prompt: A digest of the prefix that the first samples have in common.
        openings: A digest of the few tokens that follow this prefix in each of them.
    """

    fields: Mapping[str, str] = field(default_factory=dict)
    prompt: Text = ""
    openings: Text = ""


@dataclass(frozen=True, slots=True)
class Evidence:
    """The facts about a training that don't come from its trainer: its command, weights, data and machine.

    Attributes:
        data: None before a loop has shown its data, or if each machine has its own.
        machine: A digest of the GPUs and the libraries' versions.
    """

    command: Command = Command()
    weights: Weights = Weights()
    data: Omissible[Data | None] = None
    machine: Text = ""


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
    command: Text = ""
    processes: Count = 1
    step: Count = 0
    is_resumed: bool = False
    evidence: Omissible[Evidence | None] = None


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

    stage: Annotated[int, Meta(ge=0, le=MAX_STAGE)] = 0
    tag: Annotated[str, matching("([0-9a-f]{8})?")] = ""
    step: Count = 0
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

    time: Number
    command: Text = ""
    digest: Text = ""
    seeds: Annotated[str, matching("([0-9a-f]{16})?")] = ""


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

    training: Hex
    after: Hex | None
    identity: Identity
    beginning: Beginning
    start: Omissible[Start | None] = None
    is_removed: Omissible[bool] = False
    instead_of: Omissible[Hex | None] = None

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
    return decode(body, TrainingRecord, MAX_RECORD_BYTES)


def parse_decisions(beginning: Beginning) -> Mapping[str, object]:
    """Parse the JSON in which a run's beginning stores what its trainer had decided by earlier evaluations.

    Returns an empty mapping if ``beginning.decisions`` isn't a valid JSON object.
    """
    try:
        decisions = json.loads(beginning.decisions)
    except (ValueError, RecursionError):
        return {}
    return decisions if isinstance(decisions, dict) else {}
