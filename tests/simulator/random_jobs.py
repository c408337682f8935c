"""Runs random scenarios in which the nodes share a job (``split_work``), and checks what became of each step.

Each fragment of the model has one value for each step, which only that step changes. Besides the final checks of
:mod:`tests.simulator.invariants`:

1. The job ends, and all nodes that are up then leave with the same parameters. One that hangs holds up no other.
2. These parameters contain every step in every fragment.
3. No fragment merges a step twice. A step is trained again only if the training before wasn't merged, or was overdue.
4. The position that trainers show never goes back by more than a step, and ends at the job's last step.
5. The noise of a faulty machine is never merged, and no healthy one is suspected.
6. No step is scaled for more nodes than were started.
"""

import asyncio
import math
import random
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from itertools import pairwise
from typing import Final

import numpy as np

from gradientmail_core.algorithms.alignment import Carry
from gradientmail_core.algorithms.diloco import AUTOMATIC, DiLoCo
from gradientmail_core.algorithms.job.rate import UNSCALED
from gradientmail_core.algorithms.merge import WeightedMean
from gradientmail_core.algorithms.outer_optimizers import DEFAULT_OUTER, SGD
from gradientmail_core.mailbox.base import Mailbox
from gradientmail_core.node.learner.messages import Snapshot
from gradientmail_core.protocol.job_records import Assignment, Job, assignment_key, parse_assignment
from gradientmail_core.protocol.records import RoundRecord
from gradientmail_core.protocol.step_sets import NO_STEPS, StepSet
from gradientmail_core.protocol.strict_json import Rejected
from gradientmail_core.protocol.update_checks import Rate
from gradientmail_core.tensors.schema import Schema
from tests.simulator import random_runs, scenario
from tests.simulator.accounting_checks import process_of
from tests.simulator.evaluating_script import check_scripts, draw_script
from tests.simulator.node import NodeProcess, SimulatedNode, ToyModel, TrainedStep
from tests.simulator.random_runs import DEADLINE_SECONDS, RandomRun, RunResult
from tests.simulator.scenario import FAULT_SECONDS, Fault, HangTrainer, PoisonModel, Scenario, SlowTrainer
from tests.simulator.stored_run import read_commit_log
from tests.simulator.virtual_time import VirtualLoop

JOB_SHARES = (0.3, 0.7, 1.2)
"""Possible lengths of a job, as shares of the time with faults, so that faults also hit its last steps and merges."""
PREFETCHED = (0, 0, 3, 16)
"""Possible numbers of steps that a scenario's data loaders draw in advance."""
# The values that all steps train in a DescendingModel. They move about as far in a step as the step's own value does,
# and reach their target after a few merges.
COMMON_COLUMNS = 4
COMMON_RATE = 0.25
COMMON_TARGET = 4.0

NOISY_SHARE: Final = 0.4
"""The share of the scenarios that have a noisy machine."""
NOISE_RATES: Final = 1000.0
"""The size of the noise, in learning rates.

A single such step stands out even among the hundreds that a node publishes after an outage.
"""


