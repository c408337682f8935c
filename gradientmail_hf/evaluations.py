"""Lets a ``Trainer`` make some of a job's evaluations, and decide by the results of all.

The node that evaluates records what reaches ``on_log`` and ``on_evaluate``. The others repeat these events, so their
callbacks, scheduler and best metric follow as if they had evaluated.
"""

import copy
import math
import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any, Final

from transformers import Trainer, TrainerControl, TrainerState, TrainingArguments

from gradientmail_core import plugin
from gradientmail_core.plugin import Call, EvaluationPlan, Job, Monitor, Outcome, Result, copy_metrics, replacing
from gradientmail_hf import internals

_HOOKS: Final = ("on_log", "on_evaluate")


class TrainerEvaluator(plugin.Evaluator):
    """The evaluations of a trainer that is about to train ``job``, and hasn't been moved to its position yet."""

    def __init__(self, trainer: Trainer, job: Job) -> None:
        self._trainer, self._job, self._monitors = trainer, job, _find_monitors(trainer.args)
        self.plan = _plan_evaluations(trainer.args, trainer.state, job)
        self.decides_by_metrics = bool(self._monitors)
        self._ignored_keys = internals.find_ignored_keys(trainer)
        evaluated = (logs for logs in trainer.state.log_history if any(name.startswith("eval_") for name in logs))
        self._restored_step = max((logs.get("step", -1) for logs in evaluated), default=-1)
        self._is_resumed = trainer.state.global_step > 0

    def offer(self, shared: plugin.SharedEvaluations, evaluate: Callable[[], Any], *, is_start: bool) -> object:
        """The trainer wants to ``evaluate``. Return the metrics, or None if they come later."""
        trainer, step, returned = self._trainer, 0 if is_start else self._trainer.state.global_step, [None]
        if is_start and self._is_resumed and shared.is_alone:
            return evaluate()

        def evaluate_own() -> Outcome:
            returned[0], outcome = self._record(step, evaluate, decides=True)
            return outcome

        if not shared.offer(step, evaluate_own):
            trainer.control.should_evaluate = False
            if step == self._job.steps:  # the last checkpoint should have all results
                shared.wait_for_results(step)
        return returned[0]

    def evaluate(self, step: int, *, decides: bool) -> Outcome:
        trainer, history = self._trainer, self._trainer.state.log_history
        with self._showing(step):
            if decides and step > self._restored_step:
                evaluate = partial(internals.evaluate_and_schedule, trainer, self._ignored_keys, is_start=not step)
                _, outcome = self._record(step, evaluate, decides=True)
            else:
                length = len(history)
                _, outcome = self._record(step, lambda: trainer.evaluate(ignore_keys=self._ignored_keys), decides=False)
                del history[length:]
        if decides:
            self._note_best(outcome.result)
        # A callback may add the monitored metric, such as a perplexity.
        return outcome._replace(is_complete=all(one.name in outcome.result.metrics for one in outcome.result.monitors))

    def replay(self, result: Result) -> bool:
        trainer, stops = self._trainer, False

        def repeat(**_: object) -> dict[str, object]:
            for hook, values in copy.deepcopy([call for call in result.calls if call.hook in _HOOKS]):
                if hook == "on_log":
                    trainer.state.log_history.append({**values, "step": result.step})
                event = getattr(trainer.callback_handler, hook)
                trainer.control = event(trainer.args, trainer.state, trainer.control, values)
            return dict(result.metrics)

        if result.step > self._restored_step:
            with self._showing(result.step), replacing(trainer, evaluate=repeat):
                internals.evaluate_and_schedule(trainer, None, is_start=not result.step)
                stops = trainer.control.should_training_stop
        self._note_best(result)
        return stops

    def plan_saves(self, best: list[Result]) -> Mapping[int, Callable[[], None]]:
        if self._trainer.args.save_strategy == "no":
            return {}
        score = self._trainer.state.best_metric  # a model from before this run may be better
        steps = [one.step for one in best for monitor in self._monitors if one.numbers.get(monitor.name) == score]
        return {step: partial(self._save_best, step) for step in steps[:1]}

    def _save_best(self, step: int) -> None:
        trainer = self._trainer
        trainer.state.best_model_checkpoint = os.path.join(trainer.args.output_dir or ".", f"checkpoint-{step}")
        with self._showing(step):
            internals.save_weights(trainer, trainer.state.best_model_checkpoint)

    def _record(self, step: int, evaluate: Callable[[], Any], *, decides: bool) -> tuple[Any, Outcome]:
        """Return what ``evaluate`` does, and its events. The callbacks get them only if it ``decides``."""
        trainer, handler, calls = self._trainer, self._trainer.callback_handler, list[Call]()
        stock, was_stopping = {hook: getattr(handler, hook) for hook in _HOOKS}, trainer.control.should_training_stop

        def note(hook: str, args: object, state: object, control: object, *given: Any, **named: Any) -> object:
            calls.append(Call(hook, copy_metrics(given[0] if given else named.get("metrics", named.get("logs", {})))))
            with replacing(handler, **stock):  # what a callback logs itself, it logs on every node
                return stock[hook](args, state, control, *given, **named) if decides else control

        with replacing(handler, **{hook: partial(note, hook) for hook in _HOOKS}), replacing(self, is_running=True):
            metrics = evaluate()
        result = Result(step, copy_metrics(metrics or {}), tuple(calls), self._monitors if step else ())
        return metrics, Outcome(result, trainer.control.should_training_stop and not was_stopping)

    def _note_best(self, result: Result) -> None:
        state = self._trainer.state
        for monitor in self._monitors if result.step else ():
            if not isinstance(score := result.metrics.get(monitor.name), int | float):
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

    @contextmanager
    def _showing(self, step: int) -> Iterator[None]:
        """Within this context the trainer is at ``step``, and its current step is set aside."""
        trainer, control = self._trainer, self._trainer.control
        epoch = step / (self._job.epoch_steps or self._job.steps)
        with ExitStack() as stack:
            stack.enter_context(replacing(trainer.state, global_step=step, epoch=epoch))
            stack.enter_context(replacing(trainer, control=TrainerControl()))
            stack.enter_context(replacing(self, is_running=True))
            if trainer.model is not None and trainer.model.training:  # TRL chooses by that which metrics it logs
                stack.callback(trainer.model.train)
            yield
            control.should_save |= trainer.control.should_save


def skip_without_metrics(stock: internals.Method) -> internals.Method:
    """Wrap the trainer's search for the best metric, which follows an evaluation even if its result comes later."""
    return lambda metrics, *args, **kwargs: metrics is not None and stock(metrics, *args, **kwargs)


def _find_monitors(args: TrainingArguments) -> tuple[Monitor, ...]:
    name = args.metric_for_best_model
    return (Monitor("eval_" + name.removeprefix("eval_"), bool(args.greater_is_better)),) if name else ()


def _plan_evaluations(args: TrainingArguments, state: TrainerState, job: Job) -> EvaluationPlan:
    """Return when the trainer evaluates, unless a callback changes that."""
    by_epoch = args.eval_strategy == "epoch"
    every = (job.epoch_steps or job.steps) if by_epoch else int(state.eval_steps or 1)
    first = math.inf if args.eval_strategy == "no" else (args.eval_delay or 0) * (every if by_epoch else 1)

    def find_last(step: int) -> int:
        last = job.steps if by_epoch and step >= job.steps else step - step % every
        return last if last >= first else 0

    plan = EvaluationPlan(find_last, keeps_best=bool(args.metric_for_best_model))
    return plan.with_step(0) if args.eval_on_start else plan
