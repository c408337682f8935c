"""Recognizes a host's copies of the checkpoints and models that the script has also saved on this computer."""

import glob
import os
import re
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from gradientmail_core.hosts.files.outputs import Output

WEIGHTS: Final = (".safetensors", ".ckpt", ".pt", ".pth", ".bin", ".npz", ".gguf")
CHECKPOINT: Final = re.compile(
    r"(^|/)(checkpoint-\d+/|\d+_adapters\.safetensors$|(checkpoint|ckpt)[-_]?\d+\.pth?$)|(epoch|step)\D?\d[^/]*\.ckpt\b"
)
"""The paths of checkpoints that are named after their step, as the trainers and many loops write them."""


@dataclass(frozen=True, slots=True)
class SavedHere:
    """What the script has saved on this computer.

    Attributes:
        since: When this start began, in seconds since 1970. Older files aren't its results.
        is_complete: Whether the script has ended here with the job's final model.
    """

    since: float
    is_complete: bool

    def has_version_of(self, output: Output, project: Path) -> bool:
        """Return whether a host's file is weights or part of a checkpoint, and this computer has saved its own."""
        shown = output.show(project)
        is_checkpoint = CHECKPOINT.search(shown) is not None
        if output.start is not None:  # an earlier script wrote it, which may have failed here
            return False
        if not self.is_complete:  # the host may be further, or the file here may be cut off
            return is_checkpoint and self._measure(output.path) == output.size
        if not is_checkpoint:
            return shown.endswith(WEIGHTS) and self._measure(output.path) is not None
        # Machines save at different steps.
        at_any_step = re.sub(r"[0-9]+", "[0-9]*", glob.escape(shown))
        return any(self._measure(project / path) is not None for path in glob.iglob(at_any_step, root_dir=project))

    def _measure(self, path: str | Path) -> int | None:
        """Return the size of a file that was written here since the start; None for any other path."""
        with suppress(OSError):
            status = os.stat(path)
            if status.st_mtime >= self.since:
                return status.st_size
        return None
