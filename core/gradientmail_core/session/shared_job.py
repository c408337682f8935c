"""A shared job as a trainer sees it: the batches of its next step, and what its step counter shows after that."""

import sys
import time
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Protocol, TypeVar, cast

from gradientmail_core.adapters.data_loading.batch_source import BatchSource, StepBatches
from gradientmail_core.algorithms.job_rate import UNSCALED, Scaling
from gradientmail_core.diloco.job_worker import JobWorker
from gradientmail_core.diloco.learner import Learner
from gradientmail_core.diloco.node import Node
from gradientmail_core.errors import ConfigurationError
from gradientmail_core.events import NodeWaiting
from gradientmail_core.job.position import Interval
from gradientmail_core.job.saving import Saving
from gradientmail_core.job.share import JobShare, Step, Work
from gradientmail_core.protocol.job_records import Job
from gradientmail_core.protocol.step_sets import NO_STEPS, StepSet
from gradientmail_core.session.job_data import JobData, NodeData
from gradientmail_core.session.job_pauses import JobPauses
from gradientmail_core.session.job_timer import JobTimer
from gradientmail_core.session.joining import Joined
from gradientmail_core.session.leader_evaluations import LeaderEvaluations
from gradientmail_core.session.shared_evaluations import Evaluator, SharedEvaluations
from gradientmail_core.session.step_rates import find_rate, watch_rates
from gradientmail_core.session.training_thread import next_report
from gradientmail_core.session.wiring import Parts

if TYPE_CHECKING:
    from gradientmail_core.adapters.mlx_step_scaling import ScaledOptimizers

T = TypeVar("T")


class RunOnLoop(Protocol):
    """Runs a coroutine on the node's loop, and returns its result."""

    def __call__(self, work: Coroutine[object, None, T], /) -> T: ...


