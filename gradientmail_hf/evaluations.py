"""Lets a ``Trainer`` make some of a job's evaluations, and decide by the results of all.

The node that evaluates records what reaches ``on_log`` and ``on_evaluate``. The others repeat these events, so their
callbacks, scheduler and best metric follow as if they had evaluated.
"""

import copy
import math
import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import Any

from accelerate.utils import broadcast_object_list
from transformers import Trainer, TrainerControl, TrainerState, TrainingArguments

from gradientmail_core.plugin import (
    METRIC_PREFIX,
    Call,
    EvaluationPlan,
    Job,
    JobLoop,
    Monitor,
    Outcome,
    Result,
    SharedEvaluations,
    Stateful,
    copy_metrics,
)
from gradientmail_core.plugin.torch import TorchAccess, TorchEvaluator, replacing
from gradientmail_hf import internals
from gradientmail_hf.own_stops import deferring_own_stops
from gradientmail_hf.script_hooks import RESULT_HOOKS, find_listeners, list_stateful


class TrainerEvaluator(TorchEvaluator):
    """Makes this node's share of a job's evaluations with a ``Trainer``, and replays the results of other nodes to it.

    It also keeps the trainer's best metric and best checkpoint up to date. ``TrainerJob`` creates it before the trainer
    is moved to the job's step, and the core calls it on the training thread, between steps.
    """

    def __init__(self, trainer: Trainer, loop: JobLoop, access: TorchAccess) -> None:
        super().__init__(loop, access)
        self._trainer = trainer
        self._job = loop.driver.job
        self._monitors = _find_monitors(trainer.args)
        self.plan = _plan_evaluations(trainer.args, trainer.state, self._job)
        self.decides_by_metrics = bool(self._monitors)
        self.ignored_keys = internals.find_ignored_keys(trainer)
        self._restored_logs = {(logs.get("step"), name) for logs in trainer.state.log_history for name in logs}
        """The step and the name of each value that was logged before the checkpoint from which the trainer resumes."""
        self._saved_step: int | None = None
        """The step whose checkpoint this evaluator has last made the best one."""
        self._is_resumed = trainer.state.global_step > 0
        self.processes = trainer.args.world_size

    def list_stateful(self) -> Mapping[str, Stateful]:
        """Return the script's callbacks whose state the run keeps for machines that join later, by name."""
        return list_stateful(self._trainer, replays_results=self.trusts_script)

    def offer(self, shared: SharedEvaluations, evaluate: Callable[[], Any], *, is_start: bool) -> object:
        """Make an evaluation that the trainer's loop asks for, or leave it to the job to make it later on some node.

        Args:
            shared: The job's evaluations.
            evaluate: Makes the evaluation, and returns its metrics.
            is_start: Whether this is the evaluation of ``eval_on_start``.

        Returns:
            The metrics, or None if this node hasn't evaluated now.
        """
        trainer = self._trainer
        step = 0 if is_start else trainer.state.global_step
        if is_start and self._is_resumed and (shared.is_alone or shared.begins_after(trainer.state.global_step)):
            return evaluate()
        if is_start and trainer.state.global_step:
            return None
        if not shared.is_held and step and shared.find_script_hooks() and shared.is_changed:
            return evaluate()  # a hook has asked for this evaluation, and has swapped in the weights for it

        metrics = None

        def evaluate_here() -> Outcome:
            nonlocal metrics
            with deferring_own_stops(trainer, self._access.tell):
                metrics, outcome = self._record(step, evaluate, decides=True)
            return outcome

        if not shared.offer(step, evaluate_here):
            trainer.control.should_evaluate = False
            if step == self._job.steps:  # the last checkpoint should have all results
                shared.wait_for_results(step)
        return metrics

    def evaluate(self, step: int, *, decides: bool) -> Outcome:
        """Evaluate the loaded weights as the model of ``step``, and return the result for the other nodes.

        Args:
            step: The step after which the job makes this evaluation.
            decides: Whether the callbacks, the scheduler and the best metric get the result now. Otherwise an earlier
                result is still missing, and they get this one in :meth:`replay`.
        """
        trainer = self._trainer
        history = trainer.state.log_history
        is_logged = any((step, monitor.name) in self._restored_logs for monitor in self._monitors)
        with self._showing_step(step):
            if decides and not is_logged:
                evaluate = partial(internals.evaluate_and_schedule, trainer, self.ignored_keys, is_start=not step)
                _, outcome = self._record(step, evaluate, decides=True)
            else:
                length = len(history)
                _, outcome = self._record(step, lambda: trainer.evaluate(ignore_keys=self.ignored_keys), decides=False)
                del history[length:]
        if decides:
            self._note_best(outcome.result, has_model=True)

        # A callback may add the monitored metric, such as a perplexity.
        result = outcome.result
        return outcome._replace(is_complete=all(monitor.name in result.metrics for monitor in result.monitors))

    def is_restored(self, result: Result) -> bool:
        """Return whether the log history of the checkpoint that the trainer resumes from already has this result."""
        logged = [name for call in result.calls if call.hook == "on_log" for name in call.values]
        return bool(logged) and all((result.step, name) in self._restored_logs for name in logged)

    def replay(self, result: Result, *, has_model: bool) -> bool:
        """Pass a recorded evaluation to the trainer's callbacks, scheduler and best metric, without evaluating.

        The script's own callbacks get it only with ``evaluate="once"``.

        Args:
            result: The metrics and events of the evaluation.
            has_model: Whether the model holds the evaluated weights, so that they can be saved as the best checkpoint.

        Returns:
            Whether a callback stops the training because of it.
        """
        trainer = self._trainer
        stops = False
        listeners = trainer.callback_handler.callbacks if self.trusts_script else find_listeners(trainer)

        def repeat(**_: object) -> dict[str, object]:
            """Stand in for ``trainer.evaluate``: repeat the recorded events, and return the recorded metrics."""
            for hook, values in copy.deepcopy([call for call in result.calls if call.hook in RESULT_HOOKS]):
                if hook == "on_log":
                    trainer.state.log_history.append({**values, "step": result.step})
                event = getattr(trainer.callback_handler, hook)
                with replacing(trainer.callback_handler, callbacks=listeners):
                    trainer.control = event(trainer.args, trainer.state, trainer.control, values)
            return dict(result.metrics)

        if not self.is_restored(result):
            with self._showing_step(result.step), replacing(trainer, evaluate=repeat):
                internals.evaluate_and_schedule(trainer, None, is_start=not result.step)
                stops = trainer.control.should_training_stop
        if has_model or result.model is not None or trainer.args.save_strategy == "no":  # else no file has this score
            self._note_best(result, has_model=has_model)
        return stops

    def plan_saves(self, best: list[Result]) -> Mapping[int, Callable[[], None]]:
        """Return a function that writes the trainer's best checkpoint, under the step whose weights it needs.

        The result is empty if none of the ``best`` results has the trainer's best score, if that checkpoint is written
        already, or if the trainer saves none.
        """
        if self._trainer.args.save_strategy == "no":
            return {}
        state = self._trainer.state
        points_to_saved = str(state.best_model_checkpoint).endswith(f"-{self._saved_step}")
        if points_to_saved and self._saved_step != state.best_global_step:
            state.best_model_checkpoint = None  # an earlier stage's; the trainer hasn't saved the better model

        score = state.best_metric  # a model from before this run may be better
        steps = [
            result.step for result in best for monitor in self._monitors if result.numbers.get(monitor.name) == score
        ]
        return {step: partial(self._save_best, step) for step in steps[:1] if step != self._saved_step}

    def _save_best(self, step: int, *, is_final: bool = True) -> None:
        """Write the loaded weights into the checkpoint of ``step`` unless it has them, and make it the trainer's best.

        Training can't resume from a checkpoint that has only weights. So a missing one is created only if ``is_final``,
        at the end of the training. With DeepSpeed or FSDP, an existing one is also rewritten only then.
        """
        trainer = self._trainer
        has_score = False
        folder = os.path.join(trainer.args.output_dir or ".", f"checkpoint-{step}")
        with suppress(OSError, TypeError, ValueError):
            saved = TrainerState.load_from_json(os.path.join(folder, "trainer_state.json"))
            has_score = (saved.best_global_step, saved.best_metric) == (step, trainer.state.best_metric)
        exists, has_score = broadcast_object_list([os.path.isdir(folder), has_score])

        is_sharded = trainer.is_deepspeed_enabled or trainer.is_fsdp_enabled
        if is_final or has_score or (exists and not is_sharded):
            trainer.state.best_model_checkpoint = folder
            self._saved_step = step
            if not has_score:
                with self._showing_step(step):
                    internals.save_weights(trainer, folder)

    def _record(self, step: int, evaluate: Callable[[], Any], *, decides: bool) -> tuple[Any, Outcome]:
        """Call ``evaluate``, and record the ``on_log`` and ``on_evaluate`` events that it causes.

        Args:
            step: The step of the evaluation.
            evaluate: Makes the evaluation.
            decides: Whether the callbacks get the events. Otherwise these are only recorded.

        Returns:
            What ``evaluate`` has returned, and the outcome with the recorded events.
        """
        trainer = self._trainer
        handler = trainer.callback_handler
        calls = list[Call]()
        original_hooks = {hook: getattr(handler, hook) for hook in RESULT_HOOKS}
        was_stopping = trainer.control.should_training_stop

        def note(hook: str, args: object, state: object, control: object, *more: Any, **named: Any) -> object:
            """Stand in for a hook of the callback handler: record its values, and pass them on if they decide."""
            values = more[0] if more else named.get("metrics", named.get("logs", {}))
            self._agree_on_numbers(values, is_logged=hook == "on_log")
            calls.append(Call(hook, copy_metrics(values)))
            with replacing(handler, **original_hooks):  # what a callback logs itself, it logs on every node
                control = original_hooks[hook](args, state, control, *more, **named) if decides else control
            if hook == "on_evaluate":  # early stopping may need what another callback has added
                calls[-1] = Call(hook, copy_metrics(values))
            return control

        with (
            replacing(handler, **{hook: partial(note, hook) for hook in RESULT_HOOKS}),
            self.running(trainer, "prediction_step"),
        ):
            metrics = evaluate()
        result = Result(step, copy_metrics(metrics or {}), tuple(calls), self._monitors if step else ())
        return metrics, Outcome(result, trainer.control.should_training_stop and not was_stopping)

    def _agree_on_numbers(self, values: dict[str, Any], *, is_logged: bool) -> None:
        """If all nodes make this evaluation, replace the metrics in ``values`` with those of the first node.

        A random evaluation gives each node other numbers. With ``is_logged``, the last entry of the log history gets
        the new numbers too.
        """
        shared = self._loop.driver.evaluations
        scores = {name: value for name, value in copy_metrics(values).items() if not name.startswith(METRIC_PREFIX)}
        agreed = {} if shared is None else shared.agree(scores)
        values.update(agreed)
        if is_logged and self._trainer.state.log_history:
            self._trainer.state.log_history[-1].update(agreed)

    def _note_best(self, result: Result, *, has_model: bool) -> None:
        """Update the trainer's best metric and best step if ``result`` is better. That of step 0 doesn't count.

        With ``has_model``, the model holds the evaluated weights, and they may be saved as the best checkpoint.

        Raises:
            KeyError: The result lacks ``metric_for_best_model``.
        """
        if not result.step:
            return
        state = self._trainer.state
        for monitor in self._monitors:
            score = result.metrics.get(monitor.name)
            if not isinstance(score, int | float):
                raise KeyError(
                    f"metric_for_best_model is {monitor.name!r}, but the evaluation has only {list(result.metrics)}. "
                    "Return it from compute_metrics, or choose one of these."
                )
            sign = -1 if monitor.is_higher_better else 1
            state.best_metric = sign * math.inf if state.best_metric is None else state.best_metric
            if sign * score < sign * state.best_metric:
                state.best_metric = score
                if self._trainer.args.save_strategy != "no":
                    state.best_global_step = result.step
                    if has_model:
                        self._save_best(result.step, is_final=False)

    @contextmanager
    def _showing_step(self, step: int) -> Iterator[None]:
        """Within this context, the trainer's counters show ``step``, and it has a fresh ``control``.

        A callback's request to save is carried over to the trainer's real ``control``.
        """
        trainer = self._trainer
        control = trainer.control
        epoch = step / (self._job.epoch_steps or self._job.steps)
        with ExitStack() as stack:
            stack.enter_context(deferring_own_stops(trainer, self._access.tell))
            stack.enter_context(replacing(trainer.state, global_step=step, epoch=epoch))
            stack.enter_context(replacing(trainer, control=TrainerControl()))
            stack.enter_context(replacing(self, is_running=True))
            if trainer.model is not None and trainer.model.training:  # TRL chooses by that which metrics it logs
                stack.callback(trainer.model.train)
            yield
            control.should_save |= trainer.control.should_save