class NoisyMachine:
    """Simulates a faulty GPU in some scenarios, and checks that the run rejects its updates and no others.

    From a random time on, it adds large noise to the parameters of the first process of one node.

    Args:
        steps: The length of the job. Each step changes one value, which determines the learning rate that nodes report.
    """

    def __init__(self, scenario: Scenario, steps: int) -> None:
        rng = random.Random(f"noise {scenario.seed}")
        self._fragments = scenario.settings.fragments
        poisons = [fault for fault in scenario.faults if isinstance(fault, PoisonModel)]
        # Two nodes with huge values may confirm each other.
        is_noisy = rng.random() < NOISY_SHARE and not any(math.isfinite(fault.value) for fault in poisons)
        self._number = rng.randrange(len(scenario.step_seconds)) if is_noisy else None
        self._begins_at = rng.random() ** 2 * FAULT_SECONDS
        self._faulty = {f"node-{fault.node}" for fault in poisons}
        self._rate = 1 / math.sqrt(steps)
        self._noise = np.random.default_rng(scenario.seed)
        self._noisy_snapshots: set[tuple[NodeProcess, int]] = set()

    def watch(self, number: int, node: SimulatedNode) -> None:
        """Prepare a new process of node ``number`` before it trains, by setting its model's learning rate.

        If this is the faulty process, its callbacks are wrapped to add the noise and to note the noisy snapshots.
        """
        node.model.rate = Rate(self._rate, is_adaptive=True)
        if number != self._number:
            return
        self._number = None  # later processes of this node are healthy
        on_step = node.on_job_step
        on_snapshot = node.on_snapshot
        started_at = node.clock.now()

        def add_noise(step: TrainedStep) -> None:
            on_step(step)
            if node.clock.now() - started_at >= self._begins_at and _has_merged_with_others(node):
                self._faulty.add(node.name)
                for values in node.model.values.values():
                    values += NOISE_RATES * self._rate * self._noise.standard_normal(values.shape, np.float32)

        def note_snapshot(snapshot: Snapshot) -> None:
            on_snapshot(snapshot)
            if np.abs(snapshot.base - snapshot.values).max() > NOISE_RATES * self._rate:
                round = (snapshot.version + 1) * self._fragments + snapshot.fragment
                self._noisy_snapshots.add((node.process, round))

        node.on_job_step = add_noise
        node.on_snapshot = note_snapshot

    def find_violations(self, records: Sequence[RoundRecord], nodes: Sequence[SimulatedNode]) -> Iterator[str]:
        """Yield a message for each noisy snapshot that was merged, and each healthy node that was taken for faulty."""
        accused = {node.name for node in nodes if node.learner is not None and node.learner.poisoned}
        for record in records:
            accused.update(suspect.node for suspect in (record.checks.suspects if record.checks else ()))
            for participant in record.participants:
                if (process_of(participant), record.round) in self._noisy_snapshots:
                    yield f"round {record.round} merged the noise of {participant.node}"
        yield from (f"{name} is healthy, but was taken for faulty" for name in sorted(accused - self._faulty))


def _has_merged_with_others(node: SimulatedNode) -> bool:
    """Return whether every fragment has recently merged an update from another node.

    Without that, the run can't compare this node's updates: a machine that was always alone only causes a warning.
    """
    fragments = node.engine.fragments if node.engine is not None else ()
    return all(any(size.node != node.name for size in fragment.state.latest.checks.recent) for fragment in fragments)


def draw_scenario(seed: int) -> Scenario:
    """Generate a random scenario of a shared job from a seed, with additional nodes that hang or are very slow.

    Its merges are exact and linear, so that the checks can tell from the parameters which steps they contain.
    """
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
        outer=DEFAULT_OUTER if seed % 5 >= 3 else SGD(lr=1.0),
        global_batch_size=None,
    )
    if seed % 2:  # the job chooses its rhythm, which half of the time nothing else restricts
        settings = replace(settings, sync_every=0)
    if seed % 4 == 3:
        default = DiLoCo()
        settings = replace(
            settings, in_flight=default.in_flight, overlap_steps=default.overlap_steps, grace_seconds=None
        )
    if seed % 7 == 5:  # commits are changes, as for a large model, so nodes that join ask for copies
        settings = replace(settings, delta_codec="INT8", commit_codec=AUTOMATIC)
    faults = sorted((*drawn.faults, *_draw_stragglers(drawn)), key=lambda fault: fault.at)
    return replace(drawn, settings=settings, roles=(), faults=tuple(faults))


def _draw_stragglers(drawn: Scenario) -> Iterator[Fault]:
    """Yield up to two faults that make a node hang or train very slowly.

    They last long enough for other nodes to take its steps over, and end while these steps are trained again.
    """
    rng = random.Random(f"stragglers {drawn.seed}")
    for _ in range(rng.randrange(3)):
        at = rng.uniform(1, FAULT_SECONDS)
        node = rng.randrange(len(drawn.step_seconds))
        seconds = rng.uniform(8, 20)
        yield HangTrainer(at, node, seconds) if rng.random() < 1 / 2 else SlowTrainer(at, node, seconds, 20.0)


