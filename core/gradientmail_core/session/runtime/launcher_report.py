"""Reports this node's progress to the launcher that has started it, such as ``gradientmail run --on``."""

import sys

from gradientmail_core.events import (
    Event,
    GossipRoundFinished,
    JobSummary,
    NodeUnneeded,
    RunJoined,
    SessionSummary,
    SnapshotPublished,
    TooManyNodes,
)
from gradientmail_core.script_hosts.reports import report


class LauncherReport:
    """An event callback that tells the launcher when the node joins, trains steps, isn't needed, or leaves.

    The reports are lines in a file that the launcher reads. Without a launcher, nothing is written.

    Args:
        splits_work: Whether the session shares a job with other nodes.
    """

    def __init__(self, splits_work: bool) -> None:
        self._splits_work = splits_work
        self._reported_steps = 0
        self._node = ""

    def __call__(self, event: Event) -> None:
        """Append a line to the launcher's report file if ``event`` changes the node's status or its count of steps."""
        match event:
            case RunJoined():
                self._node = event.node
                report(arguments=sys.argv[1:], name=event.node, is_spare=False, has_finished_job=False)
                report(has_joined=True, has_left=False, is_job_open=self._splits_work, is_unneeded=False)
            case SnapshotPublished(fragment=0) | GossipRoundFinished():
                self._reported_steps += event.steps
                report(steps=event.steps)
            case TooManyNodes(prefers_speed=False):
                report(is_spare=self._node in event.spare)
            case NodeUnneeded():
                report(is_unneeded=True)
            case JobSummary():
                report(is_job_open=event.missing_steps > 0, steps=event.own_steps - self._reported_steps)
                outcome = event.check.partition(". ")[0]  # `status` has the rest, and a fault has its own warning
                report(has_finished_job=event.is_finished, outcome=outcome, verdict=event.verdict)
            case SessionSummary():
                report(has_left=True)
