"""The evaluations of a shared job, and its early stop. One log holds them, so all nodes see them in one order.

Created once and never changed::

    job/decisions/{n:010d}      a claim on an evaluation, its result, or the stop
"""

import asyncio
import json
import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Annotated, Any, Final, Literal, NamedTuple, TypeAlias

from msgspec import Meta

from gradientmail_core.mailbox.base import Mailbox
from gradientmail_core.protocol.create_once import bounded_get
from gradientmail_core.protocol.keys import JOB
from gradientmail_core.protocol.records import MAX_LISTED, MAX_RECORD_BYTES
from gradientmail_core.protocol.strict_json import (
    Count,
    Hex,
    InvalidField,
    Name,
    Rejected,
    Seconds,
    Text,
    canonical_json,
    convert,
    load_object,
    parse_or_reject,
    record_fields,
)

DECISIONS: Final = f"{JOB}decisions/"
ENTRY_FORMAT: Final = 6
"""The ``format`` in every entry. The entries got their fields with this format of the run."""
MAX_ENTRY_BYTES: Final = 16 * MAX_RECORD_BYTES
"""Enough for several metrics for each of ten thousand classes."""
MAX_CALLS: Final = 4096
PARALLEL_READS: Final = 32
"""A late node reads the whole log. A thousand evaluations then take a hundred round trips."""
READ_ATTEMPTS: Final = 3
"""An answer may be damaged, and a node that skipped a valid entry would decide differently from the others."""

Metrics: TypeAlias = Mapping[str, Any]
"""Values that JSON can hold, by name. Numbers may be infinite or NaN."""


class Call(NamedTuple):
    """A call of a trainer's hook during an evaluation, recorded so that other nodes can replay it.

    Attributes:
        hook: The name of the hook. Each plugin has its own names.
        values: The metrics that the hook has received.
    """

    hook: str
    values: Metrics


@dataclass(frozen=True, slots=True)
class Monitor:
    """A metric by which the training script selects its best models.

    Attributes:
        name: The name of the metric.
        is_higher_better: True for a metric such as accuracy, False for a loss.
        count: How many of the best models the script keeps.
    """

    name: Text
    is_higher_better: bool = False
    count: Count = 1


@dataclass(frozen=True, slots=True)
class Claim:
    """A log entry with which a process reserves an evaluation of a shared job.

    The process repeats the claim with ``model`` set, as soon as the model is kept in the mailbox.

    Attributes:
        step: The step of the job after which the evaluation is due.
        incarnation: The random id of the node's process.
        merged: How many steps of the job were merged at the time of the claim.
        model: The id of the kept model that is evaluated; None until there is one.
    """

    step: Count
    node: Name
    incarnation: Hex
    merged: Count
    model: Count | None = None


@dataclass(frozen=True, slots=True)
class Result:
    """A log entry with the outcome of an evaluation in a shared job.

    Attributes:
        step: The step of the job after which the evaluation was due.
        calls: The calls of the trainer's hooks, which other nodes replay.
        monitors: The metrics by which the script selects its best models.
        node: The node that has made the evaluation.
        seconds: How long the evaluation took.
        model: The id of the evaluated model, which the mailbox keeps; None if other weights were evaluated.
    """

    step: Count
    metrics: Metrics
    calls: tuple[Call, ...] = ()
    monitors: Annotated[tuple[Monitor, ...], Meta(max_length=MAX_LISTED)] = ()
    node: Name = ""
    seconds: Seconds = 0.0
    model: Count | None = None

    @property
    def is_cancelled(self) -> bool:
        """Whether a hook has cancelled the claimed evaluation, so that the result has no metrics and no calls."""
        return not self.metrics and not self.calls

    @property
    def numbers(self) -> dict[str, float]:
        """The metrics whose values are finite numbers, as floats by name."""
        numbers = ((name, value) for name, value in self.metrics.items() if isinstance(value, int | float))
        return {name: float(value) for name, value in numbers if abs(value) < 1e308}


