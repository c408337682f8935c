"""Gossip nodes and their parts on virtual time."""

import asyncio
import random
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, TypeVar

import numpy as np

from gradientmail_core.algorithms.gossip import FactoredGossip
from gradientmail_core.algorithms.gossip_partners import All
from gradientmail_core.events import Event
from gradientmail_core.mailbox import MemoryMailbox
from gradientmail_core.membership.presence import Heartbeats
from gradientmail_core.membership.run import Host
from gradientmail_core.membership.run_creation import create_run
from gradientmail_core.membership.run_view import RunView
from gradientmail_core.modes.gossip.context import GossipContext, GossipRun
from gradientmail_core.modes.gossip.shares import make_initial_mean
from gradientmail_core.protocol.gossip_records import Member, RosterRecord
from gradientmail_core.protocol.heartbeats_and_node_timeouts import Timeouts
from gradientmail_core.protocol.keys import HeartbeatKey, NodeState
from tests.simulator.gossip_node import NoisyQuadratic, SimulatedGossipNode
from tests.simulator.node import ToyModel
from tests.simulator.store import NetworkConditions, SimulatedStore
from tests.simulator.virtual_time import VirtualClock, VirtualLoop

T = TypeVar("T")

EXACT = FactoredGossip(
    sync_every=20, fragments=2, mix2=All(), delta_codec="F32", mean_codec="F32", timeout=5.0, follow=False
)
TIMEOUTS = Timeouts(lease=12.0)


@dataclass(slots=True)
class Place:
    """A shared mailbox, the gossip nodes around it, and all their events."""

    loop: VirtualLoop
    mailbox: MemoryMailbox = field(default_factory=lambda: MemoryMailbox("run"))
    network: NetworkConditions = field(default_factory=NetworkConditions)
    log: list[tuple[float, str, Event]] = field(default_factory=list)
    nodes: list[SimulatedGossipNode] = field(default_factory=list)
    stores: dict[str, SimulatedStore] = field(default_factory=dict)
    seeds: int = 0

    async def join(self, node: str = "a", settings: FactoredGossip = EXACT) -> GossipContext:
        """Let ``node`` join the run without starting a round. All initial parameters are 2."""
        self.seeds += 1
        host = Host(
            node=node,
            incarnation=f"{self.seeds:016x}",
            mailbox=self.mailbox,
            clock=VirtualClock(self.loop),
            random=random.Random(self.seeds),
            timeouts=TIMEOUTS,
            emit=lambda event: self.log.append((self.loop.time(), node, event)),
        )
        model, run_view = ToyModel(), RunView(host)
        layouts = settings.partition.layouts(model.schema, settings.fragments)
        parameters = [np.full(layout.size, 2.0, np.float32) for layout in layouts]
        found = await create_run(host, settings, model.schema, None, layouts, parameters)
        run = GossipRun.from_manifest(found.manifest, found.layouts, settings)
        context = GossipContext(host, run, run_view, Heartbeats(run_view, lambda: 0))
        for layout in layouts:
            context.means.add(make_initial_mean(run, layout.fragment, parameters[layout.fragment]))
        return context

    def launch(
        self, name: str, settings: FactoredGossip = EXACT, steps: int = 100, **options: Any
    ) -> SimulatedGossipNode:
        """Start a simulated node, which is a production node with a toy model."""
        self.seeds += 1
        clock = VirtualClock(self.loop)
        store = self.stores[name] = SimulatedStore(self.mailbox, clock, self.seeds, self.network)
        options = {"timeouts": TIMEOUTS, "model": NoisyQuadratic(), **options}
        node = SimulatedGossipNode(name, store, settings, clock, self.seeds, steps, **options)
        node.on_event = lambda event: self.log.append((self.loop.time(), name, event))
        self.nodes.append(node)
        return node.launch()

    async def ended(self, *nodes: SimulatedGossipNode) -> None:
        """Wait until these nodes, by default all, have left. Raises what ended any of them."""
        await asyncio.gather(*(node.task for node in nodes or self.nodes if node.task is not None))

    def events(self, kind: type[T], node: str | None = None) -> list[T]:
        """The events of one kind, in order, of all nodes or of one."""
        return [event for _, name, event in self.log if isinstance(event, kind) and node in (None, name)]

    def listed(self, prefix: str = "") -> list[str]:
        """The keys below a prefix."""
        return [entry.key for entry in self.mailbox._list_entries(prefix, "")]


def see(context: GossipContext, *nodes: str, state: NodeState = "t", incarnation: str = "0a" * 8) -> None:
    """Let a node see heartbeats of ``nodes``."""
    context.run_view.update_from_listing([HeartbeatKey(node, 0, state, 0, incarnation) for node in nodes])


def make_roster(context: GossipContext, round: int, nodes: Sequence[str], **changes: Any) -> RosterRecord:
    """A roster of these nodes, all with the incarnation of ``context``."""
    fields: dict[str, Any] = {
        "run": context.run.id, "round": round, "node": nodes[0], "nonce": "0f", "seed": "0e",
        "members": tuple(Member(node, context.host.incarnation) for node in nodes),
        "averagers": tuple(nodes[p % len(nodes)] for p in range(len(context.run.layouts))), "mean": True,
    }  # fmt: skip
    return RosterRecord(**{**fields, **changes})