def run_scenario(drawn: Scenario, print_line: Callable[[str], None] = lambda line: None) -> RunResult:
    """Simulate a scenario as a shared job, and return the result. ``print_line`` is called for every event."""
    return random_runs.run_scenario(drawn, lambda loop: RandomJob(loop, drawn, print_line))


class MarkedModel(ToyModel):
    """A toy model that shows which steps of a job it contains: step ``i`` lowers element ``i`` of each tensor by 1."""

    def train_step_of_job(self, step: int, noise: np.random.Generator) -> None:
        """Lower element number ``step`` of each tensor by 1."""
        for values in self.values.values():
            values[step] -= 1.0


class DescendingModel(ToyModel):
    """A toy model that shows which steps of a job it contains, and also exercises the default outer optimizer.

    Its matrices have a column for each step, which only that step lowers. All steps train a few further columns at
    their scaled learning rate. These descend and then overshoot, so the default outer step has something to whiten, to
    continue and to damp.
    """

    scaling = UNSCALED

    def __init__(self, steps: int) -> None:
        shape = 2, steps + COMMON_COLUMNS
        super().__init__(tensors=4, elements=math.prod(shape))
        self.schema = Schema.of(replace(tensor, shape=shape, role="matrix") for tensor in self.schema.tensors)
        self.values = {name: values.reshape(shape) for name, values in self.values.items()}
        self._steps = steps

    def train_step_of_job(self, step: int, noise: np.random.Generator) -> None:
        """Lower column ``step`` by 1, move the common columns towards their noisy target, and update ``rate``."""
        factor = self.scaling.choose_rate_factor()
        self.rate = Rate(factor / math.sqrt(self._steps), is_adaptive=True)
        for values in self.values.values():
            values[:, step] -= 1.0
            common = values[:, self._steps :]
            common -= factor * COMMON_RATE * np.sign(common - noise.normal(COMMON_TARGET, size=common.shape))


