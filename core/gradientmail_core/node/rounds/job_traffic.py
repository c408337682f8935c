"""Predicts the merges of a shared job, with their bytes and dollars. Both a plan and a running node use it."""

from dataclasses import dataclass, replace
from typing import Final

from gradientmail_core.algorithms.job import rhythm
from gradientmail_core.algorithms.max_cost import RESERVE
from gradientmail_core.events import CostExpected
from gradientmail_core.mailbox.prices import QUOTA_SECONDS, Prices
from gradientmail_core.membership.pulse import choose_pulse_interval
from gradientmail_core.node.rounds.merge_cost import READS_PER_ROUND, MergeCost
from gradientmail_core.protocol.heartbeats_and_node_timeouts import Timeouts
from gradientmail_core.protocol.run_guard import TRUST_SECONDS
from gradientmail_core.utils.units import SECONDS_PER_DAY

GROWTH: Final = 0.05
"""A long job is predicted in pieces. Each is as long as this share of the steps before it."""
REQUESTS_PER_WRITE: Final = 1.5
"""About half of the writes and listings come with a deletion, which is free, but counts for a quota."""
LONGEST_SECONDS: Final = 7 * SECONDS_PER_DAY
"""A job may be endless, so a node predicts no more than a week."""
USUAL_RENT: Final = 0.4 * 24
"""Dollars a day for a small GPU. A node doesn't know its own rent."""
DEAR_SHARE, DEAR_DOLLARS = 0.5, 0.5
"""A bill rivals the rent from ``DEAR_SHARE`` of it on. Below ``DEAR_DOLLARS`` for all machines, it needs no remedy."""


