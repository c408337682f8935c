"""A node's state as the launcher sees it: its exit code, and the reports of its sessions."""

from __future__ import annotations

import json
import os
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import IO, Any

# The exit codes that a shell shows after SIGKILL and SIGTERM.
KILLED = 128 + 9
TERMINATED = 128 + 15
_ADDED = ("steps", "mailboxes", "requested_hosts")
"""A report adds to these fields, and replaces all others."""
MAX_RESTARTS = 3
"""A node that is killed more often probably lacks memory, and each crash holds the others up."""
MAX_SHORTAGES = 24
"""Enough to halve batches of 4,096 samples down to one, for both the training and its evaluations."""


@dataclass(frozen=True)
class NodeState:
    """The progress of one running copy of the user's script, as the launcher sees it. Hosts send it as JSON.

    Attributes:
        label: Tells a machine's nodes apart in messages, such as ``"GPU 1"``.
        code: The exit code in a shell's form, with 128 + N for signal N; None while the script runs.
        has_run: Whether the script has created or found a run. It may still wait for ``min_nodes`` there.
        has_joined: Whether it has joined a run.
        has_left: Whether it has left the run that it joined last.
        is_job_open: Whether it has joined a shared job, and hasn't reported that all steps are done.
        has_finished_job: Whether all steps are done in the shared job that it has joined last.
        outcome: Then, a sentence on the job's steps.
        verdict: Then, sentences on the time that the machines have saved; empty if it has trained alone.
        is_spare: Whether the latest advice says that the user can give this node back.
        is_unneeded: Whether it has reported that the job has no use for this node, for good.
        has_task: Whether it has taken on a task for all machines, such as pushing the model to a hub.
        is_released: Whether it was stopped because the job doesn't need it.
        is_stopped: Whether it was told to stop, instead of ending by itself.
        steps: The steps that it has reported as trained, also before restarts.
        restarts: How often it was started again after a crash.
        shortage: If it has run out of memory, the ``work`` that it did, and the samples in a ``batch``. That number is
            0 if the script can't make it smaller. ``holds_outputs`` says that it can save memory in another way, too.
        earlier_shortages: Those after which it was started again, each time with half the batch for that work.
        warning: The latest warning that it has reported for the user's terminal.
        arguments: The command-line arguments of its first process that has joined; None before that.
        name: The name by which the other nodes and ``status`` know it, once it has joined.
        mailboxes: The mailboxes that the script has named, in order. Each of its processes may name one again.
        requested_hosts: The options of each ``on=`` that the script has passed to a running launcher.
        trainings: For each mailbox, the ids of the trainings that the script has chosen there, each with whether its
            job is stored yet.
        rival_steps: The steps of the furthest stored training that is equal to the script's.
        waits_for_lead: Whether the script waits for the machine that defines the job.
    """

    label: str = ""
    code: int | None = None
    has_run: bool = False
    has_joined: bool = False
    has_left: bool = False
    is_job_open: bool = False
    has_finished_job: bool = False
    outcome: str = ""
    verdict: str = ""
    is_spare: bool = False
    is_unneeded: bool = False
    has_task: bool = False
    is_released: bool = False
    is_stopped: bool = False
    steps: int = 0
    restarts: int = 0
    shortage: dict[str, Any] | None = None
    earlier_shortages: list[dict[str, Any]] = field(default_factory=list)
    warning: str = ""
    arguments: list[str] | None = None
    name: str = ""
    mailboxes: list[str] = field(default_factory=list)
    requested_hosts: list[dict[str, Any]] = field(default_factory=list, repr=False)
    trainings: dict[str, dict[str, bool]] = field(default_factory=dict, repr=False)
    rival_steps: int = 0
    waits_for_lead: bool = False

    @property
    def is_running(self) -> bool:
        """Whether the script has no exit code yet."""
        return self.code is None

    @property
    def has_result(self) -> bool:
        """Whether the script has ended normally, with the job's final model."""
        return self.code == 0 and self.has_joined and not self.is_job_open and not self.is_stopped

    @property
    def only_catches_up(self) -> bool:
        """Whether the script, once another machine has the result, only works on a job that is over."""
        return self.is_job_open and not self.has_task

    @property
    def was_signalled(self) -> bool:
        """Whether the script was told to stop by its supervisor, or was ended by SIGTERM from elsewhere."""
        return self.is_stopped or (self.code == TERMINATED and self.shortage is None)

    @property
    def has_crashed(self) -> bool:
        """Whether the script has died unasked: by SIGKILL, or with an error code while it was still in the run.

        An ordinary exception or SIGTERM is no crash, because the script then leaves the run first.
        """
        died_in_run = bool(self.code) and self.has_joined and not self.has_left
        return (died_in_run or self.code == KILLED) and not self.is_stopped

    @property
    def needs_smaller_batch(self) -> bool:
        """Whether the script has run out of memory, and may succeed with half its batch."""
        can_halve = self.shortage is not None and (
            self.shortage["batch"] > 1 or self.shortage.get("holds_outputs", False)
        )
        return can_halve and len(self.earlier_shortages) < MAX_SHORTAGES and not (self.is_stopped or self.has_result)

    @property
    def is_stuck(self) -> bool:
        """Whether the script has run out of memory in a job, and isn't worth waiting for.

        A script may catch that error in an evaluation, and train on. It is left to do so if a new start can't help.
        """
        if self.shortage is None or not self.is_job_open:
            return False
        return self.shortage["work"] == "training" or self.needs_smaller_batch


