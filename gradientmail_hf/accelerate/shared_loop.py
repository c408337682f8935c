"""Takes a script's loop through all steps of a job, and lets it train only in those of this machine.

Special cases (Accelerate):

* ``epoch`` is the job's, and batches near its border may belong to the next or the previous one. A sum inside the
  ``accumulate`` block has only this machine's batches.
* An evaluation over a prepared loader uses the merged model. Sample images and other checkpoints use the machine's own
  weights, and a late machine's checkpoints have a shorter moving average.
* DeepSpeed, FSDP, several optimizers, streams and ``ReduceLROnPlateau`` are refused. All machines need the same number
  of processes, batch size and accumulation.
* With kohya's ``train_network.py``, give every machine the same ``--seed``, and don't use ``--resume``. Its dataset
  reshuffles within an epoch, so some images are repeated, and ``gradientmail compare`` can't judge the samples. The VAE
  isn't compared, and a late machine's ``avr_loss`` is too low at first.
"""

import copy
import inspect
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial, wraps
from types import FrameType
from typing import Any, Final

from accelerate import Accelerator

from gradientmail_core import ConfigurationError
from gradientmail_core.plugin import (
    Follow,
    Jump,
    LoopNames,
    ScriptOutputs,
    Train,
    TrainerOptions,
    Training,
    ceil_div,
    check_misplaced_settings,
    find_loop_frame,
    join_names,
)
from gradientmail_core.plugin.torch import EpochLoop, ask_leader, measure_batch, new_node_name, read_epochs, replacing
from gradientmail_hf.accelerate.carried_state import CarriedState
from gradientmail_hf.accelerate.internals import accumulating
from gradientmail_hf.accelerate.loop_access import USE_SESSION, LoopAccess
from gradientmail_hf.accelerate.validations import Validations
from gradientmail_hf.callback import GradientMailCallback

_SKIPPED: Final = "The loop has skipped a batch, or has left accumulate() early."
_UNSUPPORTED: Final = frozenset({"split_work", "follow_run", "max_batch_size", "remote_checkpoint_every"})


