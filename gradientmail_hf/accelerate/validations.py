"""Lets an Accelerate loop validate the same model on all machines, and end with the same best model.

The core's :class:`LoopState` does that for plain loops. An Accelerate loop has no lines that say when it validates, so
this module tells it.

Special cases (Accelerate):

* A late machine gets the best model only if the validation comes after an epoch, or reads a prepared loader without
  swapping in other weights. It doesn't get that step's moving average, or a best model from before layers were
  unfrozen.
* A best score inside another function or object isn't kept.
"""

from dataclasses import replace
from types import FrameType

from gradientmail_core.plugin import EPOCHS, STEPS, Best, EarlierFiles, LoopNames, LoopState, LoopVariables
from gradientmail_hf.accelerate.loop_access import LoopAccess


class Validations:
    """Keeps the validations and best scores of an Accelerate loop the same on all machines, also on late ones.

    It loads the merged model while the script validates, and lets the run keep the script's variables. A machine that
    joins late repeats the validations that found a best model, so that its script saves that model too. ``SharedLoop``
    creates it right after the join. All processes call the methods in the same order.

    Args:
        job: The loop's job.
        names: The script's variables with best scores, and the others that the run keeps.
        frame: The script's stack frame, which has these variables.
    """

    def __init__(self, job: LoopAccess, names: LoopNames, frame: FrameType | None) -> None:
        variables = LoopVariables(frame)
        for name in names.kept:
            if name.isidentifier() and not variables.has(name):
                variables.set(name, None)  # a best step may get its first value in the loop
        kept = tuple(filter(variables.has, names.kept))
        self._score_names = tuple(name for name in names.best if name in variables.describe(kept))

        self._job = job
        self._files = EarlierFiles()
        existing_names = replace(names, kept=kept, best=self._score_names)
        self._state = LoopState(job.driver, existing_names, variables, None, self._files)
        self._stage_state = job.driver.state
        self._ended_epoch_step: int | None = None
        self._validated_step = self._state.restore(job.position)

        if kept and not self._score_names and job.driver.position > job.position:
            job.tell(
                f"The loop continues with the job's `{kept[0]}`, but a model that it has chosen by that is only on the "
                "machines of that time. To get it on every machine, compare with a variable for the best score."
            )
        while (best := self._state.missed) is not None and best.step <= job.position:  # its checkpoint is newer
            self._repeat(best)
            self.finish()
        if self._state.missed is not None and job.script.averages:
            job.tell(
                "The run has the best step's weights, but not their moving average. If the loop saves that as its best "
                "model, take it from a machine that has trained from the start."
            )

    def catch_up(self, until: int) -> int | None:
        """On a machine that has joined late, load the model of the next validation that its script must still make.

        That is a validation that found a best model, or the one after an epoch that is over.

        Args:
            until: The last step to consider.

        Returns:
            The step of that validation; None if there is none.
        """
        self.finish()
        driver = self._job.driver
        epoch_steps = self._job.shape.epoch_steps
        epoch_end = (self._validated_step // epoch_steps + 1) * epoch_steps
        best = self._state.missed
        if best is not None and best.step <= min(epoch_end, until):
            self._repeat(best)
            return best.step
        if epoch_end > min(until, driver.position, driver.job.steps - 1):
            return None
        self._state.hold(epoch_end)
        return epoch_end

    def continue_epoch(self, end: int) -> int | None:
        """After a repeated validation within an epoch, load the model of the next one up to the epoch's ``end``.

        Returns:
            The step of that validation, or None if there is none. If the epoch is over in the job, the model of the
            last repeated validation is then loaded again for the epoch's end.
        """
        best = self._state.repeated
        step = self.catch_up(end)
        if step is None and best is not None and end <= self._validated_step:
            self._repeat(best)
        return step

    @property
    def is_repeating(self) -> bool:
        """Whether the script is repeating a validation that found a best model before this machine joined."""
        return self._state.repeated is not None

    def hold(self, step: int) -> None:
        """Load the model that all machines validate after ``step``, unless the script has swapped in its own."""
        if self._state.held_step is None and not self._job.driver.ask_between_steps(lambda job: job.model.is_changed):
            self._state.hold(step)

    def end_epoch(self, step: int) -> None:
        """Note that an epoch has ended at ``step``. If the loop has a best score, load the model to validate."""
        self._ended_epoch_step = step
        self._validated_step = max(self._validated_step, step)
        if self._score_names:
            self._state.hold(step)

    def finish(self) -> None:
        """Before a step, give the model its own weights back, and let the run keep the script's variables."""
        state = self._state
        if self._ended_epoch_step is not None:
            state.finish(EPOCHS, self._ended_epoch_step)
        elif state.held_step is not None or self._stage_state is not self._job.driver.state:  # a new stage lacks them
            state.finish(STEPS, self._job.position)
        else:
            state.note_step(self._job.position)
        self._stage_state = self._job.driver.state
        self._ended_epoch_step = None
        self.release_files()

    def release_files(self) -> None:
        """Put back the files that a repeated validation has overwritten."""
        self._files.release()

    def _repeat(self, best: Best) -> None:
        """Load the model of an earlier ``best`` validation, and reset the script's scores so that it saves it again."""
        self._state.repeat(best)
        self._state.hold(best.step)
