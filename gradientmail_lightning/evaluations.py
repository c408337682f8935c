"""Lets a Lightning trainer make some of a job's validations, and decide by the results of all.

The node that validates records what is logged. On the others, that reaches the loggers, ``callback_metrics``, and the
callbacks that we know.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any

import torch
from torch.optim.lr_scheduler import ReduceLROnPlateau

from gradientmail_core.plugin import (
    METRIC_PREFIX,
    Call,
    EvaluationPlan,
    JobLoop,
    Monitor,
    Outcome,
    Result,
    SharedEvaluations,
    Stateful,
    copy_metrics,
)
from gradientmail_core.plugin.torch import TorchAccess, TorchEvaluator, do_nothing, is_a, replacing
from gradientmail_lightning import internals
from gradientmail_lightning.decisions import TrainerDecisions
from gradientmail_lightning.script_hooks import RESULT_HOOKS, VALIDATING_HOOKS, find_own, saves_each_score
from gradientmail_lightning.trainer_settings import get_callbacks

if TYPE_CHECKING:
    from lightning.pytorch import Trainer


class TrainerEvaluator(TorchEvaluator):
    """Runs a Lightning trainer's validations in a shared job, and replays the results of those of other nodes.

    :class:`TrainerJob` creates it after the run is joined. It is called on the training thread: by Lightning's loop
    where that would validate, and by the job between two steps.

    Args:
        find_last: Returns the last step up to a given one after which the trainer validates; 0 if there is none.
    """

    def __init__(
        self,
        trainer: "Trainer",
        loop: JobLoop,
        access: TorchAccess,
        decisions: TrainerDecisions,
        find_last: Callable[[int], int],
    ) -> None:
        super().__init__(loop, access)
        self._trainer = trainer
        self.decisions = decisions
        self._checkpoints = [callback for callback in get_callbacks(trainer) if is_a(callback, "ModelCheckpoint")]
        # The checkpoint callbacks that keep the best models by a metric.
        self._ranking = [
            callback for callback in self._checkpoints if callback in decisions.callbacks and callback.save_top_k
        ]
        self.plan = EvaluationPlan(find_last, keeps_best=bool(decisions.callbacks), saves_best=bool(self._ranking))
        self.decides_by_metrics = bool(decisions.callbacks or decisions.plateaus)
        self._original_validate = trainer.fit_loop.epoch_loop.val_loop.run
        self._is_held_back = False
        self._last_offered_batch = -2  # lower than Lightning's total_batch_idx, which starts at -1
        self.processes = trainer.world_size

    def list_stateful(self) -> Mapping[str, Stateful]:
        """Return the script's own callbacks whose state the run keeps for other nodes, by their ``state_key``.

        Left out are Lightning's callbacks, timers, checkpoints, and those that get every validation's result anyway.
        """
        stateful = {}
        for owner in find_own(self._trainer, "state_dict"):
            is_of_library = type(owner).state_dict.__module__.startswith(("lightning.", "pytorch_lightning."))
            is_of_machine = is_a(owner, "Timer") or owner in self._checkpoints
            if is_a(owner, "Callback") and not (is_of_library or is_of_machine or owner in self._listeners):
                stateful[owner.state_key] = Stateful(owner.state_dict, owner.load_state_dict)
        return stateful

    # -- called by Lightning's loop ------------------------------------------------------------------------

    @contextmanager
    def attached(self) -> Iterator[None]:
        """Within this context, the trainer asks the job before it validates or decides by a validation's metrics."""
        fit_loop = self._trainer.fit_loop
        epoch_loop = self._trainer.fit_loop.epoch_loop
        with ExitStack() as stack:
            stack.enter_context(replacing(epoch_loop.val_loop, run=self._offer))
            stack.enter_context(replacing(fit_loop, on_advance_end=partial(self._end_epoch, fit_loop.on_advance_end)))
            update = partial(self._update_schedulers, epoch_loop.update_lr_schedulers)
            stack.enter_context(replacing(epoch_loop, update_lr_schedulers=update))
            for callback in self._ranking:
                if not callback.every_n_epochs:
                    end_batch = partial(self._end_batch, callback, callback.on_train_batch_end)
                    stack.enter_context(replacing(callback, on_train_batch_end=end_batch))
            yield

    @property
    def _shared(self) -> SharedEvaluations:
        """The core's object that divides the job's validations among the nodes."""
        assert self._loop.driver.evaluations is not None, "it is attached only then"
        return self._loop.driver.evaluations

    @property
    def _listeners(self) -> list[Any]:
        """The callbacks that get the result of another node's validation.

        These are the callbacks that monitor a metric, and with ``evaluate="once"`` the script's own ones that only have
        hooks for a validation's end. A callback that takes part in the validation itself may swap weights.
        """
        trainer = self._trainer
        owners = find_own(trainer, *RESULT_HOOKS) if self.trusts_script else []
        readers = [owner for owner in owners if owner not in find_own(trainer, *VALIDATING_HOOKS)]
        monitoring = self.decisions.callbacks
        return [callback for callback in get_callbacks(trainer) if callback in monitoring or callback in readers]

    def _offer(self) -> None:
        """Replace Lightning's validation loop: validate now only if the job gives this validation to this node.

        Otherwise the result comes later, and only the callbacks that don't need it get ``on_validation_end``. After the
        job's last step, this waits for the result.
        """
        trainer = self._trainer
        step = self._loop.driver.position
        if trainer.fit_loop.total_batch_idx <= self._last_offered_batch:  # the counter stands still
            return
        self._last_offered_batch = trainer.fit_loop.total_batch_idx
        if not self._loop.driver.has_trained and self.decided_step is None and self._shared.is_alone:
            self._original_validate()  # the checkpoint is from the middle of this validation, and from before the run
            return

        def validate() -> Outcome:
            self._begin_result(step)
            with self.decisions.own_stops.deferring():
                result = self.decisions.watch_stop(partial(self._record, step, decides=True))
            if not self._shared.is_alone:
                self._save_by_steps()
            return Outcome(result, self.decisions.stops_at(step))

        with internals.interruptible_waits():
            if trainer.received_sigterm or self._shared.offer(step, validate):
                if internals.is_accumulating(trainer):  # the step continues with the node's own parameters
                    self._shared.release()
                return
            internals.note_validation(trainer)
            if step == self._loop.driver.job.steps:
                self._shared.wait_for_results(step)
        for callback in self._find_own_callbacks():
            callback.on_validation_end(trainer, trainer.lightning_module)

    def _end_epoch(self, original_hook: Callable[[], None]) -> None:
        """Run Lightning's end of an epoch, but hold back decisions by validation metrics while results are missing.

        If early stopping ends the training here, stop the job for all nodes.
        """
        decisions = self.decisions
        step = self._loop.driver.position
        is_stop_delayed = decisions.stops_at(step) and self._loop.driver.stop_step is None  # as by min_epochs
        if is_stop_delayed and self._shared.is_pending(step):  # the last epoch may be the best one
            with internals.interruptible_waits():
                self._shared.wait_for_results(step)
        self._is_held_back = not self._take_turn("epoch", step)
        with decisions.ending_epoch(is_held_back=self._is_held_back):
            original_hook()
        if decisions.stops_at(step):
            self._shared.stop(step)

    def _update_schedulers(
        self, original_update: Callable[..., None], interval: str, update_plateau_schedulers: bool
    ) -> None:
        """Run Lightning's update of the schedulers, without the plateau schedulers whose result is held back."""
        configs = self._trainer.lr_scheduler_configs
        if update_plateau_schedulers and any(config.interval == interval for config in self.decisions.plateaus):
            if interval == "step":
                if internals.is_accumulating(self._trainer):
                    return
                self._is_held_back = not self._take_turn("step", self._loop.driver.position)
            configs = self.decisions.find_own_plateaus() if self._is_held_back else configs
        with replacing(self._trainer.strategy, lr_scheduler_configs=configs):
            original_update(interval, update_plateau_schedulers)

    def _end_batch(self, callback: Any, original_hook: Callable[..., None], *arguments: object) -> None:
        """Call ``on_train_batch_end`` of a checkpoint callback, unless it must wait for a validation's result.

        It must wait if it monitors a validation metric and the node isn't alone.
        """
        if not self.decisions.is_shared(callback.monitor) or self._shared.is_alone:
            original_hook(*arguments)

    def _take_turn(self, kind: str, step: int) -> bool:
        """Return whether Lightning may decide by validation metrics now, because it has all results up to ``step``.

        If no result is pending, the calls that were held back before ``step`` are made first, and ``step`` is marked as
        handled.

        Args:
            kind: What ends now: a ``"step"`` or an ``"epoch"``.
        """
        decisions = self.decisions
        if decisions.reached[kind] >= step or self._shared.is_pending(step):
            return False
        if self._loop.driver.stop_step not in (None, step):
            return False
        decisions.catch_up(step - 1)
        decisions.reached[kind] = step
        # No machine has the metrics of a validation from before the checkpoint at which the job began.
        return decisions.validated is not None or not self.plan.find_last(step)

    def _find_own_callbacks(self) -> list[Any]:
        """Return the checkpoint and early stopping callbacks that don't monitor a metric of the validation."""
        monitoring = self.decisions.callbacks
        by_training_metric = [callback for callback in monitoring if not self.decisions.is_shared(callback.monitor)]
        return by_training_metric + [callback for callback in self._checkpoints if callback not in monitoring]

    # -- called by the job ---------------------------------------------------------------------------------

    def evaluate(self, step: int, *, decides: bool) -> Outcome:
        """Validate the loaded model between two steps, with the trainer's counters set to those of ``step``.

        Args:
            decides: Whether loggers, callbacks and schedulers get the metrics now. If an earlier result is still
                missing, they get them later, in :meth:`replay`.

        Returns:
            The recorded result, and whether early stopping ends the training after ``step``.
        """
        decisions = self.decisions
        decides = decides and self._begin_result(step)
        # It is only known afterwards which of Lightning's callbacks monitor this validation.
        muted = [*self._checkpoints, *(decisions.callbacks if decides else self._listeners)]
        with decisions.showing(step), internals.validating(self._trainer), ExitStack() as stack:
            for callback in muted:
                stack.enter_context(replacing(callback, **dict.fromkeys(RESULT_HOOKS, do_nothing)))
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

    def is_restored(self, result: Result) -> bool:
        """Return whether the trainer has got this result already, as before the checkpoint that it resumes."""
        return result.step <= self.decisions.reached["result"]

    def replay(self, result: Result, *, has_model: bool) -> bool:
        """Pass a recorded result to the loggers, callbacks and schedulers, as if the trainer had just validated.

        Args:
            has_model: Whether the model holds the scored parameters. If not, no best checkpoint is saved for the
                result.

        Returns:
            Whether early stopping ends the training after the result's step.
        """
        trainer = self._trainer
        decisions = self.decisions
        is_new = self._begin_result(result.step)
        tensors = _make_tensors(result.metrics, trainer.strategy.root_device)
        trainer.callback_metrics.update(tensors)
        decisions.validated = {*(decisions.validated or ()), *tensors}
        if not is_new:
            return False

        with ExitStack() as stack:
            if has_model and result.model is None:
                save = partial(self._save_scored, trainer.strategy.save_checkpoint)
                stack.enter_context(replacing(trainer.strategy, save_checkpoint=save))
            if not has_model:
                for callback in self._ranking:
                    if not (self.trusts_script and saves_each_score(callback)):
                        stack.enter_context(internals.without_ranking(callback))
            with decisions.showing(result.step), internals.validating(trainer):
                for call in result.calls:
                    self._repeat(call)
                self._notify(self._listeners)
            decisions.catch_up(result.step)
        return decisions.stops_at(result.step)

    def _save_scored(
        self, original_save: Callable[..., None], checkpoint: dict[str, Any], *args: Any, **kwargs: Any
    ) -> None:
        """Save a checkpoint with the weights that the model holds: the average that another machine has scored.

        A callback may have put this machine's own average into the checkpoint.
        """
        scored = self._trainer.strategy.lightning_module_state_dict()
        saved = checkpoint.get("state_dict", {})
        saved.update({name: scored[name] for name in saved if name in scored})
        original_save(checkpoint, *args, **kwargs)

    def _begin_result(self, step: int) -> bool:
        """Make the held-back calls before ``step``, and mark the result of ``step`` as received.

        Returns False, and does nothing, if the trainer has that result already, as from its checkpoint.
        """
        if step <= self.decisions.reached["result"]:
            return False
        self.decisions.catch_up(step - 1)
        self.decisions.reached["result"] = step
        return True

    def _record(self, step: int, *, decides: bool) -> Result:
        """Run Lightning's validation loop, and return its metrics with the calls that other nodes must repeat.

        If all nodes score the same model, the metrics are replaced by those of the first node, so that all decide
        alike.

        Args:
            decides: Whether the loggers and the module's own plateau schedulers get the metrics.
        """
        trainer = self._trainer
        module = trainer.lightning_module
        calls = list[Call]()
        before = dict(trainer.callback_metrics)

        def list_logged() -> dict[str, Any]:
            """Return the metrics that this validation has logged so far."""
            return {name: value for name, value in trainer.callback_metrics.items() if before.get(name) is not value}

        def take_first_numbers() -> None:
            """Overwrite the logged metrics with those of the first node that has scored this model."""
            logged = list_logged()
            for name, value in self._shared.agree(copy_metrics(logged)).items():
                if isinstance(logged[name], torch.Tensor):
                    logged[name].detach().fill_(value)  # Lightning's cache of results has the same memory
                else:
                    trainer.callback_metrics[name] = torch.tensor(value)

        def log(values: Mapping[str, object]) -> bool:
            """Record the metrics for the loggers, and return whether this node's loggers get them now."""
            take_first_numbers()
            calls.append(Call("log", copy_metrics(values)))
            return decides

        def step_plateau(index: int, original_step: Callable[..., None], metrics: Any) -> None:
            """Record the module's step of a plateau scheduler, and make it only if the trainer decides now."""
            metrics = self._shared.agree({"plateau": float(metrics)}).get("plateau", metrics)
            calls.append(Call("plateau", {str(index): float(metrics)}))
            if decides:
                original_step(metrics)

        def watch(hook: Callable[[], None]) -> None:
            """Call one of the module's hooks, and record its steps of plateau schedulers."""
            with ExitStack() as stack:
                for index, scheduler in self._find_plateaus().items():
                    stack.enter_context(replacing(scheduler, step=partial(step_plateau, index, scheduler.step)))
                hook()

        hooks = {name: partial(watch, getattr(module, name)) for name in RESULT_HOOKS if self._find_plateaus()}
        with (
            internals.filtering_logs(trainer, log),
            internals.before_last_hooks(trainer, take_first_numbers),
            replacing(module, **hooks),
            self.running(trainer.strategy, "validation_step"),
        ):
            self._original_validate()

        metrics = list_logged()
        if decides:
            self.decisions.validated = {*(self.decisions.validated or ()), *metrics}
        in_progress_bar = {name: value for name, value in trainer.progress_bar_metrics.items() if name in metrics}
        of_training = {name: value for name, value in before.items() if not name.startswith(METRIC_PREFIX)}
        calls += [Call("progress_bar", copy_metrics(in_progress_bar)), Call("training", copy_metrics(of_training))]

        # The result names the metrics by which the script keeps its best models.
        epochs = trainer.current_epoch + 1
        saving_now = [callback for callback in self._ranking if epochs % (callback.every_n_epochs or 1) == 0]
        ranking = saving_now if self._ranking else self.decisions.callbacks
        monitors = tuple(_describe_monitor(callback) for callback in ranking if callback.monitor in metrics)
        return Result(step, copy_metrics(metrics), tuple(calls), monitors)

    def _repeat(self, call: Call) -> None:
        """Repeat a call from a recorded validation: log metrics, update the trainer's, or step plateau schedulers."""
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
        """Call the hooks for a validation's end on these callbacks, and save the best checkpoints that go by steps.

        Checkpoints and early stopping that don't monitor a validation metric are skipped: they have had their call.
        """
        skipped = self._find_own_callbacks()
        with ExitStack() as stack:
            for hook in RESULT_HOOKS:
                for owner in find_own(self._trainer, hook):
                    if owner in callbacks:
                        judged_hook = self.decisions.own_stops.judging(owner, hook)(getattr(owner, hook))
                        stack.enter_context(replacing(owner, **{hook: judged_hook}))
            internals.end_validation(self._trainer, [callback for callback in callbacks if callback not in skipped])
        self._save_by_steps()

    def _save_by_steps(self) -> None:
        """Let the checkpoint callbacks that save by steps or by time judge the current validation metrics."""
        for callback in self._ranking:
            if not callback.every_n_epochs and self.decisions.is_shared(callback.monitor):
                internals.save_if_best(self._trainer, callback)

    def _find_plateaus(self) -> dict[int, ReduceLROnPlateau]:
        """Return the ``ReduceLROnPlateau`` schedulers by their index; none unless the module optimizes manually."""
        configs = [] if self._trainer.lightning_module.automatic_optimization else self._trainer.lr_scheduler_configs
        return {
            index: config.scheduler
            for index, config in enumerate(configs)
            if isinstance(config.scheduler, ReduceLROnPlateau)
        }


def _describe_monitor(callback: Any) -> Monitor:
    """Return the metric that a callback monitors, whether higher is better, and how many models it keeps."""
    return Monitor(callback.monitor, callback.mode == "max", max(getattr(callback, "save_top_k", 1), 1))


def _make_tensors(values: Mapping[str, object], device: torch.device) -> dict[str, torch.Tensor]:
    """Return the floats among ``values`` as tensors on ``device``. Other values are left out."""
    return {name: torch.tensor(value, device=device) for name, value in values.items() if isinstance(value, float)}