def skip_without_metrics(original: internals.Method) -> internals.Method:
    """Wrap the trainer's update of its best metric, so that it returns False for an evaluation without metrics.

    The trainer calls that method after each evaluation, even if the result comes later from another node.
    """
    return lambda metrics, *args, **kwargs: metrics is not None and original(metrics, *args, **kwargs)


def _find_monitors(args: TrainingArguments) -> tuple[Monitor, ...]:
    """Return ``metric_for_best_model`` with its direction as the only item, or an empty tuple if it isn't set."""
    name = args.metric_for_best_model
    return (Monitor("eval_" + name.removeprefix("eval_"), bool(args.greater_is_better)),) if name else ()


def _plan_evaluations(args: TrainingArguments, state: TrainerState, job: Job) -> EvaluationPlan:
    """Return the steps after which the trainer's arguments make it evaluate, and whether it keeps its best model."""
    by_epoch = args.eval_strategy == "epoch"
    every = (job.epoch_steps or job.steps) if by_epoch else int(state.eval_steps or 1)
    delay_unit = every if by_epoch else 1
    first = math.inf if args.eval_strategy == "no" else (args.eval_delay or 0) * delay_unit

    def find_last(step: int) -> int:
        """Return the step of the last evaluation up to ``step``, or 0 if there is none."""
        last = job.steps if by_epoch and step >= job.steps else step - step % every
        return last if last >= first else 0

    keeps_best = bool(args.metric_for_best_model)
    plan = EvaluationPlan(find_last, keeps_best=keeps_best, saves_best=keeps_best and args.save_strategy != "no")
    return plan.with_step(0) if args.eval_on_start else plan
