"""Simulates that a run's mailbox is emptied and used for a new run, while the old nodes still train or are offline.

These invariants are checked:

1. An old node writes nothing more, except for requests that were already on their way. It may also write urgent objects
   (heartbeats, snapshots and the like) for the few seconds in which it trusts its last check of the run.
2. Every old node fails, because its run is gone.
3. The new run ends, and the store has its final model.
"""

import asyncio
import random

import numpy as np

from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.algorithms.gossip import FactoredGossip
from gradientmail_core.errors import RunMismatch
from gradientmail_core.events import logger
from gradientmail_core.mailbox.base import Body, CreateOutcome, Mailbox, MailboxWrapper
from gradientmail_core.mailbox.retries_and_timeouts import RetryPolicy
from gradientmail_core.membership.run_lookup import find_run
from gradientmail_core.protocol.heartbeats_and_node_timeouts import Timeouts
from gradientmail_core.protocol.job_records import Job
from gradientmail_core.protocol.run_guard import TRUST_SECONDS, URGENT
from gradientmail_core.session.runtime.nodes import download_parameters
from tests.simulator.gossip_node import SimulatedGossipNode
from tests.simulator.node import SimulatedNode
from tests.simulator.random_runs import LEASE_SECONDS
from tests.simulator.store import NetworkConditions, SharedStore, SimulatedStore
from tests.simulator.virtual_time import VirtualClock, VirtualLoop, run_virtually

NETWORK = NetworkConditions(request_lost=0.02, response_lost=0.02, get_misses=0.02)
IN_FLIGHT_SECONDS = 15 * NETWORK.latency
"""How long an old node's writes may still arrive. A response and the next request practically never take longer."""
END_SECONDS = 10 * LEASE_SECONDS
"""The time until the checks: enough for the longest wait between two retries, and for the new run."""


class WatchedStore(MailboxWrapper):
    """A mailbox wrapper that records every put, create and delete that reaches the store.

    Attributes:
        urgent: The puts and creates of urgent objects, which a node writes without a fresh check that its run exists.
        writes: All other puts and creates, and all deletes.
    """

    def __init__(self, inner: Mailbox) -> None:
        super().__init__(inner)
        self.writes: list[str] = []
        self.urgent: list[str] = []

    async def put(self, key: str, body: Body) -> None:
        """Record the write, and store the object."""
        self._note("put", key)
        await super().put(key, body)

    async def create(self, key: str, body: Body) -> CreateOutcome:
        """Record the write, and store the object unless its key is taken."""
        self._note("create", key)
        return await super().create(key, body)

    async def delete(self, key: str) -> None:
        """Record the deletion in ``writes``, and delete the object."""
        self.writes.append(f"delete {key}")
        await super().delete(key)

    def _note(self, verb: str, key: str) -> None:
        """Record a write as text, in ``urgent`` or in ``writes`` depending on its key."""
        noted = self.urgent if key.startswith(URGENT) else self.writes
        noted.append(f"{verb} {key}")


def reuse_mailbox(seed: int, algorithm: str) -> list[str]:
    """Simulate that a mailbox is emptied and reused while its old nodes still run, and return the violations.

    Args:
        algorithm: ``"diloco"``, ``"gossip"`` or ``"split_work"``.
    """
    was_disabled = logger.disabled
    logger.disabled = True  # the old nodes' cleanups fail, as they should
    try:
        return run_virtually(lambda loop: ReusedMailbox(loop, seed, algorithm).run())
    finally:
        logger.disabled = was_disabled


class ReusedMailbox:
    """Simulates two runs in one store: the first is deleted while its nodes train, and then the second starts.

    The first node of both runs has the same name.
    """

    def __init__(self, loop: VirtualLoop, seed: int, algorithm: str) -> None:
        self._loop = loop
        self._random = random.Random(f"reuse {seed}")
        self._algorithm = algorithm
        self._shared = SharedStore("simulation")

    async def run(self) -> list[str]:
        """Start the old run, empty the store, let a new run train there, and return a message for each violation."""
        # Let the old run train for a while. Its first node may be offline when the store is emptied.
        watched = WatchedStore(self._shared)
        stores = [self._connect(watched, NETWORK) for _ in range(self._random.randint(1, 3))]
        old_nodes = [self._launch(number, store, steps=10_000) for number, store in enumerate(stores)]
        while any(node.learner is None and node.failure is None for node in old_nodes):
            await asyncio.sleep(1)
        await asyncio.sleep(self._random.uniform(0, LEASE_SECONDS))
        stores[0].is_online = self._random.choice((True, False))
        await asyncio.sleep(self._random.random())

        # Empty the store and start the new run. The old nodes' writes are forgiven for a short time.
        for entry in await self._shared.list_all(""):
            await self._shared.delete(entry.key)
        self._loop.call_later(IN_FLIGHT_SECONDS, watched.writes.clear)
        self._loop.call_later(IN_FLIGHT_SECONDS + TRUST_SECONDS, watched.urgent.clear)
        await asyncio.sleep(self._random.choice((0, 1, LEASE_SECONDS)))
        new_node = self._launch(0, self._connect(self._shared, NETWORK.without_faults()), steps=40)
        await asyncio.sleep(self._random.uniform(0, 2 * LEASE_SECONDS))
        stores[0].is_online = True
        await asyncio.sleep(END_SECONDS)

        violations = [f"a node of a deleted run could {write}" for write in watched.writes[:1] + watched.urgent[:1]]
        for node in old_nodes:
            assert node.engine is not None
            if not isinstance(node.failure or node.engine.failure, RunMismatch):
                violations.append(f"{node.name} didn't notice that its run was deleted")
            await node.kill()
        if not await _has_stored_model(new_node):
            violations.append("the next run in the mailbox lacks its final model")
        return violations

    def _connect(self, store: Mailbox, network: NetworkConditions) -> SimulatedStore:
        """Return a new simulated connection to ``store``, with these network conditions and a random seed."""
        return SimulatedStore(store, VirtualClock(self._loop), self._random.getrandbits(32), network)

    def _launch(self, number: int, store: Mailbox, steps: int) -> SimulatedNode | SimulatedGossipNode:
        """Start and return a node of the simulated algorithm, which trains ``steps`` steps through ``store``."""
        name = f"node-{number}"
        clock = VirtualClock(self._loop)
        seed = self._random.getrandbits(32)
        node: SimulatedNode | SimulatedGossipNode
        if self._algorithm == "gossip":
            node = SimulatedGossipNode(name, store, FactoredGossip(sync_every=5, fragments=2), clock, seed, steps)
        else:
            job = Job(steps) if self._algorithm == "split_work" else None
            node = SimulatedNode(name, store, DiLoCo(sync_every=5, fragments=2), clock, seed, steps, job=job)
        node.timeouts = Timeouts(LEASE_SECONDS)
        node.policy = RetryPolicy(postpones_deletes=True)
        return node.launch()


async def _has_stored_model(node: SimulatedNode | SimulatedGossipNode) -> bool:
    """Return whether the node has ended without an error, and the store's newest model is close to the node's own."""
    assert node.task is not None and node.engine is not None
    run = await find_run(node.engine.host)
    if run is None or node.failure is not None or not node.task.done():
        return False
    try:
        stored_parameters, _, _ = await download_parameters(node.engine.host, run)
    except RunMismatch:
        return False
    own_parameters = [node._read_fragment(layout) for layout in run.layouts]
    return bool(
        np.allclose(np.concatenate(stored_parameters), np.concatenate(own_parameters), atol=0.01)
    )  # gossip rounds its means
