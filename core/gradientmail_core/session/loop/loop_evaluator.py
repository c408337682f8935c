"""Runs the evaluation that a hand-written loop has registered with :meth:`SplitData.evaluate`."""

from collections.abc import Callable, Mapping
from typing import Any, SupportsFloat, TypeAlias

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.job.evaluation_plan import EvaluationPlan
from gradientmail_core.job.position import Interval
from gradientmail_core.protocol.decision_log import Monitor, Result
from gradientmail_core.protocol.job_records import Job
from gradientmail_core.session.driver.evaluator import Evaluator, Outcome, copy_metrics
from gradientmail_core.utils.user_text import ENV_PREFIX, read_variable

Evaluate: TypeAlias = Callable[[], SupportsFloat | Mapping[str, object]]
OnResult: TypeAlias = Callable[[int, dict[str, Any]], object]


class LoopEvaluator(Evaluator):
    """Connects a loop's evaluation function and result callback to the evaluations of a shared job.

    The job's driver calls it on the training thread, between two steps. ``module`` is the PyTorch or MLX model. The
    arguments after it are those of :meth:`SplitData.evaluate`, and are checked here.
    """

    decides_at_once = False

    def __init__(
        self,
        job: Job,
        module: object,
        function: Evaluate,
        every: int | None,
        on_result: OnResult | None,
        monitor: str | None,
        mode: str,
    ) -> None:
        functions = [function] if on_result is None else [function, on_result]
        if not all(map(callable, functions)):
            raise ConfigurationError(
                "evaluate() takes functions, because the job decides when and where to call them.",
                "Write loader.evaluate(lambda: validate(model)).",
            )
        if every is not None and (type(every) is not int or every < 1):
            raise ConfigurationError(f"every is {every!r}.", "Use a whole number of steps from 1.")
        if mode not in ("min", "max"):
            raise ConfigurationError(f"mode is {mode!r}.", "Use 'min' or 'max'.")
        self._module = module
        self._function = function
        self._on_result = on_result
        self.mode = (read_variable(ENV_PREFIX + "EVALUATE") or self.mode).lower()
        self._monitors = () if monitor is None else (Monitor(monitor, mode == "max"),)
        self.shown_step: int | None = None
        """The step whose model is being evaluated."""
        every = every or job.epoch_steps or job.steps
        self.decides_by_metrics = monitor is not None
        self.plan = EvaluationPlan(Interval(every).last_until, keeps_best=monitor is not None).with_step(job.steps)

    def evaluate(self, step: int, *, decides: bool = False) -> Outcome:
        """Call the script's evaluation function, and return its metrics as the result of ``step``.

        Afterwards each submodule is in the train or eval mode that it had before. ``decides`` is ignored, because a
        loop gets all results through :meth:`replay`.

        Raises:
            ConfigurationError: If the function returns no number for the loss or for the monitored metric.
        """
        # A loop may switch to training only once in an epoch, and this can be in the middle of one.
        modes = [(submodule, submodule.training) for submodule in getattr(self._module, "modules", tuple)()]
        self.shown_step = step
        returned = self._function()
        self.shown_step = None
        for submodule, is_training in modes:
            if submodule.training != is_training:
                submodule.train(is_training)

        metrics = copy_metrics(returned if isinstance(returned, Mapping) else {"loss": returned})
        required_names = [monitor.name for monitor in self._monitors]
        if not isinstance(returned, Mapping):
            required_names.append("loss")
        for name in required_names:
            if not isinstance(metrics.get(name), int | float):
                raise ConfigurationError(
                    f"The evaluation has returned {returned!r:.200}, which has no number named {name!r}.",
                    "Return the loss, or a dictionary with the monitored metric.",
                )
        return Outcome(Result(step, metrics, monitors=self._monitors))

    def replay(self, result: Result, *, has_model: bool) -> bool:
        """Pass an evaluation's result to the script's ``on_result``. Return True if that asks to stop the job."""
        answer = self._on_result(result.step, dict(result.metrics)) if self._on_result is not None else None
        # copy_metrics unwraps a boolean tensor. Only True stops the job, not the count that a file's write() returns.
        return copy_metrics({"stops": answer}).get("stops") is True
