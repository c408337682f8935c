"""A simulated node of a gossip run: the production engine on virtual time, with a tiny optimization problem.

All nodes minimize the same noisy quadratic function. If a fault made the run diverge, the parameters would move away
from its minimum.
"""

import asyncio
import random
from collections.abc import Callable
from dataclasses import dataclass, field

import numpy as np

from gradientmail_core.algorithms.gossip import FactoredGossip
from gradientmail_core.engine.run import Host
from gradientmail_core.events import Event
from gradientmail_core.gossip.learner import GossipLearner, OuterStep
from gradientmail_core.gossip.node import GossipNode
from gradientmail_core.mailbox.base import Mailbox
from gradientmail_core.mailbox.retries_and_timeouts import RetryingMailbox
from gradientmail_core.protocol.heartbeats_and_node_timeouts import Timeouts
from gradientmail_core.sim.node import WAIT_POLL_SECONDS, SimulatedProcess, ToyModel
from gradientmail_core.sim.virtual_time import VirtualClock
from gradientmail_core.tensors.model import FlatArray


class NoisyQuadratic(ToyModel):
    """SGD on ``curvature / 2 * |x - minimum|^2`` with gradient noise of standard deviation ``sigma``."""

    def __init__(
        self,
        *,
        rate: float = 0.05,
        curvature: float = 1.0,
        sigma: float = 0.1,
        minimum: float = 1.0,
        elements: int = 16,
    ) -> None:
        super().__init__(tensors=4, elements=elements)
        self._step_size, self.curvature, self.sigma, self.minimum = rate, curvature, sigma, minimum

    def train(self, noise: np.random.Generator) -> None:
        """One training step."""
        for value in self.values.values():
            scaled_noise = self.sigma * noise.standard_normal(value.shape, np.float32)
            gradient = self.curvature * (value - self.minimum) + scaled_noise
            value -= np.float32(self._step_size) * gradient.astype(np.float32)

    def flatten(self) -> FlatArray:
        """All parameters as one vector."""
        return np.concatenate([self.values[tensor.name].ravel() for tensor in self.schema.tensors])


@dataclass(slots=True)
class SimulatedGossipNode(SimulatedProcess):
    """A gossip node in a simulation. ``step_seconds`` and ``paused`` may be changed while it runs."""

    name: str
    mailbox: Mailbox
    settings: FactoredGossip
    clock: VirtualClock
    seed: int
    steps: int
    step_seconds: float = 0.1
    tokens: int = 8
    min_nodes: int = 1
    timeouts: Timeouts = field(default_factory=Timeouts)
    model: ToyModel = field(default_factory=NoisyQuadratic)
    close_timeout: float = 60.0
    events: list[tuple[float, Event]] = field(default_factory=list)
    on_event: Callable[[Event], None] = lambda event: None
    on_outer_step: Callable[[OuterStep], None] = lambda outer_step: None
    paused: bool = False
    stall_seconds: float = 0.0
    engine: GossipNode | None = None
    learner: GossipLearner | None = None
    task: asyncio.Task[None] | None = None

    async def run(self) -> None:
        """Join the run, train ``steps`` steps and leave, like a session."""
        host = Host(
            node=self.name,
            incarnation=self.incarnation,
            mailbox=RetryingMailbox(self.mailbox, self.clock, random.Random(self.seed + 1), self._emit),
            clock=self.clock,
            random=random.Random(self.seed),
            timeouts=self.timeouts,
            emit=self._emit,
        )
        self.engine = engine = GossipNode(host, self.settings, min_nodes=self.min_nodes)
        try:
            learner = await self._join(engine)
            await self._train(engine, learner)
            await self._close(engine, learner)
        except BaseException:
            await engine.stop()
            raise

    async def _join(self, engine: GossipNode) -> GossipLearner:
        run = await engine.find_run()
        layouts = self.settings.partition.layouts(self.model.schema, self.settings.fragments)
        parameters = [self._read_fragment(layout) for layout in layouts] if run is None else []
        joined = await engine.join(run, self.model.schema, None, layouts, parameters)
        await engine.wait_for_nodes()
        self.learner = learner = GossipLearner(
            self.model,
            engine.layouts,
            self.settings,
            joined,
            on_round_start=engine.begin_round,
            on_round_end=engine.exchange_gradients,
            on_outer_step=self._on_applied,
        )
        engine.start(learner, lambda failure: None)
        learner.start_first_round()
        return learner

    async def _train(self, engine: GossipNode, learner: GossipLearner) -> None:
        noise = np.random.default_rng(self.seed)
        while learner.state.local_step < self.steps:
            await self.clock.sleep(self.step_seconds)
            while self.paused:
                await self.clock.sleep(WAIT_POLL_SECONDS)
            self.model.train(noise)
            learner.step(self.tokens)
            if learner.blocked:
                await self._wait_until(engine, lambda: not learner.blocked)

    async def _close(self, engine: GossipNode, learner: GossipLearner) -> None:
        learner.finish()
        engine.prepare_to_leave()
        await self._wait_until(engine, lambda: not learner.outstanding, self.close_timeout)
        await engine.leave(self.timeouts.lease)
        learner.load_newest()

    def _on_applied(self, outer_step: OuterStep) -> None:
        assert self.engine is not None
        self.engine.report_outer_step(outer_step)
        self.on_outer_step(outer_step)

    def _emit(self, event: Event) -> None:
        self.events.append((self.clock.now(), event))
        self.on_event(event)
