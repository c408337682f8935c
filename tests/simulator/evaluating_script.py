"""A simulated training script that evaluates, keeps its best models and may stop early.

These invariants are checked:

1. All processes get the same results in the same order, and those that stay get all of them.
2. The job stops where one machine would with these results, and a process that starts afterwards trains nothing.
3. At the end, each node can load the very parameters that were scored best, and those that led to the stop.
4. No other evaluation's model stays in the store, except the last ones that slower nodes may still evaluate.
"""

import random
import zlib
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial

import numpy as np

from gradientmail_core.job.evaluation_plan import KEPT_FOR_OTHERS, EvaluationPlan
from gradientmail_core.job.position import Interval
from gradientmail_core.job.saving import Saving
from gradientmail_core.job.share import JobShare, Work
from gradientmail_core.node.node import Node
from gradientmail_core.protocol.decision_log import Monitor, Result
from gradientmail_core.protocol.strict_json import Rejected
from gradientmail_core.tensors.model import FlatArray

REST_SECONDS = 0.05
HANG_SECONDS = 60.0


@dataclass(frozen=True, slots=True)
class Script:
    """Describes how a simulated training script evaluates its model, and when it stops early.

    Attributes:
        every: The steps between two evaluations.
        seconds: The duration of an evaluation.
        best_step: The step at which the made-up loss is lowest.
        patience: The script stops after this many results in a row that aren't the best; None to never stop early.
        count: How many of the best models are kept.
        hanging: The share of the evaluations that take ``HANG_SECONDS`` instead of ``seconds``.
        follows: Whether the trainer goes through all steps of the job, including those that other nodes train.
        has_hooks: Whether such a trainer has hooks of its own, so that every node must make each evaluation.
    """

    every: int
    seconds: float
    best_step: int
    patience: int | None = None
    count: int = 1
    hanging: float = 0.0
    follows: bool = False
    has_hooks: bool = False

    def stops_after(self, results: Sequence[Result]) -> bool:
        """Return whether the script stops early: ``patience`` or more results have followed the best one."""
        losses = [result.numbers["loss"] for result in results]
        return self.patience is not None and len(losses) - 1 - losses.index(min(losses)) >= self.patience


