"""Warns of mistakes that merges show: identical data, mixed units, faulty machines, and too dear or rare merges."""

import math

from gradientmail_core.algorithms.max_cost import LONGEST_AFFORDABLE_INTERVAL, RESERVE
from gradientmail_core.algorithms.merge_interval import LONGEST_INTERVAL, count_busy_seconds
from gradientmail_core.diloco.latest_commit import LatestCommit
from gradientmail_core.diloco.merge_cost import MergeCost, Pace
from gradientmail_core.diloco.merge_weights import count_per_step, find_mixed_units
from gradientmail_core.diloco.rejected_updates import WARMUP_VERSIONS
from gradientmail_core.diloco.suspects import list_alarms
from gradientmail_core.engine.run import Host, Run
from gradientmail_core.events import BudgetLimitsMerges, BudgetTooSmall, IdenticalData, MixedUnits, RareMerges
from gradientmail_core.mailbox.prices import Prices
from gradientmail_core.protocol.heartbeats_and_node_timeouts import Timeouts
from gradientmail_core.protocol.records import RoundRecord

IDENTICAL_COSINE = 0.9999
"""Deltas from different data never agree this well."""


class MergeWarnings:
    """Emits each kind of warning once."""

    def __init__(self) -> None:
        self._has_reported_data = self._has_reported_units = self._has_reported_shortfall = False
        self._alarms: set[object] = set()

    def check_machines(self, host: Host, latest: LatestCommit) -> None:
        """Name the machines that a commit shows to be faulty."""
        for alarm in list_alarms(latest.checks):
            if alarm not in self._alarms:
                self._alarms.add(alarm)
                host.emit(alarm)

    def check_data(self, host: Host, record: RoundRecord) -> None:
        """Warn if the participants of a round read the same batches, or count them in different units."""
        # The nodes of a job train different steps. Its merges are so frequent that a tiny model's deltas agree anyway.
        is_identical = record.cosine is not None and record.cosine > IDENTICAL_COSINE and record.job_steps is None
        if is_identical and not self._has_reported_data:
            self._has_reported_data = True
            host.emit(IdenticalData(tuple(participant.node for participant in record.participants)))
        mixed = find_mixed_units(record.participants)
        if mixed is not None and not self._has_reported_units:
            self._has_reported_units = True
            few, many = mixed
            host.emit(MixedUnits((few.node, many.node), (count_per_step(few), count_per_step(many))))

    def check_interval(self, host: Host, run: Run, latest: LatestCommit) -> None:
        """Warn if the run can't keep its budget, or merges too rarely."""
        if self._has_reported_shortfall or latest.record is None:
            return
        if (warning := find_shortfall(Pace(host, run, latest.record.participant_count), latest)) is not None:
            self._has_reported_shortfall = True
            host.emit(warning)


def find_shortfall(pace: Pace, latest: LatestCommit) -> BudgetTooSmall | BudgetLimitsMerges | RareMerges | None:
    """Return a warning if a commit shows that the run can't keep its budget, or merges too rarely."""
    host, settings, record = pace.host, pace.run.settings, latest.record
    if record is None or len(record.participants) < 2 or (step_seconds := record.estimates.step_seconds) <= 0:
        return None
    codec = pace.choose_delta_codec(pace.find_wanted_interval(latest, record.step) * step_seconds)
    cost, budget = pace.find_cost(codec), settings.budget
    least = cost.find_daily_cost(LONGEST_AFFORDABLE_INTERVAL * step_seconds, host.prices, host.timeouts)
    if budget is not None and least > budget:
        return BudgetTooSmall(budget, least)
    if settings.sync_every:
        return None
    busy = count_busy_seconds(pace.find_transfer_seconds(codec), 0.0) / step_seconds
    wanted = settings.find_wanted_interval(record.step, busy, record.estimates.lag_steps)
    if pace.run.has_job_rhythm:
        wanted = min(
            wanted, math.ceil(max(pace.find_wanted_interval(latest, record.step), busy, record.estimates.lag_steps))
        )
    if (limit := find_budget_limit(cost, wanted, step_seconds, host.prices, host.timeouts)) is not None:
        return limit
    steps = min(participant.steps for participant in record.participants)
    if latest.version > WARMUP_VERSIONS and steps > 2 * LONGEST_INTERVAL:  # the first merges take longer
        return RareMerges(steps, settings.max_cost is not None)
    return None


def find_budget_limit(
    cost: MergeCost, wanted: int, step_seconds: float, prices: Prices, timeouts: Timeouts
) -> BudgetLimitsMerges | None:
    """Return a warning if the default budget makes the interval much longer than the ``wanted`` steps."""
    affordable, budget = math.ceil(cost.find_affordable_interval(prices, timeouts) / step_seconds), cost.settings.budget
    if cost.settings.max_cost is not None or budget is None or affordable <= 2 * wanted:  # less hardly shows in a loss
        return None
    needed = cost.find_daily_cost(wanted * step_seconds, prices, timeouts) / (1 - RESERVE)
    return BudgetLimitsMerges(budget, affordable, wanted, needed)