class RandomJob(RandomRun):
    """Simulates a scenario in which the nodes share one job, and checks that every step is merged exactly once.

    Create it on a virtual loop, and await :meth:`run` once. The module's docstring lists all checks.
    """

    def __init__(self, loop: VirtualLoop, drawn: Scenario, print_line: Callable[[str], None]) -> None:
        super().__init__(loop, drawn, print_line)
        steps_per_second = sum(1 / seconds for seconds in drawn.step_seconds)
        share = random.Random(f"job {drawn.seed}").choice(JOB_SHARES)
        self._job = Job(round(share * FAULT_SECONDS * steps_per_second))
        self._processes: list[SimulatedNode] = []
        self._trainings: list[tuple[NodeProcess, TrainedStep]] = []
        self._snapshots: dict[tuple[NodeProcess, int], StepSet] = {}
        self._noisy = NoisyMachine(drawn, self._job.steps)
        self._invariants.may_leave = True

    def _make_node(self, number: int) -> SimulatedNode:
        """Create a process of node ``number`` that trains the job, with a model that shows which steps it contains."""
        node = super()._make_node(number)
        node.job = self._job
        node.model = MarkedModel(tensors=4, elements=self._job.steps)
        if self._scenario.settings.outer == DEFAULT_OUTER:
            node.model = DescendingModel(self._job.steps)
        node.scale = self._scenario.parameters / node.model.schema.elements or 1.0
        node.on_job_step = lambda step: self._note_step(node, step)
        node.prefetched = random.Random(f"loader {self._scenario.seed}").choice(PREFETCHED)
        node.script = draw_script(self._scenario.seed, self._job.steps)
        self._processes.append(node)
        return node

    def _note_step(self, node: SimulatedNode, step: TrainedStep) -> None:
        """Record a step that a node trains, and pass the step's scaling to the node's model.

        It is a violation if the step is scaled for fewer nodes than one, or for more than were started.
        """
        self._trainings.append((node.process, step))
        if isinstance(node.model, DescendingModel):
            node.model.scaling = step.scaling
        if not 1 <= round(step.scaling.nodes, 6) <= len(self._processes):
            self._invariants.report_violation(f"{node.name} scaled step {step.step} for {step.scaling.nodes} nodes")

    def launch(self, number: int) -> None:
        """Start a new process of node ``number``, and record and check each snapshot that it publishes."""
        super().launch(number)
        node = self.nodes[number]
        on_snapshot = node.on_snapshot

        def note_snapshot(snapshot: Snapshot) -> None:
            on_snapshot(snapshot)
            round = (snapshot.version + 1) * self._fragments + snapshot.fragment
            self._snapshots[node.process, round] = snapshot.job_steps or NO_STEPS
            for violation in _check_snapshot(snapshot, self._job.steps, node.model.schema.tensors[0].shape[-1]):
                self._invariants.report_violation(f"{node.name} {violation}")

        node.on_snapshot = note_snapshot
        self._noisy.watch(number, node)

    async def _finish(self) -> None:
        """Wait for the job to end now that the faults are over, and check its models, steps and evaluations.

        With every third seed, one node hangs until the others have left.
        """
        if self._scenario.seed % 3 == 0:
            await self._hang_until_the_end()
        await self._shut_down()
        finished = [node for node in self._processes if node.has_left and node.ends_at is None]
        if not finished:  # the last node was preempted
            self.launch(0)
            await self._shut_down()
            finished = [self.nodes[0]]

        records = await read_commit_log(self.shared)
        moved = _find_moved_steps(await _read_assignments(self.shared, records[0].run)) if records else NO_STEPS
        scripts = [node.evaluating for node in self._processes if node.evaluating is not None]
        if any(script.stop_step is not None for script in scripts):
            finished = []  # the job ends before its last step, with a kept model that the scripts compare
        for violation in (
            *check_scripts(scripts),
            *(_check_models(finished, self._job.steps) if finished else ()),
            *self._noisy.find_violations(records, self._processes),
            *self._check_repetitions(records, moved),
            *self._check_positions(finished, moved),
        ):
            self._invariants.report_violation(violation)

    async def _hang_until_the_end(self) -> None:
        """Let one node hang until the others have left, and report a violation if they don't leave in time."""
        nodes = self.live_nodes()
        if len(nodes) > 1:
            nodes[0].paused = True
            _, pending = await asyncio.wait([node.task for node in nodes[1:] if node.task], timeout=DEADLINE_SECONDS)
            if pending:
                self._invariants.report_violation(f"the job did not end while {nodes[0].name} hung")
            nodes[0].paused = False

    async def _shut_down(self) -> None:
        """Wait for the running nodes to finish the job. If they don't in time, report a violation and kill them."""
        tasks = [node.task for node in self.live_nodes() if node.task is not None]
        if not tasks:
            return
        _, pending = await asyncio.wait(tasks, timeout=DEADLINE_SECONDS)
        if pending:
            self._invariants.report_violation("the job did not end")
            for node in self.live_nodes():
                await node.kill()

    def _check_repetitions(self, records: Sequence[RoundRecord], moved: StepSet) -> Iterator[str]:
        """Yield a message for each step that a fragment merged twice, or that was trained again without a reason.

        A step may be trained again if it changed hands, or by the same process if that has dropped some training.

        Args:
            moved: The steps that a process has given back, or that were taken from it.
        """
        merged = [NO_STEPS] * self._fragments
        for record in sorted(records, key=lambda record: record.round):
            fragment = record.round % self._fragments
            for participant in record.participants:
                steps = self._snapshots.get((process_of(participant), record.round), NO_STEPS)
                if twice := steps & merged[fragment]:
                    yield f"round {record.round} merged the steps {list(twice)} of {participant.node} a second time"
                merged[fragment] |= steps

        trained_by: dict[int, NodeProcess] = {}
        dropping = {
            node.process
            for node in self._processes
            if node.learner is not None and any(tokens.dropped_tokens for tokens in node.learner.fragment_tokens)
        }
        for process, trained in self._trainings:
            earlier = trained_by.get(trained.step)
            trained_by[trained.step] = process
            has_reason = moved & StepSet.of([trained.step]) or (earlier == process and process in dropping)
            if earlier is not None and not has_reason:
                yield f"{process.node} repeated step {trained.step}, which {earlier.node} had neither dropped nor lost"

    def _check_positions(self, finished: Sequence[SimulatedNode], moved: StepSet) -> Iterator[str]:
        """Yield a message if the job's progress that a trainer shows went back, passed the end, or ended too low.

        Args:
            finished: The nodes that stayed until the job's last step.
            moved: The steps that a process has given back, or that were taken from it.
        """
        for node in self._processes:
            positions = [trained.position for process, trained in self._trainings if process == node.process]
            if any(after < min(before, self._job.steps - 1) for before, after in pairwise(positions)):
                yield f"the position of {node.name} went back"
            if max(positions, default=0) > self._job.steps:
                yield f"the position of {node.name} went past the job's end"

        last_process, last = self._trainings[-1]
        is_overtaken = bool(moved & StepSet.of([last.step]))  # a straggler ends the step that it began long ago
        has_finished = last_process in {node.process for node in finished}
        if last.position != self._job.steps and not is_overtaken and has_finished:
            yield f"the last step was trained at position {last.position} of {self._job.steps}"


