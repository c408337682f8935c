"""A node's state as the launcher sees it: its exit code, and the reports of its sessions."""

from __future__ import annotations

import json
import os
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import IO, Any

KILLED = 128 + 9
TERMINATED = 128 + 15
_ADDED = ("steps", "mailboxes", "requested_hosts")
"""A report adds to these fields, and replaces all others."""


@dataclass(frozen=True)
class NodeState:
    """A node's progress, sent as JSON. ``code`` is its exit code in a shell's form, or None while it runs."""

    label: str = ""
    code: int | None = None
    has_joined: bool = False
    has_left: bool = False
    is_job_open: bool = False
    is_unneeded: bool = False
    is_released: bool = False
    """Whether it was stopped because the job doesn't need it."""
    is_stopped: bool = False
    steps: int = 0
    restarts: int = 0
    warning: str = ""
    arguments: list[str] | None = None
    """Those of its first process that has joined."""
    name: str = ""
    """What the other nodes and ``status`` call it, once it has joined."""
    mailboxes: list[str] = field(default_factory=list)
    """Those that its script has named, in that order. Each of its processes may name one again."""
    requested_hosts: list[dict[str, Any]] = field(default_factory=list, repr=False)
    """The options of each ``on=`` that its script has passed to a running launcher."""

    @property
    def is_running(self) -> bool:
        return self.code is None

    @property
    def has_result(self) -> bool:
        """Whether the script has ended normally, with the job's final model."""
        return self.code == 0 and self.has_joined and not self.is_job_open and not self.is_stopped

    @property
    def was_signalled(self) -> bool:
        """Whether its agent or something else has told it to stop."""
        return self.is_stopped or self.code == TERMINATED

    @property
    def has_crashed(self) -> bool:
        """Whether something has killed it. After an error of its own, or SIGTERM, it leaves the run first."""
        was_torn_out = bool(self.code) and self.has_joined and not self.has_left
        return (was_torn_out or self.code == KILLED) and not self.is_stopped


def apply_report(state: NodeState, report: dict[str, Any]) -> NodeState:
    """Return the state after one line of :mod:`gradientmail_core.script_hosts.reports`."""
    changes = {**report, **{name: getattr(state, name) + report[name] for name in _ADDED if name in report}}
    if state.arguments is not None:
        changes.pop("arguments", None)
    return replace(state, **changes)


def read_reports(file: IO[bytes], state: NodeState) -> NodeState:
    """Return the state after the lines that are new in the ``file``."""
    for line in file.readlines():
        if not line.endswith(b"\n"):  # it is being written
            file.seek(-len(line), os.SEEK_CUR)
            break
        with suppress(ValueError, TypeError):
            state = apply_report(state, json.loads(line))
    return state


def list_mailboxes(states: list[NodeState]) -> list[str]:
    """Return the mailboxes that a machine's nodes have named, each once."""
    return list(dict.fromkeys(name for state in states for name in state.mailboxes))


def is_machine_done(states: list[NodeState]) -> bool:
    """Return whether a machine's nodes have ended, and either the job is finished or it needs none of them."""
    if not states or any(one.is_running for one in states):
        return False
    return any(one.has_result for one in states) or all(one.is_released for one in states)
