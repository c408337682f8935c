"""A job's evaluations as a trainer sees them: it makes some, and gets the results of all."""

import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import NamedTuple, Protocol, TypeVar

from gradientmail_core.job.evaluation_plan import EvaluationPlan
from gradientmail_core.job.share import Work
from gradientmail_core.protocol.decision_log import Result, encode_entry, parse_entry
from gradientmail_core.session.leader_evaluations import LeaderEvaluations

T = TypeVar("T")

MAX_LISTED_VALUES = 10_000
"""A confusion matrix of a hundred classes. A longer array is no metric, and stays on the machine that made it."""


class Outcome(NamedTuple):
    """The ``result`` of an evaluation, and whether the script ``stops`` after it.

    Unless it ``is_complete``, the evaluation is repeated when the script has all earlier results.
    """

    result: Result
    stops: bool = False
    is_complete: bool = True


class Evaluator(ABC):
    """A script's evaluation, and what it decides from the results."""

    plan: EvaluationPlan
    decides_by_metrics = False
    """Whether the script is known to choose a model, a rate or its end by the results."""
    decides_at_once = True
    """Whether the script may get a result while the model still has the scored parameters."""
    is_running = False
    """Whether the trainer is in an evaluation of the job."""
    decided_step: int | None = None
    """The step of the last result that it has got, also in an earlier stage."""

    @abstractmethod
    def evaluate(self, step: int, *, decides: bool) -> Outcome:
        """Evaluate the model as that of ``step``.

        Unless it ``decides``, an earlier result is still missing, and the script gets this one in :meth:`replay`.
        """

    @abstractmethod
    def replay(self, result: Result) -> bool:
        """Pass a result to the script. Return whether that stops the training."""

    def plan_saves(self, best: list[Result]) -> Mapping[int, Callable[[], None]]:
        """For the steps of the ``best`` results that the script keeps on disk, return what writes the model there."""
        return {}


class OnLeader(Protocol):
    """Collective. Runs a function on the leader, and returns its result on all processes of the node."""

    def __call__(self, work: Callable[[LeaderEvaluations], T], /) -> T: ...


class SharedEvaluations:
    """Lets ``evaluator`` take part in the job's evaluations. All processes call the methods in the same order."""

    def __init__(self, on_leader: OnLeader, evaluator: Evaluator) -> None:
        self._ask, self._evaluator = on_leader, evaluator
        self._own_step: int | None = None
        self._has_concluded = False
        self._ask(lambda leader: leader.follow(evaluator.plan, evaluator.decided_step))

    @property
    def is_alone(self) -> bool:
        """Whether the node has never met another one."""
        return self._ask(LeaderEvaluations.is_alone)

    @property
    def is_under_way(self) -> bool:
        """Whether a node has begun an evaluation, and not finished it."""
        return self._ask(LeaderEvaluations.is_under_way)

    def is_pending(self, step: int) -> bool:
        """Return whether the script is still to get a result for a step up to this one."""
        return self._ask(lambda leader: leader.is_pending(step))

    def offer(self, step: int, evaluate: Callable[[], Outcome], *, decides: bool = True) -> bool:
        """The trainer is about to ``evaluate`` after ``step``. Return whether it has, as a node does that is alone.

        Otherwise the job makes this evaluation as soon as the step is merged.
        """
        if step == self._own_step:  # twice in one step
            evaluate()
            return True
        if not self._ask(lambda leader: leader.offer(step)):
            return False
        self._own_step = step
        self._evaluate(step, evaluate, decides=decides)
        return True

    def carry_out(self, work: Work) -> None:
        """Make the evaluation that the node has claimed, or pass the next result to the script."""
        if work is Work.EVALUATE:
            step, is_next = self._ask(LeaderEvaluations.begin)
            decides = is_next and self._evaluator.decides_at_once
            self._evaluate(step, lambda: self._evaluator.evaluate(step, decides=decides), decides=decides)
            return
        for result in self._fetch(LeaderEvaluations.find_next):
            self._decide(result.step, stops=self._evaluator.replay(result))

    def wait_for_results(self, step: int) -> None:
        """Return when the script has all results up to ``step``. Meanwhile, the node makes those that no other does."""
        while (work := Work(self._ask(lambda leader: leader.wait_for_results(step)))) is not Work.FINISH:
            self.carry_out(work)

    def stop(self, step: int) -> None:
        """End the job after ``step`` for all nodes."""
        self._ask(lambda leader: leader.stop(step))

    def conclude(self) -> None:
        """Before the node leaves, get the last results, and write the best models where the script expects them."""
        if self._has_concluded:
            return
        self._has_concluded = True
        self.wait_for_results(self._ask(LeaderEvaluations.find_last_step))
        self._ask(LeaderEvaluations.conclude)
        for step, save in self._evaluator.plan_saves(self.find_best()).items():
            self._save(step, save)

    def find_best(self) -> list[Result]:
        """Return the results that the script keeps, the best one first."""
        return self._fetch(LeaderEvaluations.find_best)

    def end_with(self, step: int) -> bool:
        """After the job, load the model that was scored for ``step``. Return False if the store has lost it."""
        return self._ask(lambda leader: leader.end_with(step))

    def _save(self, step: int, save: Callable[[], None]) -> None:
        if self._ask(lambda leader: leader.hold_scored(step)):
            save()
            self._ask(LeaderEvaluations.restore_model)

    def _evaluate(self, step: int, evaluate: Callable[[], Outcome], *, decides: bool) -> None:
        started_at = time.monotonic()
        result, stops, is_complete = evaluate()
        if not self._ask(lambda _: is_complete):
            self._ask(LeaderEvaluations.postpone)
            return
        result = replace(result, seconds=time.monotonic() - started_at)
        self._ask(lambda leader: leader.publish(result, stops=stops))
        if decides:
            self._decide(step, stops=False)

    def _decide(self, step: int, *, stops: bool) -> None:
        self._evaluator.decided_step = step
        self._ask(lambda leader: leader.decide(step, stops=stops))

    def _fetch(self, find: Callable[[LeaderEvaluations], list[Result]]) -> list[Result]:
        texts = self._ask(lambda leader: [encode_entry(result, "").decode() for result in find(leader)])
        return [result for text in texts if isinstance(result := parse_entry(text, ""), Result)]


def copy_metrics(metrics: Mapping[str, object]) -> dict[str, object]:
    """Return the metrics as JSON can hold them. Arrays become lists, and objects such as images are left out."""
    copies = ((str(name), value, _copy_value(value)) for name, value in metrics.items())
    return {name: copy for name, value, copy in copies if copy is not None or value is None}


def _copy_value(value: object) -> object:
    value = value.tolist() if hasattr(value, "tolist") else value
    if isinstance(value, Mapping):
        return copy_metrics(value)
    if isinstance(value, list | tuple):
        return [_copy_value(item) for item in value] if _count_values(value) <= MAX_LISTED_VALUES else None
    return value if isinstance(value, str | int | float) else None


def _count_values(value: object) -> int:
    return sum(map(_count_values, value)) if isinstance(value, list | tuple) else 1
