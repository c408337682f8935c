"""Simulated nodes that share a job."""

from gradientmail_core import DiLoCo
from gradientmail_core.protocol.job_records import Job
from tests.simulator.node import SimulatedNode
from tests.simulator.store import NetworkConditions, SharedStore, SimulatedStore
from tests.simulator.virtual_time import VirtualClock


class Cluster:
    """Nodes that never wait for a merge, as with a real model.

    ``trained`` has the node's name and the :class:`TrainedStep` of each step, in the order of time.
    """

    def __init__(self, loop, steps, settings=None, network=0):
        self._network = network
        self.loop, self.job, self.settings = loop, Job(steps), settings or DiLoCo(overlap_steps=None)
        self.shared, self.stores, self.trained = SharedStore(), {}, []

    def start(self, name, step_seconds=1.0, **options):
        clock, seed = VirtualClock(self.loop), len(self.stores) + 1
        self.stores[name] = store = SimulatedStore(
            self.shared, clock, seed + 100 * self._network, NetworkConditions(latency=0.03)
        )
        options = {"job": self.job, "on_job_step": lambda step: self.trained.append((name, step))} | options
        return SimulatedNode(name, store, self.settings, clock, seed, 0, step_seconds, **options).launch()

    @property
    def steps(self):
        return sorted(trained.step for _, trained in self.trained)

    def count(self, node):
        return sum(name == node for name, _ in self.trained)
