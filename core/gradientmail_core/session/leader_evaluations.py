"""Takes a node's evaluations from its first process to its loop, and puts the scored parameters into its model."""

import logging
from collections.abc import Callable, Coroutine
from contextlib import AbstractContextManager, ExitStack
from dataclasses import replace
from typing import Protocol, TypeVar

from gradientmail_core.job.evaluation_plan import EvaluationPlan
from gradientmail_core.job.evaluations import JobEvaluations
from gradientmail_core.job.share import JobShare, Work
from gradientmail_core.protocol.decision_log import Result, encode_entry, parse_entry
from gradientmail_core.protocol.strict_json import Rejected
from gradientmail_core.session.evaluation_weights import write_parameters
from gradientmail_core.session.job_pauses import JobPauses
from gradientmail_core.session.job_timer import JobTimer
from gradientmail_core.session.training_thread import Waiting
from gradientmail_core.session.wiring import Parts
from gradientmail_core.tensors.model import FlatArray, backup_parameters

T = TypeVar("T")

logger = logging.getLogger("gradientmail")


class _Job(Protocol):
    """The session's job."""

    share: JobShare
    timer: JobTimer
    pauses: JobPauses

    def wait_for(self, work: Coroutine[object, None, T]) -> T: ...

    def rest_until(self, find_work: Callable[[], Coroutine[object, None, Work]], rest: Callable[[], bool]) -> Work: ...


class LeaderEvaluations:
    """The leader's side of :class:`SharedEvaluations`. Within ``pause``, no other node waits for this one."""

    def __init__(
        self,
        job: _Job,
        evaluations: JobEvaluations,
        parts: Parts,
        waiting: Waiting,
        pause: Callable[[], AbstractContextManager[None]],
    ) -> None:
        self._job, self._share, self._evaluations = job, job.share, evaluations
        self._parts, self._waiting, self._pause = parts, waiting, pause
        self._held = ExitStack()
        self._own_steps: set[int] = set()
        self._final: list[FlatArray] | None = None

    def follow(self, plan: EvaluationPlan, decided_step: int | None) -> None:
        self._waiting.loop.call(lambda: self._share.follow_evaluations(plan, decided_step))

    def is_alone(self) -> bool:
        return self._waiting.loop.call(lambda: self._evaluations.is_alone)

    def is_under_way(self) -> bool:
        return bool(self._evaluations.decisions.open_claims)

    def is_pending(self, step: int) -> bool:
        return self._evaluations.is_pending(step)

    def offer(self, step: int) -> bool:
        """Return whether the trainer evaluates its own parameters now. If they may be the best, they are kept first."""
        if not self._job.wait_for(self._share.offer_evaluation(step)):
            return False
        parameters = None
        if self._evaluations.plan.keeps_best:
            self._job.rest_until(self._share.next_until_merged, self._share.publish)
            parameters = self._job.wait_for(self._evaluations.fetch_model())
        self._own_steps.add(step)
        self._hold(None if self.is_alone() else parameters)
        return True

    def begin(self) -> tuple[int, bool]:
        """Load the model of the claimed evaluation. Return its step, and whether the script has all earlier results."""
        claim = self._evaluations.claimed
        assert claim is not None, "the work was to evaluate"
        parameters = self._job.wait_for(self._evaluations.fetch_model())
        self._waiting.update_model(self._share.publish)  # after the evaluation, its last steps would be stale
        self._job.pauses.publish()  # also those that have to wait for a round
        self._hold(parameters)
        return claim.step, self._evaluations.undecided[:1] == [claim.step]

    def publish(self, result: Result, *, stops: bool) -> None:
        self.restore_model()
        if isinstance(parse_entry(encode_entry(result, ""), ""), Rejected):
            logger.warning("The results of the evaluation are too large, so other machines get only its numbers.")
            calls = tuple(call._replace(values=Result(0, call.values).numbers) for call in result.calls[-2:])
            result = replace(result, metrics=result.numbers, calls=calls)
        if stops:  # first, so that no node gets past this result
            self.stop(result.step)
        self._job.wait_for(self._evaluations.publish(result))

    def postpone(self) -> None:
        self.restore_model()
        self._waiting.loop.call(self._evaluations.postpone)

    def decide(self, step: int, *, stops: bool) -> None:
        self._job.wait_for(self._evaluations.decide(step, stops=stops))

    def stop(self, step: int) -> None:
        self._job.wait_for(self._evaluations.stop(step))

    def find_next(self) -> list[Result]:
        return [] if (result := self._evaluations.next_result) is None else [result]

    def find_best(self) -> list[Result]:
        return self._evaluations.best

    def wait_for_results(self, step: int) -> Work:
        return self._job.rest_until(lambda: self._share.next_until_decided(step), self._share.publish)

    # -- the end -------------------------------------------------------------------------------------------

    def find_last_step(self) -> int:
        """Return up to which step a node that leaves waits for results: for none, if the job continues without it."""
        self._job.wait_for(self._evaluations.refresh())
        return self._share.job.steps if self._share.is_complete or self._share.stop_step is not None else -1

    def conclude(self) -> None:
        """Free the models that no node needs. After a stop, load the one that has led to it."""
        self._job.wait_for(self._evaluations.release_models())
        step, model = self._share.stop_step, self._evaluations.decisions.final_model
        if step is not None and model is not None and self._final is None and not self._is_own(step):
            self.end_with(step)

    def end_with(self, step: int) -> bool:
        self._job.rest_until(self._share.next_until_merged, self._share.publish)  # no snapshot follows
        parameters = self._load(step)
        self._final = parameters or self._final
        self.write_final_model()
        return parameters is not None

    def write_final_model(self, *, is_last: bool = False) -> None:
        """Write the model with which the job ends, if that isn't the newest one."""
        final, self._final = self._final, None if is_last else self._final
        if final is not None:
            self._waiting.update_model(lambda: write_parameters(self._parts, final))

    def hold_scored(self, step: int) -> bool:
        """Load the model that was scored for ``step``, unless the trainer has saved it then, or it is lost."""
        if self._is_own(step) or (parameters := self._load(step)) is None:
            return False
        self._hold(parameters)
        return True

    # -- the model -----------------------------------------------------------------------------------------

    def restore_model(self) -> None:
        """Give the model its own parameters back, and end the pause."""
        self._held.close()

    def _hold(self, parameters: list[FlatArray] | None) -> None:
        self._job.wait_for(self._share.end_rest())
        self._held.enter_context(self._pause())
        self._held.enter_context(self._job.timer.waiting())
        if parameters is not None:
            write_back = backup_parameters(self._parts.model, self._parts.engine.layouts)
            self._held.callback(self._waiting.update_model, write_back)
            self._waiting.is_model_torn = True  # until then, a signal mustn't publish the model as this node's training
            write_parameters(self._parts, parameters)

    def _is_own(self, step: int) -> bool:
        return step in self._own_steps and self.is_alone()

    def _load(self, step: int) -> list[FlatArray] | None:
        result = self._evaluations.decisions.results.get(step)
        found: list[FlatArray] | Rejected = Rejected("not kept")
        if result is not None and result.model is not None:
            found = self._job.wait_for(self._evaluations.models.load(result.model))
        if not isinstance(found, Rejected):
            return found
        logger.warning(
            "The model that was scored at step %d can't be loaded (%s), so this machine has other weights in its "
            "place. `gradientmail status` lists the models that the run has kept.",
            step,
            found.reason,
        )
        return None
