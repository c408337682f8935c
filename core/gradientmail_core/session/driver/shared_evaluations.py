"""Carries out a job's evaluations for a trainer: swaps the merged model in, evaluates, and shares the result.

If all code that takes part is known, one node makes each evaluation while the others train, and they get its result
later. Otherwise each trainer evaluates at its usual place, with the same merged model held until its next step.

Special cases (Evaluations):

* By default, every machine also evaluates if the script has a moving average, a ``validation_step`` that changes the
  module's attributes, or a checkpoint for every score.
* With ``evaluate="once"``, read results only in ``on_evaluate``, ``on_log``, ``on_val_loss_report`` or a Lightning
  callback's ``on_validation_end``. A late machine gets all earlier results.
* If the script evaluates more often than the network or the budget allows merges, several evaluations score one
  model. If it decides by them, as with early stopping, the machines wait for a merge instead.
* Your own call of ``trainer.evaluate()`` uses the machine's own weights. With sentence-transformers' ``fit``, each
  machine saves the best model since it has joined.
* A machine that is alone scores its own weights, and later machines get them with the rounding of one merge.
* ``export --best`` doesn't give a moving average, and knows only the evaluations since layers were last unfrozen.
  ``gradientmail fork`` continues a job that has stopped early.
"""

import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Final

from gradientmail_core.events import join_names, logger
from gradientmail_core.job.evaluation_plan import BEFORE_START, EvaluationPlan
from gradientmail_core.job.share import Work
from gradientmail_core.protocol.decision_log import Call, Result, encode_entry, parse_entry
from gradientmail_core.protocol.strict_json import Rejected
from gradientmail_core.session.driver.evaluator import Evaluator, Outcome
from gradientmail_core.session.driver.kept_state import KeptState
from gradientmail_core.session.driver.session_job import OnLeader, SessionJob
from gradientmail_core.session.runtime.signals.sigterm import TERMINATION
from gradientmail_core.tensors.model import FlatArray

RATES: Final = "rates"
"""The call in a result that has the factors by which the script's hooks have changed the learning rates."""
SWAPPED: Final = "swapped"
"""The call in a result whose weights the script has swapped in. Its node uploads them if they are among the best."""


@dataclass(frozen=True, slots=True)
class _HeldEvaluation:
    """The state of an evaluation while its parameters are in the model, until its result is published.

    Attributes:
        result: The result so far.
        rates: The learning rates before the evaluation, which show whether a hook changes them.
        is_of_model: False if the script evaluates other weights than the loaded ones, such as a moving average.
        swapped: A copy of those other weights, if they may have to be uploaded as the best ones.
        agreements: How many groups of metrics the nodes have agreed on in this evaluation.
    """

    result: Result
    rates: list[float]
    is_of_model: bool = True
    swapped: FlatArray | None = None
    agreements: int = 0


