"""A simulated node of a gossip run: the production engine on virtual time, with a tiny optimization problem.

All nodes minimize the same noisy quadratic function. If a fault made the run diverge, the parameters would move away
from its minimum.
"""

from dataclasses import dataclass, field

import numpy as np

from gradientmail_core.algorithms.gossip import FactoredGossip
from gradientmail_core.modes.gossip.learner import GossipLearner
from gradientmail_core.modes.gossip.node import GossipNode
from gradientmail_core.tensors.model import FlatArray
from tests.simulator.node import WAIT_POLL_SECONDS, SimulatedProcess, ToyModel


class NoisyQuadratic(ToyModel):
    """A toy model that runs SGD on ``curvature / 2 * |x - minimum|^2``, with the learning rate ``rate``.

    Its gradients have Gaussian noise of standard deviation ``sigma``.
    """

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
        self._step_size = rate
        self.curvature = curvature
        self.sigma = sigma
        self.minimum = minimum

    def train(self, noise: np.random.Generator) -> None:
        """Take one SGD step towards the minimum, with a noisy gradient."""
        for value in self.values.values():
            scaled_noise = self.sigma * noise.standard_normal(value.shape, np.float32)
            gradient = self.curvature * (value - self.minimum) + scaled_noise
            value -= np.float32(self._step_size) * gradient.astype(np.float32)

    def flatten(self) -> FlatArray:
        """All parameters as one vector."""
        return np.concatenate([self.values[tensor.name].ravel() for tensor in self.schema.tensors])


@dataclass(slots=True)
class SimulatedGossipNode(SimulatedProcess):
    """A simulated node of a gossip run, in which nodes average their parameters with peers.

    It runs the production engine on the virtual loop. ``step_seconds`` and ``paused`` may be changed while it runs.

    Attributes:
        close_timeout: The most seconds for which the node waits for the last averages before it leaves.
    """

    settings: FactoredGossip
    model: ToyModel = field(default_factory=NoisyQuadratic)
    close_timeout: float = 60.0
    engine: GossipNode | None = None
    learner: GossipLearner | None = None

    async def run(self) -> None:
        """Join the run, train ``steps`` steps and leave, like a session."""
        engine = GossipNode(self._make_host(), self.settings, min_nodes=self.min_nodes)
        self.engine = engine
        try:
            learner = await self._join(engine)
            await self._train(engine, learner)
            await self._close(engine, learner)
        except BaseException:
            await engine.stop()
            raise

    async def _join(self, engine: GossipNode) -> GossipLearner:
        """Join or create the run, wait for ``min_nodes`` nodes, start the first round, and return the new learner."""
        run = await engine.find_run()
        layouts = self.settings.partition.layouts(self.model.schema, self.settings.fragments)
        parameters = [self._read_fragment(layout) for layout in layouts] if run is None else []
        joined = await engine.join(run, self.model.schema, None, layouts, parameters)
        await engine.wait_for_nodes()

        learner = GossipLearner(
            self.model,
            engine.layouts,
            self.settings,
            joined,
            on_round_start=engine.begin_round,
            on_round_end=engine.exchange_gradients,
            on_outer_step=engine.report_outer_step,
            on_last_mean=engine.report_last_mean,
            is_alone=lambda: engine.is_alone,
        )
        self.learner = learner
        engine.start(learner, lambda failure: None)
        learner.start_first_round()
        return learner

    async def _train(self, engine: GossipNode, learner: GossipLearner) -> None:
        """Train until ``steps`` steps are done. Wait while ``paused`` is set, or while the learner is blocked."""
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
        """Wait up to ``close_timeout`` for the last averages, leave the run, and load the newest parameters."""
        learner.finish()
        engine.prepare_to_leave()
        await self._wait_until(engine, lambda: not learner.outstanding, self.close_timeout)
        await engine.leave(self.timeouts.lease)
        learner.load_newest()
