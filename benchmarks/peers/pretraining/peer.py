"""Trains the job with gradientmail 0.0.2, in its environment, with the settings of its study.

Its own learner and syncer run on virtual time. Tasks replace the threads on which its ``Session`` would run them.
"""

import asyncio
import inspect
import random
from collections.abc import Callable
from functools import partial
from importlib.metadata import version
from pathlib import Path
from typing import Any, Final
from unittest.mock import patch

from gradientmail import Carry, DiLoCo, WeightedMean
from gradientmail.adapters import adapter_for
from gradientmail.learner import Learner, align
from gradientmail.protocol import Exchange, LocalCommits
from gradientmail.syncer import Syncer

from benchmarks.finetune.job import Batch, Job
from benchmarks.finetune.jobs import load_job
from benchmarks.finetune.losses import evaluate
from benchmarks.finetune.plain_loop import PlainLoop
from benchmarks.finetune.trainers import Script
from benchmarks.finetune.virtual import SPEED_SPREAD
from benchmarks.peers.pretraining.job import LINK, PARAMETERS, RECIPES, STEP_SECONDS, STEPS
from benchmarks.peers.pretraining.peer_mailbox import PeerMailbox, count_bytes
from benchmarks.peers.pretraining.rows import Case, Outcome
from gradientmail_core.mailbox.memory import MemoryMailbox
from tests.simulator.store import SimulatedStore
from tests.simulator.virtual_time import VirtualClock, VirtualLoop, run_virtually

FRAGMENTS: Final = 4
SESSION_SETTINGS: Final = {"poll_interval": 5.0, "compression": "zstd"}
CLOSING_POLL_SECONDS: Final = 0.1  # its thread would wake up at once


def choose_algorithm(nodes: int) -> Any:
    """Return the study's main configuration. Its outer optimizer is the default: Nesterov with 0.7 and 0.9."""
    return DiLoCo(
        sync_every=25,
        fragments=FRAGMENTS,
        quorum_size=max(nodes - 1, 1),
        alignment=Carry(),
        merge=WeightedMean(),
        delta_dtype="F8_E4M3",
        commit_dtype="F8_E4M3",
    )


class DividedLoop(PlainLoop):
    """Trains one node's part of every batch, and counts its ``samples``."""

    def __init__(self, case: Case, job: Job, number: int) -> None:
        super().__init__(Script(job.task, STEPS, job.task.rate, case.seed), job)
        self._part = slice(number, None, case.nodes)
        self.samples = 0

    def make_batch(self, number: int) -> Batch:
        batch = {name: values[self._part] for name, values in super().make_batch(number).items()}
        self.samples += len(batch["labels"])
        return batch


class Outbox(asyncio.Queue[object]):
    """Replaces the queue between the learner's two threads."""

    put = asyncio.Queue.put_nowait  # type: ignore[assignment]  # the learner doesn't await it


class PeerNode:
    """A simulated machine that runs the peer's learner and syncer, so it both trains and merges."""

    def __init__(self, case: Case, job: Job, number: int, bucket: MemoryMailbox, clock: VirtualClock) -> None:
        seed = 100 * case.seed + 10 * number
        scale = PARAMETERS / sum(parameter.numel() for parameter in job.trained)
        self.store = SimulatedStore(bucket, clock, seed, LINK, partial(count_bytes, scale))
        self.loop = DividedLoop(case, job, number)
        self._clock = clock
        self._batch = job.task.batch // case.nodes
        self._step_seconds = STEP_SECONDS / case.nodes * random.Random(seed).uniform(1, 1 + SPEED_SPREAD)
        arguments = SESSION_SETTINGS | {
            "algorithm": choose_algorithm(case.nodes),
            "mailbox": PeerMailbox(self.store, clock),
            "node_id": f"node-{number}",
            "clock": clock,
            "local": LocalCommits(),
        }
        self._syncer = Syncer(**arguments)
        self._learner = Learner(adapter=adapter_for(job.model), **arguments)
        self._learner._outbox = Outbox()

    async def run(self, start: asyncio.Barrier) -> None:
        """Join, wait for the others, train, and leave when the last published round is committed."""
        learner = self._learner
        await learner.join()
        learner._last_step_at = self._clock.now()
        async with asyncio.TaskGroup() as tasks:
            communication = tasks.create_task(learner.communicate())
            tasks.create_task(self._syncer.run())
            await start.wait()
            for step in range(STEPS):
                await self._clock.sleep(self._step_seconds)
                self.loop.step([step], step)
                learner.step(self._batch)
            while learner.rounds_seen < learner._state.last_published:
                await self._clock.sleep(CLOSING_POLL_SECONDS)
                learner._state = learner._drained(learner._run, learner._state)
            learner._outbox.put(None)
            await communication
            self._syncer.stop()


def train(case: Case, folder: Path | None) -> Outcome:
    with patch("asyncio.to_thread", _call_without_thread):
        return run_virtually(partial(_simulate, case, folder))


async def _call_without_thread(work: Callable[..., object], *arguments: object) -> object:
    result = work(*arguments)
    return await result if inspect.isawaitable(result) else result


async def _simulate(case: Case, folder: Path | None, loop: VirtualLoop) -> Outcome:
    load = partial(load_job, RECIPES[case.recipe], case.seed, folder)
    bucket = MemoryMailbox("run")
    clock = VirtualClock(loop)
    nodes = [PeerNode(case, load(), number, bucket, clock) for number in range(case.nodes)]
    start = asyncio.Barrier(case.nodes)
    await asyncio.gather(*(node.run(start) for node in nodes))
    seconds = loop.time()
    # The study evaluates the newest commit of each fragment.
    merged = load()
    exchange = Exchange(PeerMailbox(SimulatedStore(bucket, clock, 0), clock), clock=clock)
    newest = await align(adapter_for(merged.model), exchange, await exchange.manifest())
    return Outcome(
        evaluate(merged)[0],
        round(seconds, 1),
        samples=sum(node.loop.samples for node in nodes),
        merges=(newest.records[-1].round + 1) / FRAGMENTS,
        up=[round(node.store.traffic.bytes_up / PARAMETERS, 1) for node in nodes],
        down=[round(node.store.traffic.bytes_down / PARAMETERS, 1) for node in nodes],
        version=version("gradientmail"),
    )