@dataclass(frozen=True, slots=True)
class Stop:
    """A log entry for an early stop: the script on ``node`` has ended the whole job after ``step``."""

    step: Count
    node: Name


Entry: TypeAlias = Claim | Result | Stop


@dataclass(frozen=True, slots=True)
class _Header:
    """The fields that are stored beside those of each entry."""

    format: int
    run: str
    kind: Literal["claim", "result", "stop"]


@dataclass(frozen=True, slots=True)
class _StoredCall:
    hook: Text
    values: str


@dataclass(frozen=True, slots=True)
class _StoredMetrics:
    """The fields of a result that hold metrics. These are JSON inside a string, to keep their order and allow NaN."""

    metrics: str
    calls: Annotated[tuple[_StoredCall, ...], Meta(max_length=MAX_CALLS)]


@dataclass(frozen=True, slots=True)
class Decisions:
    """The state of a shared job's evaluations and early stop, after the first entries of its decision log.

    Attributes:
        length: How many entries were read, including those that don't count. This is the number of the next entry.
        claims: The last claim on each evaluation, by step and in ascending order.
        results: The first result of each evaluation, by step.
        stop: The early stop, if there is one.
    """

    length: int = 0
    claims: Mapping[int, Claim] = field(default_factory=dict)
    results: Mapping[int, Result] = field(default_factory=dict)
    stop: Stop | None = None

    @property
    def last_step(self) -> int:
        """The step of the newest evaluation that a node has claimed; -1 before the first."""
        return max(self.claims, default=-1)

    @property
    def curve(self) -> list[Result]:
        """The results of the finished evaluations in the order of their steps, without cancelled ones."""
        return [
            self.results[step] for step in self.claims if step in self.results and not self.results[step].is_cancelled
        ]

    @property
    def open_claims(self) -> list[Claim]:
        """The claims on evaluations that have no result yet."""
        return [claim for step, claim in self.claims.items() if step not in self.results]

    @property
    def final_model(self) -> int | None:
        """The id of the kept model that was evaluated at the step of the early stop.

        A stopped job ends with this model. If the value is None, the job ends with its newest commits.
        """
        result = self.results.get(self.stop.step) if self.stop is not None else None
        return result.model if result is not None else None

    def accepts(self, entry: Entry) -> bool:
        """Return whether an entry would count if it were the next one in the log.

        Only the first stop counts. A claimed evaluation accepts further claims or a result until it has a result. A new
        evaluation must begin with a claim, at a later step than all others, and not after the stop.
        """
        if isinstance(entry, Stop):
            return self.stop is None
        if entry.step in self.claims:
            return entry.step not in self.results
        return isinstance(entry, Claim) and self.stop is None and entry.step > self.last_step

    def add(self, entry: Entry | Rejected) -> "Decisions":
        """Return the state after the log's next entry. An entry that doesn't count only increases ``length``.

        A stop drops the claims and results of later steps.
        """
        advanced = replace(self, length=self.length + 1)
        if isinstance(entry, Rejected) or not self.accepts(entry):
            return advanced
        if isinstance(entry, Claim):
            return replace(advanced, claims={**self.claims, entry.step: entry})
        if isinstance(entry, Result):
            return replace(advanced, results={**self.results, entry.step: entry})
        claims = {step: claim for step, claim in self.claims.items() if step <= entry.step}
        results = {step: result for step, result in self.results.items() if step <= entry.step}
        return Decisions(advanced.length, claims, results, entry)


def rank_results(results: Iterable[Result], monitor: Monitor) -> list[Result]:
    """Return the ``monitor.count`` best evaluation results by the monitor's metric, the best one first.

    Only results that list this monitor take part. Of equal ones, the earlier is better. A result without a finite value
    for the metric comes last.
    """
    sign = -1 if monitor.is_higher_better else 1
    scored = (result for result in results if monitor in result.monitors)
    return sorted(scored, key=lambda result: sign * result.numbers.get(monitor.name, sign * math.inf))[: monitor.count]


