"""Messages from a node's process to the demo: one JSON object per line of standard output.

Other lines, such as output of a library, are ignored.
"""

import dataclasses
import json
from collections.abc import Mapping
from dataclasses import dataclass
from typing import TypeAlias


@dataclass(frozen=True, slots=True)
class Started:
    """A node's message that it starts to train. ``step`` is above 0 if it joined a run that had already begun."""

    step: int


@dataclass(frozen=True, slots=True)
class Stepped:
    """A node's progress; ``loss`` is that of the last batch.

    ``rounds`` counts the run's commits. ``requests`` and ``bytes`` (both directions) are this node's use of the
    mailbox.
    """

    step: int
    loss: float
    rounds: int = 0
    requests: int = 0
    bytes: int = 0


@dataclass(frozen=True, slots=True)
class Notice:
    """A log message to show, such as "b is gone"."""

    text: str


@dataclass(frozen=True, slots=True)
class Ended:
    """The node finished training and left the run. It made ``steps`` of the job's steps."""

    steps: int


Message: TypeAlias = Started | Stepped | Notice | Ended

_KINDS = {kind.__name__.lower(): kind for kind in (Started, Stepped, Notice, Ended)}


def to_line(message: Message) -> str:
    """The message as one line of JSON."""
    return json.dumps({"kind": type(message).__name__.lower(), **dataclasses.asdict(message)})


def from_line(line: str) -> Message | None:
    """The message on this line, or None if the line isn't a message."""
    try:
        fields = json.loads(line)
    except ValueError:
        return None
    if not isinstance(fields, Mapping):
        return None
    kind = _KINDS.get(str(fields.get("kind")))
    values = {name: value for name, value in fields.items() if name != "kind"}
    try:
        return kind(**values) if kind else None
    except TypeError:
        return None
