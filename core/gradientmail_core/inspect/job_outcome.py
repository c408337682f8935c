"""Reads the results of a job so far: its evaluations, its best and kept models, and an early stop."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace

from gradientmail_core.inspect.time_left import format_time_left
from gradientmail_core.job.verdict import read_verdict
from gradientmail_core.mailbox.base import Mailbox, list_all
from gradientmail_core.protocol.create_once import bounded_get
from gradientmail_core.protocol.decision_log import Decisions, Result, Stop, find_best, read_decisions
from gradientmail_core.protocol.kept_records import KeptList, find_newer_list, make_empty_list
from gradientmail_core.protocol.logged_numbers import LOGS, LoggedNumbers, merge_curves, parse_numbers
from gradientmail_core.protocol.parallel_transfers import run_together, transfer_each
from gradientmail_core.protocol.records import MAX_PARTICIPANTS, MAX_RECORD_BYTES, Manifest

LEADING_NUMBERS = ("reward", "loss")
"""The logged numbers that are shown first. Where there is a reward, the loss says little about the progress."""
_NOT_OF_MODEL = ("_runtime", "_per_second", "_preparation_time", "epoch")
"""The ``Trainer`` puts numbers with these endings among its metrics."""


@dataclass(frozen=True, slots=True)
class EvaluationStatus:
    """The result of one evaluation of a job's model, for display.

    Attributes:
        step: The job's step after which the model was evaluated.
        value: The value of the job's main metric; None if it is missing or not finite.
        metrics: All finite metrics by name.
        node: The node that made the evaluation.
        seconds: How long the evaluation took.
    """

    step: int
    value: float | None
    metrics: Mapping[str, float]
    node: str
    seconds: float


@dataclass(frozen=True, slots=True)
class KeptStatus:
    """An earlier model that a job keeps in its mailbox, for display.

    Attributes:
        step: The job's step for which the model was kept.
        merged: The number of steps that it really contains, which can differ because a merge brings several steps.
    """

    step: int
    merged: int


@dataclass(frozen=True, slots=True)
class JobOutcome:
    """The results of a shared job so far: its evaluations, kept models, early stop and logged numbers.

    It is empty for a run that has none of these.
    Attributes:
        metric: The name of the metric that ranks the models, or else of a loss.
        evaluations: All evaluations, oldest first.
        best: The evaluation of the best model, if the script ranks them.
        kept_models: The models that can be exported and forked, oldest first.
        stop: The early end of the job.
        logged: The steps and the means of all nodes, for each number that the trainer logs, the main one first.
        verdict: A sentence on the time that the machines have saved; empty until the job is finished.
    """

    metric: str = ""
    evaluations: tuple[EvaluationStatus, ...] = ()
    best: EvaluationStatus | None = None
    kept_models: tuple[KeptStatus, ...] = ()
    stop: Stop | None = None
    logged: Mapping[str, Sequence[tuple[int, float]]] = field(default_factory=dict)
    verdict: str = ""

    def format_metrics(self, evaluation: EvaluationStatus) -> str:
        """Return all metrics of an evaluation with their values, the main one first."""
        metrics = {printable(name): value for name, value in evaluation.metrics.items()}
        names = (name for name in metrics if name != self.metric and not name.endswith(_NOT_OF_MODEL))
        others = (f"{name} {metrics[name]:.5g}" for name in names)
        return ", ".join([self.format_value(evaluation), *others])

    def format_value(self, evaluation: EvaluationStatus) -> str:
        """Return the name and the value of an evaluation's main metric, such as ``eval_loss 1.234``."""
        value = "has no finite value" if evaluation.value is None else f"{evaluation.value:.5g}"
        return f"{self.metric} {value}" if self.metric else "no metric"

    def is_finished(self, merged: int, steps: int) -> bool:
        """Return whether the job has ended, because all its steps are merged or it was stopped early.

        Args:
            merged: The number of merged steps.
            steps: The number of all steps of the job.
        """
        return merged == steps or (self.stop is not None and self.stop.step < steps)

    def describe_progress(self, merged: int, steps: int) -> str:
        """Return a phrase on how many of the job's steps are merged, or on the step at which it stopped early.

        Args:
            merged: The number of merged steps.
            steps: The number of all steps of the job.
        """
        if self.stop is not None and self.stop.step < steps:
            return f"stopped early at step {self.stop.step:,} of {steps:,}"
        return f"{merged:,} of the job's {steps:,} steps are merged"

    def describe_job(self, merged: int, steps: int, seconds_left: float | None) -> str:
        """Return the sentences that head a job's status: its progress, and the time left if that is known."""
        progress = self.describe_progress(merged, steps)
        if self.is_finished(merged, steps):
            return f"Finished: {progress}. {self.verdict}".rstrip()
        time_left = "" if seconds_left is None else f" About {format_time_left(seconds_left)} left."
        return f"{progress} ({100 * merged // steps} %).{time_left}"

    def describe(self) -> Iterator[str]:
        """Yield a sentence each on the last reward, the last evaluation, the best model and an early stop, if any."""
        for step, reward in self.logged.get("reward", ())[-1:]:
            yield f"Reward: {reward:.4g} at step {step:,}."
        for last in self.evaluations[-1:]:
            yield f"Last evaluation: {self.format_metrics(last)} at step {last.step:,}."
        if self.best is not None:
            yield f"Best model: {self.format_value(self.best)} at step {self.best.step:,}."
        if self.stop is not None:
            yield f"Stopped early at step {self.stop.step:,}."


