"""Lets a hand-written loop validate the same model on all machines, and continue with the same variables.

The run keeps the model with which a best score last changed. A machine that joins late repeats that validation, so that
the script's own code saves the model, in a file or a variable.
"""

import copy
import logging
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from gradientmail_core.adapters.data.batch_source import Ranks
from gradientmail_core.adapters.plain_values import encode_value, encodings_differ
from gradientmail_core.errors import ConfigurationError
from gradientmail_core.events import logger
from gradientmail_core.protocol.decision_log import Monitor, Result
from gradientmail_core.protocol.strict_json import Rejected
from gradientmail_core.session.driver.driver import Driver
from gradientmail_core.session.driver.evaluator import copy_metrics
from gradientmail_core.session.driver.kept_state import Kept
from gradientmail_core.session.driver.session_job import SessionJob
from gradientmail_core.session.driver.shared_evaluations import choose_model, hold_model
from gradientmail_core.session.loop.loop_objects import LoopObjects, Moment
from gradientmail_core.session.loop.loop_variables import LoopNames, LoopVariables
from gradientmail_core.session.outputs.earlier_files import EarlierFiles
from gradientmail_core.sinks.console_messages import write_line

if TYPE_CHECKING:
    from gradientmail_core.adapters.torch.loop_schedules import LoopSchedules

EPOCHS: Final = "epochs"
"""The topic under which the run stores the loop's state at the end of an epoch."""
STEPS: Final = "steps"
"""The topic under which the run stores the loop's state after a step within an epoch."""
# Entries of a stored state, beside the script's variables.
BEST: Final = "best steps"
RATES: Final = "learning rates"
VALIDATED: Final = "validated step"
FILE_CLOCK_SECONDS: Final = 0.01
"""The times of files lag behind the clock by up to one tick of the kernel."""


@dataclass(frozen=True, slots=True, order=True)
class Best:
    """The validation in which a best score last changed.

    Attributes:
        step: The step whose model was validated.
        began_at: When the validation began, in seconds since 1970. Files saved since then may hold this best model.
    """

    step: int
    began_at: float


