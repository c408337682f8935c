"""Compares the methods on one workload, fleet and link."""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import product

from benchmarks.by_the_clock.grid import FLEETS, LINKS, WORKLOADS, Trial
from benchmarks.by_the_clock.rows import Result, Rows
from benchmarks.by_the_clock.script.methods import METHODS, Method
from benchmarks.finetune import rows as finetune
from benchmarks.finetune.verdict import Verdict, judge


@dataclass(frozen=True, slots=True)
class Entry:
    """A method's time. ``is_as_good`` is None while its model hasn't been judged."""

    method: Method
    result: Result
    times_as_fast: float
    is_as_good: bool | None


@dataclass(frozen=True, slots=True)
class Comparison:
    """The ``entries`` of the methods that have been timed, beside the result of one machine ``alone``."""

    workload: str
    fleet: str
    link: int
    alone: Result
    entries: Sequence[Entry]

    @property
    def ours(self) -> Entry | None:
        return next((entry for entry in self.entries if entry.method.kind == "ours"), None)

    @property
    def best_peer(self) -> Entry | None:
        """The fastest peer whose model isn't known to be worse."""
        peers = (entry for entry in self.entries if entry.method.is_peer and entry.is_as_good is not False)
        return max(peers, key=lambda entry: entry.times_as_fast, default=None)

    @property
    def is_lost(self) -> bool:
        """Whether our model is worse, or one machine or the best peer is faster."""
        if self.ours is None:
            return False
        to_beat = max(self.best_peer.times_as_fast if self.best_peer else 0.0, 1.0)
        return self.ours.is_as_good is False or self.ours.times_as_fast < to_beat


def list_comparisons(rows: Rows) -> list[Comparison]:
    """Return a comparison for each workload, fleet and link on which one machine and another method were timed.

    Times from another processor than that of the one machine are left out.
    """
    comparisons = []
    for workload, fleet, link in product(WORKLOADS, FLEETS, LINKS):
        alone = rows.get(Trial("time", workload, "alone"))
        trials = [trial for name in METHODS if (trial := Trial("time", workload, name, fleet, link)) in rows]
        trials = [trial for trial in trials if alone and rows[trial].processor == alone.processor]
        if alone is None or not trials:
            continue
        entries = []
        for trial in trials:
            verdict = judge_model(trial.loss_trial, rows)
            is_as_good = verdict.is_as_good if verdict else None
            if is_as_good and not shares_enough(rows[trial.loss_trial], rows[trial]):
                is_as_good = None
            entries.append(Entry(METHODS[trial.method], rows[trial], alone.seconds / rows[trial].seconds, is_as_good))
        comparisons.append(Comparison(workload, fleet, link, alone, entries))
    return comparisons


def shares_enough(judged: Result, timed: Result) -> bool:
    """Return whether the further machines had at least half the share of the steps in ``judged`` as in ``timed``.

    A model that one machine has trained nearly alone is as good, but says nothing about the run that was timed.
    """

    def find_share(result: Result) -> float:
        return 1 - max(result.machine_steps, default=0) / max(sum(result.machine_steps), 1)

    return 2 * find_share(judged) >= find_share(timed)


def judge_model(trial: Trial, rows: Rows) -> Verdict | None:
    """Judge a real fine-tune by the rule of the fine-tuning benchmark. Return None while a needed row is missing."""

    def translate(one: Trial) -> finetune.Trial:
        return finetune.Trial(one.workload, "alone" if one.method == "alone" else "split_work", one.steps, 0, one.seed)

    scores = {
        translate(other): finetune.Result(result.loss, result.accuracy)
        for other, result in rows.items()
        if (other == trial or other.method == "alone") and result.loss is not None and result.accuracy is not None
    }
    return judge(translate(trial), scores)
