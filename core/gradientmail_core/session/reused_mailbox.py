"""Notices when a new training would silently continue an earlier one."""

import os
import time
from dataclasses import dataclass

from gradientmail_core.engine.run import Host
from gradientmail_core.errors import RunFinished
from gradientmail_core.events import suggest_url
from gradientmail_core.mailbox import Mailbox
from gradientmail_core.protocol.keys import HEARTBEATS, HeartbeatKey, parse_live_key


@dataclass(frozen=True, slots=True)
class EarlierNodes:
    """The nodes that wrote to a mailbox before this process.

    ``idle_seconds`` is the time since the newest of their heartbeats, or None if unknown. ``is_training`` is True if a
    node other than this one may still be training.
    """

    names: tuple[str, ...]
    idle_seconds: float | None
    is_training: bool


async def find_earlier_nodes(host: Host) -> EarlierNodes:
    """Read from the mailbox which nodes have written heartbeats. Call it before this process sends its first one."""
    now, newest = time.time(), dict[str, tuple[HeartbeatKey, float | None]]()
    async for entry in host.mailbox.list(HEARTBEATS):
        key = parse_live_key(entry.key)
        if isinstance(key, HeartbeatKey) and (key.node not in newest or key.number > newest[key.node][0].number):
            newest[key.node] = key, None if entry.modified is None else max(now - entry.modified, 0.0)
    # A syncer may outlive the training.
    is_training = any(
        key.node != host.node and key.state not in ("x", "s") and (age is None or age < host.timeouts.lease)
        for key, age in newest.values()
    )
    ages = [age for _, age in newest.values() if age is not None]
    return EarlierNodes(tuple(sorted(newest)), min(ages, default=None), is_training)


def check_steps_left(
    mailbox: str | os.PathLike[str] | Mailbox, *, run_step: int, trained_steps: int, last_step: int | None
) -> None:
    """Raise :class:`RunFinished` if a trainer that follows the run would end without a single step.

    ``trained_steps`` are those the trainer has made, and ``last_step`` is where it ends, or None. A trainer that
    resumes from a checkpoint may find that the run has finished meanwhile: that isn't an error.
    """
    if trained_steps or last_step is None or run_step < last_step:
        return
    url = os.fspath(mailbox) if isinstance(mailbox, str | os.PathLike) else mailbox.url
    raise RunFinished(
        f"Nothing is left to train: the run at {url} is at step {run_step:,}, and this training ends at step "
        f"{last_step:,}.",
        f"For a new run, use another mailbox, for example {suggest_url(url)}. To continue this one, train for more "
        "steps in total.",
    )