class SharedLoop:
    """Shares a loop over ``epochs`` of a prepared ``loader`` with other machines.

        for global_step, epoch in (loop := SharedLoop(accelerator, loader, range(3), step=global_step)):
            for global_step, index, batch in loop.enumerate(loader):
                for _ in loop.accumulate(model):
                    ...  # the forward and backward pass, and the steps of optimizer and scheduler
                if accelerator.sync_gradients:
                    global_step += 1

    * ``step``: the optimizer steps in the checkpoint that the script has loaded.
    * ``steps``: the job's last step, if the loop breaks there.
    * ``args``: the script's arguments. Only one machine keeps their ``push_to_hub``, and one on each disk their
      ``output_dir``.
    * ``best`` and ``keep``: the names of the best scores, and of other variables that a restart gets back, as in
      :meth:`Session.split`.
    * ``options``: ``mailbox`` and the others of :class:`gradientmail_core.plugin.TrainerOptions` that apply to a shared
      job, except for remote checkpoints.

    Raises :class:`ConfigurationError` for a loop that can't be shared, and what :meth:`Session.join` raises.
    """

    _by_epoch: Sequence[object] = ()

    def __init__(
        self,
        accelerator: Accelerator,
        loader: Any,
        epochs: range,
        *,
        step: int = 0,
        steps: int | None = None,
        args: object = None,
        best: str | Sequence[str] = (),
        keep: str | Sequence[str] = (),
        **options: Any,
    ) -> None:
        if names := sorted(options.keys() & _UNSUPPORTED):
            raise ConfigurationError(f"SharedLoop doesn't support {join_names(names)}.", "Leave that out.")
        # The callback's signature supplies the defaults of the options.
        signature = inspect.signature(GradientMailCallback)
        check_misplaced_settings("SharedLoop", options.keys() - signature.parameters.keys())
        bound = signature.bind(**options, split_work=True)
        bound.apply_defaults()
        run_options = TrainerOptions()
        run_options.set_options(bound.arguments)

        self._accelerator = accelerator
        self._loader = loader
        self._epochs = epochs
        self._tokens = options.get("tokens")
        self._job = LoopAccess(accelerator, loader, epochs, step, steps, args, run_options, self._by_epoch)
        self._training = Training(run_options)
        self._name = run_options.fixed_name or new_node_name()
        self._outputs = ScriptOutputs(args, self._name, self._job.tell)
        self._names = LoopNames.parse(keep, best, None, None)
        self._job.keeps_variables = bool(self._names.kept)

        self._validations: Validations | None = None
        self._revisited_step: int | None = None
        """The earlier step that a late machine shows to the script, so that it validates that model."""
        self._has_caught_up = False
        self._batch: object = None
        self._epoch_end = 0
        self._batches_left = 0
        self._position_before_step = 0
        self._has_stepped = False
        self._carried_state = CarriedState(self._job.module)

    @property
    def position(self) -> int:
        """The steps that all machines together have trained, including the one in progress."""
        return self._job.position

    @property
    def steps(self) -> int:
        """The steps of the whole job."""
        return self._job.count_steps()[1]

    @property
    def _is_idling(self) -> bool:
        """Whether the current batch makes no update, and only leads to a validation that a late machine repeats.

        ``gradientmail compare`` reads this, too.
        """
        return self._revisited_step is not None

    def __iter__(self) -> Iterator[tuple[int, int]]:
        """Join the run, and yield the step counter and the epoch number for each epoch from where the job is.

        If the job is over, only its last epoch is yielded.
        """
        job = self._job
        epoch_steps = self._job.shape.epoch_steps
        job.script = self._read_script(read_epochs(inspect.currentframe(), len(self._loader)))
        with self._aborting(), ExitStack() as patches:
            patches.callback(self._close_validations)
            self._join(find_loop_frame(inspect.currentframe()))
            # A pass over another prepared loader is taken for an evaluation.
            for loader in job.prepared.loaders:
                if loader is not self._loader:
                    patches.enter_context(replacing(loader, begin=partial(self._begin_evaluation, loader.begin)))
            for epoch in self._list_epochs():
                self._epoch_end = min((epoch + 1) * epoch_steps, self.steps)
                job.epoch_schedules.begin_epoch(epoch)
                try:
                    yield self.position, epoch
                except GeneratorExit:  # the session closes at the exit, where it can tell a break from an exception
                    if self._training.node is not None:
                        job.tell(f"The loop was left at step {self.position:,} of {self.steps:,}, before the result.")
                    raise
                if self.position < self._epoch_end:
                    raise ConfigurationError(
                        f"The loop has left epoch {epoch} early, at step {self.position:,}.",
                        "Break only at the job's last step, and give that to SharedLoop as steps=.",
                    )

    def enumerate(self, loader: Any) -> Generator[tuple[int, int, Any], None, None]:
        """Yield the step counter, the batch's index in its epoch, and the batch, until the job's epoch ends.

        A step of another machine is yielded once, with this machine's latest batch. ``loader`` is the training loader,
        or one that skips its first batches.
        """
        job = self._job
        with self._aborting(), ExitStack() as after_hooks:
            after_hooks.callback(lambda: job.share_averages(self._training.take_end()))  # also at the closing break
            if getattr(loader, "dataset", None) is not self._loader.dataset:
                raise ConfigurationError("The loop reads other data than SharedLoop has got.", USE_SESSION)
            yield from self._revisit_steps()
            while self.position < self._epoch_end:
                if self._validations is not None:
                    self._validations.finish()
                turn = job.driver.next_turn()
                self._position_before_step = self.position
                match turn:
                    case Train():
                        yield from self._train_step(turn)
                    case Follow():
                        yield from self._follow_step()
                    case Jump():
                        self._skip_to_job()
                    case _:  # the job has ended
                        self._skip_to_job()
                        return
            if self._validations is not None:
                self._validations.end_epoch(self._epoch_end)

    def accumulate(self, *models: object) -> Iterator[None]:
        """Replace ``with accelerator.accumulate(*models)``: yield once, or not at all for another machine's step.

        After a step's last batch, this counts the step in the run, which may write merged weights into the model.
        """
        accelerator = self._accelerator
        job = self._job
        training = self._training
        with self._aborting():
            if self._is_idling:
                with accumulating(accelerator, models, is_last=True), job.idling():
                    yield
                return
            if self._batches_left:
                has_stepped = yield from self._train_batch(models)
                self._batches_left -= 1
                if self._batches_left:
                    return
                if has_stepped:
                    training.step()
                training.finish_step()

            self._skip_to_job()
            # After a crash, steps are made again while the counter stands still. The script mustn't count them.
            if self.position == self._position_before_step:
                job.optimizer.zero_grad()
            accelerator.sync_gradients = self.position > self._position_before_step

    def _read_script(self, script: EpochLoop) -> EpochLoop:
        """Return the facts from the script's source unchanged. A subclass converts them to the job's numbering."""
        return script

    def _join(self, frame: FrameType | None) -> None:
        """Join the run, wait for the first step, and prepare the script's outputs and validations.

        Args:
            frame: The script's stack frame, which has the variables that the run keeps.

        Raises:
            ConfigurationError: This machine would miss a setting or an update that the loop makes at certain steps.
        """
        job = self._job
        start = self.position
        if job.script.misplaced:
            raise ConfigurationError(
                f"accumulate() runs only for this machine's steps, but {job.script.misplaced[0]} needs all.",
                "Move it behind that block, under `if accelerator.sync_gradients`.",
            )

        self._training.join(job, self._name, from_checkpoint=start > 0)
        has_steps = job.driver.wait_for_step()
        if has_steps:
            self._check_no_missed_switch(start, job.driver.position)
            for name in job.script.sums:
                job.tell(f"`{name}` adds up only this machine's batches. For all, move that to the loop's end.")
        elif start < self.steps:
            for average in job.script.averages:  # if the run has none, the script would save an untrained one
                average.update(1)

        if has_steps or self._names.best:
            self._assign_outputs(None)
        if self._names.kept:
            self._validations = Validations(job, self._names, frame)

    def _check_no_missed_switch(self, start: int, reached: int) -> None:
        """Raise :class:`ConfigurationError` if a jump from step ``start`` to ``reached`` skips a change of a setting.

        The script makes such a change under a test like ``epoch == 3``.
        """
        script = self._job.script
        skipped_epochs = range(self._epochs.start, reached // self._job.shape.epoch_steps)
        missed = [text for text, epoch in script.epoch_switches if epoch in skipped_epochs]
        if reached > start:
            missed += [text for text, step in script.step_switches if start <= step <= reached]
        if missed:
            raise ConfigurationError(
                f"The job is at step {reached:,}, so this machine would miss what the loop sets at {missed[0]}.",
                "Test that with >=, or start all machines before then.",
            )

    def _list_epochs(self) -> Iterator[int]:
        """Yield the past epochs whose validations a late machine repeats, and then all from where the job is."""
        epoch_steps = self._job.shape.epoch_steps
        while self._validations is not None and not self._has_caught_up:
            self._revisited_step = self._validations.catch_up(self.steps)
            if self._revisited_step is None:
                break
            self._job.skip_to(self._revisited_step - 1)
            yield self.position // epoch_steps

        if self._has_caught_up:  # in the middle of an epoch
            first_epoch = ceil_div(self._epoch_end, epoch_steps)
        else:
            self._skip_to_job()
            first_epoch = max(min(self.position, self.steps - 1) // epoch_steps, self._epochs.start)
        epoch_count = ceil_div(self.steps, epoch_steps)
        yield from range(first_epoch, epoch_count)

    def _revisit_steps(self) -> Iterator[tuple[int, int, Any]]:
        """Yield one batch that makes no update for each past step of this epoch whose validation is repeated.

        A late machine repeats these validations. The script needs a batch before each, because it divides by its number
        of batches, and prints a loss. The items are those of :meth:`enumerate`.
        """
        job = self._job
        validations = self._validations
        if validations is None or self._revisited_step is None:
            return
        while self._revisited_step is not None:
            job.position = self._revisited_step
            job.schedules.begin_step(job.position)
            yield job.position - 1, self._find_last_index(job.position - 1), job.read_first_batch()
            is_within_epoch = job.position < self._epoch_end
            self._revisited_step = validations.continue_epoch(self._epoch_end) if is_within_epoch else None
        if validations.is_repeating:
            job.skip_to(self._epoch_end)
        self._has_caught_up = job.position < self._epoch_end

    def _find_last_index(self, before: int) -> int:
        """Return the index, within its epoch, of the last batch of the step that follows ``before`` steps."""
        shape = self._job.shape
        return min((before % shape.epoch_steps + 1) * shape.accumulate, len(self._loader)) - 1

    def _close_validations(self) -> None:
        """Restore the files that repeated validations have overwritten, and drop the script's frame with its models."""
        if self._validations is not None:
            self._validations.release_files()
        self._validations = None

    def _skip_to_job(self) -> None:
        """Move the counter and the schedulers to the job's step. If the job is over, leave the run."""
        job = self._job
        is_over = job.driver.position == self.steps and not job.driver.wait_for_step()
        job.skip_to(job.driver.position)
        if is_over:
            self._close_validations()  # a restart validates the last model again
            self._training.finish(job)
            self._assign_outputs(self.steps)

    def _assign_outputs(self, last_step: int | None) -> None:
        """Agree with the other machines on who uploads and who saves in ``output_dir``, and change the script's args.

        ``last_step`` is the job's last step when this is about the final model, and None for the checkpoints.
        """
        choose = partial(self._outputs.choose, last_step, self._training.ask, self._training.stage_number)
        # PyTorch can deadlock if a script that ends frees its own Gloo group right after a broadcast in it.
        self._outputs.apply(ask_leader(self._accelerator.num_processes, choose))

    def _follow_step(self) -> Iterator[tuple[int, int, Any]]:
        """Yield one item of :meth:`enumerate` for a step that another machine has trained, with the latest own batch.

        Meanwhile, ``accelerator.log`` leaves out zeros.
        """
        job = self._job
        with replacing(self._accelerator, log=partial(_log_without_zeros, self._accelerator.log)):
            yield self._position_before_step, self._find_last_index(self._position_before_step), copy.copy(self._batch)
        if self.position != job.driver.position:
            raise ConfigurationError(_SKIPPED, USE_SESSION)

    def _train_step(self, step: Train) -> Iterator[tuple[int, int, Any]]:
        """Yield an item of :meth:`enumerate` for each batch of a step that this machine trains.

        Raises :class:`ConfigurationError` if the script doesn't run its ``accumulate`` block for one of them.
        """
        job = self._job
        job.position = job.driver.position
        self._batches_left = step.count
        job.schedules.begin_step(job.position)
        first_index = step.number % job.shape.epoch_steps * job.shape.accumulate
        for offset, batch in enumerate(step.batches):
            self._batch = copy.copy(batch)  # the script may take it apart
            yield self._position_before_step, first_index + offset, batch
            if self._batches_left != step.count - offset - 1:
                raise ConfigurationError(_SKIPPED, USE_SESSION)

    def _train_batch(self, models: tuple[object, ...]) -> Generator[None, None, bool]:
        """Yield once so that the script trains a batch, and return whether the optimizer has made a step.

        Meanwhile, this counts the batch's samples and reports its loss.

        Raises:
            ConfigurationError: The optimizer and its schedulers haven't stepped once at the end of the step.
        """
        accelerator = self._accelerator
        job = self._job
        node = self._training.node
        is_last = self._batches_left == 1
        assert node is not None, "it has a batch"
        node.add_samples(*measure_batch(self._batch, self._tokens))

        original_backward = accelerator.backward
        original_step = job.optimizer.step
        scheduler_steps = job.count_scheduled()
        epoch_scheduler_steps = job.epoch_schedules.count_steps()
        optimizer_steps = 0

        def backward(loss: Any, **options: object) -> None:
            self._job.driver.admission.keep_alone(self._carried_state.check_loss(loss))
            node.report_loss(loss.detach())
            original_backward(loss, **options)

        def step(*args: object, **options: object) -> None:
            nonlocal optimizer_steps
            optimizer_steps += 1
            original_step(*args, **options)

        with (
            accumulating(accelerator, models, is_last=is_last),
            replacing(accelerator, backward=backward),
            replacing(job.optimizer, step=wraps(original_step)(step)),
            self._training.step_noise(),
            self._carried_state.watch_batch() if self._has_stepped else nullcontext(),
        ):
            yield

        if not is_last or job.optimizer.step_was_skipped:
            return False
        if optimizer_steps != 1 or not (self._has_stepped or job.have_schedules_moved(scheduler_steps)):
            raise ConfigurationError(
                "The optimizer and its schedulers must step inside accumulate(), once in each step.", USE_SESSION
            )
        if job.epoch_schedules.count_steps() != epoch_scheduler_steps:
            raise ConfigurationError("A scheduler steps both once an epoch and with the batches.", USE_SESSION)
        self._has_stepped = True
        return True

    def _begin_evaluation(self, original_begin: Callable[[], None]) -> None:
        """Replace ``begin`` of an evaluation's loader: load the model that all machines evaluate, then call it.

        That model stays until the next step. Nothing is loaded if the script has swapped in weights of its own.
        """
        evaluations = self._job.driver.evaluations
        evaluator = self._job.evaluator
        is_between_steps = self._training.node is not None and self._has_stepped and not self._batches_left
        if self._validations is not None and is_between_steps:
            self._validations.hold(self.position)
        elif evaluations and evaluator and is_between_steps and not evaluations.is_changed:
            evaluations.offer(self.position, partial(evaluator.evaluate, self.position, decides=True))
        original_begin()

    @contextmanager
    def _aborting(self) -> Iterator[None]:
        """Leave the run at once if an exception, Ctrl-C or an exit is raised within this context, and re-raise it."""
        try:
            yield
        except (Exception, KeyboardInterrupt, SystemExit) as error:
            self._training.abort(error)
            raise


def _log_without_zeros(log: Callable[..., None], values: Mapping[str, object], *args: object, **more: object) -> None:
    """Call ``log`` without the numbers that are zero.

    Scripts log a sum of losses and reset it. In another machine's step, nothing was added to that sum.
    """
    nonzero = {name: value for name, value in values.items() if not isinstance(value, int | float) or value}
    log(nonzero, *args, **more)