@dataclass(frozen=True, slots=True)
class JobTraffic:
    """Predicts a shared job's number of merges, and a node's traffic, requests and dollars.

    Attributes:
        cost: The cost of one merge. Its number format doesn't matter, because one is chosen for each merge.
        step_seconds: The time of a training step.
        bytes_per_second: The speed of a node's connection.
        shortest: The fewest steps of a node between two merges.
        list_evaluations: Returns the steps at which the job evaluates, within a range.
        total: The number of steps in the job.
    """

    cost: MergeCost
    prices: Prices
    timeouts: Timeouts
    step_seconds: float
    bytes_per_second: float
    shortest: float
    list_evaluations: rhythm.ListSteps
    total: int

    @property
    def idle_writes(self) -> float:
        """A node's heartbeats and listings per second. A job's frequent heartbeats come on top of the usual ones."""
        pulse_seconds = choose_pulse_interval(self.timeouts, self.prices, self.cost.settings.budget)
        return 2 / self.timeouts.heartbeat_interval + (2 / pulse_seconds if pulse_seconds else 0.0)

    @property
    def idle_reads(self) -> float:
        """How often in a second a node checks that its run is still there.

        It does so before it deletes an old heartbeat, and before it writes one if the last check is too old.
        """
        heartbeats = self.idle_writes / 2
        return heartbeats if heartbeats * TRUST_SECONDS > 1 else 2 * heartbeats

    @property
    def idle_requests(self) -> float:
        """A node's requests of all kinds per second, apart from merges."""
        return REQUESTS_PER_WRITE * self.idle_writes + self.idle_reads

    @property
    def idle_dollars(self) -> float:
        """The dollars per second that a node's requests cost, apart from merges."""
        return self.prices.cost(self.idle_writes, self.idle_reads, 0)

    @property
    def _merge_writes(self) -> float:
        """A node's usual number of writes in a merge of the model. Each round has about two more writes than nodes."""
        return self.cost.settings.fragments * (1 + 2 / self.cost.nodes)

    def find_merge(self, step: float) -> tuple[float, MergeCost]:
        """Return the steps between two merges and the cost of one, when each node has made ``step`` steps."""
        cost = self.cost
        job_step = round(step * cost.nodes)
        wanted = rhythm.find_wanted_interval(job_step, cost.nodes, self.list_evaluations, self.total)
        wanted = cost.settings.sync_every or wanted
        codec = cost.choose_job_codec(wanted * self.step_seconds, self.bytes_per_second, self.prices, self.timeouts)
        cost = replace(cost, delta_codec=codec)
        affordable_seconds = cost.find_affordable_interval(self.prices, self.timeouts)
        interval = rhythm.choose_interval(wanted, self.step_seconds, 0.0, affordable_seconds)
        return max(interval, self.shortest), cost

    def count_merges(self, step: float, steps: float) -> tuple[float, float, float]:
        """Predict the merges during a node's next ``steps``, after it has made ``step`` steps.

        Returns:
            The number of merges, the bytes that the node uploads, and the bytes that it downloads.
        """
        merges = 0.0
        up = 0.0
        down = 0.0
        last_step = step + steps
        while step < last_step:
            piece = min(max(GROWTH * step, 1.0), last_step - step)
            interval, cost = self.find_merge(step + piece / 2)
            count = piece / interval
            step += piece
            merges += count
            up += count * cost.bytes_up
            down += count * cost.bytes_down
        return merges, up, down

    def predict_cost(self, step: float, steps: float) -> CostExpected:
        """Return an event with the time, traffic and dollars of a node's next ``steps`` after ``step``.

        It covers at most a week, and includes advice if the bill is high or the store's quota is at risk.
        """
        seconds = min(steps * self.step_seconds, LONGEST_SECONDS)
        cost = self.cost
        prices = self.prices
        merges, up, down = self.count_merges(step, seconds / self.step_seconds)
        reads = merges * cost.settings.fragments * READS_PER_ROUND
        store_dollars = prices.cost(merges * self._merge_writes, reads, down) + seconds * self.idle_dollars
        provider_dollars = prices.count_provider_dollars(up, down)
        advice = (
            advise_on_bill(prices, cost.nodes, seconds, store_dollars, provider_dollars),
            self.advise_on_quota(step),
        )
        remedy = " ".join(filter(None, advice))
        return CostExpected(
            cost.nodes, seconds, round(up), round(down), store_dollars, provider_dollars, prices.store, remedy
        )

    def advise_on_quota(self, step: float) -> str:
        """Return a warning if the nodes may exceed the store's quota at ``step``; otherwise an empty text."""
        interval, cost = self.find_merge(step)
        writes = cost.nodes * (self.idle_writes + self._merge_writes / interval / self.step_seconds)
        requests = REQUESTS_PER_WRITE * writes * QUOTA_SECONDS
        if not 0 < self.prices.quota < requests:
            return ""
        return (
            f"The machines make about {round(requests, -2):,.0f} writes, listings and deletions in five minutes, and "
            f"{self.prices.store} allows a free account {self.prices.quota:,} API requests. If these count, the run "
            "stalls for minutes at a time: then use another store, such as Cloudflare R2."
        )


def advise_on_bill(
    prices: Prices,
    nodes: int,
    seconds: float,
    store: float,
    provider: float,
    rent: float = USUAL_RENT,
    *,
    is_limited: bool = False,
) -> str:
    """Return advice on lowering the cost of merges if it rivals a machine's rent; otherwise an empty text.

    Args:
        seconds: The period that the two amounts are for.
        store: The dollars that the store charges for each node.
        provider: The dollars that each node's provider charges for traffic.
        rent: A machine's rent in dollars per day.
        is_limited: Whether the budget holds the job back. The user is then told to raise it, so a lower one is no
            remedy.
    """
    daily = (store + provider) * SECONDS_PER_DAY / seconds
    if daily < DEAR_SHARE * rent or nodes * (store + provider) < DEAR_DOLLARS:
        return ""
    text = f"Merging costs ${daily / 24:,.2f} an hour for each machine, which rivals a rent of ${rent / 24:,.2f}."
    if provider > store:
        return f"{text} Rent machines with free traffic, or use a bucket in their own cloud and region."
    if prices.egress_byte:
        text += " Downloads from Cloudflare R2 are free."
    if is_limited or (1 - RESERVE) * daily < DEAR_SHARE * rent:  # or the budget below would hardly lower the bill
        return text
    risk = "with rarer merges, machines may rest, and the model can be worse"
    return f'{text} max_cost="{DEAR_SHARE * rent:.3g}/day" limits it, but {risk}.'
