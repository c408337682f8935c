"""Applies what this node has measured to the rules for the interval between merges and for the format of deltas.

The rules themselves are in :mod:`~gradientmail_core.algorithms.schedule` and
:mod:`~gradientmail_core.algorithms.number_formats`.
"""

import math
from dataclasses import dataclass

from gradientmail_core.algorithms import number_formats, schedule
from gradientmail_core.algorithms.diloco import AUTOMATIC
from gradientmail_core.diloco.budget import RESERVE, MergeCost
from gradientmail_core.diloco.latest_commit import LatestCommit
from gradientmail_core.diloco.outliers import WARMUP_VERSIONS
from gradientmail_core.engine.run import Host, Run
from gradientmail_core.events import BudgetLimitsMerges, BudgetTooSmall, RareMerges


@dataclass(frozen=True, slots=True)
class Pace:
    """A node's view of a run in which so many ``nodes`` train."""

    host: Host
    run: Run
    nodes: int

    @property
    def _parameters(self) -> int:
        return round(self.host.scale * sum(layout.size for layout in self.run.layouts))

    def _cost(self, delta_codec: str) -> MergeCost:
        return MergeCost(self.run.settings, self._parameters, self.nodes, delta_codec)

    def find_transfer_seconds(self, delta_codec: str) -> float:
        """Return for how long a merge of the whole model occupies this node's connection."""
        speed = self.host.uploader.measured_speed or number_formats.ASSUMED_BYTES_PER_SECOND
        return self._cost(delta_codec).link_bytes / speed

    def find_affordable_interval(self, delta_codec: str) -> float:
        """Return how many seconds the budget wants between two merges."""
        return self._cost(delta_codec).find_affordable_interval(self.host.prices, self.host.timeouts)

    def choose_delta_codec(self, step: int, step_seconds: float, *, is_alone: bool = False) -> str:
        """Return the format of this node's delta at a ``step`` of the run."""
        settings = self.run.settings
        if settings.delta_codec != AUTOMATIC:
            return settings.delta_codec
        if is_alone:
            return number_formats.choose_lone_codec(self._parameters)
        wanted = settings.find_wanted_interval(step) * step_seconds
        # If the budget holds the run back anyway, a format is affordable whose bytes cost little beside the requests.
        least = (1 + RESERVE) * self.find_affordable_interval(number_formats.FORMATS[0])
        return number_formats.choose_delta_codec(
            self._parameters,
            wanted,
            self.find_transfer_seconds,
            lambda codec: self.find_affordable_interval(codec) <= max(wanted, least),
            has_feedback=settings.feedback_decay is not None,
        )

    def find_shortfall(self, latest: LatestCommit) -> BudgetTooSmall | BudgetLimitsMerges | RareMerges | None:
        """Return a warning if a commit shows that the run can't keep its budget, or merges too rarely."""
        host, settings, record = self.host, self.run.settings, latest.record
        if record is None or len(record.participants) < 2 or (step_seconds := record.estimates.step_seconds) <= 0:
            return None
        codec = self.choose_delta_codec(record.step, step_seconds)
        cost, budget = self._cost(codec), settings.budget
        least = cost.find_daily_cost(schedule.LONGEST_AFFORDABLE_INTERVAL * step_seconds, host.prices, host.timeouts)
        if budget is not None and least > budget:
            return BudgetTooSmall(budget, least)
        if settings.sync_every:
            return None
        affordable = math.ceil(self.find_affordable_interval(codec) / step_seconds)
        busy = schedule.count_busy_seconds(self.find_transfer_seconds(codec), 0.0) / step_seconds
        wanted = settings.find_wanted_interval(record.step, busy, record.estimates.lag_steps)
        if settings.max_cost is None and budget is not None and affordable > 2 * wanted:  # less hardly shows in a loss
            needed = cost.find_daily_cost(wanted * step_seconds, host.prices, host.timeouts) / (1 - RESERVE)
            return BudgetLimitsMerges(budget, affordable, wanted, needed)
        steps = min(participant.steps for participant in record.participants)
        if latest.version > WARMUP_VERSIONS and steps > 2 * schedule.LONGEST_INTERVAL:  # the first merges take longer
            return RareMerges(steps, settings.max_cost is not None)
        return None
