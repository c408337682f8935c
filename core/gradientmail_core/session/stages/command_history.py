"""Which trainings of a mailbox this command has been through.

Under ``gradientmail run``, a temporary file carries that from one process to the next. Otherwise it is one process.
"""

import hashlib
import json
import os
import socket
import sys
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Final

from gradientmail_core.protocol.records import digest
from gradientmail_core.protocol.strict_json import canonical_json
from gradientmail_core.protocol.training_records import Identity, TrainingRecord, parse_training
from gradientmail_core.session.environment_variables import LAUNCHED
from gradientmail_core.session.stages.same_training import compare_rest, compare_settings

FILE_BYTES: Final = 1 << 20
"""All of a script or a configuration, and enough of a dataset."""
_READ_SUFFIXES: Final = (".py", ".yaml", ".yml", ".toml", ".json", ".jsonl", ".csv", ".parquet")


@dataclass(frozen=True, slots=True)
class Visit:
    """A ``process`` has begun a training, which it has described with ``record``."""

    record: TrainingRecord
    process: int
    has_ended: bool = False


_VISITS: dict[str, list[Visit]] = {}


def read_visits(key: str) -> list[Visit]:
    """Return the visits of the mailbox and node that ``key`` stands for."""
    if key not in _VISITS and (path := _find_file(key)) is not None and path.exists():
        stored = [(parse_training(text), *rest) for text, *rest in json.loads(path.read_text("utf-8"))]
        return [Visit(record, *rest) for record, *rest in stored if isinstance(record, TrainingRecord)]
    return _VISITS.get(key, [])


def write_visits(key: str, visits: list[Visit]) -> None:
    """Remember them for this process, and for the later ones of its command."""
    _VISITS[key] = visits
    if (path := _find_file(key)) is not None:
        path.parent.mkdir(0o700, parents=True, exist_ok=True)
        stored = [(canonical_json(one.record).decode(), one.process, one.has_ended) for one in visits]
        (draft := path.with_suffix(f".{os.getpid()}")).write_text(json.dumps(stored), "utf-8")
        draft.replace(path)


def _find_file(key: str) -> Path | None:
    mark = os.environ.get(LAUNCHED)
    return Path(f"{mark}-trainings", digest(socket.gethostname() + key)) if mark else None


def rewind(visits: Sequence[Visit], own: Identity, process: int) -> list[Visit]:
    """Return the visits before the one that a command tries again after a failure; otherwise all."""
    if not visits or (last := visits[-1]).has_ended:
        return [*visits]
    is_restarted = last.process != process
    starts = [n for n, one in enumerate(visits) if is_restarted and (not n or one.process != visits[n - 1].process)]
    distances = {}
    for place in (len(visits) - 1, *starts[::-1]):
        other = visits[place].record.identity
        rest = compare_rest(own, other)
        if not compare_settings(own, other) and (rest in ([], ["command"]) or (is_restarted and "command" not in rest)):
            distances[place] = len(rest), place not in starts
    return [*visits[: min(distances, key=distances.__getitem__, default=None)]]


@cache
def digest_command() -> str:
    """Return a digest of this process's arguments. A script, a configuration or data counts by its content."""
    result = hashlib.sha256()
    for word in sys.argv:
        content, path = os.fsencode(word.replace(os.getcwd(), ".")), word.rpartition("=")[2]
        if word is sys.argv[0]:  # each machine has its own environment
            content = os.fsencode(os.path.basename(word))
        if path.endswith(_READ_SUFFIXES) and os.path.isfile(path):
            with suppress(OSError), open(path, "rb") as file:
                content = file.read(FILE_BYTES)
        if not word.startswith(("--local_rank", "--local-rank")):
            result.update(content + b"\0")
    return result.hexdigest()[:16]
