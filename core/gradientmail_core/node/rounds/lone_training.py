"""Spares a node that trains a job alone the merges that no other node needs.

It postpones the snapshots that are due, and commits only as often as a restart needs. It watches for newcomers, and
publishes as soon as one appears. A newcomer waits for that commit, so that it doesn't begin from old weights.
"""

from collections.abc import Callable, Sequence
from typing import Final

from gradientmail_core.algorithms.merge_interval import FRESH_STEPS, choose_backup_interval
from gradientmail_core.membership.presence import Heartbeats
from gradientmail_core.membership.run import Run
from gradientmail_core.membership.run_view import RunView
from gradientmail_core.node.ledger.latest_commit import LatestCommit
from gradientmail_core.utils.polling import Polling

WATCHING: Final = Polling(share=0.025, floor=0.25)
"""Hosts mostly arrive in a job's first seconds, where each second of delay counts most."""


class LoneTraining:
    """Decides when a lone node may postpone a snapshot, and when a new node has to wait for a postponed one.

    Args:
        get_commits: Returns each fragment's latest commit.
    """

    def __init__(self, run: Run, run_view: RunView, get_commits: Callable[[], Sequence[LatestCommit]]) -> None:
        self._run_view = run_view
        self._host = run_view.host
        self._get_commits = get_commits
        parameters = self._host.scale * sum(layout.size for layout in run.layouts)
        self.interval = choose_backup_interval(parameters) if run.has_job_rhythm else 0.0
        """The seconds for which a snapshot may be postponed."""
        self._started_at = self._host.clock.now()
        self._outdated = set(range(run.fragment_count)) if self.interval else set()
        """The fragments that this node hasn't seen up to date yet."""

    def can_postpone(self, fragment: int, steps: int) -> bool:
        """On the training thread, return whether a due fragment with this many unpublished ``steps`` may wait."""
        nodes = self._run_view.nodes
        if not (self.interval and nodes.is_alone):
            return False
        committed_at = max(self._get_commits()[fragment].committed_at, self._started_at)
        if self._host.clock.now() - committed_at >= self.interval:
            return False
        readers = nodes.present_nodes() - nodes.silent - self._run_view.unused_nodes - {self._host.node}
        return steps <= FRESH_STEPS or not readers

    def lacks_postponed_steps(self) -> bool:
        """Before this node's first step, return whether a lone node is about to commit steps that it has postponed."""
        nodes = self._run_view.nodes
        others = [node for node in nodes.live_learners() if node != self._host.node]
        step = max((nodes.known.heartbeats[node].step for node in others), default=0)
        commits = self._get_commits()
        self._outdated = {fragment for fragment in self._outdated if is_postponed(commits[fragment], step)}
        return bool(self._outdated)

    async def watch_for_newcomers(self, heartbeats: Heartbeats) -> None:
        """List the nodes often while this one is alone, and greet each new one with a heartbeat. Runs until cancelled.

        A newcomer doesn't train before it has seen such a sign of life.
        """
        clock = self._host.clock
        nodes = self._run_view.nodes
        greeted = self._list_processes()
        while True:
            await clock.sleep(WATCHING.pause(clock.now() - self._started_at, self._run_view.pulse_seconds))
            if nodes.is_alone and not self._run_view.leaving:
                await heartbeats.list_nodes()
            if (processes := self._list_processes()) - greeted:
                greeted = processes
                await heartbeats.send()

    def _list_processes(self) -> set[tuple[str, bool]]:
        """Return each process, and whether it still joins. Until then, it may take a greeting for an old heartbeat."""
        heartbeats = self._run_view.nodes.known.heartbeats.values()
        return {(heartbeat.incarnation, heartbeat.state == "j") for heartbeat in heartbeats}


def is_postponed(latest: LatestCommit, step: int) -> bool:
    """Return whether a node at ``step`` has made this commit alone, and is well past the step for the next one."""
    is_lone = latest.record is None or latest.record.participant_count <= 1
    return is_lone and step > latest.due_step + FRESH_STEPS
