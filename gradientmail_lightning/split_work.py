"""Lets a Lightning trainer train its share of a job (``split_work``).

Lightning's loop passes through every step of the job. For those of other nodes, it gets this node's last batch again,
and skips the optimization. So it schedules, logs, validates, saves and ends epochs as usual.
"""

import math
import operator
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from typing import TYPE_CHECKING, Any, Final, cast

from gradientmail_core import ConfigurationError
from gradientmail_core.plugin import (
    AwaitedSteps,
    Follow,
    Interval,
    Job,
    JobLoop,
    JobPlan,
    Saving,
    Train,
    Training,
    ceil_div,
)
from gradientmail_core.plugin.torch import (
    LoaderGroup,
    OwnSums,
    ScriptSchedules,
    StartHooks,
    TorchAccess,
    TorchTrial,
    TrainerSchedules,
    check_schedules,
    count_dataset,
    find_ranks,
    is_a,
    open_group,
    open_loader,
    profile_trainer,
    read_first,
    replacing,
    report_shortage,
)
from gradientmail_lightning import internals
from gradientmail_lightning.decisions import TrainerDecisions
from gradientmail_lightning.evaluations import TrainerEvaluator
from gradientmail_lightning.job_loader import list_stand_ins
from gradientmail_lightning.late_join import step_scheduler
from gradientmail_lightning.manual_accumulation import ManualAccumulation
from gradientmail_lightning.progress_bar import set_bar_total
from gradientmail_lightning.script_hooks import START, ScriptHooks, find_own, find_script_hooks, find_step_owners
from gradientmail_lightning.small_batches import SmallBatches
from gradientmail_lightning.step_fit import TrainerFit, ValidationInterval
from gradientmail_lightning.train_data import TrainData, refuse_endless
from gradientmail_lightning.trainer_log import TrainerLog
from gradientmail_lightning.trainer_settings import get_settings, has_callback

if TYPE_CHECKING:
    from lightning.pytorch import Trainer

_SUM_REMEDY: Final = "For the job's mean, call self.log(name, value, on_epoch=True) in the step instead."


