"""Lets a DiLoCo node work on a shared job."""

from collections.abc import Callable
from dataclasses import replace

from gradientmail_core.diloco.job_ledger import JobLedger, add_trained
from gradientmail_core.diloco.learner import Learner
from gradientmail_core.diloco.node import Node
from gradientmail_core.protocol.step_sets import StepSet


class JobWorker:
    """The :class:`Worker` of DiLoCo. ``call_soon`` passes work to the node's loop."""

    def __init__(self, node: Node, learner: Learner, call_soon: Callable[[Callable[[], object]], object]) -> None:
        self._node, self._learner, self._call_soon = node, learner, call_soon
        self.pace = node.open_job()
        self.evaluations = node.open_evaluations(self.pace.claims)
        self._is_resting = False

    def begin(self, wanted: StepSet) -> None:
        self._learner.begin_job(wanted)

    @property
    def is_all_merged(self) -> bool:
        return not self._learner.outstanding and not self._learner.has_unpublished_steps

    def find_missing(self) -> StepSet:
        return self._ledger.wanted - self._ledger.merged

    def take_lost(self) -> StepSet:
        if lost := self._ledger.lost:
            self._learner.job = replace(self._ledger, trained=self._ledger.trained - lost)
        return lost

    def add_trained(self, steps: StepSet) -> None:
        self._learner.job = add_trained(self._ledger, steps)

    def expect_steps(self, count: int) -> None:
        self._learner.steps_left = count
        self._node.run_view.last_step = self._learner.state.global_step + count

    def rest(self, skipped: StepSet) -> None:
        if skipped:
            self.add_trained(skipped)
            self._learner.step(0)
        self._learner.rest()
        if not self._is_resting:
            self._is_resting = True
            self._call_soon(self._node.begin_rest)

    def resume(self) -> None:
        if self._is_resting:
            self._is_resting = False
            self._learner.resume()
            self._node.end_rest()

    @property
    def _ledger(self) -> JobLedger:
        assert self._learner.job is not None, "begin comes first"
        return self._learner.job
