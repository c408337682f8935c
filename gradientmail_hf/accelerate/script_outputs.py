"""Changes a script's arguments, so that machines neither write into the same folder nor all upload."""

import atexit
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from accelerate import PartialState
from accelerate.utils import broadcast_object_list

from gradientmail_core.plugin import Once, Training
from gradientmail_core.plugin.torch import claim_file, is_lockable
from gradientmail_hf.side_effects import HEAD_START_SECONDS

UPLOADS: Final = ("push_to_hub", "huggingface_repo_id")
"""The argument that turns uploads on in the scripts of Hugging Face, and in kohya's."""
LOCK: Final = ".cache/huggingface/training.lock"
"""Uploads of a folder leave this place out."""
_claimed: set[Path] = set()
"""A script saves after its loop, so a process keeps its folders until it ends."""


class ScriptOutputs:
    """The outputs that ``args`` name, on the machine ``node``."""

    def __init__(self, args: Any, node: str, training: Training, tell: Callable[[str], None]) -> None:
        self._args, self._node, self._training, self._tell = args, node, training, tell
        self._given = {name: one for name in ("output_dir", *UPLOADS) if (one := getattr(args, name, None))}

    def assign(self, task: str) -> None:
        """Collective. Give the script's values to the first machine that begins ``task``."""
        values = self._choose(task) if PartialState().is_main_process else None
        for name, value in broadcast_object_list([values])[0].items():
            if getattr(self._args, name) != value:
                setattr(self._args, name, value)

    def _choose(self, task: str) -> dict[str, object]:
        values = dict(self._given)
        if (given := values.get("output_dir")) and not _claim(Path(given).resolve() / LOCK):
            (own := Path(f"{Path(given).resolve()}-{self._node}")).mkdir(exist_ok=True)
            values["output_dir"] = type(given)(own)
            self._tell(f"another node saves in {given}, so this one saves {task} in {own}.")
        for name in values.keys() & UPLOADS:
            place = getattr(self._args, "hub_model_id", None) or values[name]
            once = Once(f"push {task} of stage {self._training.stage_number} to {place}")
            for _ in range(0 if getattr(self._args, name) else HEAD_START_SECONDS):
                if self._training.ask(once.is_taken):
                    break
                time.sleep(1)
            if not self._training.ask(once.take):
                values[name] = None
                self._tell(f"another machine uploads {task}.")
        return values


def _claim(lock: Path) -> bool:
    if lock not in _claimed and (claim := claim_file(lock)) is not None:
        _claimed.add(lock)
        atexit.register(claim.release)
    return lock in _claimed or not is_lockable(lock.parent)
