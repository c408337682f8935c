"""Options for joining a run in a mailbox that may have other runs, too."""

import math

from gradientmail_core.membership.run import Host
from gradientmail_core.protocol.create_once import bounded_get
from gradientmail_core.protocol.training_records import REPLACED
from gradientmail_core.utils.polling import Polling

_POLLING = Polling(share=0.05, floor=0.5)
"""A node's training in a replaced run is lost, so it checks again before that loss is a twentieth of its time."""


class Arrival:
    """Says how a node joins one of a mailbox's runs, and notices if another run replaces that one later.

    Attributes:
        patience: How many seconds the node waits for ``min_nodes`` nodes.
        can_move: Whether the node can switch to another run. Only then does it watch for a replacement.
        is_ahead: Whether the node may have a checkpoint of a later stage, in which the parameters that are frozen in
            this run have other values.
        is_replaced: Whether :meth:`watch` has found that the run was replaced.
    """

    def __init__(self, patience: float = math.inf, *, can_move: bool = False, is_ahead: bool = False) -> None:
        self.patience = patience
        self.can_move = can_move
        self.is_ahead = is_ahead
        self.is_replaced = False

    async def watch(self, host: Host) -> None:
        """Poll the mailbox until the run is marked as replaced, and then set ``is_replaced``.

        Returns at once if the node can't move to another run.
        """
        started_at = host.clock.now()
        while self.can_move and not self.is_replaced:
            await host.clock.sleep(_POLLING.pause(host.clock.now() - started_at, host.timeouts.heartbeat_interval))
            self.is_replaced = await bounded_get(host.mailbox, REPLACED, 1) is not None
