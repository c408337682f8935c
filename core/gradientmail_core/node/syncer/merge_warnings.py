"""Warns of mistakes that merges show: identical data, mixed units, faulty machines, and too costly or rare merges."""

import math
from statistics import median_low

from gradientmail_core.algorithms.default_codec import FORMATS
from gradientmail_core.algorithms.job.rhythm import find_usual_interval
from gradientmail_core.algorithms.max_cost import LONGEST_AFFORDABLE_INTERVAL, RESERVE
from gradientmail_core.algorithms.merge_interval import LONGEST_INTERVAL, count_busy_seconds
from gradientmail_core.events import (
    BudgetLimitsMerges,
    BudgetTooSmall,
    IdenticalData,
    MixedUnits,
    RareMerges,
)
from gradientmail_core.job.claims import JobClaims
from gradientmail_core.mailbox.prices import Prices
from gradientmail_core.membership.run import Host, Run
from gradientmail_core.membership.run_view import RunView
from gradientmail_core.node.aggregator.merge_weights import count_per_step, find_mixed_units
from gradientmail_core.node.aggregator.rejected_updates import WARMUP_VERSIONS
from gradientmail_core.node.aggregator.suspects import list_alarms
from gradientmail_core.node.ledger.job_ledger import read_merged_steps
from gradientmail_core.node.ledger.latest_commit import LatestCommit
from gradientmail_core.node.rounds.job_traffic import JobTraffic
from gradientmail_core.node.rounds.merge_cost import MergeCost, Pace
from gradientmail_core.protocol.heartbeats_and_node_timeouts import Timeouts
from gradientmail_core.protocol.records import RoundRecord

IDENTICAL_COSINE = 0.9999
"""Deltas from different data never agree this well."""
SETTLED_VERSION = 3
"""The first version with usable timings. The first merge comes after one step, the second before its delay is known."""


class MergeWarnings:
    """Inspects a node's commits for signs of trouble, and emits each kind of warning once.

    It also reports the expected cost of a shared job. :class:`Node` calls it for each commit.
    """

    def __init__(self) -> None:
        self._has_reported_data = False
        self._has_reported_units = False
        self._has_reported_shortfall = False
        self._reported_alarms: set[object] = set()
        self._priced_nodes = 1  # the number of nodes in the last cost report

    def report_cost(self, run: Run, view: RunView, claims: JobClaims, latest: LatestCommit) -> None:
        """Emit an estimate of what the rest of a shared job will cost in traffic and dollars.

        This happens once several nodes train at a known pace, and again whenever their number has doubled.
        """
        if not view.job_steps or latest.record is None or len(view.nodes.present_nodes()) < 2 * self._priced_nodes:
            return
        host = view.host
        done_steps = len(read_merged_steps(latest))
        step_seconds = latest.estimates.step_seconds
        if latest.version < SETTLED_VERSION or latest.record.participant_count < 2 or step_seconds <= 0:
            return

        # Count the nodes that will train.
        capacity = claims.find_capacity()
        remaining_steps = len(view.job_steps) - done_steps
        spare_nodes = len(capacity.find_spare_nodes()) if claims.may_rest else 0
        nodes = max(1 + len(capacity.others) - spare_nodes, latest.record.participant_count)
        if nodes < 2 * self._priced_nodes or remaining_steps <= 0:
            return
        self._priced_nodes = nodes

        # Predict their merges.
        pace = Pace(host, run, nodes)
        link_seconds = pace.find_transfer_seconds(FORMATS[0]) * host.uploader.busy_share
        busy_steps = count_busy_seconds(link_seconds, 0.0) / step_seconds
        # The first rounds share the link with the initial model, so the shorter of two measures counts.
        snapshot_steps = median_low(participant.steps for participant in latest.record.participants)
        measured_interval = min(capacity.measures.interval, snapshot_steps)
        traffic = JobTraffic(
            cost=pace.find_cost(FORMATS[0]),
            prices=host.prices,
            timeouts=host.timeouts,
            step_seconds=step_seconds,
            bytes_per_second=pace.bytes_per_second,
            shortest=max(measured_interval, busy_steps),
            list_evaluations=view.list_evaluations,
            total=done_steps + remaining_steps,
        )
        host.emit(traffic.predict_cost(done_steps / nodes, remaining_steps / nodes))

    def check_machines(self, host: Host, latest: LatestCommit) -> None:
        """Emit each new warning that a commit calls for: faulty machines, skipped steps, or an unchecked update."""
        for alarm in list_alarms(latest.checks):
            if alarm not in self._reported_alarms:
                self._reported_alarms.add(alarm)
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

    def check_interval(self, host: Host, run: Run, latest: LatestCommit, job_steps: int) -> None:
        """Warn if the run can't keep its budget, or merges too rarely. ``job_steps`` is 0 without a job."""
        if self._has_reported_shortfall or latest.record is None:
            return
        pace = Pace(host, run, latest.record.participant_count)
        warning = find_shortfall(pace, latest, job_steps)
        if warning is not None:
            self._has_reported_shortfall = True
            host.emit(warning)


