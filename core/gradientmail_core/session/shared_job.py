"""A shared job as a trainer sees it: the batches of its next step, and what its step counter shows after that."""

from collections.abc import Callable, Iterator, Sequence
from typing import TypeVar

from gradientmail_core.adapters.data_loading.batch_source import BatchSource, StepBatches
from gradientmail_core.algorithms.job_rate import Scaling
from gradientmail_core.errors import ConfigurationError
from gradientmail_core.events import logger
from gradientmail_core.job.position import Interval
from gradientmail_core.job.saving import Saving
from gradientmail_core.job.share import Step, Work
from gradientmail_core.protocol.job_records import Job
from gradientmail_core.protocol.step_sets import NO_STEPS, StepSet
from gradientmail_core.session.evaluator import Evaluator
from gradientmail_core.session.job_data import JobData
from gradientmail_core.session.kept_state import KeptState
from gradientmail_core.session.session_job import OnLeader, SessionJob
from gradientmail_core.session.shared_evaluations import SharedEvaluations
from gradientmail_core.session.step_rates import StepRates

T = TypeVar("T")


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
        adapter: object = None,
        block_steps: int = 1,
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
        self.step_rates = StepRates(adapter)
        on_leader(lambda leader: setattr(self, "step_rates", leader.step_rates))  # rank 0 shares its session's
        self._on_leader, self.source = on_leader, source
        self.state = KeptState(on_leader)
        self._upcoming: Sequence[int] = ()
        self._work: Work | None = None
        self.evaluations: SharedEvaluations | None = None
        self.stop_step: int | None = None
        """The step after which the job was stopped early, if it was."""
        on_leader(lambda leader: leader.keep_models(saving or Saving()))
        self.position = self._reached = 0
        self._follows = self.has_trained = False
        self._ask(lambda leader: leader.open(job, earlier, position, intervals))
        on_leader(lambda leader: leader.share.expect_prefetching(self.data.depth))
        on_leader(lambda leader: leader.share.expect_blocks(block_steps))

    def follow(self, position: int, *, has_trained: bool, is_founder: bool) -> None:
        """From its first step on, let the trainer pass through all steps. Its counter is at ``position``."""
        self._follows, self.has_trained, self.position = True, has_trained, position
        self._ask(lambda leader: setattr(leader.share, "follows", True))
        if is_founder:
            self._ask(lambda leader: leader.share.begin_with_job(position))

    @property
    def is_behind(self) -> bool:
        """Whether another node has trained the next step. The trainer then runs its hooks, and raises ``position``."""
        return self.position < (self._reached if self.stop_step is None else min(self._reached, self.stop_step))

    def share_evaluations(self, evaluator: Evaluator, tell: Callable[[str], None] = logger.warning) -> None:
        """Take part in the job's ``evaluations``."""
        self.evaluations = SharedEvaluations(self._ask_evaluations, evaluator, tell)

    def wait_for_step(self) -> bool:
        """Return True if there is a further step, and False once the job has ended. Evaluates meanwhile."""
        while (work := self.wait_for_work()) in (Work.EVALUATE, Work.DECIDE):
            assert self.evaluations is not None, "such work needs a plan"
            self.evaluations.carry_out(work)
        return work is not Work.FINISH

    def wait_for_work(self) -> Work:
        """Rest until there is something to do, and return that."""
        self.data.catch_up()
        while not self.is_behind:
            if self._work is not None and self._work is not Work.FOLLOW:
                return self._work
            self._work = Work(self._ask(SessionJob.wait_for_work))
            if self._work is Work.FINISH:
                self.close()
        return Work.FOLLOW

    def begin_step(self) -> StepBatches:
        """Return the batches of the next step, and move ``position`` to its end.

        A step without batches ends at once. For the trainer, it is like one of another node.
        """
        before = self.position, self.has_trained
        step = Step(*self._ask(SessionJob.begin_step))
        self.position, self.has_trained = step.position, True
        self.step_rates.begin_step(Scaling(*step.scaling))  # other processes get a list
        if not (batches := self.data.begin_step(step.number)).count:
            self.finish_step()
            if self.position == self.job.steps:  # a trainer leaves when it gets there
                self.wait_for_step()
            self.has_trained = before[1]
            self.position = min(before[0], self.position) if self._follows and self.has_trained else self._reached
        return batches

    @property
    def current_step(self) -> int:
        """The number of the step that has begun, which decides its batches."""
        return self._upcoming[0]

    def finish_step(self) -> None:
        """Note that the step has ended, and that the session has counted it unless the optimizer skipped it."""
        self.step_rates.end_step()
        self._work = None
        self.data.finish_step()
        self._ask(SessionJob.finish_step)

    def announce_next_stage(self) -> None:
        """Prepare to leave for another stage. The first node there begins it with its model."""
        self._on_leader(SessionJob.end_stage)

    def find_done_steps(self) -> StepSet:
        """Return the steps that the merged model contains."""
        ranges = self._on_leader(lambda leader: leader.share.done.ranges)
        return StepSet(tuple((start, stop) for start, stop in ranges))  # other processes get lists

    def close(self) -> None:
        """Release the loader's workers and the optimizers."""
        self.step_rates.end_step(is_last=True)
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

    def _ask_evaluations(self, work: Callable[[SessionJob], T], /) -> T:
        self._work = self._work if self._work is Work.FINISH else None
        return self._ask(work)

    def _ask(self, work: Callable[[SessionJob], T]) -> T:
        """Run ``work`` on the leader, and tell all processes where the node is after it."""
        result, self._reached, self._upcoming, self.stop_step = self._on_leader(
            lambda leader: (work(leader), leader.share.position, leader.share.upcoming, leader.share.stop_step)
        )
        self.position = min(self.position, self._reached) if self._follows and self.has_trained else self._reached
        return result
