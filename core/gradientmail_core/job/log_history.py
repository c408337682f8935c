"""Builds the entries of a job's log from its reports. The same reports give the same entries on every node."""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from gradientmail_core.protocol.log_reports import REDUCTIONS, Count, NodeLog, Report, Value, is_amount
from gradientmail_core.protocol.step_sets import NO_STEPS, StepSet


class Entry(NamedTuple):
    """The job's values for one log of its trainers. Rank 0 sends it to the other ranks as JSON.

    Attributes:
        position: The step counter at which it was logged.
        label: The plugin's name for this log.
        values: The means of all nodes, and the job's totals.
        seconds: How long the job had run when the entry was made.
    """

    position: int
    label: str
    values: Mapping[str, Value]
    seconds: float = 0.0


class Totals:
    """Adds up the amounts of a job's steps, such as their tokens. A step that is trained twice counts once."""

    def __init__(self) -> None:
        self._sums: dict[str, float] = {}
        self._steps: dict[str, StepSet] = {}

    def add(self, count: Count) -> None:
        """Add the amounts of those steps in ``count`` that are new."""
        steps = StepSet.between(count.start, count.stop)
        for name, amount in count.amounts.items():
            counted = self._steps.get(name, NO_STEPS)
            self._sums[name] = self._sums.get(name, 0.0) + amount * (len(steps - counted) / len(steps))
            self._steps[name] = counted | steps

    def find_means(self) -> dict[str, float]:
        """Return each total's mean for one step. It stands in for steps that are unreported, or lost in a crash."""
        return {name: total / len(self._steps[name]) for name, total in self._sums.items()}

    def is_exact(self, name: str, position: int) -> bool:
        """Return whether a total contains just ``position`` steps, as it does at the job's end."""
        return len(self._steps.get(name, NO_STEPS)) == position


class LogHistory:
    """The state of a job's log after some of its reports, which :meth:`add` takes in their order.

    Attributes:
        entries: All entries so far. They never change.
        reached: The position up to which each node has reported, by its name.
        seconds: How long the job has run.
    """

    def __init__(self) -> None:
        self.entries: list[Entry] = []
        self.reached: dict[str, int] = {}
        self.seconds = 0.0
        self._totals = Totals()
        self._last_totals: dict[str, tuple[int, float]] = {}
        self._open: dict[tuple[int, str], list[NodeLog]] = {}
        self._closed: set[tuple[int, str]] = set()
        self._written: dict[str, int] = {}
        """How many entries each tracker has got."""

    def add(self, report: Report) -> dict[str, list[Entry]]:
        """Add the next report, and return the entries that its writer has to give to each of its trackers."""
        self.reached[report.node] = report.reached
        self.seconds = max(self.seconds, report.seconds)
        for count in report.counts:
            self._totals.add(count)
        for log in report.logs:
            key = log.position, log.label
            if key not in self._closed:
                self._open.setdefault(key, []).append(log)

        for key in sorted(self._open, key=lambda key: key[0]):
            logs = self._open[key]
            shown = [log for log in logs if log.is_shown]
            if shown or key[0] <= report.closes:
                values = shown[-1].values if shown else self._combine(logs)
                self.entries.append(Entry(*key, values, self.seconds))
                self._closed.add(key)
                del self._open[key]

        unwritten = {tracker: self.entries[self._written.get(tracker, 0) :] for tracker in report.trackers}
        self._written.update(dict.fromkeys(report.trackers, len(self.entries)))
        return unwritten

    def is_changed_by(self, report: Report) -> bool:
        """Return whether a report is worth storing: it has news, closes a log, or takes entries for a tracker."""
        closes_log = any(position <= report.closes for position, _ in self._open)
        feeds_tracker = any(self._written.get(tracker, 0) < len(self.entries) for tracker in report.trackers)
        return bool(report.logs or report.counts) or closes_log or feeds_tracker

    def _combine(self, logs: Sequence[NodeLog]) -> dict[str, Value]:
        """Return the job's values for the nodes' logs of one position and label."""
        position = logs[0].position
        names = dict.fromkeys(name for log in sorted(logs, key=lambda log: -len(log.values)) for name in log.values)
        values = {name: _average(name, logs) for name in names}
        means = self._totals.find_means()
        for name, total in {name: total for log in logs for name, total in log.totals.items()}.items():
            if total in REDUCTIONS:  # a node without new steps repeats old values
                parts = [value for log in logs if log.weight and is_amount(value := log.values.get(name))]
                values[name] = REDUCTIONS[total](parts) if parts else values[name]
            elif total in means:
                amount = means[total] * position
                last_position, last_amount = self._last_totals.get(name, (0, amount))
                if position >= last_position:  # an evaluation's log may come late
                    if not self._totals.is_exact(total, position):  # a better estimate mustn't make a total fall
                        amount = max(amount, last_amount)
                    self._last_totals[name] = position, amount
                values[name] = round(amount) if isinstance(values[name], int) else amount
        return values


def _average(name: str, logs: Sequence[NodeLog]) -> Value:
    """Return the mean of a logged value, in which each node counts with its steps. Integers stay integers.

    A node without new steps repeats old values, so it counts only if no node has any. Of texts, the first one counts.
    """
    logs = [log for log in logs if name in log.values]
    logs = [log for log in logs if log.weight] or logs
    first = logs[0].values[name]
    numbers = [
        (value, log.weight or 1) for log in logs if isinstance(value := log.values[name], float) or is_amount(value)
    ]
    if len(numbers) < len(logs) or all(value == first for value, _ in numbers):
        return first
    mean = sum(value * weight for value, weight in numbers) / sum(weight for _, weight in numbers)
    return round(mean) if all(isinstance(value, int) for value, _ in numbers) else mean
