"""The steps at which a plain loop validates or saves. The job's position may jump over them, but the loop mustn't."""

from gradientmail_core.job.position import AwaitedSteps
from gradientmail_core.script.script_loop import ScriptLoop
from gradientmail_core.script.step_condition import StepCondition
from gradientmail_core.session.loop_variables import LoopCounter, LoopNames


class LoopMarks:
    """The multiples of ``every``, and the steps that the conditions in the ``script`` wait for."""

    def __init__(self, names: LoopNames, counter: LoopCounter) -> None:
        self._every = names.every
        self._counter = counter
        # A loop may test its counter before or after it counts the step.
        self._lags = (0, 1) if names.counter else (0,)
        self.script = ScriptLoop()
        self.awaited: list[AwaitedSteps] = []

    def read(self, script: ScriptLoop) -> None:
        """Each condition gets its own marks. Otherwise those of frequent logging would hide those of a checkpoint."""
        self.script = script
        self.awaited = [self._await(one, lag) for one in script.awaited for lag in self._lags]

    def is_awaited(self, step: int) -> bool:
        return any(one.is_awaited(step) for one in self.awaited)

    def find_validation(self, validated: int, until: int) -> int | None:
        """Return the next validation after the step ``validated``, unless it comes after ``until``."""
        if self._every is None:
            return None
        step = (validated // self._every + 1) * self._every
        return step if step <= until else None

    def choose_step(self, passed: int, validated: int, position: int) -> int:
        """Return the step that a loop sees after the one that it has ``passed``, if the job is at ``position``.

        It sees each validation. Of a condition's marks it sees the last, or logging would hold it back for good.
        """
        step = self.find_validation(validated, position) or position
        if step <= passed + 1:
            return step
        awaited = (one.last_until(step) for one in self.awaited)
        return min((one for one in awaited if one > passed), default=step)

    def _await(self, condition: StepCondition, lag: int) -> AwaitedSteps:
        return AwaitedSteps(is_awaited=lambda step: condition.holds(step + self._counter.offset - lag))
