"""A node's part in a shared job, as its training thread sees it. A session and the simulator drive it alike."""

from collections.abc import Callable
from dataclasses import replace

from gradientmail_core.diloco.learner import Learner
from gradientmail_core.diloco.node import Node
from gradientmail_core.diloco.split_work_claims import JobClaims
from gradientmail_core.diloco.split_work_ledger import JobLedger, add_trained
from gradientmail_core.protocol.job_records import Job
from gradientmail_core.protocol.step_sets import NO_STEPS, StepSet


class JobShare:
    """Hands out the steps that this node trains, and tells the learner which ones its model contains.

    For each step: :meth:`take` it, call :meth:`begin_step`, train, call :meth:`count_begun` and the learner's ``step``,
    then :meth:`finish_step`. If there is no step, :meth:`rest` and try again, until the job :attr:`is_complete`.

    Coroutines run on the node's loop while the training thread waits for them. ``call_soon`` passes work to that loop.
    """

    def __init__(self, node: Node, learner: Learner, call_soon: Callable[[Callable[[], object]], object]) -> None:
        self._node, self._learner, self._call_soon = node, learner, call_soon
        self._claims: JobClaims = node.open_claims()
        self._begun = NO_STEPS
        self._is_resting = False
        self.job = Job(0)
        self.stride = 1
        """How many steps all nodes train during one of this node."""

    async def open(self, job: Job, earlier: StepSet = NO_STEPS) -> None:
        """Take part in the job; see :meth:`JobClaims.open`."""
        self._learner.begin_job(await self._claims.open(job, earlier))
        self.job = job

    async def take(self) -> int | None:
        """Return a step that only this node will train; None if there is none for it now."""
        ledger = self._ledger
        if lost := ledger.lost:
            self._learner.job = replace(ledger, trained=ledger.trained - lost)
        step = None if self.is_complete else await self._claims.take(lost)
        if step is not None and self._is_resting:
            self._is_resting = False
            self._learner.resume()
            self._node.end_rest()
        return step

    def begin_step(self, step: int) -> int:
        """Note that the optimizer's next step includes the data of ``step``. Return the :attr:`stride`."""
        self._begun |= StepSet.between(step, step + 1)
        return self.stride

    def count_begun(self) -> None:
        """Note that the optimizer has made a step. Call it before the learner's ``step``."""
        if self._begun:
            self._learner.job, self._begun = add_trained(self._ledger, self._begun), NO_STEPS

    async def finish_step(self, seconds: float) -> int:
        """Note that a step took so many seconds. Return how many steps all nodes have probably trained."""
        self._claims.finish_step(seconds)
        return await self.estimate_position()

    async def estimate_position(self) -> int:
        """Return how many steps all nodes have probably trained, and let the node prepare for the end."""
        rest, share = self._claims.estimate_rest()
        self.stride = round(1 / share)
        self._learner.steps_left = steps_left = round(rest * share)
        self._node.run_view.last_step = self._learner.state.global_step + steps_left
        return max(self.job.steps - rest, 0)

    def rest(self) -> None:
        """Publish all that was trained, because there is no step for this node now. Call it again after each commit."""
        if self._begun:  # the optimizer has skipped them, or they were too few for a step with accumulated gradients
            self.count_begun()
            self._learner.step(0)
        self._learner.rest()
        if not self._is_resting:
            self._is_resting = True
            self._call_soon(self._node.begin_rest)

    @property
    def is_complete(self) -> bool:
        """Whether the model has received commits with all steps of the job."""
        return not self._ledger.wanted - self._ledger.merged

    @property
    def done(self) -> StepSet:
        """The steps that the model's commits contain, with those from before the run."""
        return StepSet.between(0, self.job.steps) - (self._ledger.wanted - self._ledger.merged)

    @property
    def trained(self) -> int:
        """How many steps this process has trained."""
        return self._claims.trained

    @property
    def _ledger(self) -> JobLedger:
        assert self._learner.job is not None, "open comes first"
        return self._learner.job
