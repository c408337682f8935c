"""Remembers which trainings of a mailbox this command has been through.

Under ``gradientmail run``, a temporary file carries that from one process to the next. Otherwise the memory ends with
the process.
"""

import json
import os
import socket
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from gradientmail_core.events import logger
from gradientmail_core.mailbox import Mailbox
from gradientmail_core.protocol.records import digest
from gradientmail_core.protocol.strict_json import canonical_json
from gradientmail_core.protocol.training_records import Identity, TrainingRecord, parse_training
from gradientmail_core.session.trainings.earlier_trainings import name_mailbox
from gradientmail_core.session.trainings.same_training import Comparison
from gradientmail_core.utils.launch_environment import find_command_mark
from gradientmail_core.utils.process_start import find_process_start


@dataclass(frozen=True, slots=True)
class Visit:
    """A training that this command has begun or joined.

    Attributes:
        record: The training's record, with this machine's own description.
        process: The id of the process that took part.
        has_ended: Whether that process stayed until the training's end.
        rival_steps: The steps of the furthest other training that is equal.
    """

    record: TrainingRecord
    process: int
    has_ended: bool = False
    rival_steps: int = 0


LATEST: Final = "latest"
"""The key of the visits in the mailbox that this command has used last."""
_VISITS: dict[str, list[Visit]] = {}


def name_history(mailbox: str | os.PathLike[str] | Mailbox, node: str | None) -> str:
    """Return the key of a command's visits in a mailbox. Nodes that the user has named have separate histories."""
    return f"{name_mailbox(mailbox)} {node}"


def read_visits(key: str) -> list[Visit]:
    """Return the trainings that this command has visited, oldest first. ``key`` names the mailbox and the node."""
    if key not in _VISITS and (path := _find_file(key)) is not None and path.exists():
        stored = [(parse_training(text), *fields) for text, *fields in json.loads(path.read_text("utf-8"))]
        return [Visit(record, *fields) for record, *fields in stored if isinstance(record, TrainingRecord)]
    return _VISITS.get(key, [])


def write_visits(key: str, visits: list[Visit]) -> None:
    """Store the ``visits`` of the mailbox and node ``key``, for this process and the later ones of its command.

    If the file can't be written, this only logs a warning.
    """
    if key != LATEST:
        write_visits(LATEST, visits[-1:])
    _VISITS[key] = visits
    if (path := _find_file(key)) is None:
        return
    stored = [(canonical_json(one.record).decode(), one.process, one.has_ended, one.rival_steps) for one in visits]
    draft = path.with_suffix(f".{os.getpid()}")
    try:
        path.parent.mkdir(0o700, parents=True, exist_ok=True)
        draft.write_text(json.dumps(stored), "utf-8")
        draft.replace(path)
    except OSError as error:
        logger.warning(
            "GradientMail: %s can't be written (%s). This training isn't affected, but a later program of this command "
            "that repeats it would get its model. Free some space, or choose another directory with TMPDIR.",
            path.parent,
            error.strerror,
        )


def find_command_start() -> float:
    """Return the time from which files count as this command's own, in seconds since 1970.

    That is the start of this process, or of the command's first training if that was earlier.
    """
    started_at = find_process_start()
    if (path := _find_file("start")) is not None:
        with suppress(OSError):  # write_visits() warns of it
            path.parent.mkdir(0o700, parents=True, exist_ok=True)
            path.mkdir(exist_ok=True)
            return min(started_at, path.stat().st_mtime)
    return started_at


def _find_file(key: str) -> Path | None:
    """Return the path of the file with the visits for ``key``, or None if this process isn't part of a command."""
    mark = find_command_mark()
    return Path(f"{mark}-trainings", digest(socket.gethostname() + key)) if mark else None


def rewind(visits: Sequence[Visit], own: Identity, process: int) -> list[Visit]:
    """Return the trainings that a command has behind it, without those that it now repeats after a failure.

    If the last visit hasn't ended, the new training may repeat it. A new process may also repeat the first training of
    any earlier process. The first of these visits that is equal is dropped, with all that follow it.

    Args:
        visits: The trainings that the command has visited, oldest first.
        own: The description of the training that begins.
        process: The id of this process.
    """
    if not visits or visits[-1].has_ended:
        return [*visits]
    is_restarted = visits[-1].process != process
    process_starts = [n for n, visit in enumerate(visits) if n == 0 or visit.process != visits[n - 1].process]
    for index in (*reversed(process_starts if is_restarted else []), len(visits) - 1):
        if not Comparison(own, visits[index].record.identity).list_differences():
            return [*visits[:index]]
    return [*visits]