class SharedEvaluations:
    """Runs a script's evaluations as part of a shared job, so that all nodes see the same results in the same order.

    The ``Driver`` creates one on every process, for each stage. All processes call the methods in the same order, on
    the training thread. An evaluation begins in one of two ways:

    * The trainer reaches its usual place, and its plugin calls :meth:`offer` or :meth:`hold`. The trainer evaluates
      there if the node is alone, or if every node has to evaluate.
    * The job gives this node an evaluation or a result, and the driver calls :meth:`carry_out`.

    :meth:`release` ends an evaluation, and :meth:`conclude` comes once before the node leaves.

    Args:
        on_leader: Runs a function on rank 0, and returns its result on all processes.
        tell: Shows a message to the user.
    """

    def __init__(self, on_leader: OnLeader, evaluator: Evaluator, tell: Callable[[str], None]) -> None:
        self._ask = on_leader
        self._evaluator = evaluator
        self._tell = tell
        self._held: _HeldEvaluation | None = None
        """The evaluation whose parameters are in the model now."""
        self._offered_step: int | None = None
        """The step of the last evaluation that the trainer has made through :meth:`offer`."""
        self._trainer_steps: set[int] = set()
        """The steps after which the trainer has evaluated and saved by itself."""
        self._merged_step: int | None = None
        """The last of them at which it has scored a merged model instead of its own."""
        self._has_concluded = False
        self._paused_at = 0.0
        """When :meth:`hold` last interrupted the training, for the message about the cost."""
        plan = replace(evaluator.plan, decides=evaluator.decides_by_metrics)
        self._ask(lambda job: job.call(lambda: job.share.follow_evaluations(plan, evaluator.decided_step)))

    @property
    def is_alone(self) -> bool:
        """Whether this node has never met another one that trains."""
        return self._ask(_is_alone)

    @property
    def is_held(self) -> bool:
        """Whether the model holds the parameters of an evaluation."""
        return self._held is not None

    @property
    def is_changed(self) -> bool:
        """Whether the script has put other weights into the model since the last step, or since an evaluation began."""
        return self._ask(lambda job: job.model.is_changed)

    @property
    def is_under_way(self) -> bool:
        """Whether some node has claimed an evaluation that has no result yet."""
        return self._ask(lambda job: bool(job.evaluations.decisions.open_claims))

    @property
    def last_step(self) -> int:
        """The step of the last result that the script has received; 0 before the first."""
        return self._evaluator.decided_step or 0

    def begins_after(self, step: int) -> bool:
        """Return whether this run's evaluations start right after ``step``, as when it began from that checkpoint."""
        return self._ask(lambda job: job.share.evaluated_before == step)

    def is_pending(self, step: int) -> bool:
        """Return whether the script has yet to receive the result of an evaluation at or before ``step``."""
        return self._ask(lambda job: job.evaluations.is_pending(step))

    def find_script_hooks(self) -> list[str]:
        """Return the names of the script's hooks, or the setting, that force this node to make every evaluation.

        If the list is empty, one node can evaluate for all.
        """
        if self._evaluator.mode == "all":
            return ["evaluate='all'"]
        return [] if self._evaluator.trusts_script else self._ask(lambda _: self._evaluator.find_script_hooks())

    # -- at the trainer's own times ------------------------------------------------------------------------

    def hold(self, step: int) -> bool:
        """Prepare the trainer's own evaluation after ``step``, and return whether the trainer should make it now.

        It should if the node is alone, or if every node has to evaluate. In the second case, this waits for the earlier
        results and loads the merged model that all nodes use. :meth:`release` ends the evaluation.
        """
        if self._held is not None and self._held.result.step == step:
            return True
        self.release()
        if self._ask(lambda _: TERMINATION.is_requested):  # another machine has the time
            return False
        self._paused_at = time.monotonic()
        if not self._ask(lambda job: _hold_own(job, step)):
            if not self.find_script_hooks():
                return False  # one node will make it for all
            if step:
                self.wait_for_results(step - 1)
            if not self._ask(lambda job: _hold_merged(job, step)):
                return False
            self._merged_step = step
        self._held = _HeldEvaluation(Result(step, {}), self._read_rates())
        self._trainer_steps.add(step)
        return True

    def offer(self, step: int, evaluate: Callable[[], Outcome], *, decides: bool = True) -> bool:
        """Call ``evaluate`` if the trainer should make its evaluation after ``step`` now, and return whether it did.

        Otherwise the job makes this evaluation as soon as the step is merged. If every node evaluates, the merged model
        stays loaded until :meth:`release`.

        Args:
            decides: Whether the script reacts to the result within ``evaluate``, so that it needn't be replayed.
        """
        if step == self._offered_step:  # twice in one step
            evaluate()
            return True
        if not self.hold(step):
            return False
        self._offered_step = step
        self._evaluate(evaluate, decides=decides)
        unknown = self.find_script_hooks()
        if not unknown:
            self.release()
        elif not self._evaluator.has_told_cost and not self.is_alone:
            self._evaluator.has_told_cost = True
            self._tell(
                f"Every machine makes each evaluation, because of {join_names(unknown)}. This one took "
                f"{time.monotonic() - self._paused_at:.1f} s with its merge, which more machines don't shorten. If "
                "your code needs only the metrics, and may get them a few steps late, set evaluate='once' "
                "(gradientmail run --evaluate once)."
            )
        return True

    def agree(self, metrics: Mapping[str, object]) -> dict[str, float]:
        """Return the values that must replace some of this node's ``metrics``, so that all nodes see the same ones.

        A random validation gives each node other numbers, so those of the first node count. The result is empty unless
        every node is evaluating the same merged model now. That includes a lone node, because another one may be about
        to join, and one that has just joined and got this evaluation from the job.
        """
        held = self._held
        if held is None or not self._ask(lambda _: held.is_of_model):
            return {}
        if held.result.step != self._merged_step and not self.find_script_hooks():
            return {}
        self._held = replace(held, agreements=held.agreements + 1)
        numbers = {name: value for name, value in metrics.items() if isinstance(value, float)}
        differing = KeptState(self._ask).agree(f"score-{held.agreements + 1}", held.result.step, numbers)
        if self.is_alone:  # any others are from before a crash
            return {}
        return {name: value for name, value in differing.items() if isinstance(value, float)}

    def note_first_batch(self) -> None:
        """Record whether the evaluation uses other weights than the loaded ones. Call it when it begins to compute.

        A hook may have swapped in a moving average by then. If the script saves its best models, these weights are
        copied for a later upload.
        """

        def note(job: SessionJob) -> None:
            """On rank 0, mark the held evaluation as one of other weights if it is, and copy them if needed."""
            has_own_average = self._evaluator.has_moving_average()
            if self._held is not None and (has_own_average or job.model.is_changed):
                swapped = job.model.read_all() if job.evaluations.plan.saves_best and not has_own_average else None
                self._held = replace(self._held, is_of_model=False, swapped=swapped)

        if self._held is not None:
            self._ask(note)

    def release(self) -> None:
        """End the current evaluation, if any: restore the model's own parameters, and publish the result.

        The result includes the factors by which the script's hooks have changed the learning rates.
        """
        held = self._held
        self._held = None
        if held is None:
            return
        pairs = enumerate(zip(held.rates, self._read_rates(), strict=False))
        factors = {str(index): after / before for index, (before, after) in pairs if before and after != before}
        result = replace(held.result, calls=(*held.result.calls, Call(RATES, factors))) if factors else held.result
        self._ask(lambda job: _publish(job, result, held.swapped, is_of_model=held.is_of_model))
        if self._evaluator.decided_step == result.step:  # only now can older models be freed
            self._decide(result.step, stops=False)

    # -- at the job's times --------------------------------------------------------------------------------

    def carry_out(self, work: Work) -> None:
        """Make the evaluation that the node has claimed (``EVALUATE``), or give the script a result (``DECIDE``)."""
        if work is Work.DECIDE:
            for result in self._get_results(_list_next_result):
                stops = not result.is_cancelled and self._replay(result)
                self._decide(result.step, stops=stops)
            return

        step, has_earlier_results = self._ask(_hold_claimed)
        self._held = _HeldEvaluation(Result(step, {}), self._read_rates())
        decides = has_earlier_results and self._evaluator.decides_at_once
        self._evaluate(lambda: self._evaluator.evaluate(step, decides=decides), decides=decides)
        self.release()

    def wait_for_results(self, step: int) -> None:
        """Block until the script has all results up to ``step``, and make the evaluations that no other node does.

        With a negative ``step``, the script only gets the results that have arrived.
        """

        def wait(job: SessionJob) -> Work:
            return job.rest_until(lambda: job.share.next_until_decided(step), job.share.publish)

        self.release()
        while (work := Work(self._ask(wait))) is not Work.FINISH:
            self.carry_out(work)

    def stop(self, step: int) -> None:
        """End the job after ``step`` for all nodes."""
        self._ask(lambda job: job.wait_for(job.evaluations.stop(step)))

    def conclude(self) -> None:
        """Before the node leaves, get the last results, and save the best models where the script expects them.

        After an early stop, it also loads the model of the stop's step. Only the first call does anything.
        """
        if self._has_concluded:
            return
        self._has_concluded = True
        self.wait_for_results(self._ask(_find_last_step))
        self._ask(lambda job: job.wait_for(job.evaluations.release_models()))
        self._ask(lambda job: job.wait_for(job.evaluations.averages.flush()))

        stop = self._ask(lambda job: None if job.evaluations.decisions.final_model is None else job.share.stop_step)
        if stop is not None:
            # A lone trainer that has stopped on its own weights has the right ones already.
            has_own_weights = stop in self._trainer_steps and stop != self._merged_step and self.is_alone
            if not has_own_weights:
                self.end_with(stop)
        # The trainer has saved the models of its own evaluations already.
        for step, save in self._evaluator.plan_saves(self.find_best()).items():
            if step not in self._trainer_steps and self._hold_scored(step):
                save()
                self._ask(lambda job: job.model.restore())

    def find_best(self) -> list[Result]:
        """Return the best results that the script has received, by its monitored metrics, the best one first."""
        return self._get_results(lambda job: job.evaluations.best)

    def end_with(self, step: int) -> bool:
        """After the job, make the model that was evaluated at ``step`` the node's final one, and load it.

        Returns:
            False if the store has lost that model.
        """

        def load(job: SessionJob) -> bool:
            """On rank 0, wait for the last merge, and write the final model. Return whether it was found."""
            job.rest_until(job.share.next_until_merged, job.share.publish)  # no snapshot follows
            parameters = _load_scored(job, step)
            job.model.final = parameters or job.model.final
            job.model.write_final()
            job.buffers.recall(step)
            return parameters is not None

        return self._ask(load)

    def _evaluate(self, evaluate: Callable[[], Outcome], *, decides: bool) -> None:
        """Run ``evaluate`` on the loaded model, and remember its result and duration for :meth:`release`.

        An incomplete result is dropped, and the evaluation is postponed.

        Args:
            decides: Whether the script has reacted to the result already. That is recorded, with any early stop.
        """
        started_at = time.monotonic()
        result, stops, is_complete = evaluate()
        assert self._held is not None, "the model is loaded first"
        self._held = replace(self._held, result=replace(result, seconds=time.monotonic() - started_at))
        if not self._ask(lambda _: is_complete):
            self._held = None
            self._ask(lambda job: job.model.restore())
            self._ask(lambda job: job.call(job.evaluations.postpone))
        elif decides:  # a stop is stored first, so that no node gets past this result
            self._decide(result.step, stops=stops)

    def _replay(self, result: Result) -> bool:
        """Pass a published result to the script's hooks, and return whether the script stops the job in response.

        If the script saves this model as a best one, it is loaded meanwhile. Changes of the learning rates on the
        evaluating node are repeated here, unless a hook here has changed them.
        """
        is_new = not self._evaluator.is_restored(result)
        rates_before = self._read_rates()
        is_saved = is_new and self._ask(lambda job: job.evaluations.is_saved(result))
        stops = self._evaluator.replay(result, has_model=is_saved and self._hold_scored(result.step))
        self._ask(lambda job: job.model.restore())
        if is_new and self._read_rates() == rates_before:  # the hook that has changed them didn't run here
            factors = Result(0, dict(result.calls).get(RATES, {})).numbers
            for index, (group, name) in enumerate(self._evaluator.list_rates()):
                factor = factors.get(str(index))
                if factor is not None and factor >= 0:
                    group[name] *= factor
        return stops

    def _hold_scored(self, step: int) -> bool:
        """Pause, and put the parameters that were evaluated at ``step`` into the model. False if they are lost."""

        def hold(job: SessionJob) -> bool:
            parameters = _load_scored(job, step)
            if parameters is not None:
                hold_model(job, parameters)
                job.model.call_on_restore(job.buffers.recall(step))
            return parameters is not None

        return self._ask(hold)

    def _read_rates(self) -> list[float]:
        """Return the current learning rates of the script's optimizers, with 0 for a missing one."""
        return [float(group.get(name) or 0.0) for group, name in self._evaluator.list_rates()]

    def _decide(self, step: int, *, stops: bool) -> None:
        """Record that the script has the result for ``step``. With ``stops``, end the job there for all nodes."""
        self._evaluator.decided_step = step
        self._ask(lambda job: job.wait_for(job.evaluations.decide(step, stops=stops)))

    def _get_results(self, find: Callable[[SessionJob], list[Result]]) -> list[Result]:
        """Run ``find`` on rank 0, and return its evaluation results on all processes, to which they travel as JSON."""
        texts = self._ask(lambda job: [encode_entry(result, "").decode() for result in find(job)])
        entries = (parse_entry(text, "") for text in texts)
        return [entry for entry in entries if isinstance(entry, Result)]


