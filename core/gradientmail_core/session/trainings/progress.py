"""Reads how far a stored training is, and why it has ended."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal, TypeAlias

from gradientmail_core.inspect.kept_lookup import find_newest_model
from gradientmail_core.mailbox.base import list_all
from gradientmail_core.membership.run import Host
from gradientmail_core.membership.run_lookup import find_run
from gradientmail_core.protocol.decision_log import read_decisions
from gradientmail_core.protocol.kept_records import FORK_NODE
from gradientmail_core.protocol.keys import COMMITS, LIVE, commit_key
from gradientmail_core.protocol.parallel_transfers import run_together
from gradientmail_core.protocol.training_records import STOPPED
from gradientmail_core.session.runtime.joining import find_earlier_nodes

State: TypeAlias = Literal["empty", "lost", "stopped", "finished"]
"""What a training is without its machines:

* ``empty``: it holds no trained step.
* ``lost``: its machines have gone because of signals, crashes or errors.
* ``stopped``: nothing was merged since a machine has left after Ctrl-C.
* ``finished``: all its steps are merged, or an evaluation has stopped it early.
"""


@dataclass(frozen=True, slots=True)
class Progress:
    """How far a stored training is. Its times are those of the store's clock, in seconds since 1970.

    Attributes:
        state: What it is without its machines.
        is_active: Whether machines seem to work on it. A killed machine seems to do so until its lease ends.
        steps: The steps that are merged, including those of the checkpoint at which it began.
        job_steps: The steps of the whole job, or 0 if those aren't stored yet.
        reached: The steps that nodes have merged or claimed.
        pulse: The name of each node that seems to be up, with a number that grows as long as it is.
        merged_at: The time of the last merge.
        alive_at: The time of the last sign of any machine.
    """

    state: State = "empty"
    is_active: bool = False
    steps: int = 0
    job_steps: int = 0
    reached: int = 0
    pulse: frozenset[tuple[str, int]] = frozenset()
    merged_at: float = 0.0
    alive_at: float = 0.0


async def read_progress(runs: Sequence[Host]) -> Progress:
    """Return how far a training is, given its runs, newest first. Without a run, it is about to get one."""
    if not runs:
        return Progress(is_active=True)
    host = runs[0]
    found, nodes = await run_together(find_run(host), find_earlier_nodes(host))
    if found is None or (model := await find_newest_model(host, found)) is None:
        is_active = nodes.is_training or not nodes.names  # the first heartbeat follows the manifest
        return Progress("lost" if runs[1:] else "empty", is_active, pulse=nodes.pulse)

    async def find_newest_time(prefix: str, after: str = "") -> float:
        return max([entry.modified or 0.0 async for entry in host.mailbox.list(prefix, after=after)], default=0.0)

    assignment, decisions = await run_together(
        model.read_assignment(), read_decisions(host.mailbox, found.manifest.run)
    )
    before_newest_rounds = commit_key(max(min(model.versions) * len(model.versions) - 1, 0), 0)
    merged_at, alive_at = await run_together(find_newest_time(COMMITS, before_newest_rounds), find_newest_time(LIVE))

    job_steps = assignment.job.steps
    state: State = "lost"
    if decisions.stop is not None or model.step >= job_steps:
        state = "finished"
    elif model.step <= len(assignment.earlier) and not runs[1:] and found.manifest.node != FORK_NODE:
        state = "empty"
    elif any((mark.modified or 0.0) >= merged_at for mark in await list_all(host.mailbox, STOPPED)):
        state = "stopped"
    return Progress(
        state,
        is_active=nodes.is_training and state != "finished",
        steps=model.step,
        job_steps=job_steps,
        reached=job_steps - len(assignment.free),
        pulse=frozenset((node, number + model.step) for node, number in nodes.pulse),
        merged_at=merged_at,
        alive_at=max(merged_at, alive_at),
    )