def apply_report(state: NodeState, report: dict[str, Any]) -> NodeState:
    """Return a node's state, updated with one report from :mod:`gradientmail_core.script_hosts.reports`.

    A report maps field names to values. Steps, mailboxes and requested hosts are added, the first ``arguments`` stay,
    trainings are replaced for their mailbox, and all other values are replaced.
    """
    totals = {name: getattr(state, name) + report[name] for name in _ADDED if name in report}
    changes = {**report, **totals}
    changes["trainings"] = {**state.trainings, **report.get("trainings", {})}
    if state.arguments is not None:
        changes.pop("arguments", None)
    return replace(state, **changes)


def read_reports(file: IO[bytes], state: NodeState) -> NodeState:
    """Return a node's state, updated with the unread JSON lines of its report file.

    Malformed lines are skipped. An unfinished last line is left for the next call.
    """
    for line in file.readlines():
        if not line.endswith(b"\n"):  # it is being written
            file.seek(-len(line), os.SEEK_CUR)
            break
        with suppress(ValueError, TypeError):
            state = apply_report(state, json.loads(line))
    return state


def plan_restart(ended: NodeState, *, after_crash: bool, halves_batch: bool) -> NodeState | None:
    """Return the state with which a node starts again after it has ``ended``; None if it stays away.

    Args:
        ended: Its state, with the exit code.
        after_crash: Whether it may start again after a crash.
        halves_batch: Whether it may start again with a smaller batch after it has run out of memory.
    """
    fresh = NodeState(ended.label, steps=ended.steps, restarts=ended.restarts)
    if ended.shortage is not None:  # the same batch would fail again, also if one of its processes was killed
        if not (halves_batch and ended.needs_smaller_batch):
            return None
        return replace(fresh, earlier_shortages=[*ended.earlier_shortages, ended.shortage], warning=ended.warning)
    if after_crash and ended.has_crashed and ended.restarts < MAX_RESTARTS:
        return replace(fresh, earlier_shortages=ended.earlier_shortages, restarts=ended.restarts + 1)
    return None


def list_mailboxes(states: list[NodeState]) -> list[str]:
    """Return the mailboxes that a machine's nodes have named, each once."""
    return list(dict.fromkeys(name for state in states for name in state.mailboxes))


def is_machine_done(states: list[NodeState]) -> bool:
    """Return whether a machine's nodes have ended, and either the job is finished or it needs none of them."""
    if not states or any(state.is_running for state in states):
        return False
    return any(state.has_result for state in states) or all(state.is_released for state in states)