# -- on rank 0 ---------------------------------------------------------------------------------------------


def _is_alone(job: SessionJob) -> bool:
    """Return whether this node has never met another one that trains. It asks on the engine thread."""
    return job.call(lambda: job.evaluations.is_alone)


def _list_next_result(job: SessionJob) -> list[Result]:
    """Return a list with the result that the script has to receive next; empty if that hasn't arrived."""
    result = job.evaluations.next_result
    return [] if result is None else [result]


def hold_model(job: SessionJob, parameters: list[FlatArray] | None, *, keeps_changes: bool = False) -> bool:
    """Pause the node and put ``parameters`` into its model, until ``job.model.restore()``. Always returns True.

    Args:
        parameters: The values of each fragment. With None, the model keeps its own.
        keeps_changes: Whether tensors that a hook changes meanwhile keep that change afterwards.
    """
    job.wait_for(job.share.end_rest())
    job.model.hold(parameters, keeps_changes=keeps_changes)
    return True


def _hold_own(job: SessionJob, step: int) -> bool:
    """If the node is alone, claim the evaluation after ``step``, and pause for the trainer to make it on its weights.

    If the script needs its best models later, the weights are first merged and kept in the store. Should another node
    appear meanwhile, that merged model is loaded instead.

    Returns:
        Whether the trainer evaluates now.
    """
    if not job.wait_for(job.share.offer_evaluation(step)):
        return False
    parameters = None
    if job.evaluations.plan.keeps_best:
        job.rest_until(job.share.next_until_merged, job.share.publish)
        parameters = job.wait_for(job.evaluations.fetch_model())
    job.buffers.agree(step)
    return hold_model(job, None if _is_alone(job) else parameters, keeps_changes=True)


