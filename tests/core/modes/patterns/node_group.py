"""Nodes on one mailbox and virtual time. The test decides which of them count as gone."""

import random
from typing import TypeVar

from gradientmail_core.events import Event
from gradientmail_core.mailbox import MemoryMailbox, ReadBackMailbox
from gradientmail_core.mailbox.base import CreateGuarantee
from gradientmail_core.modes.patterns.node_context import NodeContext
from tests.simulator.virtual_time import VirtualClock, VirtualLoop

T = TypeVar("T")

RUN = "5a" * 16


class NodeGroup:
    """Nodes that share a mailbox. Those in ``dead`` count as gone."""

    def __init__(self, loop: VirtualLoop) -> None:
        self.loop = loop
        self.mailbox = MemoryMailbox("group")
        self.dead: set[str] = set()
        self.events: list[Event] = []
        self.processes = 0

    def node(self, node: str, guarantee: CreateGuarantee = "atomic") -> NodeContext:
        """A new process of a node."""
        self.processes += 1
        clock = VirtualClock(self.loop)
        entropy = random.Random(self.processes)
        return NodeContext(
            run=RUN,
            node=node,
            incarnation=f"{self.processes:016x}",
            mailbox=ReadBackMailbox(self.mailbox, clock) if guarantee == "racy" else self.mailbox,
            clock=clock,
            poll_seconds=2.0,
            make_nonce=lambda: f"{entropy.getrandbits(64):016x}",
            is_alive=lambda name, since: name not in self.dead,
            emit=self.events.append,
            create_guarantee=guarantee,
        )

    def list_keys(self, prefix: str) -> list[str]:
        """All keys below a prefix."""
        return [entry.key for entry in self.mailbox._list_entries(prefix, "")]
