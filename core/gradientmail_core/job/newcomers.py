"""Tells a node that has just joined a job whether another node was there before, and waits for that one's word."""

import math

from gradientmail_core.job.claims import JobClaims
from gradientmail_core.membership.run_view import RunView
from gradientmail_core.protocol.job_records import Holder
from gradientmail_core.protocol.order_records import agree_on_bytes
from gradientmail_core.utils.polling import PAUSED


class Newcomers:
    """Orders the nodes of a job by their arrival. The methods run on the engine thread.

    Attributes:
        process: Identifies this process among all that have joined the job.
    """

    def __init__(self, run_view: RunView, claims: JobClaims) -> None:
        self._run_view = run_view
        self._host = run_view.host
        self._claims = claims
        self.process = self._host.incarnation

    def has_elder(self, founder: str) -> bool:
        """Return whether a node is up that has begun before this one: the process ``founder``, or one with steps."""
        nodes = self._run_view.nodes
        others = {*nodes.live_trainers()} - nodes.silent - {self._host.node}
        processes = {nodes.known.heartbeats[node].incarnation for node in others}
        if founder == self.process or founder in processes:
            return founder != self.process
        holders = [
            holder for holder in self._claims.assignment.holders if holder.incarnation in {*processes, self.process}
        ]
        return bool(holders) and min(holders, key=_rank).incarnation != self.process

    async def wait_for(self, name: str, founder: str, seconds: float = math.inf) -> bool:
        """Wait until the nodes have agreed on a value under ``name``, or no elder is left who would propose one.

        Returns False if that takes longer than ``seconds``.
        """
        host = self._host
        started_at = host.clock.now()
        while self.has_elder(founder) and not await agree_on_bytes(host.mailbox, host.clock, name, b""):
            if (waited := host.clock.now() - started_at) > seconds:
                return False
            await host.clock.sleep(PAUSED.pause(waited, host.timeouts.heartbeat_interval))
            await self._claims.refresh(host.timeouts.heartbeat_interval)
        return True


def _rank(holder: Holder) -> tuple[bool, int, str]:
    return holder.is_resting, holder.since or 0, holder.node