def _hold_merged(job: SessionJob, step: int) -> bool:
    """Pause, and load the merged model that all nodes evaluate after ``step``.

    Returns:
        False if the script has that result already, or the job was stopped before that step.
    """
    evaluations = job.evaluations
    stop = job.share.stop_step
    if step <= evaluations.decided_step or (stop is not None and step > stop):
        return False
    plan = evaluations.plan  # from now on, only the trainer says when it evaluates
    evaluations.plan = EvaluationPlan(keeps_best=plan.keeps_best, saves_best=plan.saves_best)
    parameters = choose_model(job, step)
    job.buffers.agree(step)
    return hold_model(job, parameters, keeps_changes=True)


def choose_model(job: SessionJob, step: int) -> list[FlatArray] | None:
    """Wait until the nodes have chosen the merged model that all of them evaluate after ``step``, and return it.

    If that model is gone, this warns and returns the newest one. None if no merged model can be had.
    """
    evaluations = job.evaluations
    job.rest_until(lambda: job.share.next_until_model_chosen(step), job.share.publish)
    chosen = evaluations.claimed
    parameters = job.wait_for(evaluations.fetch_model())
    if chosen is not None and chosen.model is not None and chosen != evaluations.claimed:
        logger.warning(
            "This machine is too far behind the others for the model of step %d, so it evaluates a newer one. Its "
            "best model may differ from theirs. Evaluate less often, or leave this machine out.",
            step,
        )
    return parameters


