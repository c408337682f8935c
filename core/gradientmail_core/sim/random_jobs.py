"""Runs random scenarios in which the nodes share a job (``split_work``), and checks what became of each step.

Each fragment of the model has one value for each step, which only that step changes. Besides the final checks of
:mod:`gradientmail_core.sim.invariants`:

1. The job ends, and all nodes that are up then leave with the same parameters.
2. These parameters contain every step in every fragment.
3. A step is trained again only if the training before wasn't merged, or if its node was wrongly considered gone.
4. The position that trainers show never goes back by more than a step, and ends at the job's last step.
"""

import asyncio
import random
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from itertools import pairwise

import numpy as np

from gradientmail_core.algorithms.alignment import Carry
from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.algorithms.merge import WeightedMean
from gradientmail_core.algorithms.outer_optimizers import SGD
from gradientmail_core.diloco.messages import Snapshot
from gradientmail_core.events import Event, JobStepsFreed
from gradientmail_core.mailbox.base import Mailbox
from gradientmail_core.protocol.job_records import Assignment, Job, assignment_key, parse_assignment
from gradientmail_core.protocol.records import RoundRecord
from gradientmail_core.protocol.strict_json import Rejected
from gradientmail_core.sim import random_runs, scenario
from gradientmail_core.sim.node import NodeProcess, SimulatedNode, ToyModel, TrainedStep
from gradientmail_core.sim.random_runs import DEADLINE_SECONDS, RandomRun, RunResult
from gradientmail_core.sim.scenario import FAULT_SECONDS, Scenario
from gradientmail_core.sim.stored_run import read_commit_log
from gradientmail_core.sim.virtual_time import VirtualLoop

JOB_SHARES = (0.3, 0.7, 1.2)
"""Lengths of a job, as parts of the time with faults: so that these also hit its last steps and merges."""


def draw_scenario(seed: int) -> Scenario:
    """The scenario of a seed, with arithmetic that keeps each step's trace in the parameters."""
    drawn = scenario.draw_scenario(seed)
    settings = replace(
        drawn.settings,
        delta_codec="F32",
        error_feedback=None,
        commit_codec=None,
        full_every=0,
        master_dtype="F32",
        alignment=Carry(),
        merge=WeightedMean(),
        outer=SGD(lr=1.0),
        global_batch_size=None,
    )
    if seed % 2:  # the job chooses its rhythm, which half of the time nothing else restricts
        settings = replace(settings, sync_every=0)
    if seed % 4 == 3:
        default = DiLoCo()
        settings = replace(
            settings, in_flight=default.in_flight, overlap_steps=default.overlap_steps, grace_seconds=None
        )
    return replace(drawn, settings=settings, roles=())


def run_scenario(drawn: Scenario, print_line: Callable[[str], None] = lambda line: None) -> RunResult:
    """Run a scenario and return the result. ``print_line`` is called for every event."""
    return random_runs.run_scenario(drawn, lambda loop: RandomJob(loop, drawn, print_line))


class MarkedModel(ToyModel):
    """A model in which each step of a job lowers its own value of each tensor."""

    def train_step_of_job(self, step: int, noise: np.random.Generator) -> None:
        for values in self.values.values():
            values[step] -= 1.0