class LoopState:
    """Keeps a loop's variables, objects, best scores and learning rates the same on all machines of a job.

    :class:`SplitData` creates it when the loop begins, and calls it on the training thread. All processes of a node
    call the methods in the same order.

    Around each validation, :meth:`hold` loads the model that all machines validate, and :meth:`finish` agrees on the
    variables afterwards. A machine that joins late calls :meth:`restore`, and :meth:`repeat` for each best model that
    it has missed.
    """

    def __init__(
        self,
        driver: Driver,
        names: LoopNames,
        variables: LoopVariables,
        schedules: "LoopSchedules | None",
        files: EarlierFiles,
        objects: LoopObjects | None = None,
    ) -> None:
        self.objects = objects or LoopObjects(driver, (), Ranks())
        self._driver = driver
        self._names = names
        self._variables = variables
        self._schedules = schedules
        self._files = files
        self._on_leader = driver.ask_between_steps
        for name in names.best:
            if name not in variables.describe([name]):
                raise ConfigurationError(
                    f"best names `{name}`, which is no score.", 'Name a number, such as best="stopper.best_score".'
                )
        self._first_scores = copy.deepcopy(variables.read(names.best))
        """The best scores as the script has initialized them, such as infinity."""
        self._before_repeating: dict[str, Any] = {}
        self._missed: list[Best] = []
        self._best: dict[str, Best] = {}
        """For each name in ``best=``, the validation that last changed it."""
        self._encoded_values = variables.describe(names.kept)
        """The kept variables at the last check, to notice when they change."""
        self._changed_in_last_step: set[str] = set()
        self._validation_began_at = 0.0
        self.held_step: int | None = None
        """The step whose model the loop is validating."""
        self.holds_own = False
        """Whether that model is this machine's own, because it has never met another one."""
        self.objects_step = 0
        """The step of the objects that :meth:`restore` has loaded."""
        self.repeated: Best | None = None
        """The earlier validation that the loop is repeating, if any."""
        self.validated = driver.position
        """With ``every``, the variables include the validations up to this step."""

    def restore(self, start: int, *, has_epochs: bool = True) -> int:
        """Load the run's variables, objects and learning rates, and find the best models that this machine has missed.

        Args:
            start: The steps in the loop's own checkpoint, or 0. Stored variables that aren't newer are ignored.
            has_epochs: False if the loop gets all of the job's steps in one pass.

        Returns:
            The step count from which the loop continues. It decides the loop's first epoch.
        """
        driver = self._driver
        reached = driver.position if driver.stop_step is None else driver.stop_step
        epoch_steps = driver.job.epoch_steps or driver.job.steps
        epoch_state = driver.state.load(EPOCHS, reached)
        is_in_start_epoch = reached // epoch_steps == start // epoch_steps
        if epoch_state is None and is_in_start_epoch:  # others may lack this loop's checkpoint
            driver.state.agree(EPOCHS, start, self._collect_state())
        first_step = max(start, reached if epoch_state is None else epoch_state.step)

        # Restore the script's variables.
        newest = _choose_newest(epoch_state, driver.state.load(STEPS, reached))
        validated = None if newest is None else newest.values.get(VALIDATED)
        if isinstance(validated, int):
            self.validated = max(start, min(validated, reached))
        checkpoint_best: dict[str, Best] = {}
        if newest is not None and newest.step <= start:
            checkpoint_best = self._find_checkpoint_best(newest, start)
            newest = None
        if newest is not None:
            self._adopt_state(newest.values)

        # Restore its objects, as they were after the last validation or epoch; without these, the newest ones.
        objects_until = first_step
        if self._names.every:
            objects_until = max(first_step, self.validated)
        elif not has_epochs:
            objects_until = reached
        self.objects_step = self.objects.restore(start, objects_until)

        # Restore the schedulers and learning rates.
        if self._schedules is not None and first_step > start:
            if epoch_state is None:
                self._schedules.skip_epochs(first_step // epoch_steps - start // epoch_steps)
            else:
                self._schedules.restore(epoch_state.values.get(RATES), epoch_state.step)
        if self._schedules is not None and newest is not None:
            self._schedules.adopt_plateaus(newest.values.get(RATES))

        self._missed = self._find_missed()
        self._best |= checkpoint_best  # the script has saved these models before, so they aren't missed
        return first_step

    def _find_checkpoint_best(self, stored: Kept, start: int) -> dict[str, Best]:
        """Return the validations that set the best scores in the loop's own checkpoint, which has ``start`` steps.

        A checkpoint has only the scores. Without their steps, this machine would store a state that names no best
        model, and later machines would save none. A ``stored`` state from before the checkpoint counts only for the
        scores that haven't changed since.
        """
        scores = self._encoded_values
        return {
            name: best
            for name, best in self._parse_best(stored.values).items()
            if stored.step == start or not encodings_differ(scores[name], encode_value(stored.values.get(name)))
        }

    @property
    def missed(self) -> Best | None:
        """The oldest validation that set a current best score, and that this machine must still repeat; or None."""
        still_best = (best for best in self._missed if best in self._best.values())
        return next((best for best in still_best if not self._is_after_stop(best.step)), None)

    def _find_missed(self) -> list[Best]:
        """Return the validations that set the current best scores and can be repeated, oldest first.

        Warns of each best score whose model the run hasn't kept.
        """
        scored_steps = self._on_leader(_list_scored_steps) if self._best else []
        for name, best in self._best.items():
            if best.step not in scored_steps:
                logger.warning(
                    "GradientMail: `%s` is from step %d, whose model only the machines of that time have saved. If the "
                    "loop validates every N steps, the run keeps the best model with split(every=N), and with the "
                    "validation after the optimizer's step.",
                    name,
                    best.step,
                )
        return sorted({best for best in self._best.values() if best.step in scored_steps})

    def repeat(self, best: Best) -> None:
        """Prepare the loop to repeat an earlier validation, so that the script saves that best model on this machine.

        The kept variables, except for the best scores, go back to their values from before that validation. Files that
        were written since then are protected. :meth:`finish` undoes both.
        """
        write_line(logging.INFO, f"The loop repeats its validation of step {best.step:,}, to save that best model.")
        self.repeated = best
        plain_names = self._variables.describe(self._names.kept)
        values = self._variables.read(self._names.kept)
        self._before_repeating = {name: copy.deepcopy(values[name]) for name in plain_names}
        self.objects.remember()
        if self._schedules is not None:
            self._schedules.remember()
        # With the current patience, the loop could take that validation for its last.
        earlier = _choose_newest(*(self._driver.state.load(topic, best.step - 1) for topic in (EPOCHS, STEPS)))
        if earlier is not None:
            self._variables.write(self._names.kept, earlier.values | self._variables.read(self._names.best))
        self._files.protect(best.began_at)  # an older file has an earlier best model

    def hold(self, step: int) -> None:
        """Wait for a merge, and load the model that all machines validate after ``step``. :meth:`finish` unloads it.

        In a repeated validation, the best score is reset to its initial value, so that the script finds it again. Does
        nothing if a model is already held, or if the job was stopped before ``step``.
        """
        if self.held_step is None and not self._is_after_stop(step):
            self._validation_began_at = time.time() - FILE_CLOCK_SECONDS
            keeps_best = bool(self._names.best)
            is_new = self.repeated is None
            hold = partial(_hold_validated_model, step=step, keeps_best=keeps_best, is_new=is_new)
            self.holds_own = self._on_leader(hold)
            self.held_step = step
            self.share_objects(Moment.BEFORE_VALIDATION if self._names.every else Moment.BEFORE_EPOCH_END, step)
            found_again = [name for name, best in self._best.items() if best == self.repeated]
            self._variables.write(found_again, self._first_scores)

    def share_objects(self, moment: Moment, step: int) -> None:
        """Give all machines the same objects. In a repeated validation, load those that the first machine had then."""
        if self.repeated is not None:
            self.objects.load(moment, self.repeated.step)
        elif not self._is_after_stop(step):
            self.objects.share(moment, step)

    def keep_update(self) -> None:
        """After a lone machine has updated the model that it holds at the job's end, make that the final model."""

        def keep(job: SessionJob) -> None:
            job.model.final = job.model.split(job.model.read_all())

        if self.holds_own and self.held_step == self._driver.job.steps:
            self._on_leader(keep)

    def finish(self, topic: str, step: int) -> None:
        """End a validation or an epoch, and continue with the variables of the first machine that got to ``step``.

        After a repeated validation, the variables from before :meth:`repeat` come back instead. If a model was held,
        the node gets its own parameters back, and the scores are published.

        Args:
            topic: ``EPOCHS`` at the end of an epoch, or ``STEPS`` after a validation within one.
        """
        if topic == STEPS and self.repeated is None:
            self.validated = step
        if self.repeated is not None:
            self._missed = [best for best in self._missed if best.step != self.repeated.step]
            self._files.release()
            self.repeated = None
            self.objects.go_back()
            self._adopt_state(self._before_repeating)
            if self._schedules is not None:
                self._schedules.go_back()
        elif not self._is_after_stop(step):
            self._note_changes(step)
            self.objects.share(Moment.AFTER_VALIDATION if topic == STEPS else Moment.AFTER_EPOCH_END, step)
            self._agree(topic, step)
            self.objects.sweep(self._list_best_steps().values())

        if self.held_step is not None:
            self.held_step = None
            # The run keeps the model with the highest "step of ...": the last one that has changed a best score.
            improved = {f"step of {name}": step for name, best in self._best.items() if best.step == step}
            metrics = copy_metrics(self._variables.read(self._names.best)) | improved
            metrics = metrics or {VALIDATED: step}  # an empty result counts as called off, and keeps no model
            result = Result(step, metrics, monitors=tuple(Monitor(name, is_higher_better=True) for name in improved))
            self._on_leader(lambda job: _release_validated_model(job, result))

    def note_step(self, step: int) -> None:
        """After an ordinary step, store the kept variables in the run if the script has changed one of them.

        A variable that also changed in the step before, such as a sum of losses, causes no upload. A best score always
        does.
        """
        if not self._names.kept or self.repeated is not None:
            return
        routinely_changed = self._changed_in_last_step - set(self._names.best)
        self._changed_in_last_step = self._note_changes(step)
        if self._on_leader(lambda _: bool(self._changed_in_last_step - routinely_changed)):
            self._driver.state.agree(STEPS, step, self._collect_state())

    @contextmanager
    def idling(self) -> Iterator[None]:
        """Return a context that undoes all changes to the model's parameters on exit. The node is paused meanwhile."""
        self._on_leader(lambda job: hold_model(job, job.model.split(job.model.read_all())))
        yield
        self._on_leader(lambda job: job.model.restore())

    def stop(self, step: int) -> None:
        """End the job for all machines after ``step``. A model that is held for a validation becomes the final one."""

        def stop(job: SessionJob) -> None:
            job.wait_for(job.evaluations.stop(step))
            if self.held_step is not None and job.share.stop_step == step:
                job.model.final = job.model.split(job.model.read_all())

        self._on_leader(stop)

    def load_stopped(self) -> None:
        """If the job has stopped early, load the model and the objects that were validated then."""
        self._on_leader(_load_stopped)
        self.objects.load(Moment.JOB_END, self._driver.stop_step or 0)

    def _is_after_stop(self, step: int) -> bool:
        """Return whether the job was stopped early, before ``step``."""
        return self._driver.stop_step is not None and step > self._driver.stop_step

    def _agree(self, topic: str, step: int) -> None:
        """Store this loop's state for ``step``, or adopt the state of a machine that has stored its own first.

        If that machine has chosen another best model, only one trains on.
        """
        own_best_steps = self._list_best_steps()
        differing = self._driver.state.agree(topic, step, self._collect_state())
        if VALIDATED in differing:  # one of the two machines has ended this epoch after a further validation
            return
        self._adopt_state(differing)
        if self._schedules is not None:
            self._schedules.adopt_plateaus(differing.get(RATES))

        if not self._on_leader(lambda _: own_best_steps == self._list_best_steps()):
            self._driver.admission.keep_alone(
                f"After step {step:,}, two machines have chosen different best models. If the validation is random, "
                "write `score = loader.agree(score)`. If it runs every N steps, give split() every=N."
            )

    def _list_best_steps(self) -> dict[str, int]:
        """Return the step at which each best score last changed, by the score's name."""
        return {name: best.step for name, best in self._best.items()}

    def _note_changes(self, step: int) -> set[str]:
        """Return the names of the kept variables that have changed since the last check.

        A best score among them is recorded as found at ``step``.
        """
        before = self._encoded_values
        now = self._variables.describe(self._names.kept)
        changed = {name for name in now if name not in before or encodings_differ(now[name], before[name])}
        self._encoded_values = now
        self._best |= {name: Best(step, self._validation_began_at) for name in self._names.best if name in changed}
        return changed

    def _collect_state(self) -> dict[str, object]:
        """Return the state that the run stores: kept variables, best steps, last validated step and learning rates."""
        return self._variables.read(self._names.kept) | {
            BEST: {name: [best.step, best.began_at] for name, best in self._best.items()},
            VALIDATED: self.validated if self._names.every else None,
            RATES: None if self._schedules is None else self._schedules.describe(),
        }

    def _adopt_state(self, values: dict[str, Any]) -> None:
        """Write stored values into the script's kept variables, and take over the best steps if they are among them."""
        self._variables.write(self._names.kept, values)
        self._encoded_values = self._variables.describe(self._names.kept)
        if isinstance(values.get(BEST), dict):
            self._best = self._parse_best(values)

    def _parse_best(self, values: dict[str, Any]) -> dict[str, Best]:
        """Return the validation that last changed each best score, as far as these stored values name one."""
        found = {}
        if isinstance(described := values.get(BEST), dict):
            for name in self._names.best:
                match described.get(name):
                    case [int(step), float(began_at)]:
                        found[name] = Best(step, began_at)
        return found


def _choose_newest(*states: Kept | None) -> Kept | None:
    """Return the stored state with the latest validation, and among equals the latest step; None if all are None."""

    def rank(state: Kept) -> tuple[int, int]:
        validated = state.values.get(VALIDATED)
        return validated if isinstance(validated, int) else 0, state.step

    return max(filter(None, states), key=rank, default=None)


# -- on rank 0 ---------------------------------------------------------------------------------------------


def _list_scored_steps(job: SessionJob) -> list[int]:
    """Return the steps whose models were validated. Another machine may have done so since this one has joined."""
    job.wait_for(job.evaluations.refresh())
    return list(job.evaluations.decisions.claims)


def _hold_validated_model(job: SessionJob, step: int, *, keeps_best: bool, is_new: bool) -> bool:
    """Wait until this node's steps are merged, and pause it with the model that all machines validate after ``step``.

    A machine that trains alone validates its own parameters, so that it stays equal to a training without a run.

    Args:
        keeps_best: Whether the loop names a best score. Then the run needs the merged model even from a lone machine.
        is_new: False for a repeated validation. In a new one, the script's changes to tensors, such as pruning, stay.

    Returns:
        Whether the machine validates its own parameters.
    """
    job.rest_until(job.share.next_until_merged, job.share.publish)
    validates_own = job.call(lambda: job.evaluations.is_alone) and step not in job.evaluations.decisions.claims
    parameters = choose_model(job, step) if keeps_best or not validates_own else None
    is_loaded = validates_own or step == job.share.job.steps
    hold_model(job, None if is_loaded else parameters, keeps_changes=is_new)
    return validates_own


def _release_validated_model(job: SessionJob, result: Result) -> None:
    """Give the model its own parameters back after a validation. Publish ``result`` if the evaluation was claimed."""
    job.model.restore()
    if job.evaluations.claimed is not None:
        job.wait_for(job.evaluations.publish(result))
        job.wait_for(job.evaluations.release_models())


def _load_stopped(job: SessionJob) -> None:
    """Write the parameters that were validated at the job's early stop into the model, if they are available."""
    claim = job.evaluations.decisions.claims.get(job.share.stop_step or -1)
    if job.model.final is None and claim is not None and claim.model is not None:
        parameters = job.wait_for(job.evaluations.models.load(claim.model))
        job.model.final = None if isinstance(parameters, Rejected) else parameters
    job.model.write_final()
