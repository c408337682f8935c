"""Loads the newest commits when a node leaves, so that nodes that finish together end on the same model."""

import asyncio
import contextlib
import math
from collections.abc import Mapping, Sequence

from gradientmail_core.membership.learner_interface import FINISHED
from gradientmail_core.membership.presence import Heartbeats
from gradientmail_core.membership.run_view import RunView
from gradientmail_core.node.node_base import LEAVE_MARGIN_SECONDS
from gradientmail_core.node.syncer.fragment import Fragment
from gradientmail_core.utils.clock import DeadlineExceeded
from gradientmail_core.utils.polling import PAID


class FinalCommitLoader:
    """Brings a leaving node up to the newest commits, including those of nodes that finish at about the same time.

    :meth:`Node.leave` uses it after the fragments' tasks have stopped.

    Args:
        merged_steps: For each node, how many of its steps were merged in the commits that this node has loaded.
        started_at: When this node began to train.
        finished_at: When its training ended.
    """

    def __init__(
        self,
        run_view: RunView,
        heartbeats: Heartbeats,
        fragments: Sequence[Fragment],
        merged_steps: Mapping[str, int],
        *,
        started_at: float,
        finished_at: float,
    ) -> None:
        self._host = run_view.host
        self._run_view = run_view
        self._heartbeats = heartbeats
        self._fragments = fragments
        self._merged_steps = merged_steps
        self._started_at = started_at
        self._finished_at = finished_at
        self._is_hurried = (run_view.leaving or FINISHED).is_hurried

    def _count_rounds(self) -> int:
        """Return the number of commits that this node knows of, summed over all fragments."""
        return sum(fragment.state.latest.version for fragment in self._fragments)

    async def catch_up(self, patience: float) -> None:
        """Load each fragment's newest commits and pass them to the learner. Gives up silently when the time is over.

        Args:
            patience: The seconds that each fragment may take. In a hurry, all of them together get only this time.
        """

        async def load(fragments: Sequence[Fragment]) -> None:
            for fragment in fragments:
                while fragment not in up_to_date and await fragment.adopt_next_commit():
                    pass

        with contextlib.suppress(DeadlineExceeded):
            up_to_date = await self._host.clock.within(patience, self._find_up_to_date())
            groups = [self._fragments] if self._is_hurried else [[fragment] for fragment in self._fragments]
            for group in groups:
                await self._host.clock.within(patience, load(group))

    async def _find_up_to_date(self) -> list[Fragment]:
        """Return the fragments that have no newer commit in the store. All are looked up in parallel."""
        commits = await asyncio.gather(*(fragment.find_next_commit() for fragment in self._fragments))
        return [fragment for fragment, commit in zip(self._fragments, commits, strict=True) if commit is None]

    async def load_last_commits(self, patience: float) -> None:
        """Wait for other nodes that finish at about the same time, and load their commits, while new ones appear."""
        for _ in self._fragments:
            rounds_seen = self._count_rounds()
            if await self._wait_for_last_commits(patience):
                await self.catch_up(patience)
            if self._count_rounds() == rounds_seen or not self._run_view.nodes.finishing_nodes():
                return

    async def _wait_for_last_commits(self, patience: float) -> bool:
        """Wait until the nodes that finish now or in a few seconds have left; return whether there were any.

        Their last rounds may take twice as long as those of this node have, which is minutes if the connection is slow.
        """
        started_at = self._host.clock.now()
        has_waited = False
        expected_seconds = 2 * (started_at - self._finished_at)
        # Leaving may take twice the patience. A quarter of that remains for loading the others' commits.
        max_seconds = max(min(expected_seconds, 1.5 * patience), LEAVE_MARGIN_SECONDS)
        while self._host.clock.now() - started_at < max_seconds:
            nodes = self._run_view.nodes
            waited = self._host.clock.now() - started_at
            others = set(nodes.live_trainers()) - {self._host.node}
            is_anyone_close = any(
                self._is_at_the_end(node) or waited < self._seconds_behind(node) + 1.5 for node in others
            )
            if not nodes.finishing_nodes() and not is_anyone_close:
                break
            has_waited = True
            await self._host.clock.sleep(PAID.floor)
            await self._heartbeats.list_nodes()
            for fragment in self._fragments:  # maybe nobody else has the parameters that were committed last
                await fragment.repair()
        return has_waited

    def _is_at_the_end(self, node: str) -> bool:
        """Return whether another node's last heartbeat shows this node's final step, or the step before.

        Scripts validate there. The merged steps don't show it, because a node publishes nothing in a pause.
        """
        return 0 <= self._heartbeats.newest.step - self._run_view.nodes.known.heartbeats[node].step <= 1

    def _seconds_behind(self, node: str) -> float:
        """Estimate how many seconds another node needs to have trained as much as this one.

        The result is ``-inf`` if that node is more than a few seconds behind or ahead.
        """
        # Nodes may count their data in different units, so the steps are compared too.
        return max(self._estimate_lag(node, done) for done in (self._run_view.node_totals.merged, self._merged_steps))

    def _estimate_lag(self, node: str, done: Mapping[str, int]) -> float:
        """Estimate by how many seconds another node is behind this one; ``-inf`` if they are far apart.

        Args:
            done: Each node's merged work, in tokens or in steps.
        """
        own_work = done.get(self._host.node, 0)
        trained_seconds = self._host.clock.now() - self._started_at
        seconds_behind = (own_work - done.get(node, 0)) / own_work * trained_seconds if own_work else -math.inf
        # A node that seems to be a little ahead still trains, so it may have joined earlier.
        return max(seconds_behind, 0.0) if abs(seconds_behind) < LEAVE_MARGIN_SECONDS / 2 else -math.inf