def find_best(results: list[Result]) -> list[Result]:
    """Return the evaluation results that are among the best by any monitored metric, each of them once.

    The list begins with the best result of the first monitor.
    """
    monitors = dict.fromkeys(monitor for result in results for monitor in result.monitors)
    best_by_step = {result.step: result for monitor in monitors for result in rank_results(results, monitor)}
    return list(best_by_step.values())


def decision_key(number: int) -> str:
    """Return the mailbox key of an entry in the log of a job's evaluations. Entries count from 0."""
    return f"{DECISIONS}{number:010d}"


def encode_entry(entry: Entry, run: str) -> bytes:
    """Return a claim, result or stop as the canonical JSON that the decision log stores."""
    values = record_fields(entry)
    if isinstance(entry, Result):
        calls = tuple(_StoredCall(call.hook, json.dumps(call.values)) for call in entry.calls)
        values |= record_fields(_StoredMetrics(json.dumps(entry.metrics), calls))
    return canonical_json({"format": ENTRY_FORMAT, "run": run, "kind": type(entry).__name__.lower(), **values})


def parse_entry(body: bytes | str, run: str) -> Entry | Rejected:
    """Parse a claim, result or stop of the decision log; reject it if it is invalid or of another run."""

    def parse() -> Entry:
        stored = load_object(body, MAX_ENTRY_BYTES)
        match convert(stored, _Header, run=run, format=ENTRY_FORMAT).kind:
            case "stop":
                return convert(stored, Stop)
            case "claim":
                return convert(stored, Claim)
            case "result":
                texts = convert(stored, _StoredMetrics)
                calls = [(call.hook, _load_metrics(call.values)) for call in texts.calls]
                return convert(stored | {"metrics": _load_metrics(texts.metrics), "calls": calls}, Result)

    return parse_or_reject(parse)


def _load_metrics(text: str) -> object:
    try:
        return json.loads(text)
    except (ValueError, RecursionError):
        raise InvalidField("its metrics are not valid JSON") from None


async def read_decisions(
    mailbox: Mailbox,
    run: str,
    known: Decisions | None = None,
    *,
    steps: float = math.inf,
    report: Callable[[str, str], None] = lambda key, reason: None,
) -> Decisions:
    """Read a job's log of evaluations from the mailbox up to its end, and return the resulting state.

    Args:
        run: The id of the run.
        known: The state after the entries that were read before. Reading continues there; None reads all entries.
        steps: The length of the job. Entries for later steps are invalid.
        report: Called with the key and the reason for each invalid entry. Such entries are skipped.
    """
    decisions = known or Decisions()
    known_length = decisions.length
    while True:
        # The more new entries there have been, the more keys are read at once.
        count = min(max((decisions.length - known_length) // 2, 1), PARALLEL_READS)
        keys = [decision_key(decisions.length + offset) for offset in range(count)]
        entries = await asyncio.gather(*(_read_entry(mailbox, run, key) for key in keys))
        for key, entry in zip(keys, entries, strict=True):
            if entry is None:
                return decisions
            is_beyond = not isinstance(entry, Rejected) and entry.step > steps
            checked = Rejected("it names a step that the job doesn't have") if is_beyond else entry
            if isinstance(checked, Rejected):
                report(key, checked.reason)
            decisions = decisions.add(checked)


async def _read_entry(mailbox: Mailbox, run: str, key: str) -> Entry | Rejected | None:
    """Read and parse one entry of the decision log; return None if the key doesn't exist.

    An invalid entry is rejected only after :data:`READ_ATTEMPTS` reads, because an answer may be damaged.
    """
    entry: Entry | Rejected | None = None
    for _ in range(READ_ATTEMPTS):
        body = await bounded_get(mailbox, key, MAX_ENTRY_BYTES)
        entry = None if body is None else parse_entry(body, run)
        if not isinstance(entry, Rejected):
            break
    return entry