NO_OUTCOME = JobOutcome()


class OutcomeReader:
    """Reads a job's evaluations, kept models and logged numbers from its mailbox, repeatedly if needed.

    It remembers what it has read, so later calls of :meth:`read` only download what is new.
    """

    def __init__(self, mailbox: Mailbox, manifest: Manifest) -> None:
        self._mailbox = mailbox
        self._manifest = manifest
        self._decisions = Decisions()
        self._kept = make_empty_list(manifest)
        self._kept_list_count = 0
        self._logs: dict[object, object] = {}

    async def read(self) -> JobOutcome:
        """Download what is new, and return the job's results so far. They are empty if the run is no shared job."""
        verdict = None
        if self._manifest.splits_work:
            verdict = await read_verdict(self._mailbox)
            self._decisions, (self._kept_list_count, newer) = await run_together(
                read_decisions(self._mailbox, self._manifest.run, self._decisions),
                find_newer_list(self._mailbox, self._manifest, self._kept_list_count),
            )
            self._kept = newer or self._kept
            await self._read_logs()
        curves = merge_curves(log for log in self._logs.values() if isinstance(log, LoggedNumbers))
        logged = {printable(name): curves[name] for name in (*LEADING_NUMBERS, *sorted(curves)) if name in curves}
        return replace(
            describe_outcome(self._decisions, self._kept),
            logged=logged,
            verdict=f"{verdict.headline}." if verdict else "",
        )

    async def _read_logs(self) -> None:
        """Update the numbers that each process has logged, such as its loss. Only changed objects are downloaded."""
        entries = {entry.key: entry for entry in (await list_all(self._mailbox, LOGS))[:MAX_PARTICIPANTS]}

        async def read(key: str) -> object:
            known = self._logs.get(entries[key])
            return known or parse_numbers(await bounded_get(self._mailbox, key, MAX_RECORD_BYTES) or b"")

        self._logs = dict(zip(entries.values(), await transfer_each([*entries], read), strict=True))


def describe_outcome(decisions: Decisions, kept: KeptList) -> JobOutcome:
    """Return a job's results for display, from its stored evaluations and its list of kept models.

    The logged numbers are left empty.
    """
    curve = decisions.curve
    metric = _choose_metric(curve)
    evaluations = {
        result.step: EvaluationStatus(
            result.step, result.numbers.get(metric), result.numbers, printable(result.node), result.seconds
        )
        for result in curve
    }
    return JobOutcome(
        metric=printable(metric),
        evaluations=tuple(evaluations.values()),
        best=next((evaluations[result.step] for result in find_best(curve)), None),
        kept_models=tuple(KeptStatus(model.step, model.merged) for model in kept.lasting),
        stop=decisions.stop,
    )


def _choose_metric(curve: Sequence[Result]) -> str:
    """Return the name of the metric to show for these evaluations; empty if they have none.

    That is the metric that ranks the models, or else the first loss, or else the first finite metric.
    """
    monitored = [_name_score(monitor.name, result) for result in curve for monitor in result.monitors]
    losses = [name for result in curve for name in result.metrics if "loss" in name]
    return next(iter(monitored or losses or [name for result in curve for name in result.numbers]), "")


def _name_score(monitored: str, result: Result) -> str:
    """Return the name of the metric to show for a monitored one: ``X`` for ``step of X``, if ``result`` has ``X``.

    A plain loop ranks its models by the step at which its best score has changed, but people want to see that score.
    Other names are returned unchanged.
    """
    score = monitored.removeprefix("step of ")
    return score if score in result.numbers else monitored


def printable(name: str) -> str:
    """Return a name that is safe to print: cut to 80 characters, with ``?`` for each unprintable one.

    A name from the mailbox could contain characters that a terminal would act on.
    """
    return "".join(character if character.isprintable() else "?" for character in name[:80])