def _hold_claimed(job: SessionJob) -> tuple[int, bool]:
    """Publish the node's steps, pause, and load the merged model for the evaluation that the node has claimed.

    Returns:
        The evaluation's step, and whether the script has received all earlier results.
    """
    claim = job.evaluations.claimed
    assert claim is not None, "the work was to evaluate"
    parameters = job.wait_for(job.evaluations.fetch_model())
    job.publish()  # after the evaluation, its last steps would be stale
    job.buffers.agree(claim.step)
    hold_model(job, parameters)
    return claim.step, job.evaluations.undecided[:1] == [claim.step]


def _publish(job: SessionJob, result: Result, swapped: FlatArray | None, *, is_of_model: bool) -> None:
    """Restore the model's own parameters, and append an evaluation's ``result`` to the job's log.

    A result that is too large is reduced to its numbers.

    Args:
        swapped: Other weights that the script has evaluated. They are uploaded if the result is among the best.
        is_of_model: Whether the result is that of the loaded merged model.
    """
    job.model.restore()
    if isinstance(parse_entry(encode_entry(result, ""), ""), Rejected):
        logger.warning("The results of the evaluation are too large, so other machines get only its numbers.")
        calls = tuple(call._replace(values=Result(0, call.values).numbers) for call in result.calls[-3:])
        result = replace(result, metrics=result.numbers, calls=calls)
    if swapped is not None:
        result = replace(result, calls=(*result.calls, Call(SWAPPED, {})))
    job.wait_for(job.evaluations.publish(result, is_of_model=is_of_model))
    if swapped is not None:
        job.call(lambda: job.evaluations.averages.keep(result.step, swapped))


