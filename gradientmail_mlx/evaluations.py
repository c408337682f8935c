"""Lets mlx-lm's ``train`` make some of a job's validations, and report the results of all."""

import math
import time
from collections.abc import Callable, MutableMapping
from dataclasses import replace
from typing import Any, Final

from mlx.nn import Module
from mlx.optimizers import Optimizer
from mlx_lm.tuner import trainer as mlx_trainer
from mlx_lm.tuner.callbacks import TrainingCallback

from gradientmail_core.plugin import (
    EvaluationPlan,
    Evaluator,
    Interval,
    Monitor,
    Outcome,
    Result,
    SharedEvaluations,
    ceil_div,
    overrides,
)

_LOSS: Final = Monitor("val_loss")


class TrainerEvaluator(Evaluator):
    """Makes this node's share of a job's validations with mlx-lm, and reports the results of all nodes.

    Args:
        model: The model to validate.
        optimizer: Holds the learning rates, which a callback may change after a validation.
        args: The script's arguments, which say when and how much to validate.
        callback: The script's own callback, which gets the reports.
        arguments: The further arguments of mlx-lm's ``evaluate``: dataset, loss and ``iterate_batches``.
    """

    decides_at_once = False  # a callback can only stop with an exception, and all nodes should get to raise it

    def __init__(
        self,
        model: Module,
        optimizer: Optimizer,
        args: mlx_trainer.TrainingArgs,
        callback: TrainingCallback | None,
        **arguments: Any,
    ) -> None:
        self._model = model
        self._callback = callback
        self._accumulate = args.grad_accumulation_steps
        sizes = {"batch_size": args.batch_size, "num_batches": args.val_batches, "max_seq_length": args.max_seq_length}
        self._optimizer = optimizer
        self._arguments = arguments | sizes
        self._args = args

        regular = Interval(args.steps_per_eval / self._accumulate)
        self.plan = EvaluationPlan(regular.last_until, frozenset({0, self._find_step(args.iters)}), keeps_best=True)
        if args.steps_per_eval == self._accumulate == 1 < args.iters:  # the first iteration's is that of step 0
            self.plan = self.plan.without_step(1)

        self.show: Callable[[int, float, float], None] = lambda iteration, loss, seconds: None
        """Prints the iteration, the loss and the seconds of a validation. The job sets it to mlx-lm's function."""
        self.is_deferred = False
        """Whether the job makes the last validation that mlx-lm has asked for. Its report then comes later."""

    def offer(self, shared: SharedEvaluations, iteration: int, **arguments: Any) -> float:
        """Make the validation that mlx-lm asks for before ``iteration``, or leave it to the job to make it later.

        Returns:
            The loss, or NaN if the validation is deferred. ``is_deferred`` says which.
        """
        step = self._find_step(iteration)
        loss = math.nan

        def evaluate() -> Outcome:
            nonlocal loss
            loss = mlx_trainer.evaluate(**arguments)
            return _make_outcome(step, loss)

        self.is_deferred = self._is_made_by_all(shared) or not shared.offer(step, evaluate)
        return loss

    def finish_step(self, shared: SharedEvaluations, step: int) -> None:
        """If a validation is due after ``step`` and every node makes it, validate and report the agreed loss."""

        def evaluate() -> Outcome:
            started_at = time.monotonic()
            outcome = self.evaluate(step, decides=True)
            metrics = {**outcome.result.metrics, **shared.agree(outcome.result.metrics)}
            outcome = _make_outcome(step, metrics[_LOSS.name])
            self._report(replace(outcome.result, seconds=time.monotonic() - started_at), self._callback)
            return outcome

        if self.plan.between(step - 1, step) and step != self.decided_step and self._is_made_by_all(shared):
            shared.offer(step, evaluate)

    def find_script_hooks(self) -> list[str]:
        """Return the class name of the first callback in the chain that isn't mlx-lm's own, or an empty list."""
        callback = self._callback
        hooks = ("on_val_loss_report", "on_train_loss_report")
        while callback is not None and not any(overrides(callback, hook, ("mlx_lm.",)) for hook in hooks):
            callback = getattr(callback, "wrapped_callback", None)
        return [] if callback is None else [type(callback).__name__]

    def list_rates(self) -> list[tuple[MutableMapping[str, Any], str]]:
        """Return the dictionary and the key under which each optimizer keeps its learning rate."""
        optimizers = getattr(self._optimizer, "optimizers", [self._optimizer])
        return [(optimizer.state, "learning_rate") for optimizer in optimizers]

    def evaluate(self, step: int, *, decides: bool) -> Outcome:
        """Validate the loaded weights, switch back to training mode, and return the loss as that of ``step``."""
        loss = mlx_trainer.evaluate(model=self._model, **self._arguments)
        self._model.train()
        return _make_outcome(step, loss)

    def replay(self, result: Result, *, has_model: bool) -> bool:
        """Print a validation's result, and report it to the callback. Returns False, as mlx-lm never stops early.

        A callback of the script's own gets it only with ``evaluate="once"``.
        """
        self._report(result, self._callback if self.trusts_script or not self.find_script_hooks() else None)
        return False

    def _is_made_by_all(self, shared: SharedEvaluations) -> bool:
        """Return whether every node makes each validation: there are others, and the script needs it on each."""
        return bool(shared.find_script_hooks()) and not shared.is_alone

    def _report(self, result: Result, callback: TrainingCallback | None) -> None:
        """Print a validation's loss and pass it to ``callback``, under the iteration that mlx-lm would name."""
        end = result.step * self._accumulate
        iteration = end if end == self._args.iters else max(end - end % self._args.steps_per_eval, 1)
        loss = result.numbers.get(_LOSS.name, math.nan)
        self.show(iteration, loss, result.seconds)
        if callback is not None:
            callback.on_val_loss_report({"iteration": iteration - 1, "val_loss": loss, "val_time": result.seconds})

    def _find_step(self, iteration: int) -> int:
        """Return the optimizer step that a validation before ``iteration`` counts for; 0 for the first iteration."""
        return 0 if iteration == 1 else ceil_div(iteration, self._accumulate)


def _make_outcome(step: int, loss: float) -> Outcome:
    """Return the outcome of a validation after ``step``, with ``loss`` as the metric that ranks the models."""
    return Outcome(Result(step, {_LOSS.name: loss}, monitors=(_LOSS,)))
