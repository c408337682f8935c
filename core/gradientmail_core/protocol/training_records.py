"""The trainings of a mailbox, and where their runs are.

Created once in the mailbox itself, also for runs in its folders::

    job/trainings/{n:010d}                      a training, another description of it, or its move to a checkpoint

Written with a plain put::

    job/best/{stage}-{file}-{part}              the best model from before that checkpoint; an empty part ends a file
    job/replaced                                in the run that the training has moved away from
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
MAX_STAGE: Final = 900_000
"""The name of a folder has six digits for it, and further stages need room."""
MAX_WEIGHTS: Final = 64
_TAG: Final = re.compile(r"([0-9a-f]{8})?\Z")


@dataclass(frozen=True, slots=True)
class Identity:
    """What a machine knows of a training before it joins. Only values that two machines both have are compared.

    Attributes:
        settings: The same on all machines, such as the trainer and its learning rate.
        details: Usually the same, such as the seed and the model's layers.
        circumstances: May change with the machine or the day, such as a digest of the data.
        command: A digest of the process's arguments, and of the files that they name.
        step: The step of its checkpoint.
        is_resumed: Whether it has a checkpoint. Some have no step.
        weights: A few values of a trained tensor.
    """

    settings: Mapping[str, str] = field(default_factory=dict)
    details: Mapping[str, str] = field(default_factory=dict)
    circumstances: Mapping[str, str] = field(default_factory=dict)
    command: str = ""
    processes: int = 1
    step: int = 0
    is_resumed: bool = False
    weights: tuple[float, ...] = ()


@dataclass(frozen=True, slots=True)
class Beginning:
    """A run in the folder with this ``stage`` and ``tag``, which begins after ``step``.

    ``decisions`` is what the trainer had decided by its evaluations until then, as JSON.
    """

    stage: int = 0
    tag: str = ""
    step: int = 0
    is_resumed: bool = False
    decisions: str = ""


@dataclass(frozen=True, slots=True)
class TrainingRecord:
    """Describes the ``training`` with this nonce, which its command has begun ``after`` another one, or first."""

    training: str
    after: str | None
    identity: Identity
    beginning: Beginning


def training_key(number: int) -> str:
    """Return the key of the ``number``-th record."""
    return f"{JOB}trainings/{number:010d}"


def best_key(stage: int, file: int, part: int) -> str:
    """Return the key of a part of the best model from before a stage."""
    return f"{JOB}best/{stage}-{file}-{part}"


def parse_training(body: bytes | str) -> TrainingRecord | Rejected:
    """Return the record in ``body``."""

    def parse() -> TrainingRecord:
        fields = parse_object(body, MAX_RECORD_BYTES)
        own, first = fields.object("identity"), fields.object("beginning")
        identity = Identity(
            _parse_texts(own, "settings"),
            _parse_texts(own, "details"),
            _parse_texts(own, "circumstances"),
            own.text("command"),
            own.count("processes"),
            own.count("step"),
            own.flag("is_resumed"),
            tuple(Fields({"weight": one}).number("weight") for one in own.items("weights", MAX_WEIGHTS)),
        )
        place = first.count("stage", MAX_STAGE), first.text("tag", _TAG)
        decisions = first.text("decisions", longest=MAX_RECORD_BYTES)
        beginning = Beginning(*place, first.count("step"), first.flag("is_resumed"), decisions)
        return TrainingRecord(fields.text("training", HEX), fields.optional_text("after", HEX), identity, beginning)

    return parse_or_reject(parse)


def _parse_texts(fields: Fields, name: str) -> dict[str, str]:
    return {key: fields.object(name).text(key) for key in fields.mapping(name)}


def parse_decisions(beginning: Beginning) -> Mapping[str, object]:
    """Return its ``decisions``; nothing if they can't be read."""
    try:
        decisions = json.loads(beginning.decisions)
    except (ValueError, RecursionError):
        return {}
    return decisions if isinstance(decisions, dict) else {}
