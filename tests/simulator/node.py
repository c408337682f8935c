"""A simulated node: the production engine on virtual time, with a tiny model.

Each node changes its parameters in a different direction, so every commit depends on the nodes that took part.
"""

import asyncio
import math
import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, ClassVar, Self

import numpy as np

from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.algorithms.job.rate import UNSCALED, Scaling
from gradientmail_core.algorithms.job.rules import RULES, JobRules
from gradientmail_core.algorithms.settings_json import AlgorithmSettings
from gradientmail_core.events import Event
from gradientmail_core.job.share import JobShare, Work
from gradientmail_core.mailbox.base import Mailbox
from gradientmail_core.mailbox.prices import OWN_STORE, Prices
from gradientmail_core.mailbox.protected import ProtectedMailbox
from gradientmail_core.mailbox.retries_and_timeouts import RetryingMailbox, RetryPolicy
from gradientmail_core.membership.learner_interface import STEP_TIMES_KEPT, LearnerInterface, Leaving
from gradientmail_core.membership.optimizer_handover import Handover, HandoverWriter, OptimizerAccess, take_handover
from gradientmail_core.membership.roles import Role
from gradientmail_core.membership.run import Host
from gradientmail_core.node.job_worker import JobWorker
from gradientmail_core.node.learner.aligner import AlignmentPolicy
from gradientmail_core.node.learner.learner import Learner
from gradientmail_core.node.learner.messages import LoadedCommit, Snapshot
from gradientmail_core.node.node import Node
from gradientmail_core.node.node_base import NodeBase, make_divergence_error
from gradientmail_core.protocol.heartbeats_and_node_timeouts import Timeouts
from gradientmail_core.protocol.job_records import Job
from gradientmail_core.protocol.run_guard import RunGuard
from gradientmail_core.protocol.update_checks import Rate
from gradientmail_core.protocol.upload_compression import PayloadUploader
from gradientmail_core.tensors.model import FlatArray
from gradientmail_core.tensors.schema import FragmentLayout, Schema, TensorSpec
from gradientmail_core.utils.clock import consume_exception
from tests.simulator.evaluating_script import Script, ScriptProcess
from tests.simulator.virtual_time import VirtualClock

WAIT_POLL_SECONDS = 0.05
LEAVING_SHARE = 0.1
"""A preempted node stops waiting for merges when this share of its remaining time is left, and leaves the run."""
GRACE_SECONDS = 25.0
"""The warning that a node expects before a preemption. Its optimizer's state must be uploaded within that time."""


class ToyModel:
    """A tiny numpy model for simulations: a few vectors, so that every fragment has something to merge."""

    rate: Rate | None = None
    """The learning rate of the last step."""

    def __init__(self, tensors: int = 8, elements: int = 16, fill: float = 0.0) -> None:
        self.schema = Schema.of(TensorSpec(f"block.{index}.weight", (elements,), "vector") for index in range(tensors))
        self.frozen_fingerprint: str | None = None
        self._flat = np.full(tensors * elements, fill, np.float32)
        rows = self._flat.reshape(tensors, elements)
        self.values = {tensor.name: row for tensor, row in zip(self.schema.tensors, rows, strict=True)}
        self.reset_count = 0

    def read(self, layout: FragmentLayout, out: FlatArray) -> None:
        """Copy the parameters of one fragment (a part of the model) into the flat array ``out``."""
        for piece in layout.pieces:
            rows = slice(None) if piece.rows is None else slice(*piece.rows)
            out[piece.offset : piece.offset + piece.elements] = self.values[piece.name][rows].ravel()

    def write(self, layout: FragmentLayout, values: FlatArray) -> None:
        """Overwrite the parameters of one fragment (a part of the model) with the flat array ``values``."""
        for piece in layout.pieces:
            rows = slice(None) if piece.rows is None else slice(*piece.rows)
            self.values[piece.name][rows] = values[piece.offset : piece.offset + piece.elements].reshape(piece.shape)

    def spread(self) -> None:
        """Add a different offset to each parameter, so that they vary like those of a pretrained model."""
        self._flat += np.linspace(0.1, 0.2, self._flat.size, dtype=np.float32)

    def poison(self, value: float) -> None:
        """Set all parameters to ``value``, like a training run that diverged."""
        self._flat[:] = value

    def reset_optimizer(self) -> None:
        """Count the call in ``reset_count``. The model has no optimizer to reset."""
        self.reset_count += 1

    def train(self, noise: np.random.Generator) -> None:
        """Imitate a training step: lower every parameter by a small constant plus noise."""
        self._flat -= 1e-3 + 1e-3 * noise.standard_normal(self._flat.size, np.float32)

    def train_step_of_job(self, step: int, noise: np.random.Generator) -> None:
        """Train step number ``step`` of a shared job. This model ignores the number; subclasses may use it."""
        self.train(noise)


