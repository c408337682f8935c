"""A node's state as the launcher sees it: its exit code, and the reports of its sessions."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any

KILLED = 128 + 9
TERMINATED = 128 + 15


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
    """Return the state after one line of :mod:`gradientmail_core.session.launcher_report`."""
    changes = {**report, "steps": state.steps + report.get("steps", 0)}
    if state.arguments is not None:
        changes.pop("arguments", None)
    return replace(state, **changes)


def is_machine_done(states: list[NodeState]) -> bool:
    """Return whether a machine's nodes have ended, and either the job is finished or it needs none of them."""
    if not states or any(one.is_running for one in states):
        return False
    return any(one.has_result for one in states) or all(one.is_released for one in states)
