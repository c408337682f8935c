"""What the script has loaded from the hub on this computer, as ``gradientmail_hub/witness.py`` notes it."""

import atexit
import json
import os
import tempfile
from collections.abc import MutableMapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from gradientmail_core.launcher.startup.gradientmail_hub import LOADS

QUIET_SECONDS: Final = 3.0
"""A library downloads a file right after it has learnt of it. After this time without a call, it has all it wants."""


def request_notes(variables: MutableMapping[str, str]) -> None:
    """Add the variable with which a command notes its loads, unless its script does so already."""
    if LOADS not in variables:
        descriptor, variables[LOADS] = tempfile.mkstemp(prefix="gradientmail-loads-")
        os.close(descriptor)
        atexit.register(Path(variables[LOADS]).unlink, missing_ok=True)


@dataclass(frozen=True, slots=True)
class Use:
    """The script's calls about one repository.

    Attributes:
        folder: The repository's folder in the cache.
        commits: The commit that the first download of each revision has used.
        subjects: What the finished calls were about.
        open_calls: The number of calls that haven't returned.
        last_call_at: When a call has last begun or ended, by the wall clock.
        is_offline: Whether the script may not ask the hub, so that the cache won't change.
    """

    folder: Path
    commits: dict[str, str] = field(default_factory=dict)
    subjects: frozenset[str] = frozenset()
    open_calls: int = 0
    last_call_at: float = 0.0
    is_offline: bool = False

    def add(self, note: dict[str, Any]) -> "Use":
        """Return the state after a note: a call has begun or ended, or the script was found to hold the repository."""
        commits = {revision: commit for revision, commit in note.get("commits", {}).items() if commit}
        return Use(
            # Some libraries look into the default cache, although the script downloads into another.
            folder=Path(note["folder"]) if commits and not self.commits else self.folder,
            commits=commits | self.commits,
            subjects=self.subjects | {note["subject"]} if "subject" in note else self.subjects,
            open_calls=self.open_calls + note.get("opens", 0),
            last_call_at=note["time"] if "opens" in note else self.last_call_at,
            is_offline=note.get("is_offline", self.is_offline),
        )


class Loads:
    """Follows the notes in the file ``path``. The caller must keep threads from using it at the same time.

    Attributes:
        uses: The repositories that the script has asked for, by the names of their folders.
        datasets: The folders with all prepared versions of the datasets that it has asked for, by their names.
        prepared: The folders of the prepared datasets that it reads. They may not exist yet.
        prepared_by_subject: The same, by the call of ``load_dataset``, where that is known.
        is_training: Whether the script has begun to join a run. It has then loaded what that training needs.
    """

    def __init__(self, path: str | None) -> None:
        self.uses: dict[str, Use] = {}
        self.datasets: dict[str, Path] = {}
        self.prepared: set[Path] = set()
        self.prepared_by_subject: dict[str, Path] = {}
        self.is_training = path is None  # no notes will come
        self._training_since = 0.0
        self._path = path
        self._offset = 0

    def update(self) -> None:
        """Read the new notes."""
        with suppress(OSError), open(self._path or os.devnull, "rb") as file:
            file.seek(self._offset)
            for line in file:
                if line.endswith(b"\n"):
                    self._offset += len(line)
                    with suppress(ValueError):  # a full disk has cut a note short
                        self._add(json.loads(line))

    def is_settled(self, repository: str, subject: str, now: float) -> bool:
        """Return whether the cache has all that it will get for a host's call about ``subject``.

        That is so once the script has made the same call here, or trains, and no longer downloads from the repository.
        """
        use = self.uses.get(repository)
        if use is None:
            return self.is_training
        has_loaded = use.last_call_at < self._training_since or abs(now - use.last_call_at) >= QUIET_SECONDS
        is_quiet = use.open_calls <= 0 and has_loaded
        return use.is_offline or (is_quiet and (self.is_training or subject in use.subjects))

    def _add(self, note: dict[str, Any]) -> None:
        if note.get("is_training"):
            self.is_training = True
            self._training_since = note["time"]
        if "dataset" in note:
            self.datasets[Path(note["dataset"]).name] = Path(note["dataset"])
        if "prepared" in note and len(Path(note["prepared"]).parents) > 2:
            prepared = Path(note["prepared"])
            self.datasets[prepared.parents[2].name] = prepared.parents[2]
            self.prepared.add(prepared)
            if "subject" in note:
                self.prepared_by_subject[note["subject"]] = prepared
        if "folder" in note:
            folder = Path(note["folder"])
            self.uses[folder.name] = self.uses.get(folder.name, Use(folder)).add(note)
