"""Gives one machine of a random job a faulty GPU, and checks that the job tells it from the healthy ones."""

import math
import random
from collections.abc import Iterator, Sequence
from typing import Final

import numpy as np

from gradientmail_core.diloco.messages import Snapshot
from gradientmail_core.protocol.records import RoundRecord
from gradientmail_core.protocol.update_checks import Rate
from gradientmail_core.sim.accounting_checks import process_of
from gradientmail_core.sim.node import NodeProcess, SimulatedNode, TrainedStep
from gradientmail_core.sim.scenario import FAULT_SECONDS, PoisonModel, Scenario

NOISY_SHARE: Final = 0.4
NOISE_RATES: Final = 1000.0
"""A single such step stands out even among the hundreds that a node publishes after an outage."""


class NoisyMachine:
    """Adds noise to the first process of one node, in some scenarios. Each of the job's ``steps`` changes one value."""

    def __init__(self, scenario: Scenario, steps: int) -> None:
        rng, self._fragments = random.Random(f"noise {scenario.seed}"), scenario.settings.fragments
        poisons = [fault for fault in scenario.faults if isinstance(fault, PoisonModel)]
        # Two nodes with huge values may confirm each other.
        is_noisy = rng.random() < NOISY_SHARE and not any(math.isfinite(fault.value) for fault in poisons)
        self._number = rng.randrange(len(scenario.step_seconds)) if is_noisy else None
        self._begins_at = rng.random() ** 2 * FAULT_SECONDS
        self._faulty = {f"node-{fault.node}" for fault in poisons}
        self._rate, self._noise = 1 / math.sqrt(steps), np.random.default_rng(scenario.seed)
        self._noisy_snapshots: set[tuple[NodeProcess, int]] = set()

    def watch(self, number: int, node: SimulatedNode) -> None:
        """Follow a process of the node with this number, before it trains."""
        node.model.rate = Rate(self._rate, is_adaptive=True)
        if number != self._number:
            return
        self._number, on_step, on_snapshot, started_at = None, node.on_job_step, node.on_snapshot, node.clock.now()

        def add_noise(step: TrainedStep) -> None:
            on_step(step)
            if node.clock.now() - started_at >= self._begins_at and _has_company(node):
                self._faulty.add(node.name)
                for values in node.model.values.values():
                    values += NOISE_RATES * self._rate * self._noise.standard_normal(values.shape, np.float32)

        def note_snapshot(snapshot: Snapshot) -> None:
            on_snapshot(snapshot)
            if np.abs(snapshot.base - snapshot.values).max() > NOISE_RATES * self._rate:
                self._noisy_snapshots.add((node.process, (snapshot.version + 1) * self._fragments + snapshot.fragment))

        node.on_job_step, node.on_snapshot = add_noise, note_snapshot

    def find_violations(self, records: Sequence[RoundRecord], nodes: Sequence[SimulatedNode]) -> Iterator[str]:
        """Describe noise that was merged, and healthy nodes that were suspected or had to leave."""
        accused = {node.name for node in nodes if node.learner is not None and node.learner.poisoned}
        for record in records:
            accused.update(one.node for one in (record.checks.suspects if record.checks else ()))
            for one in record.participants:
                if (process_of(one), record.round) in self._noisy_snapshots:
                    yield f"round {record.round} merged the noise of {one.node}"
        yield from (f"{name} is healthy, but was taken for faulty" for name in sorted(accused - self._faulty))


def _has_company(node: SimulatedNode) -> bool:
    """Return whether each fragment has merged another node. A machine that was always alone is only warned of."""
    fragments = node.engine.fragments if node.engine is not None else ()
    return all(any(size.node != node.name for size in one.state.latest.checks.recent) for one in fragments)