def draw_script(seed: int, steps: int) -> Script | None:
    """Draw random evaluation settings for a job of ``steps`` steps. One seed in four gets None: no evaluations."""
    rng = random.Random(f"script {seed}")
    script = Script(
        every=max(steps // rng.choice((3, 8, 20)), 1),
        seconds=rng.choice((0.1, 1.0, 4.0)),
        best_step=round(rng.uniform(0.1, 1.0) * steps),
        patience=rng.choice((None, 1, 3)),
        count=rng.choice((1, 1, 3)),
        hanging=rng.choice((0.0, 0.0, 0.1)),
    )
    chance = rng.random()
    return replace(script, follows=chance < 0.5, has_hooks=chance < 0.25) if chance < 0.75 else None


class ScriptProcess:
    """Makes the evaluations of a :class:`Script` on one simulated node, as a session does for a real trainer.

    The node creates it once its job is open, and calls it from its training loop: :meth:`finish_step` after each step,
    :meth:`carry_out` for work other than training, and :meth:`conclude` at the end.

    Args:
        share: Gives the node its work in the job.
        is_paused: Returns whether the node's training thread hangs.
        is_ending: Returns whether the node's machine is being taken away.

    Attributes:
        evaluated: The steps whose evaluation this process has begun.
        results: The results that the script has received, from any node.
        violations: A message for each invariant that this process found violated.
        has_concluded: Whether the process has stayed to the end and made its final checks.
    """

    def __init__(
        self,
        script: Script,
        engine: Node,
        share: JobShare,
        is_paused: Callable[[], bool],
        is_ending: Callable[[], bool],
    ) -> None:
        self._script = script
        self._engine = engine
        self._share = share
        self._evaluations = share.evaluations
        self._is_paused = is_paused
        self._is_ending = is_ending
        self._clock = engine.host.clock
        plan = EvaluationPlan(Interval(script.every).last_until, keeps_best=True, decides=script.patience is not None)
        self._plan = plan.with_step(share.job.steps)
        share.follow_evaluations(self._plan)
        self._evaluations.models.saving = Saving((Interval(script.every),))
        share.follows = script.follows
        self._reached = 0
        self._began_stopped = share.stop_step is not None
        self.evaluated: list[int] = []
        self.results: list[Result] = []
        self.violations: list[str] = []
        self.has_concluded = False

    @property
    def stop_step(self) -> int | None:
        """The step at which the job was stopped early; None if it wasn't."""
        return self._share.stop_step

    async def carry_out(self, work: Work) -> None:
        """Make the claimed evaluation for ``Work.EVALUATE``, or take the next result for ``Work.DECIDE``.

        After a result, the job is told whether the script stops early. Other work is ignored.
        """
        if work is Work.EVALUATE:
            await self._evaluate()
        elif work is Work.DECIDE and (result := self._evaluations.next_result) is not None:
            self.results.append(result)
            await self._evaluations.decide(result.step, stops=self._script.stops_after(self.results))

    async def finish_step(self) -> None:
        """Make the evaluations that are due after a training step, unless the job leaves them to another node.

        It is a violation if the job had already been stopped when this process began.
        """
        share = self._share
        step = share.position
        if self._began_stopped:
            self.violations.append("has trained after the stop")
        is_due = step < share.job.steps and self._plan.between(step - 1, step)
        if is_due and await share.offer_evaluation(step):
            await self._work_until(share.next_until_merged)
            await self._evaluate()
        await self.catch_up_on_evaluations()

    async def catch_up_on_evaluations(self) -> bool:
        """Make the evaluations that the job has passed since the last call, and return whether it has passed any.

        This only applies to a script with hooks, for which every node evaluates, and once this node has trained.
        """
        share = self._share
        before = self._reached
        self._reached = max(before, min(share.position, share.job.steps - 1))
        steps = self._plan.between(before, self._reached) if self._script.has_hooks and share.trained else ()
        for step in steps:
            await self._work_until(partial(share.next_until_decided, step - 1))
            is_decided = step <= self._evaluations.decided_step
            is_after_stop = step > (share.stop_step or step)
            if is_decided or is_after_stop or step in self.evaluated:
                continue
            while not self._is_ending() and step not in self.evaluated:
                await self._rest_or_carry_out(await share.next_until_model_chosen(step))
        return bool(steps)

    async def conclude(self) -> None:
        """Wait for the job's last results, make the final checks, and add any failures to ``violations``.

        The best and the last model must be loadable, unneeded models must be released, and the job must have ended at
        the same step as on one machine. Nothing is checked if the machine is being taken away.
        """
        share = self._share
        evaluations = self._evaluations
        await self._work_until(partial(share.next_until_decided, share.job.steps))
        if self._is_ending():
            return
        await evaluations.release_models()

        needed = [*evaluations.best, *self.results[-1:]]
        for result in needed:
            parameters = Rejected("not kept") if result.model is None else await evaluations.models.load(result.model)
            if isinstance(parameters, Rejected) or _digest(parameters) != result.metrics["digest"]:
                self.violations.append(f"can't load the model that was scored at step {result.step}")

        kept = await self._engine.kept.read()
        if self._script.has_hooks:  # the last models stay for slower nodes
            released_step = max((result.step for result in self.results[:-KEPT_FOR_OTHERS]), default=0)
        else:
            released_step = share.job.steps
        if len(kept.best) > self._script.count + 1 or kept.scored_step < released_step:
            self.violations.append("leaves models in the store that no node needs")

        counts = range(1, len(self.results) + 1)
        stops = (self.results[count - 1].step for count in counts if self._script.stops_after(self.results[:count]))
        expected_end = next(stops, share.job.steps)
        if not expected_end == self.results[-1].step == (share.stop_step or share.job.steps):
            self.violations.append("has ended at another step than one machine would")
        self.has_concluded = True

    async def _work_until(self, find_work: Callable[[], Awaitable[Work]]) -> None:
        """Do the work that ``find_work`` returns, until that is ``Work.FINISH`` or a preemption is announced."""
        while not self._is_ending() and (work := await find_work()) is not Work.FINISH:
            await self._rest_or_carry_out(work)

    async def _rest_or_carry_out(self, work: Work) -> None:
        """Do one piece of work: publish and sleep briefly for ``Work.REST``, or else evaluate or take a result.

        If the engine has failed, its exception is raised instead.
        """
        if self._engine.failure is not None:
            raise self._engine.failure
        if work is Work.REST:
            self._share.publish()
            await self._clock.sleep(REST_SECONDS)
        else:
            await self.carry_out(work)

    async def _evaluate(self) -> None:
        """Simulate the claimed evaluation: fetch its model, let time pass, and publish a made-up loss.

        Nothing is published if the machine is being taken away.
        """
        script = self._script
        claim = self._evaluations.claimed
        assert claim is not None, "the work was to evaluate"
        parameters = await self._evaluations.fetch_model() or []
        started_at = self._clock.now()
        self._share.publish()
        await self._share.end_rest()
        self._engine.pause_training()
        self.evaluated.append(claim.step)

        hangs = self._engine.host.random.random() < script.hanging
        ends_at = started_at + (HANG_SECONDS if hangs else script.seconds)
        while (self._clock.now() < ends_at or self._is_paused()) and not self._is_ending():
            await self._clock.sleep(min(max(ends_at - self._clock.now(), REST_SECONDS), 1.0))
        self._engine.resume_training()

        if not self._is_ending():
            # The digest is the noise, so two evaluations of different models never agree.
            digest = _digest(parameters)
            monitors = (Monitor("loss", count=script.count),)
            metrics = {"loss": abs(claim.step - script.best_step) / script.every + digest / 2**32, "digest": digest}
            seconds = self._clock.now() - started_at
            await self._evaluations.publish(Result(claim.step, metrics, monitors=monitors, seconds=seconds))


def check_scripts(processes: Sequence[ScriptProcess]) -> Iterator[str]:
    """Yield the violations that the processes of a finished job have found, and any disagreement on the results.

    A process that didn't stay to the end needs only the first results.
    """
    longest = max((process.results for process in processes), key=len, default=[])
    for process in processes:
        yield from (f"a node {violation}" for violation in process.violations)
        expected = longest if process.has_concluded else longest[: len(process.results)]
        if process.results != expected:
            yield "the nodes got different results of the evaluations"


def _digest(parameters: Sequence[FlatArray]) -> int:
    """Return a CRC-32 checksum of all the parameters."""
    return zlib.crc32(b"".join(np.asarray(values).tobytes() for values in parameters))