def _find_last_step(job: SessionJob) -> int:
    """Return the step up to which a leaving node waits for evaluation results.

    That is the job's last step if the job is over, and ``BEFORE_START`` (no wait) if it continues without the node.
    """
    job.wait_for(job.evaluations.refresh())
    is_over = job.share.is_complete or job.share.stop_step is not None
    return job.share.job.steps if is_over else BEFORE_START


def _load_scored(job: SessionJob, step: int) -> list[FlatArray] | None:
    """Download the parameters that were evaluated at ``step``, one array for each fragment; None if they are lost.

    Weights that the script had swapped in, such as a moving average, are preferred if they were stored. It warns about
    a loss that may change the model with which this node ends.
    """
    result = job.evaluations.decisions.results[step]
    if SWAPPED in dict(result.calls) and job.evaluations.is_saved(result):
        values = job.wait_for(job.evaluations.averages.load(result, job.model.size))
        if not isinstance(values, Rejected):
            return job.model.split(values)
    loaded = job.wait_for(job.evaluations.load_scored(result))
    if not isinstance(loaded, Rejected):
        return loaded

    job.wait_for(job.evaluations.refresh())
    if job.evaluations.is_saved(result) or job.share.is_complete or job.share.stop_step is not None:
        reason = loaded.reason
        if result.model is None:
            reason = f"only {result.node} had these weights, such as its moving average"
        logger.warning(
            "The model that was scored at step %d can't be loaded (%s), so this machine may end with another one. "
            "`gradientmail status` lists the models that the run has kept.",
            step,
            reason,
        )
    return None