class SessionJob:
    """Takes the calls of a session's training thread to its ``share``, and waits while that has no work.

    ``wait_for_news`` waits a moment for commits. The session began to join at ``started_at``.
    """

    def __init__(
        self,
        parts: Parts,
        joined: Joined,
        run: RunOnLoop,
        wait_for_news: Callable[[], None],
        started_at: float,
        pause: Callable[[], AbstractContextManager[None]],
    ) -> None:
        engine, learner = parts.engine, joined.learner
        assert isinstance(engine, Node) and isinstance(learner, Learner), "check_splitting allows only DiLoCo"
        worker = JobWorker(engine, learner, joined.waiting.loop.call_soon)
        self.share = JobShare(worker)
        self.pauses = JobPauses(parts, engine, learner, joined.waiting)
        self._rates, self._claims = learner.rates, worker.pace.claims
        self.data = NodeData(engine, self.share, worker.pace.claims, joined.waiting, self.wait_for, wait_for_news)
        self.timer = JobTimer(parts, self.share, worker.pace, started_at)
        self._host, self._waiting, self._run, self._wait_for_news = engine.host, joined.waiting, run, wait_for_news
        self._learner, evaluations = learner, self.share.evaluations
        self.evaluations = LeaderEvaluations(self, evaluations, parts, joined.waiting, pause) if evaluations else None

    def open(self, job: Job, earlier: StepSet, position: int, intervals: Sequence[Interval]) -> None:
        if self.share.is_open:
            raise ConfigurationError(
                "This session already shares a job.",
                "Call split() once, before the loop over the epochs: loader = session.split(loader, epochs=3).",
            )
        self._run(self.share.open(job, earlier, position, intervals))
        self.timer.start(self._run(self.timer.read_background_clock()))

    def keep_models(self, saving: Saving) -> None:
        """Keep merged models in the store as the script keeps its checkpoints."""
        if self.share.evaluations is not None:
            self.share.evaluations.models.saving = saving

    def wait_for(self, work: Coroutine[object, None, T]) -> T:
        """Run ``work`` on the node's loop. Its time isn't part of a step."""
        with self.timer.waiting():
            return self._run(work)

    def wait_for_work(self) -> Work:
        """Rest until there is other work, and return that."""
        return self.rest_until(self.share.next_work, self.share.rest)

    def rest_until(self, find_work: Callable[[], Coroutine[object, None, Work]], rest: Callable[[], bool]) -> Work:
        """Call ``rest`` until ``find_work`` has other work, and return that."""
        started_at, report_after = time.monotonic(), next_report(0.0)
        with self.timer.waiting():
            while (work := self._run(find_work())) is Work.REST:
                if not self._waiting.update_model(rest):
                    continue
                self._wait_for_news()
                if (waited := time.monotonic() - started_at) >= report_after:
                    report_after = next_report(waited)
                    self._report_wait(waited)
        return work

    def begin_step(self) -> Step:
        step = self.wait_for(self.share.begin_step())
        self.timer.times.time_copies(self.share.prepare_step)
        self.pauses.is_between_steps = False
        return step

    def count_step(self) -> None:
        """Note that the optimizer has made a step."""
        if not self.share.is_open:
            raise ConfigurationError(
                "split_work is on, but the loop doesn't take its data from the session, so nothing is shared.",
                "Add this before the loop: loader = session.split(loader, epochs=...).",
            )
        self._rates.add(rate := find_rate())
        self._claims.is_like_adam = rate is not None and rate.is_adaptive
        self.share.count_begun()
        self.pauses.note_step()

    def finish_step(self) -> None:
        seconds = self.timer.measure_step()

        async def finish() -> float:
            await self.share.finish_step(seconds)
            self.timer.note_speeds()
            return await self.timer.read_background_clock()

        self.timer.times.add(seconds, self._run(finish()))
        if self.share.should_publish:
            self._waiting.update_model(self._learner.publish_trained)

    def _report_wait(self, seconds: float) -> None:
        share = self.share
        claims = share.evaluations.decisions.open_claims if share.evaluations is not None else []
        if claims and (share.is_complete or share.stop_step is not None):
            whose = f"node {claims[0].node} to evaluate step {claims[0].step:,}"
            self._host.emit(NodeWaiting(f"the training is over; this node has waited {seconds:.0f} s for {whose}"))
            return
        if self.share.is_held_back:
            reason = "the merges can't carry more steps at this point of the job without harm to the model"
            self._host.emit(NodeWaiting(f"this node has rested for {seconds:.0f} s: {reason}"))
            return
        missing = self.share.job.steps - len(self.share.done)
        text = f"no step is left for this node; it has waited {seconds:.0f} s for the merge of the last {missing:,}"
        holders = self._run(self.share.describe_wait())
        self._host.emit(NodeWaiting(f"{text}, from {holders}" if holders else text))


class OnLeader(Protocol):
    """Collective. Runs a function with the leader's job, and returns its result on all processes of the node."""

    def __call__(self, work: Callable[[SessionJob], T], /) -> T: ...


def set_scaling(scaling: Scaling = UNSCALED) -> None:
    """Tell PyTorch's optimizers for how many of the job's steps this thread's next one stands."""
    if "torch" in sys.modules:  # the core has to work without PyTorch
        from gradientmail_core.adapters import torch_step_scaling

        torch_step_scaling.set_scaling(scaling)