def find_shortfall(
    pace: Pace, latest: LatestCommit, job_steps: int
) -> BudgetTooSmall | BudgetLimitsMerges | RareMerges | None:
    """Return a warning if a commit shows that the run can't keep its budget, or merges too rarely; otherwise None.

    Args:
        job_steps: The number of steps in the shared job; 0 without one.
    """
    host = pace.host
    settings = pace.run.settings
    record = latest.record
    if record is None or len(record.participants) < 2:
        return None
    step_seconds = record.estimates.step_seconds
    if step_seconds <= 0:
        return None

    # Is the budget too small even for the rarest merges?
    codec = pace.choose_delta_codec(pace.find_wanted_interval(latest, record.step) * step_seconds)
    cost = pace.find_cost(codec)
    budget = settings.budget
    lowest_daily_cost = cost.find_daily_cost(LONGEST_AFFORDABLE_INTERVAL * step_seconds, host.prices, host.timeouts)
    if budget is not None and lowest_daily_cost > budget:
        return BudgetTooSmall(budget, lowest_daily_cost)
    if settings.sync_every:
        return None

    # Does the budget stretch the interval between merges?
    busy_steps = count_busy_seconds(pace.find_transfer_seconds(codec), 0.0) / step_seconds
    warning = None
    if pace.run.has_job_rhythm and job_steps:
        wanted_steps = find_usual_interval(job_steps, pace.nodes, max(busy_steps, record.estimates.lag_steps))
        warning = find_budget_limit(cost, wanted_steps, step_seconds, host.prices, host.timeouts)
    elif not pace.run.has_job_rhythm and settings.max_cost is None:
        wanted_steps = settings.find_wanted_interval(record.step, busy_steps, record.estimates.lag_steps)
        warning = find_budget_limit(cost, wanted_steps, step_seconds, host.prices, host.timeouts)
    if warning is not None:
        return warning

    # Are merges very rare, for whatever reason?
    steps = min(participant.steps for participant in record.participants)
    if latest.version > WARMUP_VERSIONS and steps > 2 * LONGEST_INTERVAL:  # the first merges take longer
        return RareMerges(steps, settings.max_cost is not None)
    return None


def find_budget_limit(
    cost: MergeCost, wanted: int, step_seconds: float, prices: Prices, timeouts: Timeouts
) -> BudgetLimitsMerges | None:
    """Return a warning if the budget more than doubles the interval between merges; otherwise None.

    Args:
        wanted: The steps between two merges if they cost nothing.
    """
    affordable_steps = math.ceil(cost.find_affordable_interval(prices, timeouts) / step_seconds)
    budget = cost.settings.budget
    if budget is None or affordable_steps <= 2 * wanted:  # less hardly shows in a loss
        return None
    needed_budget = cost.find_daily_cost(wanted * step_seconds, prices, timeouts) / (1 - RESERVE)
    return BudgetLimitsMerges(budget, affordable_steps, wanted, needed_budget)