class StridingLearner(Learner):
    """A learner that can count many steps at once, which saves most of the time of a long simulation."""

    def skip(self, steps: int, tokens: int, step_seconds: float) -> None:
        """Count several training steps at once, as if they had run just before the step that ends now.

        Nothing is published or loaded in these steps.

        Args:
            tokens: The tokens of each step.
            step_seconds: The duration of each step, from which their end times are made up.
        """
        state = self.state
        now = self._now()
        self.state = replace(state, local_step=state.local_step + steps, tokens=state.tokens + steps * tokens)
        self._step_ends.extend(now - ago * step_seconds for ago in range(min(steps, STEP_TIMES_KEPT), 0, -1))
        self._last_step_at = now - step_seconds


@dataclass(frozen=True, slots=True)
class NodeProcess:
    """Identifies one process of a node. A node that restarts has a new incarnation."""

    node: str
    incarnation: str


@dataclass(frozen=True, slots=True)
class TrainedStep:
    """Describes one step of a shared job that a simulated node has trained.

    Attributes:
        step: The step's number in the job.
        local_step: How many steps the node had counted before this one.
        position: The job's progress that a trainer shows after this step, which includes other nodes' steps.
        scaling: How the step is scaled to stand for the steps of several nodes.
    """

    step: int
    local_step: int
    position: int
    scaling: Scaling = UNSCALED


@dataclass
class SimulatedProcess:
    """Base class of simulated nodes: one process of a node, which runs as a task on the virtual loop.

    A simulation creates it and calls :meth:`launch`. A node that restarts gets a new instance. Subclasses implement
    :meth:`run` for their algorithm.

    Attributes:
        steps: How many steps to train before leaving. It may be changed while the node runs.
        tokens: The tokens in each step.
        min_nodes: How many nodes must have joined before this one trains.
        events: The events so far with their times on the node's clock, if ``records_events`` is set.
        policy: How failed requests are retried.
        paused: While True, the training loop hangs, but the engine continues.
        stall_seconds: The time so far in which the training loop has waited instead of training.
        task: The running process; None before :meth:`launch`.
        learner: The part of the engine that counts steps; None until the node has joined.
    """

    __slots__: ClassVar[tuple[str, ...]]
    name: str
    mailbox: Mailbox
    settings: AlgorithmSettings
    clock: VirtualClock
    seed: int
    steps: int
    step_seconds: float = 0.1
    tokens: int = 8
    min_nodes: int = 1
    timeouts: Timeouts = field(default_factory=Timeouts)
    model: ToyModel = field(default_factory=ToyModel)
    events: list[tuple[float, Event]] = field(default_factory=list)
    on_event: Callable[[Event], None] = lambda event: None
    policy: RetryPolicy = field(default_factory=RetryPolicy)
    paused: bool = False
    records_events: bool = True
    stall_seconds: float = 0.0
    task: asyncio.Task[None] | None = None
    learner: LearnerInterface | None = None

    async def run(self) -> None:
        """Join the run, train and leave. Subclasses implement this, and :meth:`launch` runs it as a task."""
        raise NotImplementedError

    @property
    def incarnation(self) -> str:
        """The process's random ID, derived from ``seed``."""
        return f"{random.Random(self.seed).getrandbits(64):016x}"

    @property
    def failure(self) -> BaseException | None:
        """The exception that ended the process, if any. A killed process has none."""
        task = self.task
        return None if task is None or not task.done() or task.cancelled() else task.exception()

    def launch(self) -> Self:
        """Start the node's process and return this node."""
        self.task = asyncio.ensure_future(self.run())
        self.task.add_done_callback(consume_exception)  # checks read it from the task
        return self

    async def kill(self) -> None:
        """End the process like SIGKILL: nothing more is written."""
        if self.task is not None:
            self.task.cancel()
            await asyncio.gather(self.task, return_exceptions=True)

    def _make_host(self) -> Host:
        """Build the :class:`Host` that gives the engine its identity, clock, seeded randomness and mailbox.

        The mailbox retries failed requests, and checks before writes that the run is still there.
        """
        guard = RunGuard(self.mailbox, self.clock, self.timeouts)
        return Host(
            node=self.name,
            incarnation=self.incarnation,
            mailbox=RetryingMailbox(
                self.mailbox,
                self.clock,
                random.Random(self.seed + 1),
                self._emit,
                self.policy,
                before_write=guard.check,
            ),
            guard=guard,
            clock=self.clock,
            random=random.Random(self.seed),
            timeouts=self.timeouts,
            emit=self._emit,
        )

    def _emit(self, event: Event) -> None:
        """Pass an event to ``on_event``, after adding it to ``events`` if ``records_events`` is set."""
        if self.records_events:
            self.events.append((self.clock.now(), event))
        self.on_event(event)

    async def _wait_until(self, engine: NodeBase[Any], done: Callable[[], bool], timeout: float = math.inf) -> None:
        """Poll until ``done()`` is true or ``timeout`` seconds have passed, loading new merges meanwhile.

        The waiting time is added to ``stall_seconds``. If the engine fails, its exception is raised.
        """
        assert self.learner is not None
        self.learner.align()
        started = self.clock.now()
        while not done() and self.clock.now() - started < timeout:
            if engine.failure is not None:
                raise engine.failure
            await self.clock.sleep(WAIT_POLL_SECONDS)
            self.stall_seconds += WAIT_POLL_SECONDS
            self.learner.align()

    def _read_fragment(self, layout: FragmentLayout) -> FlatArray:
        """Return a copy of one fragment of the model's parameters, as a flat array."""
        values = np.empty(layout.size, np.float32)
        self.model.read(layout, values)
        return values