class TrainerJob(JobLoop):
    """Takes a Lightning trainer through a job, in which several nodes share the steps of one training.

    It feeds the loop the batches that this node trains, and lets the loop follow the other nodes' steps: it passes
    through them without optimizing. It keeps Lightning's counters and schedulers at the job's position, the number of
    steps of all nodes together.

    :class:`JobSetup` creates one just before the run is joined. The core's ``Training`` and the plugin's hooks call it
    on the training thread.

    Args:
        validation_state: Collects the names of the module's attributes that validations change.
        obstacle: If only one machine may train, sentences that say why, and what to change.

    Attributes:
        batches_left: How many batches of the current step come after the current one.
        is_following: Whether another node has trained the current batch.
        manual: The check for accumulated gradients in manual optimization; None in automatic optimization.
        small_batches: Cuts the batches for a small card; None in manual optimization, which can't accumulate.
        sums: Watches for attributes in which the script adds up its own steps.

    Raises:
        ConfigurationError: If the trainer's steps can't be shared.
    """

    evaluator: TrainerEvaluator
    log: TrainerLog

    def __init__(
        self, trainer: "Trainer", access: TorchAccess, training: Training, validation_state: set[str], obstacle: str
    ) -> None:
        self._obstacle = obstacle
        self._access = access
        self._training = training
        self._validation_state = validation_state
        self._trainer = trainer
        self._loop = trainer.fit_loop.epoch_loop
        self.hooks = ScriptHooks(trainer, access.tell, self.keep_alone)

        # The data, and the shape of a step on this machine and in the job.
        self._data = _find_data(trainer)
        fit = self._data.fit
        self._shapes = (fit.own, fit.job) if fit is not None else None
        if fit is not None:
            fit.until_loaded.close()

        # The length of the job.
        self._is_automatic = trainer.lightning_module.automatic_optimization
        self._optimizer_steps = internals.count_optimizers(trainer)
        self._batches = int(trainer.num_training_batches)
        self._accumulate = trainer.accumulate_grad_batches
        self._epoch_steps = ceil_div(self._batches, self._accumulate)
        step_limit = math.inf if trainer.max_steps < 0 else ceil_div(trainer.max_steps, self._optimizer_steps)
        steps_of_all_epochs = internals.count_trained_epochs(trainer) * self._epoch_steps
        steps = min(step_limit, steps_of_all_epochs)
        if steps == math.inf:
            raise refuse_endless()
        epoch_steps = self._epoch_steps if self._data.has_epochs else 0
        self._job = Job(int(steps), epoch_steps, count_dataset(self._data.loader))
        self._fixed_size: tuple[int, int] | None = None
        """The size of a train loader whose reloads are skipped, which is right only while it keeps that size."""
        if _is_reload_due(trainer, self._job):
            if not internals.skip_fixed_reloads(trainer):
                raise _refuse_reloading()
            self._fixed_size = _measure(self._data.loader)
        self.manual: ManualAccumulation | None = None
        if not self._is_automatic:
            self.manual = ManualAccumulation(trainer, self, access.tell, counts_updates=steps < steps_of_all_epochs)

        # The pieces of a batch.
        self.small_batches: SmallBatches | None = None
        self._trial: TorchTrial | None = None
        if self._is_automatic and fit is not None:
            self.small_batches = SmallBatches(trainer.lightning_module, fit.own.batch)
            self._trial = self.small_batches.make_trial(trainer, access, self._data.loader)
        self._pieces = 1
        """How many of Lightning's batches make one of the source's."""

        # The trainer's position, and what moves with it.
        self._resumed_at = trainer.global_step // self._optimizer_steps
        self._position = self._resumed_at
        access.start_hooks = StartHooks(find_own(trainer, "on_train_start"), "on_train_start", self._position)
        scaler = getattr(trainer.precision_plugin, "scaler", None)
        self._schedules: TrainerSchedules | ScriptSchedules
        if self._is_automatic:
            self._schedules = TrainerSchedules(self._list_schedulers, self._skip_schedules, self._position)
        else:
            self._schedules = ScriptSchedules(self._list_schedulers(), [scaler] if scaler else [])
        self.decisions = TrainerDecisions(trainer, self._position, access.tell, self.keep_alone)
        self.log = TrainerLog(trainer, self._position)
        self.sums = OwnSums(find_step_owners(trainer), access.tell, _SUM_REMEDY)

        # The current batch.
        self.batches_left = 0
        self.is_following = False
        self._batches_read = 0
        self._last_batch: object = None
        self._last_outputs: object = None

        # Changes to the trainer, by how long they last.
        self._until_close = ExitStack()
        self._until_batch_start = ExitStack()
        self._until_batch_end = ExitStack()

    def describe(self) -> JobPlan:
        """Return the job's plan: its length, its source of batches, and when the trainer logs, validates and saves."""
        loader = self._data.loader
        read_epoch = self._data.read_epoch
        cutter = self.small_batches.cutter if self.small_batches is not None else None
        open_source = (
            partial(open_group, loader, read_epoch=read_epoch or read_first)
            if isinstance(loader, LoaderGroup)
            else partial(open_loader, loader, read_epoch=read_epoch, reads_ahead=False, cutter=cutter)
        )
        source = open_source(
            batches=self._batches // self._pieces if self._job.epoch_steps else None,
            accumulate=self._accumulate // self._pieces,
            steps=self._job.steps,
            ranks=find_ranks(self._trainer.world_size),
            shapes=self._shapes,
        )

        trainer = self._trainer
        is_by_step = all(config.interval == "step" for config in trainer.lr_scheduler_configs)
        schedulers = self._list_schedulers() if is_by_step else None
        profile = profile_trainer(trainer.optimizers, schedulers, trainer.gradient_clip_val, self._job.steps)
        return JobPlan(
            self._job,
            source,
            self._find_intervals(),
            self._position,
            saving=self._find_saving(),
            profile=profile,
            trial=self._trial,
            obstacle=self._obstacle or self.decisions.find_obstacle() or self.hooks.missed.find_obstacle(),
        )

    def adopt(self) -> None:
        """After joining, take over the run's epoch length and validation steps, and create the ``evaluator``.

        Raises:
            RunMismatch: If the script's schedule has another length here than on the job's first machine.
        """
        if self.driver.job != self._job:  # with packing, the first node may have a few steps more or fewer
            self._job = self.driver.job
            self._epoch_steps = self._job.epoch_steps
            self._batches = self._epoch_steps * self._accumulate
            self._data.length = self._batches
            internals.set_epoch_length(self._trainer, self._batches)
        self.decisions.steps = self._job.steps

        interval = self._trainer.val_check_batch
        every = int(interval or 0) if self._trainer.enable_validation and interval != math.inf else 0
        self._validation = ValidationInterval(every, self._accumulate, self._batches)
        fit = self._data.fit
        first_shape = self.driver.data.shape
        if fit is not None and first_shape is not None:
            self._shapes = fit.own, first_shape
            check_schedules(self.driver, fit.own, self._list_schedulers())
            if every and every != self._batches:
                self._follow_validations(fit, is_first=fit.own == first_shape)
        if self.small_batches is not None and self.small_batches.cutter.pieces > 1:
            self._accumulate_pieces(self.small_batches.cutter.pieces)
        if fit is not None and first_shape is not None:
            fit.adapt_schedulers(self._accumulate)
        self.evaluator = TrainerEvaluator(self._trainer, self, self._access, self.decisions, self._find_validation)

    def _accumulate_pieces(self, pieces: int) -> None:
        """Let Lightning take each of the ``pieces`` of a batch for a batch, until the job ends.

        This comes after the join, so that the script has made its schedule with its own numbers.
        """
        trainer = self._trainer
        if self._validation.every and self._validation.every != self._batches:
            self._until_close.enter_context(internals.validating_if(trainer, self._is_validation_due))
        self._pieces = pieces
        self._accumulate *= pieces
        self._batches *= pieces
        self._data.length = self._batches
        self._until_close.enter_context(replacing(trainer, accumulate_grad_batches=self._accumulate))
        self._until_close.enter_context(replacing(trainer.fit_loop, max_batches=self._batches // pieces))
        internals.set_epoch_length(trainer, self._batches)

    def _follow_validations(self, fit: TrainerFit, *, is_first: bool) -> None:
        """Make the trainer validate after the same steps as the job's first machine.

        With another number of batches in a step, Lightning would round the interval differently.

        Args:
            is_first: Whether this machine's steps have the shape of the first machine's. Then it only stores its
                interval in the run.
        """
        proposal = self._validation if fit.own == fit.job else fit.describe_validation()
        match self.driver.data.agree(f"validation-{self._job.steps}", list(proposal)):
            case [int(every), int(accumulate), int(batches)]:
                is_valid = every > 0 and accumulate > 0 and batches >= 0
                if is_valid and not is_first:
                    self._validation = ValidationInterval(every, accumulate, batches or self._epoch_steps * accumulate)
                    self._until_close.enter_context(internals.validating_if(self._trainer, self._is_validation_due))

    def _is_validation_due(self) -> bool:
        """Return whether the current batch ends a step after which the job validates."""
        return not self.batches_left and self._find_validation(self._position) == self._position

    def begin(self) -> None:
        """Attach the job to the trainer's loop, and move the trainer to the job's position.

        If other nodes hold all remaining steps, this waits for them.
        """
        self._data.job_batches = self._read_batches()
        has_epoch_schedulers = any(config.interval == "epoch" for config in self._trainer.lr_scheduler_configs)
        validates_by_epoch = self._validation.every == self._validation.epoch_batches
        if not self._job.epoch_steps and (has_epoch_schedulers or validates_by_epoch):
            self._access.tell(
                "The train loader has no length, so the whole job is one epoch, even if the data runs out and begins "
                "again. Validations and schedulers that go by epochs come only at its end. To have them sooner, give "
                "the batches of an epoch as limit_train_batches."
            )

        if self._is_automatic:
            # The last step of an epoch may have fewer batches, and a node may train it anywhere in its own epoch.
            internals.set_accumulation(self._trainer, lambda: self._batches_read == 1, lambda: self.batches_left > 0)
        if self.driver.evaluations is not None:
            self._until_close.enter_context(self.evaluator.attached())
        self._until_close.enter_context(self.log.attached())
        self._until_close.enter_context(internals.repeating_step_metrics(self._trainer, lambda: self.is_following))
        self._until_close.callback(self.sums.cancel)
        fit_loop = self._trainer.fit_loop
        end_epoch = partial(self._end_epoch, fit_loop.on_advance_end)
        self._until_close.enter_context(replacing(fit_loop, on_advance_end=end_epoch))
        super().begin()
        self._skip_to_job()

    def show_initial_weights(self) -> None:
        """If the job is ahead of the trainer, let the script's ``on_train_start`` hooks see the initial weights.

        The run's weights have the changes of these hooks already. Call this before them; it lasts until
        :meth:`catch_up`.
        """
        self._access.start_hooks.load_averages(self.driver.state)
        self._until_batch_start.enter_context(self._access.start_hooks.running(self._access.adapter, self._position))

    def catch_up(self) -> None:
        """Wait for the node's first step, and move the trainer there. Call this after all ``on_train_start`` hooks.

        Meanwhile, the callbacks get the job's validation results so far. If the job has no step left, the trainer is
        stopped.
        """
        self._until_batch_start.close()
        if not self.driver.wait_for_step():  # a checkpoint of the last step still has the end of its epoch to come
            self._trainer.should_stop |= self.driver.position != self._resumed_at or self.driver.stop_step is not None
        self._skip_to_job()
        if self._trainer.should_stop and self._position == self._job.steps:
            self.decisions.save_last_step()
        self.hooks.throw_epoch_switches()

        adapter = self._access.adapter
        starts_mid_epoch = self._position % self._epoch_steps > 0 and not self._trainer.should_stop
        if adapter is not None and starts_mid_epoch and find_own(self._trainer, "on_train_epoch_start"):
            # That hook prepares this process for the epoch, but the run's weights have its changes already.
            self._until_batch_end.callback(adapter.restore, adapter.backup())

    def find_script_hooks(self) -> list[str]:
        """Return the names of the script's parts that may need every validation on every node.

        These are the classes with hooks that we don't know, or else the module's attributes that validations change.
        """
        return find_script_hooks(self._trainer) or sorted(self._validation_state)

    def begin_batch(self, batch: object, index: int) -> None:
        """Remember a batch, and prepare the script's ``on_train_batch_start`` hooks. Call this before them."""
        self._until_batch_start.close()
        self._access.start_hooks.watch_copies(self.driver.state, self._position)
        if self.manual is not None:
            self.manual.begin_batch()
        if self._last_batch is None and index > 0:  # the node begins in the middle of an epoch
            epoch_start = self._trainer.current_epoch * self._epoch_steps
            set_bar_total(self._trainer, min(self._batches, (self._job.steps - epoch_start) * self._accumulate))
        self._last_batch = batch
        self.hooks.prepare(START, batch, index, is_followed=self.is_following)

    def before_training_step(self, batch: object) -> None:
        """Watch the script's sums. If this node trains the batch, set the ``global_step`` that its step should see."""
        self.sums.begin(is_followed=self.is_following)
        if not self.is_following:
            self.hooks.show_missed(batch)

    def end_batch(self, outputs: object) -> None:
        """Remember a batch's ``outputs``, undo its changes to the trainer, and check for manual accumulation.

        The outputs are repeated for the batches that other nodes train.
        """
        self._last_outputs = outputs
        self.sums.end()
        self._undo_batch_changes()
        if self.manual is not None and not self.is_following:
            self.manual.end_batch()

    def after_own_step(self) -> None:
        """Undo the changes for the step's last batch, and note how far the script has moved its own schedulers."""
        self._undo_batch_changes()
        if isinstance(self._schedules, ScriptSchedules):
            self._schedules.finish_step(is_usual=not self._trainer.is_last_batch)

    def note_failure(self, error: BaseException) -> None:
        """If the trainer has run out of memory, tell the launcher with which batches."""
        report_shortage(error, "training", self.small_batches.cutter.largest if self.small_batches else 0)

    def wait_at_end(self) -> None:
        """After the job's last step, wait until the job has ended.

        If steps turn up again, as after another node's crash, move the trainer back so that its epoch continues.
        """
        if self.driver.wait_for_end():
            self._end()
        elif (position := self.driver.position) < self._position:
            self._move_to(position)
            self._move_batches(position + 1, 1)
            internals.continue_epoch(self._trainer)

    def _end(self) -> None:
        """Move the trainer to the job's final position, and stop it unless its own limits do that."""
        is_behind = self.driver.position > self._position
        # In manual optimization, the counter lacks the steps that an optimizer has left out.
        may_miss_max_steps = not self._is_automatic and self._trainer.max_steps >= 0
        self._trainer.should_stop |= is_behind or may_miss_max_steps or self.driver.stop_step is not None
        self._move_to(self.driver.position)

    def _end_epoch(self, original_hook: Callable[[], None]) -> None:
        """Run Lightning's end of an epoch, and then wait for the job's next step, or stop the trainer.

        If a hook has ended the epoch early, a lone node continues without ``split_work``. Others raise
        :class:`ConfigurationError`.
        """
        self._undo_batch_changes()
        if self.is_following:  # this node may have trained no batch of the epoch
            self.hooks.tolerate(find_own(self._trainer, "on_train_epoch_end"), "on_train_epoch_end")
        original_hook()
        if internals.is_done(self._trainer):
            return

        has_more_epochs = self._trainer.current_epoch < internals.count_trained_epochs(self._trainer)
        self._undo_batch_changes()
        if not self.driver.wait_for_step():  # a stop mustn't come when the next epoch has begun
            self._end()
            self._trainer.should_stop |= has_more_epochs
        elif self.driver.has_trained and self._loop.batch_progress.current.completed < self._batches:
            self._training.continue_unshared()

    def _undo_batch_changes(self) -> None:
        """Undo the changes to the trainer and to the script's hooks that were made for one batch."""
        self._until_batch_start.close()
        self._until_batch_end.close()
        self.hooks.release()

    def close(self) -> None:
        """Give the trainer its own loader and accumulation back, and release the loader's workers.

        After an early stop, the trainer's counters are set to the step of that stop.
        """
        self._undo_batch_changes()
        self._until_close.close()
        if (step := self.driver.stop_step) is not None and step != self._position:  # the model is that of this step
            self._move_steps(step)
            self._move_epochs(ceil_div(step, self._epoch_steps))
        self._data.job_batches = None
        self._last_batch = None
        self._last_outputs = None
        internals.reset_accumulation(self._trainer)
        super().close()

    def watch_end(self) -> Callable[[], None]:
        """Return a function that gives all machines the same weights after the script's ``on_train_end`` hooks.

        Call this after leaving the run and before these hooks, which may copy an average into the model.
        """
        owners = find_own(self._trainer, "on_train_end")
        has_ema = any(is_a(owner, "WeightAveraging") for owner in owners)
        has_swa = any(is_a(owner, "StochasticWeightAveraging") for owner in owners)
        has_average = has_ema or (has_swa and self.driver.stop_step is None)
        end = self._training.take_end()
        return self._access.watch_end(end, self._trainer.world_size, has_hooks=bool(owners), has_average=has_average)

    def _read_batches(self) -> Iterator[object]:
        """Yield the batches of all the job's remaining steps, with stand-ins for those that other nodes train.

        This waits whenever the node has no step. At the end, it moves the trainer to the job's final position.
        """
        self._undo_batch_changes()
        for turn in self.driver.turns():
            if self._fixed_size is not None and self._fixed_size != _measure(self._data.loader):
                raise _refuse_reloading()
            match turn:
                case Follow():
                    yield from self._follow_batches(self._begin_step(), own_count=0)
                case Train():
                    yield from self._train_batches(turn)
            self._undo_batch_changes()
        self._end()

    def _train_batches(self, turn: Train) -> Iterator[object]:
        """Yield the batches of a step that this node trains, and keep ``batches_left`` up to date.

        If the step has fewer batches than Lightning expects at this place, stand-ins for the missing ones come first.
        """
        expected_count = self._begin_step()
        self.log.begin_step()
        if self.driver.data.has_jumped and self._last_batch is not None:  # an epoch's short step can come anywhere
            yield from self._follow_batches(expected_count, own_count=turn.count)
        self._move_batches(self._position, turn.count)
        self.is_following = False
        self.hooks.shown = self.hooks.missed.begin_step(self._trainer.global_step)
        batches = turn.batches if self.small_batches is None else self.small_batches.follow(turn.batches)
        for number, batch in enumerate(batches, 1):
            self._batches_read = number
            self.batches_left = turn.count - number
            yield from self._data.split(batch)

    def _begin_step(self) -> int:
        """Move the trainer to the start of the job's current step, and return how many batches that step has.

        That is the number which a single machine would train at this place of the epoch.
        """
        self._schedules.begin_step(self.driver.position)
        self._move_steps(self.driver.position - 1)
        batches_before = self._position % self._epoch_steps * self._accumulate
        self._position += 1
        return min(self._accumulate, self._batches - batches_before)

    def _follow_batches(self, count: int, own_count: int) -> Iterator[object]:
        """Yield the node's last batch again for each batch of a step that it doesn't train, and skip the optimization.

        Args:
            count: The batches of the step.
            own_count: How many of its last batches this node trains. Nothing is yielded for them.
        """
        self._move_batches(self._position, count)
        for batches_left in reversed(range(own_count, count)):
            self.batches_left = batches_left
            self.is_following = True
            begins_step = own_count == 0 and batches_left == count - 1
            self._until_batch_start.enter_context(internals.keeping_batch(self._trainer, self._last_batch))
            self._until_batch_end.enter_context(
                internals.skipping_optimization(
                    self._trainer, self._last_outputs, begins_step=begins_step, ends_step=batches_left == 0
                )
            )
            yield from [self._last_batch] * self._data.loader_count
            self._undo_batch_changes()

    # -- Lightning's counters ------------------------------------------------------------------------------

    def _skip_to_job(self) -> None:
        """Before the first step, move the trainer's counters and schedulers to the job's position.

        A trainer that resumes a checkpoint of just that step continues as it is, unless its count of batches doesn't
        fit.
        """
        # A checkpoint from a machine with another accumulation counts other batches.
        batches = self._loop.batch_progress.current.ready
        step_in_epoch = (self._position - 1) % self._epoch_steps + 1
        has_other_accumulation = (
            self._is_automatic and batches > 0 and abs(batches / self._accumulate - step_in_epoch) >= 1
        )
        if self.driver.position != self._position or (has_other_accumulation and 0 < self._position < self._job.steps):
            internals.forget_restart(self._trainer)
            self._move_to(self.driver.position)
            self._move_epochs(self._position // self._epoch_steps)
            internals.fill_empty_averages(self._trainer)

        if (fit := self._data.fit) is not None and self._accumulate > fit.given.accumulate:
            internals.mark_step_saved(self._trainer)
        if self._position % self._epoch_steps:  # Lightning doesn't start an epoch that it resumes
            internals.switch_to_swa_schedule(self._trainer, self._position, self._position // self._epoch_steps)

    def _move_to(self, position: int) -> None:
        """Move the schedulers and the trainer's count of steps to the job's step ``position``."""
        self._schedules.move_to(position)
        self._move_steps(position)

    def _move_steps(self, position: int) -> None:
        """Move the trainer's count of steps to the job's step ``position``. The schedulers stay."""
        internals.add_steps(self._trainer, position - self._position)
        self._position = position

    def _move_epochs(self, epoch: int) -> None:
        """Set the trainer's ``current_epoch``."""
        internals.add_epochs(self._trainer, epoch - self._trainer.current_epoch)

    def _move_batches(self, position: int, count: int) -> None:
        """Set the trainer's epoch and batch counters so that ``count`` more batches complete step ``position``."""
        epoch, step = divmod(position - 1, self._epoch_steps)
        self._move_epochs(epoch)
        batches = min((step + 1) * self._accumulate, self._batches) - count
        internals.set_batches(self._trainer, batches, epoch * self._batches + batches)

    def _list_schedulers(self) -> list[Any]:
        """Return the trainer's learning rate schedulers, except for those that follow a metric."""
        return [config.scheduler for config in self._trainer.lr_scheduler_configs if not config.reduce_on_plateau]

    def _skip_schedules(self, start: int, stop: int) -> None:
        """Step the schedulers as Lightning would between the job's steps ``start`` and ``stop``.

        Schedulers that follow a metric stay as they are.
        """
        for position in range(start, stop):
            epoch, step = divmod(position, self._epoch_steps)
            batches = min((step + 1) * self._accumulate, self._batches)
            internals.switch_to_swa_schedule(self._trainer, position, epoch)
            for config in self._trainer.lr_scheduler_configs:
                is_by_step = config.interval == "step"
                count = batches if is_by_step else epoch + 1
                is_due = (is_by_step or batches == self._batches) and count % config.frequency == 0
                if is_due and not config.reduce_on_plateau:
                    step_scheduler(self._trainer, config, position + 1, epoch)

    def _find_validation(self, step: int) -> int:
        """Return the last step up to ``step`` after which the trainer validates; 0 if none, or if it goes by time."""
        every, accumulate, epoch_batches = self._validation
        every_n_epochs = self._trainer.check_val_every_n_epoch
        if not every:
            return 0
        epoch = step // self._epoch_steps
        batches = step % self._epoch_steps * accumulate
        if every_n_epochs is None:  # the batches are counted across epochs
            epoch, batches = divmod((epoch * epoch_batches + batches) // every * every, epoch_batches)
        elif batches < every or (epoch + 1) % every_n_epochs:  # the last validation was in an earlier epoch
            epoch = epoch // every_n_epochs * every_n_epochs - 1
            batches = epoch_batches // every * every
        else:
            batches -= batches % every
        return max(epoch * self._epoch_steps + math.ceil(batches / accumulate), 0)

    def _find_saving(self) -> Saving:
        """Return the intervals, in steps, at which the checkpoint callbacks save, and the most files that one keeps."""
        callbacks = self._trainer.checkpoint_callbacks
        intervals = [steps / self._optimizer_steps for steps in internals.list_save_intervals(self._trainer)]
        intervals += [(getattr(callback, "every_n_epochs", 0) or 0) * self._epoch_steps for callback in callbacks]
        kept_counts = [getattr(callback, "save_top_k", 1) for callback in callbacks]
        # One file is Lightning's default, and no way back to an earlier model.
        limits = [count for count in kept_counts if count > 1]
        return Saving(tuple(map(Interval, intervals)), max(limits, default=None))

    def _find_intervals(self) -> list[Interval]:
        """Return the intervals, in steps, at which the trainer logs, saves and validates.

        The last entry stands for the steps that conditions inside the script's training step wait for.
        """
        trainer = self._trainer
        intervals = [Interval(get_settings(trainer).log_every_n_steps or 0)]
        saves = internals.list_save_intervals(trainer)
        intervals += [Interval(steps // math.gcd(steps, self._optimizer_steps)) for steps in saves]
        if trainer.enable_validation and trainer.val_check_batch not in (None, math.inf):
            is_at_end = trainer.val_check_batch == self._batches  # only then it counts pieces
            accumulate = self._accumulate if is_at_end else self._accumulate // self._pieces
            period = 0 if trainer.check_val_every_n_epoch is None else self._epoch_steps
            intervals.append(Interval(cast(int, trainer.val_check_batch) / accumulate, period))
        return [*intervals, AwaitedSteps(is_awaited=self.hooks.missed.is_awaited)]


def get_job(training: Training) -> TrainerJob | None:
    """Return the trainer's part in the job; None while the node isn't in a job."""
    return cast("TrainerJob | None", training.job)


def _find_data(trainer: "Trainer") -> TrainData:
    """Return the trainer's train data.

    Raises:
        ConfigurationError: If the script uses a feature that keeps a job from knowing each step's batches in advance.
    """
    data = list_stand_ins(trainer)[0].find_data()
    is_combined = data.loader_count == 1 or internals.get_loader_mode(trainer) not in ("", "sequential")
    owners = find_own(trainer, "on_train_start", "on_train_epoch_start", "on_train_epoch_end", START)
    has_tuner = any(is_a(owner, "LearningRateFinder") or is_a(owner, "BatchSizeFinder") for owner in owners)
    obstacles = {
        "tuning mid-training": has_tuner,
        "a CombinedLoader that is sequential or has its own iteration": not is_combined,
        "a training_step that takes dataloader_iter": internals.takes_iterator(trainer),
        "GradientAccumulationScheduler": has_callback(trainer, "GradientAccumulationScheduler"),
    }
    for obstacle, is_used in obstacles.items():
        if is_used:
            raise ConfigurationError(
                f"split_work doesn't support {obstacle}, because it must know the batches of each step in advance.",
                "Leave it out, or pass split_work=False.",
            )
    return data


def _is_reload_due(trainer: "Trainer", job: Job) -> bool:
    """Return whether the trainer would reload its train loaders before the job ends."""
    every = get_settings(trainer).reload_dataloaders_every_n_epochs
    return bool(every) and every * job.epoch_steps < job.steps


def _measure(loader: object) -> tuple[int, int]:
    """Return the numbers of a loader's samples and batches; 0 for one that is unknown."""
    return count_dataset(loader), operator.length_hint(loader)


def _refuse_reloading() -> ConfigurationError:
    """Return the error for a train loader that a reload may change."""
    # A node may train a step of the next epoch before the hooks that decide on that epoch's loader have run.
    return ConfigurationError(
        "split_work doesn't support reload_dataloaders_every_n_epochs, because the machines divide an epoch's "
        "batches before its loader would exist.",
        "Leave it out, or pass split_work=False. To choose other samples in each epoch, use a sampler with set_epoch.",
    )
