"""Lets a Lightning trainer make some of a job's validations, and decide by the results of all.

The node that validates records what is logged. On the others, that reaches the loggers, ``callback_metrics``, and the
callbacks that read metrics.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any

import torch
from torch.optim.lr_scheduler import ReduceLROnPlateau

from gradientmail_core import plugin
from gradientmail_core.plugin import Call, EvaluationPlan, JobLoop, Monitor, Outcome, Result, copy_metrics, replacing
from gradientmail_core.plugin.torch import is_a
from gradientmail_lightning import internals
from gradientmail_lightning.decisions import TrainerDecisions, do_nothing
from gradientmail_lightning.metric_readers import RESULT_HOOKS, only_reads_results

if TYPE_CHECKING:
    from lightning.pytorch import Trainer


class TrainerEvaluator(plugin.Evaluator):
    """The validations of a trainer that is about to train ``job``. ``find_last`` is that of their plan."""

    def __init__(
        self, trainer: "Trainer", job: JobLoop, decisions: TrainerDecisions, find_last: Callable[[int], int]
    ) -> None:
        self._trainer, self._job, self.decisions = trainer, job, decisions
        callbacks: list[Any] = vars(trainer)["callbacks"]
        self._checkpoints = [one for one in callbacks if is_a(one, "ModelCheckpoint")]
        self._ranking = [one for one in self._checkpoints if one in decisions.callbacks and one.save_top_k]
        self._listeners = [one for one in callbacks if one in decisions.callbacks or only_reads_results(one)]
        self.plan = EvaluationPlan(find_last, keeps_best=bool(decisions.callbacks))
        self.decides_by_metrics = bool(decisions.callbacks or decisions.plateaus)
        self._validate_stock = trainer.fit_loop.epoch_loop.val_loop.run
        self._is_held_back = False

    # -- the trainer's own times ---------------------------------------------------------------------------

    @contextmanager
    def attached(self) -> Iterator[None]:
        """Within this context, the trainer asks the job before it validates or decides."""
        fit, epoch = self._trainer.fit_loop, self._trainer.fit_loop.epoch_loop
        with ExitStack() as stack:
            stack.enter_context(replacing(epoch.val_loop, run=self._offer))
            stack.enter_context(replacing(fit, on_advance_end=partial(self._end_epoch, fit.on_advance_end)))
            update = partial(self._update_schedulers, epoch.update_lr_schedulers)
            stack.enter_context(replacing(epoch, update_lr_schedulers=update))
            for one in self._ranking:
                if not one.every_n_epochs:
                    end_batch = partial(self._end_batch, one, one.on_train_batch_end)
                    stack.enter_context(replacing(one, on_train_batch_end=end_batch))
            yield

    @property
    def _shared(self) -> plugin.SharedEvaluations:
        assert self._job.shared.evaluations is not None, "it is attached only then"
        return self._job.shared.evaluations

    def _offer(self) -> None:
        trainer, step = self._trainer, self._job.shared.position

        def validate() -> Outcome:
            self._begin_result(step)
            result = self.decisions.watch_stop(partial(self._record, step, decides=True))
            return Outcome(result, self.decisions.stops_at(step))

        with internals.interruptible_waits():
            if trainer.received_sigterm or self._shared.offer(step, validate):
                return
            internals.note_validation(trainer)
            if step == self._job.shared.job.steps:
                self._shared.wait_for_results(step)
        for callback in self._find_own_callbacks():
            callback.on_validation_end(trainer, trainer.lightning_module)

    def _end_epoch(self, stock: Callable[[], None]) -> None:
        decisions, step = self.decisions, self._job.shared.position
        if decisions.readers and not self._trainer.received_sigterm:
            with internals.interruptible_waits():
                self._shared.wait_for_results(step)
        self._is_held_back = not self._take_turn("epoch", step)
        with decisions.ending_epoch(is_held_back=self._is_held_back, is_alone=self._shared.is_alone):
            stock()
        if decisions.stops_at(step):
            self._shared.stop(step)
        if not self._trainer.fit_loop.done:  # a stop mustn't come when the next epoch has begun
            with internals.interruptible_waits():
                self._trainer.should_stop |= not self._job.wait_for_step()

    def _update_schedulers(self, stock: Callable[..., None], interval: str, update_plateau_schedulers: bool) -> None:
        configs = self._trainer.lr_scheduler_configs
        if update_plateau_schedulers and any(config.interval == interval for config in self.decisions.plateaus):
            if interval == "step":
                if internals.is_accumulating(self._trainer):
                    return
                self._is_held_back = not self._take_turn("step", self._job.shared.position)
            configs = self.decisions.find_own_plateaus() if self._is_held_back else configs
        with replacing(self._trainer.strategy, lr_scheduler_configs=configs):
            stock(interval, update_plateau_schedulers)

    def _end_batch(self, callback: Any, stock: Callable[..., None], *arguments: object) -> None:
        if not self.decisions.is_shared(callback.monitor) or self._shared.is_alone:
            stock(*arguments)

    def _take_turn(self, kind: str, step: int) -> bool:
        """Return whether the trainer itself decides at this end of a step or an epoch, because it has all results."""
        decisions = self.decisions
        if decisions.reached[kind] >= step or self._shared.is_pending(step):
            return False
        if self._job.shared.stop_step not in (None, step):
            return False
        decisions.catch_up(step - 1)
        decisions.reached[kind] = step
        return True

    def _find_own_callbacks(self) -> list[Any]:
        """Return those that save or stop after a validation, but not by its metrics."""
        monitoring = self.decisions.callbacks
        own = [one for one in monitoring if not self.decisions.is_shared(one.monitor)]
        return own + [one for one in self._checkpoints if one not in monitoring]

    # -- the job's times -----------------------------------------------------------------------------------

    def evaluate(self, step: int, *, decides: bool) -> Outcome:
        decisions, decides = self.decisions, decides and self._begin_result(step)
        # It is only known afterwards which of Lightning's callbacks monitor this validation.
        muted = [*self._checkpoints, *(decisions.callbacks if decides else self._listeners)]
        with decisions.showing(step), internals.validating(self._trainer), ExitStack() as stack:
            for one in muted:
                stack.enter_context(replacing(one, **dict.fromkeys(RESULT_HOOKS, do_nothing)))
            if not decides:
                stack.enter_context(internals.keeping_metrics(self._trainer))
            self._trainer.lightning_module.on_validation_model_zero_grad()
            result = self._record(step, decides=decides)
            stack.close()
            if decides:
                self._notify(decisions.callbacks)
        if decides:
            decisions.catch_up(step)
        return Outcome(result, decisions.stops_at(step))

    def replay(self, result: Result) -> bool:
        trainer, decisions, is_new = self._trainer, self.decisions, self._begin_result(result.step)
        tensors = _make_tensors(result.metrics, trainer.strategy.root_device)
        trainer.callback_metrics.update(tensors)
        decisions.validated = {*(decisions.validated or ()), *tensors}
        if not is_new:
            return False
        with decisions.showing(result.step), internals.validating(trainer):
            for call in result.calls:
                self._repeat(call)
            self._notify(self._listeners)
        decisions.catch_up(result.step)
        return decisions.stops_at(result.step)

    def plan_saves(self, best: list[Result]) -> Mapping[int, Callable[[], None]]:
        files: dict[int, dict[str, bool]] = {}
        for callback in self._ranking:
            results = plugin.rank_results(best, _describe_monitor(callback))
            for path, score in callback.best_k_models.items():
                same = (
                    one for one in results if score.new_tensor(one.numbers.get(callback.monitor, torch.nan)) == score
                )
                if (result := next(same, None)) is not None:
                    results.remove(result)
                    files.setdefault(result.step, {})[path] = callback.save_weights_only
        return {step: partial(self._save, step, paths) for step, paths in files.items()}

    def _save(self, step: int, paths: Mapping[str, bool]) -> None:
        with self.decisions.showing(step):
            for path, weights_only in paths.items():
                self._trainer.save_checkpoint(path, weights_only=weights_only)

    def _begin_result(self, step: int) -> bool:
        """Decide up to a new result. Return False if the trainer's checkpoint has this one already."""
        if step <= self.decisions.reached["result"]:
            return False
        self.decisions.catch_up(step - 1)
        self.decisions.reached["result"] = step
        return True

    def _record(self, step: int, *, decides: bool) -> Result:
        """Validate. Loggers and the module's own schedulers get the metrics only if it ``decides``."""
        trainer, module, calls = self._trainer, self._trainer.lightning_module, list[Call]()
        before = dict(trainer.callback_metrics)

        def log(values: Mapping[str, object]) -> bool:
            calls.append(Call("log", copy_metrics(values)))
            return decides

        def step_plateau(index: int, stock: Callable[..., None], metrics: Any) -> None:
            calls.append(Call("plateau", {str(index): float(metrics)}))
            if decides:
                stock(metrics)

        def watch(hook: Callable[[], None]) -> None:
            with ExitStack() as stack:
                for index, one in self._find_plateaus().items():
                    stack.enter_context(replacing(one, step=partial(step_plateau, index, one.step)))
                hook()

        hooks = {name: partial(watch, getattr(module, name)) for name in RESULT_HOOKS if self._find_plateaus()}
        with internals.filtering_logs(trainer, log), replacing(module, **hooks), replacing(self, is_running=True):
            self._validate_stock()
        metrics = {name: value for name, value in trainer.callback_metrics.items() if before.get(name) is not value}
        if decides:
            self.decisions.validated = {*(self.decisions.validated or ()), *metrics}
        shown = {name: value for name, value in trainer.progress_bar_metrics.items() if name in metrics}
        others = {name: value for name, value in before.items() if not name.startswith(plugin.METRIC_PREFIX)}
        calls += [Call("progress_bar", copy_metrics(shown)), Call("training", copy_metrics(others))]
        saving = [one for one in self._ranking if not (trainer.current_epoch + 1) % (one.every_n_epochs or 1)]
        ranking = saving if self._ranking else self.decisions.callbacks
        monitors = tuple(_describe_monitor(one) for one in ranking if one.monitor in metrics)
        return Result(step, copy_metrics(metrics), tuple(calls), monitors)

    def _repeat(self, call: Call) -> None:
        trainer = self._trainer
        tensors = _make_tensors(call.values, trainer.strategy.root_device)
        if call.hook == "log":
            internals.log_metrics(trainer, tensors)
        elif call.hook == "progress_bar":
            trainer.progress_bar_metrics.update({name: value.item() for name, value in tensors.items()})
        elif call.hook == "training":  # callbacks may read these, too, before this node has any
            trainer.callback_metrics.update(tensors | trainer.callback_metrics)
        elif call.hook == "plateau":
            for index, scheduler in self._find_plateaus().items():
                if str(index) in tensors:
                    scheduler.step(call.values[str(index)])

    def _notify(self, callbacks: list[Any]) -> None:
        own = self._find_own_callbacks()
        internals.end_validation(self._trainer, [one for one in callbacks if one not in own])
        for one in self._ranking:
            if not one.every_n_epochs and one not in own:
                internals.save_if_best(self._trainer, one)

    def _find_plateaus(self) -> dict[int, ReduceLROnPlateau]:
        """Return the schedulers that a module with manual optimization may step by a metric."""
        configs = [] if self._trainer.lightning_module.automatic_optimization else self._trainer.lr_scheduler_configs
        return {
            index: one.scheduler for index, one in enumerate(configs) if isinstance(one.scheduler, ReduceLROnPlateau)
        }


def _describe_monitor(callback: Any) -> Monitor:
    return Monitor(callback.monitor, callback.mode == "max", max(getattr(callback, "save_top_k", 1), 1))


def _make_tensors(values: Mapping[str, object], device: torch.device) -> dict[str, torch.Tensor]:
    return {name: torch.tensor(value, device=device) for name, value in values.items() if isinstance(value, float)}