class RandomJob(RandomRun):
    """A running simulation of a scenario with a job."""

    def __init__(self, loop: VirtualLoop, drawn: Scenario, print_line: Callable[[str], None]) -> None:
        super().__init__(loop, drawn, print_line)
        speed = sum(1 / seconds for seconds in drawn.step_seconds)
        self._job = Job(round(random.Random(f"job {drawn.seed}").choice(JOB_SHARES) * FAULT_SECONDS * speed))
        self._processes: list[SimulatedNode] = []
        self._trainings: list[tuple[NodeProcess, TrainedStep]] = []
        self._snapshots: dict[tuple[NodeProcess, int], range] = {}
        self._wrongly_gone: set[NodeProcess] = set()
        self._invariants.may_leave = True

    def _make_node(self, number: int) -> SimulatedNode:
        node = super()._make_node(number)
        node.job, node.model = self._job, MarkedModel(tensors=4, elements=self._job.steps)
        node.scale = self._scenario.parameters / node.model.schema.elements or 1.0
        node.on_job_step = lambda step: self._trainings.append((node.process, step))
        self._processes.append(node)
        return node

    def launch(self, number: int) -> None:
        super().launch(number)
        node, check = self.nodes[number], self.nodes[number].on_snapshot

        def note_snapshot(snapshot: Snapshot) -> None:
            check(snapshot)
            round = (snapshot.version + 1) * self._fragments + snapshot.fragment
            self._snapshots[node.process, round] = range(snapshot.local_step - snapshot.steps, snapshot.local_step)

        node.on_snapshot = note_snapshot

    def _on_event(self, node: SimulatedNode, event: Event) -> None:
        super()._on_event(node, event)
        if isinstance(event, JobStepsFreed):
            # A node that was silent for its lease may be up. After a crash, a write may land later than that.
            has_late_writes = self._scenario.network.write_delayed > 0
            suspects = self._processes if has_late_writes else self.live_nodes()
            self._wrongly_gone.update(one.process for one in suspects if one.name == event.node and one is not node)

    async def _finish(self) -> None:
        await self._shut_down()
        finished = [node for node in self._processes if node.has_left and node.ends_at is None]
        if not finished:  # the last node was preempted
            self.launch(0)
            await self._shut_down()
            finished = [self.nodes[0]]
        records = await read_commit_log(self.shared)
        if records:
            self._wrongly_gone.update(_find_returned_holders(await _read_assignments(self.shared, records[0].run)))
        for violation in (
            *_check_models(finished),
            *self._check_repetitions(records),
            *self._check_positions(finished),
        ):
            self._invariants.report_violation(violation)

    async def _shut_down(self) -> None:
        tasks = [node.task for node in self.live_nodes() if node.task is not None]
        if tasks and (await asyncio.wait(tasks, timeout=DEADLINE_SECONDS))[1]:
            self._invariants.report_violation("the job did not end")
            for node in self.live_nodes():
                await node.kill()

    def _check_repetitions(self, records: Sequence[RoundRecord]) -> Iterator[str]:
        merged: defaultdict[tuple[NodeProcess, int], set[int]] = defaultdict(set)
        for record in records:
            for participant in record.participants:
                process = NodeProcess(participant.node, participant.incarnation)
                for local_step in self._snapshots.get((process, record.round), ()):
                    merged[process, local_step].add(record.round % self._fragments)
        merged_by: dict[int, NodeProcess] = {}
        for process, trained in self._trainings:
            earlier = merged_by.get(trained.step)
            if earlier is not None and not {earlier, process} & self._wrongly_gone:
                yield f"{process.node} repeated step {trained.step}, although that of {earlier.node} was merged"
            if len(merged[process, trained.local_step]) == self._fragments:
                merged_by[trained.step] = process

    def _check_positions(self, finished: Sequence[SimulatedNode]) -> Iterator[str]:
        for node in self._processes:
            positions = [trained.position for process, trained in self._trainings if process == node.process]
            if any(after < min(before, self._job.steps - 1) for before, after in pairwise(positions)):
                yield f"the position of {node.name} went back"
            if max(positions, default=0) > self._job.steps:
                yield f"the position of {node.name} went past the job's end"
        last_process, last = self._trainings[-1]
        if last.position != self._job.steps and last_process in {node.process for node in finished}:
            yield f"the last step was trained at position {last.position} of {self._job.steps}"


async def _read_assignments(mailbox: Mailbox, run: str) -> list[Assignment]:
    found: list[Assignment | Rejected] = []
    while (body := await mailbox.get(assignment_key(len(found)))) is not None:
        found.append(parse_assignment(body, run))
    return [one for one in found if isinstance(one, Assignment)]


def _find_returned_holders(assignments: Sequence[Assignment]) -> Iterator[NodeProcess]:
    """Yield the processes that have claimed again after their steps were given away.

    No event tells of that if the node that gave them away was killed during its write.
    """
    freed: set[tuple[str, str]] = set()
    for before, after in pairwise(assignments):
        holders = {one.process for one in after.holders}
        yield from (NodeProcess(*process) for process in freed & holders)
        offered = [after.free, *(one.steps for one in after.holders)]
        gone = (one for one in before.holders if one.process not in holders)
        freed.update(one.process for one in gone if any(one.steps & steps for steps in offered))


def _check_models(finished: Sequence[SimulatedNode]) -> Iterator[str]:
    models = [np.stack(list(node.model.values.values())) for node in finished]
    if any(model.tobytes() != models[0].tobytes() for model in models):
        yield "the nodes ended with different parameters"
    if missing := np.flatnonzero((models[0] == 0).any(axis=0)).tolist():
        yield f"the merged model lacks the steps {missing}"