async def _read_assignments(mailbox: Mailbox, run: str) -> list[Assignment]:
    """Return the job's valid assignments (the records of which node holds which steps), from oldest to newest."""
    parsed: list[Assignment | Rejected] = []
    while (body := await mailbox.get(assignment_key(len(parsed)))) is not None:
        parsed.append(parse_assignment(body, run))
    return [assignment for assignment in parsed if isinstance(assignment, Assignment)]


def _find_moved_steps(assignments: Sequence[Assignment]) -> StepSet:
    """Return the steps that changed hands: a process has given them back, or they were taken from it."""
    moved = NO_STEPS
    for before, after in pairwise(assignments):
        for holder in before.holders:
            for steps in (after.free, *(other.steps for other in after.holders if other.process != holder.process)):
                moved |= holder.steps & steps
    return moved


def _check_snapshot(snapshot: Snapshot, steps: int, columns: int) -> Iterator[str]:
    """Yield a message unless a snapshot has changed the value of each step that it names once, and of no other step.

    Snapshots whose values a fault has changed aren't checked.

    Args:
        steps: The length of the job.
        columns: The length of the model's rows. Each row begins with one value for each step.
    """
    if snapshot.values.size % columns or not np.abs([snapshot.base, snapshot.values]).max() < steps:  # also for NaN
        return
    delta = (snapshot.base - snapshot.values).reshape(-1, columns)[:, :steps]
    expected = np.zeros(steps)
    expected[list((snapshot.job_steps or NO_STEPS) - (snapshot.skipped_steps or NO_STEPS))] = 1
    has_whole_counts = np.abs(delta - delta.round()).max() < 1e-3
    wrong = (delta.round() != expected).any(axis=0)
    if has_whole_counts and wrong.any():
        yield f"published fragment {snapshot.fragment} with a wrong count of the steps {np.flatnonzero(wrong).tolist()}"


def _check_models(finished: Sequence[SimulatedNode], steps: int) -> Iterator[str]:
    """Yield a message if the finished nodes have different parameters, or if their model lacks any step of the job."""
    models = [np.vstack(list(node.model.values.values())) for node in finished]
    if any(model.tobytes() != models[0].tobytes() for model in models):
        yield "the nodes ended with different parameters"
    missing = StepSet.of(np.flatnonzero((models[0][:, :steps] == 0).any(axis=0)).tolist())
    for fragment in finished[0].engine.fragments if finished[0].engine else ():
        missing -= fragment.state.latest.checks.skipped_steps  # faults have made these give NaN on two machines
    if missing:
        yield f"the merged model lacks the steps {list(missing)}"
