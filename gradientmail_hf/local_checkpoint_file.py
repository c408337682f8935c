"""The file ``gradientmail.json`` in a Trainer's checkpoint, with the node's position in the run and in its data.

The Trainer can save the state of a callback itself, but that has two problems: a checkpoint that was written without
the callback can't be resumed with it, and resuming replaces the callback by a new object.
"""

import json
import logging
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from gradientmail_core import ConfigurationError
from gradientmail_core.plugin import check_node_id, translate_progress

logger = logging.getLogger("gradientmail")

FILE_NAME: Final = "gradientmail.json"
_MAX_BYTES: Final = 1 << 36  # with error feedback, a session's state is as large as the model


@dataclass(frozen=True)
class Progress:
    """A node's position in the run and in its data, as saved in a Trainer's checkpoint in ``gradientmail.json``.

    Attributes:
        node: The name of the node.
        global_step: The run's step.
        rounds: The number of merges that the node has seen.
        session: The state of its session.
        data_position: The state of its resizable batch sampler; empty without one.
        stage: The state of its :class:`Stage`, which says which of the mailbox's runs it is in.
    """

    node: str
    global_step: int
    rounds: int
    session: Mapping[str, object]
    data_position: Mapping[str, object]
    stage: Mapping[str, object]


def write_progress(folder: Path, progress: Progress, started_at: float = 0.0) -> None:
    """Write ``progress`` as ``gradientmail.json`` into the checkpoint ``folder``, if that exists.

    Warns if another node has written that file since ``started_at``, the Unix time at which this training began: the
    checkpoint may then have parts of both nodes. An older file is from an earlier start of the script, whose node had
    another name.
    """
    if not folder.is_dir():
        return
    previous = read_progress(folder)
    if previous is not None and previous.node != progress.node and (folder / FILE_NAME).stat().st_mtime >= started_at:
        logger.warning(
            "GradientMail: %s of node %s was overwritten by node %s: give each node its own output_dir",
            folder,
            previous.node,
            progress.node,
        )
    partial_file = folder / f"{FILE_NAME}.partial"
    partial_file.write_text(json.dumps(vars(progress), indent=1) + "\n", encoding="utf-8")
    partial_file.replace(folder / FILE_NAME)


def read_progress(folder: Path) -> Progress | None:
    """Return the node's progress from ``gradientmail.json`` in the checkpoint ``folder``.

    Returns None if there is no such file, and also, with a warning, if it is damaged.
    """
    path = folder / FILE_NAME
    if not path.is_file():
        return None
    progress = _parse_progress(path)
    if progress is None:
        logger.warning("%s is damaged: resuming without it", path)
    return progress


def _parse_progress(path: Path) -> Progress | None:
    """Return the progress in the JSON file at ``path``; None if the file is unreadable, too large or invalid."""
    try:
        if path.stat().st_size > _MAX_BYTES:
            return None
        content = json.loads(path.read_text(encoding="utf-8"))
    except (OSError, ValueError, RecursionError):
        return None
    match translate_progress(content):
        case {
            "node": str(node), "global_step": int(step), "rounds": int(rounds),
            "session": dict(session), "data_position": dict(data_position), "stage": dict(stage),
        }:  # fmt: skip
            try:
                return Progress(check_node_id(node), step, rounds, session, data_position, stage)
            except ConfigurationError:
                return None
        case _:
            return None
