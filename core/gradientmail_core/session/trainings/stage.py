"""Stages: runs that continue each other in one mailbox.

A run merges the parameters that were trainable when it was created. If more of them become trainable during a training,
for example because a backbone is unfrozen, all nodes continue in a new run in a folder of the same mailbox. The first
node to get there creates it with its own parameters. ``gradientmail status``, ``gradientmail export`` and
:func:`load_latest` read the newest stage of the training that a machine has joined last.

A program that has finished a training, and trains again from other parameters, also begins a stage. Joining the
finished run would overwrite them.

``gradientmail gc`` cleans all stages. A separate syncer and invitations stay with the first one.
"""

import os
import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from gradientmail_core.events import count_of
from gradientmail_core.mailbox import Mailbox, open_mailbox
from gradientmail_core.mailbox.nested import NestedMailbox
from gradientmail_core.membership.run import Host
from gradientmail_core.protocol.keys import MANIFEST
from gradientmail_core.session.runtime.borrowed_mailbox import BorrowedMailbox
from gradientmail_core.tensors.schema import Schema

_PREFIX: Final = "stage-"
_MANIFEST_KEY: Final = re.compile(rf"({_PREFIX}(\d{{1,6}})-[0-9a-f]{{8}})/{re.escape(MANIFEST)}(?:\.[0-9a-f]+)?")

STARTING_OVER: Final = (
    "This training starts with another model or an earlier checkpoint, so it is a new run in the same mailbox. Only "
    "nodes that do the same take part in it."
)
EXTENDING: Final = (
    "This training differs from the last one only in its higher max_steps, so it continues that run, with the trained "
    "weights. To start from the weights of the new model, use another mailbox."
)


@dataclass(frozen=True, slots=True)
class Stage:
    """One run in a mailbox: a part of a training in which the trainable parameters stay the same.

    Attributes:
        number: Counts the mailbox's runs from 0, which is the run at the mailbox itself. The others are in folders.
        first_step: The trainer's step at which the stage began.
        tag: Ends the folder's name, for a further shared job. Without it, the folder is named after the tensors.
    """

    number: int = 0
    first_step: int = 0
    tag: str = ""

    def next(self, step: int) -> "Stage":
        """Return the stage after this one, which begins at the trainer's ``step``."""
        return Stage(self.number + 1, step, self.tag)

    def mailbox(self, mailbox: str | os.PathLike[str] | Mailbox, schema: Schema) -> str | os.PathLike[str] | Mailbox:
        """Return the mailbox of this stage's run: ``mailbox`` itself for stage 0, and otherwise a folder in it.

        Without a ``tag``, the folder's name depends on ``schema``, so only nodes that train the same tensors meet.
        """
        if not self.number:
            return mailbox
        outer = open_mailbox(mailbox) if isinstance(mailbox, str | os.PathLike) else BorrowedMailbox(mailbox)
        return self.enter(outer, schema)

    def enter(self, outer: Mailbox, schema: Schema) -> Mailbox:
        """Return this stage's folder in the open mailbox ``outer``, or ``outer`` itself for stage 0."""
        if not self.number:
            return outer
        return NestedMailbox(outer, f"{_PREFIX}{self.number}-{self.tag or schema.inside_model().digest[:8]}")

    def role(self, role: str) -> str:
        """Return the role that a node with ``role`` has in this stage.

        A separate syncer stays in the first stage, so a ``"learner"`` becomes ``"both"`` in later ones.
        """
        return "both" if self.number and role == "learner" else role

    def state_dict(self) -> dict[str, int]:
        """Return the stage's number and first step as plain JSON, for a checkpoint."""
        return {"number": self.number, "first_step": self.first_step}

    @classmethod
    def parse(cls, state: object) -> "Stage":
        """Return the stage that :meth:`state_dict` has described, or stage 0 if ``state`` is anything else."""
        match state:
            case {"number": int(number), "first_step": int(step)} if number >= 0 and step >= 0:
                return cls(number, step)
            case _:
                return cls()


@dataclass(frozen=True, slots=True)
class StoredStage:
    """A run that exists in a mailbox, opened for reading.

    Attributes:
        host: Gives access to the run's own part of the mailbox.
        number: The number of its stage.
        folder: The name of its folder. Empty for stage 0.
    """

    host: Host
    number: int = 0
    folder: str = ""


async def list_stages(outer: Mailbox, number: int | None = None) -> list[tuple[int, str]]:
    """Return the number and folder of each stage in the mailbox ``outer``, newest first.

    With ``number``, only the stages with that number are returned. Stage 0 has no folder, and is assumed to exist.
    """
    stages = [
        (int(match[2]), entry.modified or 0.0, match[1])
        async for entry in outer.list(_PREFIX if number is None else f"{_PREFIX}{number}-")
        if (match := _MANIFEST_KEY.fullmatch(entry.key)) is not None
    ]
    if not number:
        stages.append((0, 0.0, ""))
    return list(dict.fromkeys((stage_number, folder) for stage_number, _, folder in sorted(stages, reverse=True)))


def describe_next_stage(unfrozen: Sequence[str]) -> str:
    """Return the message that a new run begins, because the parameters ``unfrozen`` became trainable."""
    more = f" and {count_of(len(unfrozen) - 1, 'more parameter')}" if len(unfrozen) > 1 else ""
    return f"{unfrozen[0]}{more} became trainable. Training continues in a new run, which merges them, too."
