"""Simulated runs on virtual time, to be inspected from outside."""

import asyncio
import random
from typing import Any, TypeVar

from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.algorithms.gossip import FactoredGossip
from gradientmail_core.inspect.gc_rules import Garbage, delete_garbage, find_garbage, read_mailbox
from gradientmail_core.mailbox import MemoryMailbox
from gradientmail_core.mailbox.base import Mailbox
from gradientmail_core.membership.run import Host
from gradientmail_core.protocol.heartbeats_and_node_timeouts import Timeouts
from tests.simulator.gossip_node import SimulatedGossipNode
from tests.simulator.node import SimulatedNode
from tests.simulator.store import NetworkConditions, SimulatedStore
from tests.simulator.virtual_time import VirtualClock, VirtualLoop

T = TypeVar("T")

SETTINGS = DiLoCo(sync_every=20, fragments=2, grace_seconds=0.5)
GOSSIP = FactoredGossip.global_m1(sync_every=10, fragments=2)
LEASE = 12.0


class InspectedStore:
    """A store with simulated nodes and functions to inspect it."""

    def __init__(self, loop: VirtualLoop) -> None:
        self.loop = loop
        self.shared = MemoryMailbox("run", loop.time)
        self.count = 0

    def node(self, name: str, *, steps: int = 100, settings: DiLoCo = SETTINGS, **options: Any) -> SimulatedNode:
        self.count += 1
        clock = VirtualClock(self.loop)
        store = SimulatedStore(self.shared, clock, self.count, NetworkConditions())
        options.setdefault("timeouts", Timeouts(lease=LEASE))
        return SimulatedNode(name, store, settings, clock, self.count, steps, **options).launch()

    def gossip(self, name: str, *, steps: int = 100, **options: Any) -> SimulatedGossipNode:
        self.count += 1
        clock = VirtualClock(self.loop)
        store = SimulatedStore(self.shared, clock, self.count, NetworkConditions())
        options.setdefault("timeouts", Timeouts(lease=LEASE))
        return SimulatedGossipNode(name, store, GOSSIP, clock, self.count, steps, **options).launch()

    def host(self, mailbox: Mailbox | None = None) -> Host:
        clock = VirtualClock(self.loop)
        return Host(
            "inspector", "0" * 16, mailbox or self.shared, clock, random.Random(0), Timeouts(LEASE), lambda event: None
        )

    def list_keys(self, prefix: str = "") -> list[str]:
        return [entry.key for entry in self.shared._list_entries(prefix, "")]

    async def find_garbage(self, min_age: float = 0.0, mailbox: Mailbox | None = None) -> Garbage:
        return find_garbage(await read_mailbox(self.host(mailbox), self.loop.time()), min_age, LEASE)

    async def collect_garbage(self, min_age: float = 0.0, mailbox: Mailbox | None = None) -> dict[str, dict[str, int]]:
        garbage = await self.find_garbage(min_age, mailbox)
        return await delete_garbage(self.host(mailbox), garbage, LEASE, self.loop.time, lambda count: None)


async def wait_until_ended(nodes: list[SimulatedGossipNode]) -> None:
    await asyncio.gather(*(node.task for node in nodes if node.task is not None))
