"""Tells a ``gradientmail run`` that watches over this node how far it is.

Each report is a line of JSON in a file, with changed fields of ``hosts/agent/node_state.py``. ``steps`` are added.
"""

import json
import os
import sys
from contextlib import suppress

from gradientmail_core.events import Event, JobSummary, NodeUnneeded, RunJoined, SessionSummary, SnapshotPublished
from gradientmail_core.sinks.console_messages import REPORT


def report(**changes: object) -> None:
    """Add a line, if a launcher reads them. A full disk loses only the line."""
    if path := os.environ.get(REPORT):
        with suppress(OSError), open(path, "ab", buffering=0) as file:
            file.write(json.dumps(changes).encode() + b"\n")


class LauncherReport:
    """A callback for one session, which ``splits_work`` or not."""

    def __init__(self, splits_work: bool) -> None:
        self._splits_work = splits_work
        self._steps = 0

    def __call__(self, event: Event) -> None:
        match event:
            case RunJoined():
                report(arguments=sys.argv[1:], name=event.node)
                report(has_joined=True, has_left=False, is_job_open=self._splits_work, is_unneeded=False)
            case SnapshotPublished(fragment=0):
                self._steps += event.steps
                report(steps=event.steps)
            case NodeUnneeded():
                report(is_unneeded=True)
            case JobSummary():
                report(is_job_open=event.missing_steps > 0, steps=event.own_steps - self._steps)
            case SessionSummary():
                report(has_left=True)
