"""Short simulated jobs whose results a refactoring must keep.

After a change that is meant to alter them, store the new ones with ``python -m tests.simulator.tests.recorded_jobs``.
"""

import asyncio
import json
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Literal

import numpy as np

from gradientmail_core import DiLoCo
from gradientmail_core.protocol.step_sets import StepSet
from gradientmail_core.protocol.update_checks import Rate
from tests.core.node.jobs import Cluster
from tests.simulator.node import SimulatedNode, TrainedStep, wait_until_done
from tests.simulator.random_jobs import DescendingModel
from tests.simulator.stored_run import read_commit_log
from tests.simulator.virtual_time import VirtualLoop, run_virtually

RECORD = Path(__file__).with_suffix(".json")
STEPS = 60
RATE = 0.05
TARGET = 1.0
NOTICE_SECONDS = 25.0


@dataclass(frozen=True)
class Machine:
    """A node of a recorded job. A crash or a preemption comes ``ends_after`` seconds after it has started."""

    name: str
    step_seconds: float = 1.0
    joins_at: float = 0.0
    end: Literal["finish", "crash", "preemption"] = "finish"
    ends_after: float = 0.0


class SmoothModel(DescendingModel):
    """Descends on a noisy parabola, which doesn't amplify the last bits in which processors differ."""

    def train_step_of_job(self, step: int, noise: np.random.Generator) -> None:
        self.rate = Rate(RATE * self.scaling.choose_rate_factor(), is_adaptive=False)
        for values in self.values.values():
            values -= self.rate.value * (values - noise.normal(TARGET, size=values.shape))


JOBS = {
    "alone": [Machine("a")],
    "unequal": [Machine("a", 0.5), Machine("b"), Machine("c", 2.0)],
    "join": [Machine("a"), Machine("b", joins_at=20)],
    "crash": [Machine("a"), Machine("b", end="crash", ends_after=12), Machine("c", joins_at=18)],
    "replacement": [Machine("a", end="preemption", ends_after=25), Machine("b", joins_at=40)],
}


def simulate(name: str) -> dict[str, Any]:
    """Return the steps of each node, the merges, the seconds and the final loss of one of the ``JOBS``."""
    return run_virtually(partial(_run_job, JOBS[name]))


async def _run_job(machines: Sequence[Machine], loop: VirtualLoop) -> dict[str, Any]:
    # A short format would turn the last bit, in which processors differ, into a whole step of its grid.
    cluster = Cluster(loop, STEPS, DiLoCo(delta_codec="F32", commit_codec=None))
    nodes = await asyncio.gather(*(_run_machine(cluster, machine) for machine in machines))
    weights = np.vstack(list(nodes[-1].model.values.values()))
    return {
        "steps": {machine.name: _describe_steps(cluster, machine.name) for machine in machines},
        "seconds": round(loop.time(), 2),
        "merges": len(await read_commit_log(cluster.shared)),
        "loss": float(np.square(weights - TARGET).mean()),
    }


async def _run_machine(cluster: Cluster, machine: Machine) -> SimulatedNode:
    """Start a machine's node at its time, let it finish, crash or be preempted, and return the ended node."""

    def note_step(step: TrainedStep) -> None:
        cluster.trained.append((machine.name, step))
        model.scaling = step.scaling

    model = SmoothModel(STEPS)
    await asyncio.sleep(machine.joins_at)
    node = cluster.start(machine.name, machine.step_seconds, model=model, on_job_step=note_step)
    await asyncio.sleep(machine.ends_after)
    if machine.end == "crash":
        await node.kill()
        return node
    if machine.end == "preemption":
        node.notice_preemption(NOTICE_SECONDS)
    await wait_until_done([node])
    return node


def _describe_steps(cluster: Cluster, node: str) -> str:
    """Return the number of steps that a node has trained and their ranges, such as ``"5 in 0:3 7:9"``."""
    steps = [trained.step for name, trained in cluster.trained if name == node]
    ranges = " ".join(f"{start}:{stop}" for start, stop in StepSet.of(steps).ranges)
    return f"{len(steps)} in {ranges}"


if __name__ == "__main__":
    RECORD.write_text(json.dumps({name: simulate(name) for name in JOBS}, indent=1) + "\n")