@dataclass(slots=True)
class SimulatedNode(SimulatedProcess):
    """A simulated DiLoCo node: the production engine, driven by a loop that imitates a training script.

    A cluster or a test creates it and calls :meth:`launch`. The loop and the engine both run on the virtual loop,
    without threads. ``step_seconds`` and ``paused`` may be changed while the node runs.

    Attributes:
        stride: How many steps are simulated at once. Each step of a ``job`` is a whole stride.
        scale: How many parameters of a real model each parameter of the tiny model stands for.
        syncer: The name of the only node that aggregates, if the run has such a node.
        on_commit: Called with each commit (the result of a merge) that the node loads into its model.
        on_snapshot: Called with each snapshot (the node's contribution to a merge) before it is published.
        ends_at: When the machine is taken away, on the node's clock; None until a preemption is announced.
        handover: The state of an earlier node that this one continues from, if it found any when it joined.
        expects_preemption: Whether the node uploads its optimizer's state while it trains, as on a spot machine.
        job: If set, the node trains its share of this job instead of ``steps`` steps.
        script: When and how the job is evaluated; None for no evaluations.
        evaluating: Carries out the ``script``, once the job is open.
        prefetched: How many steps of the job the data loader draws in advance.
        rest_seconds: How long the node waits before it asks again, if the job has no step for it.
        on_job_step: Called for each step of the job that the node trains, before the model changes.
        started_at: When the node began to train, on its clock; None before that.
    """

    settings: DiLoCo
    stride: int = 1
    prices: Prices = OWN_STORE
    scale: float = 1.0
    has_free_requests: bool = False
    trains_on_cpu: bool = False
    role: Role = "both"
    syncer: str | None = None
    on_commit: Callable[[LoadedCommit], None] = lambda commit: None
    on_snapshot: Callable[[Snapshot], None] = lambda snapshot: None
    uploader: PayloadUploader = field(default_factory=PayloadUploader)
    ends_at: float | None = None
    handover: Handover | None = None
    expects_preemption: bool = True
    job: Job | None = None
    rules: JobRules = RULES
    script: Script | None = None
    evaluating: ScriptProcess | None = None
    prefetched: int = 0
    rest_seconds: float = WAIT_POLL_SECONDS
    on_job_step: Callable[[TrainedStep], None] = lambda step: None
    started_at: float | None = None
    engine: Node | None = None
    learner: Learner | None = None
    _writer: HandoverWriter | None = None
    _finished_step_seconds: float = 0.0
    _running_step: tuple[float, float] = (0.0, 0.0)  # its start and its duration

    @property
    def trained_seconds(self) -> float:
        """The seconds that this process has spent in training steps, including the elapsed part of the current one."""
        started_at, seconds = self._running_step
        return self._finished_step_seconds + min(max(self.clock.now() - started_at, 0.0), seconds)

    @property
    def process(self) -> NodeProcess:
        """The name and the incarnation (random ID) that identify this process of the node."""
        return NodeProcess(self.name, self.incarnation)

    @property
    def data_position(self) -> int:
        """The number of batches trained so far: this node's own, plus those of the nodes that it replaces."""
        start = self.handover.position["data"] if self.handover is not None else 0
        assert isinstance(start, int)
        return start + (self.learner.state.local_step if self.learner is not None else 0)

    @property
    def has_left(self) -> bool:
        """Whether the process ended normally: neither killed nor by an exception."""
        task = self.task
        return task is not None and task.done() and not task.cancelled() and task.exception() is None

    @property
    def has_crashed(self) -> bool:
        """Whether the process was killed or failed."""
        return self.task is not None and self.task.done() and not self.has_left

    async def run(self) -> None:
        """Join the run, train ``steps`` steps or a share of the ``job``, and leave, as a real session does."""
        host = replace(
            self._make_host(),
            uploader=self.uploader,
            prices=self.prices,
            scale=self.scale,
            has_free_requests=self.has_free_requests,
            splits_work=self.job is not None,
            trains_on_cpu=self.trains_on_cpu,
            rules=self.rules,
            signer=self.mailbox if isinstance(self.mailbox, ProtectedMailbox) else None,
        )
        self.settings = self.settings.for_model(self.model.schema)
        engine = Node(host, self.settings, min_nodes=self.min_nodes, role=self.role, syncer=self.syncer)
        self.engine = engine
        try:
            await self._train_and_leave(engine, await self._join(engine))
        except BaseException:
            await engine.stop()
            raise

    async def _join(self, engine: Node) -> StridingLearner:
        """Join or create the run, wait for ``min_nodes`` nodes, start the engine, and return the new learner.

        The node also takes over the saved state of a node that has left, if there is one.
        """
        run = await engine.find_run()
        layouts = self.settings.partition.layouts(self.model.schema, self.settings.fragments)
        layouts = layouts if run is None else run.choose_layouts_to_read(self.model.schema)
        parameters = [self._read_fragment(layout) for layout in layouts]
        commits = await engine.join(run, self.model.schema, self.model.frozen_fingerprint, layouts, parameters)
        await engine.wait_for_nodes()
        self.handover = await take_handover(engine.host, engine.run_id)

        self.learner = StridingLearner(
            self.model,
            engine.layouts,
            commits,
            in_flight=engine.settings.in_flight,
            overlap_steps=engine.settings.overlap_steps,
            policy=AlignmentPolicy.from_settings(self.settings, splits_work=self.job is not None),
            publish=self._on_publish,
            on_aligned=lambda commit: self.on_commit(commit),
            on_tokens_accounted=self._emit,
            count_live_learners=lambda: engine.live_learners,
            can_postpone=engine.can_postpone,
            now=self.clock.now,
        )
        engine.start(self.learner, commits, lambda failure: None)

        optimizer = self.model if isinstance(self.model, OptimizerAccess) else None
        self._writer = HandoverWriter(engine.host, engine.run_id, optimizer)
        if self.expects_preemption:
            engine.add_background_task(self._writer.keep_up_to_date(GRACE_SECONDS))
        return self.learner

    async def _train_and_leave(self, engine: Node, learner: StridingLearner) -> None:
        """Train the job's share or ``steps`` steps, wait for the last merges, and leave the run.

        If a preemption is announced, training ends early and the node leaves before its machine does.
        """
        noise = np.random.default_rng(self.seed)
        self.started_at = self.clock.now()
        if self.job is not None:
            await self._train_job(engine, learner, self.job, noise)
        while self.job is None and learner.state.local_step < self.steps and self.ends_at is None:
            await self._spend_stride(learner)
            self.model.train(noise)
            await self._count_step(engine, learner)

        if self.ends_at is not None:
            return await self._leave_in_time(engine, learner, self.ends_at)

        # If only this node may aggregate, it stays until the others have finished.
        if engine.dependent_nodes:
            learner.publish_trained()
            engine.pause_training()
            await self._wait_until(engine, lambda: not engine.dependent_nodes)

        learner.finish()
        engine.prepare_to_leave()
        await self._wait_until(engine, lambda: not learner.outstanding)
        await engine.leave(self.timeouts.lease)
        learner.load_newest()

    async def _spend_stride(self, learner: StridingLearner) -> None:
        """Let the time of ``stride`` steps pass, and count all but the last step. Then wait while ``paused`` is set."""
        await self._spend_step_time(self.stride * self.step_seconds)
        if self.stride > 1:
            learner.skip(self.stride - 1, self.tokens, self.step_seconds)
        while self.paused:
            await self.clock.sleep(WAIT_POLL_SECONDS)

    async def _count_step(self, engine: Node, learner: StridingLearner) -> None:
        """Tell the learner that a step has ended, and wait until the node may train again.

        The node waits while it is elected to aggregate for the others, and while the learner is blocked by a merge.
        """
        learner.step(self.tokens)
        if engine.is_elected_syncer:
            learner.publish_trained()
            await self._wait_until(engine, lambda: not engine.is_elected_syncer)
            learner.reset_step_timer()
        if learner.blocked:
            await self._wait_until(engine, lambda: not learner.blocked)
            learner.reset_step_timer()

    async def _train_job(self, engine: Node, learner: StridingLearner, job: Job, noise: np.random.Generator) -> None:
        """Take part in a shared job until it ends or a preemption is announced.

        The node asks the job for work again and again, and then trains a step, evaluates or rests. It raises an
        exception if the engine fails, or if the node must leave because its updates are unusable.
        """
        share = JobShare(JobWorker(engine, learner, lambda work: work()))
        await share.open(job)
        if self.script is not None:
            self.evaluating = ScriptProcess(
                self.script, engine, share, lambda: self.paused, lambda: self.ends_at is not None
            )
        share.expect_prefetching(self.prefetched)

        while self.ends_at is None:
            work = await share.next_work()
            if work is Work.FINISH:
                break
            if engine.failure is not None:
                raise engine.failure
            if learner.poisoned:
                await engine.abort("its updates were refused")
                raise learner.step_error or make_divergence_error(self.name)
            if self.evaluating is not None and await self.evaluating.catch_up_on_evaluations():
                continue  # the script's evaluations took time, so the work may have changed

            if work is Work.TRAIN:
                await self._train_job_step(engine, learner, share, noise)
            elif self.evaluating is not None and work is not Work.REST:
                await self.evaluating.carry_out(work)
            elif share.rest():
                await self.clock.sleep(self.rest_seconds)
                self.stall_seconds += self.rest_seconds

        if self.evaluating is not None:
            await self.evaluating.conclude()

    async def _train_job_step(
        self, engine: Node, learner: StridingLearner, share: JobShare, noise: np.random.Generator
    ) -> None:
        """Train this node's next step of the job, report it as done, and make any evaluation that is due after it."""
        step = share.begin_step()
        started_at = self.clock.now()
        share.prepare_step()
        # Take further steps in advance, as a prefetching data loader does.
        while len(share.upcoming) <= self.prefetched and await share.take():
            pass
        await self._spend_stride(learner)
        seconds = self.clock.now() - started_at

        self.on_job_step(TrainedStep(step.number, learner.state.local_step, step.position, step.scaling))
        self.model.train_step_of_job(step.number, noise)
        learner.rates.add(self.model.rate)

        share.mark_begun_as_trained()
        await self._count_step(engine, learner)
        share.finish_step(seconds)
        if share.should_publish:
            learner.publish_trained()
        if self.evaluating is not None:
            await self.evaluating.finish_step()

    def notice_preemption(self, seconds: float) -> None:
        """Announce that the process will be killed in ``seconds``. It stops training after its current step."""
        self.ends_at = self.clock.now() + seconds

    async def _leave_in_time(self, engine: Node, learner: Learner, ends_at: float) -> None:
        """Leave the run before the machine is taken away at ``ends_at``, and save the state for a replacement.

        The node publishes its last training first, but stops waiting for the merges shortly before the deadline.
        """
        assert self._writer is not None
        await self._writer.begin(learner.state.global_step, {"data": self.data_position})
        leaving = Leaving("preempted", ends_at, others_merge=engine.can_others_merge)
        learner.finish(leaving)
        engine.prepare_to_leave(leaving)
        leaves_at = ends_at - LEAVING_SHARE * (ends_at - self.clock.now())

        def is_done() -> bool:
            has_published = not learner.outstanding or (leaving.others_merge and engine.has_published_all)
            return has_published or self.clock.now() >= leaves_at

        await self._wait_until(engine, is_done)
        await engine.leave(max(ends_at - self.clock.now(), 0.0) / 2)
        await self._writer.save_optimizer()

    async def _spend_step_time(self, seconds: float) -> None:
        """Sleep for the duration of a training step, and add it to ``trained_seconds``.

        If the node is killed during the step, the elapsed part counts.
        """
        self._running_step = self.clock.now(), seconds
        try:
            await self.clock.sleep(seconds)
        finally:
            self._finished_step_seconds = self.trained_seconds
            self._running_step = (0.0, 0.0)

    def _on_publish(self, snapshot: Snapshot) -> None:
        """Show a snapshot from the learner to ``on_snapshot``, and then give it to the engine to upload."""
        assert self.engine is not None
        self.on_snapshot(snapshot)
        self.engine.publish(snapshot)


def wait_until_done(nodes: Sequence[SimulatedNode]) -> "asyncio.Future[list[None]]":
    """Return a future that is done when all launched nodes have ended. It raises the first exception of a node."""
    return asyncio.gather(*(node.task for node in nodes if node.task is not None))