class SharedJob:
    """Takes part in ``job``. All processes of a node call the methods in the same order.

        while shared.wait_for_step():
            for batch in shared.begin_step().batches: ...
            session.step()
            shared.finish_step()

    For ``position`` and the arguments, see :class:`JobShare`. Raises :class:`RunMismatch` if the run has another job.
    """

    def __init__(
        self,
        on_leader: OnLeader,
        job: Job,
        source: BatchSource,
        *,
        earlier: StepSet = NO_STEPS,
        position: int = 0,
        intervals: Sequence[Interval] = (),
        saving: Saving | None = None,
        own_order: bool = True,
    ) -> None:
        if job.steps < 1:
            raise ConfigurationError("The job has no steps to share.", "Train on at least one batch.")
        self.data = JobData(
            lambda work: on_leader(lambda leader: work(leader.data)),
            source,
            self.upcoming,
            position,
            own_order=own_order,
        )
        self.job = job = self.data.check(job)
        self._mlx: ScaledOptimizers | None = None
        self._on_leader = on_leader
        self._upcoming: Sequence[int] = ()
        self._work: Work | None = None
        self.evaluations: SharedEvaluations | None = None
        self.stop_step: int | None = None
        """The step after which the job was stopped early, if it was."""
        on_leader(lambda leader: leader.keep_models(saving or Saving()))
        self.position = 0
        self._ask(lambda leader: leader.open(job, earlier, position, intervals))
        on_leader(lambda leader: leader.share.expect_prefetching(source.depth))

    def share_evaluations(self, evaluator: Evaluator) -> None:
        """Take part in the job's ``evaluations``, unless the run's format has none."""
        if self._on_leader(lambda leader: leader.evaluations is not None):
            self.evaluations = SharedEvaluations(self._ask_evaluations, evaluator)

    def wait_for_step(self) -> bool:
        """Return True if there is a step to train, and False once the job has ended. Evaluates meanwhile."""
        while (work := self.wait_for_work()) not in (Work.TRAIN, Work.FINISH):
            assert self.evaluations is not None, "other work needs a plan"
            self.evaluations.carry_out(work)
        return work is Work.TRAIN

    def wait_for_work(self) -> Work:
        """Rest until there is something to do, and return that."""
        self.data.catch_up()
        if self._work is None:
            self._work = Work(self._ask(SessionJob.wait_for_work))
            if self._work is Work.FINISH:
                self.close()
        return self._work

    def begin_step(self) -> StepBatches:
        """Return the batches of the next step, and move ``position`` to its end."""
        step = Step(*self._ask(SessionJob.begin_step))
        self.scale_steps(Scaling(*step.scaling))  # other processes get a list
        watch_rates(self._mlx)
        return self.data.begin_step(step.number)

    def finish_step(self) -> None:
        """Note that the step has ended, and that the session has counted it unless the optimizer skipped it."""
        self.scale_steps()
        self._work = None
        self.data.finish_step()
        self._ask(SessionJob.finish_step)

    def scale_steps(self, scaling: Scaling = UNSCALED) -> None:
        """Let the optimizers' steps stand for several of the job's, or no longer."""
        set_scaling(scaling)
        if self._mlx is None and scaling.is_active and "mlx.optimizers" in sys.modules:
            from gradientmail_core.adapters.mlx_step_scaling import ScaledOptimizers

            self._mlx = ScaledOptimizers()
        if self._mlx is not None:
            self._mlx.set_scaling(scaling)

    def find_done_steps(self) -> StepSet:
        """Return the steps that the merged model contains."""
        ranges = self._on_leader(lambda leader: leader.share.done.ranges)
        return StepSet(tuple((start, stop) for start, stop in ranges))  # other processes get lists

    def close(self) -> None:
        """Release the loader's workers."""
        self.scale_steps()
        self.data.close()

    # -- for the source of batches -------------------------------------------------------------------------

    def upcoming(self) -> Iterator[int]:
        drawn: set[int] = set()
        while True:
            drawn.intersection_update(self._upcoming)  # without those that were trained, or went to other nodes
            if drawn.issuperset(self._upcoming):
                self._ask(lambda leader: leader.wait_for(leader.share.take()))
            if (step := next((step for step in self._upcoming if step not in drawn), None)) is None:
                return
            drawn.add(step)
            yield step

    def _ask_evaluations(self, work: Callable[[LeaderEvaluations], T], /) -> T:
        self._work = self._work if self._work is Work.FINISH else None
        return self._ask(lambda leader: work(cast(LeaderEvaluations, leader.evaluations)))

    def _ask(self, work: Callable[[SessionJob], T]) -> T:
        """Run ``work`` on the leader, and tell all processes where the node is after it."""
        result, self.position, self._upcoming, self.stop_step = self._on_leader(
            lambda leader: (work(leader), leader.share.position, leader.share.upcoming, leader.share.stop_step)
        )
        return result
