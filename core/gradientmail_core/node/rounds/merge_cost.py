"""Estimates what a merge costs in bytes, seconds and dollars, and chooses the deltas' number format from that."""

import math
from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Final

from gradientmail_core.algorithms import default_codec
from gradientmail_core.algorithms.default_codec import (
    EXACT,
    FORMATS,
    MAX_EXACT_JOB_PARAMETERS,
    MAX_EXACT_PARAMETERS,
    count_bytes,
    find_change_codec,
)
from gradientmail_core.algorithms.diloco import AUTOMATIC, DiLoCo
from gradientmail_core.algorithms.full_copy_interval import COPY_EVERY, MAX_CHANGES
from gradientmail_core.algorithms.job import rhythm
from gradientmail_core.algorithms.max_cost import RESERVE, compute_affordable_interval
from gradientmail_core.algorithms.merge_interval import count_busy_seconds
from gradientmail_core.mailbox.prices import Prices
from gradientmail_core.membership.run import Host, Run
from gradientmail_core.node.ledger.job_ledger import read_merged_steps
from gradientmail_core.node.ledger.latest_commit import LatestCommit
from gradientmail_core.protocol.heartbeats_and_node_timeouts import Timeouts
from gradientmail_core.protocol.records import Section
from gradientmail_core.utils.units import SECONDS_PER_DAY

READS_PER_ROUND, AGGREGATOR_WRITES = 12, 8
"""Each node's reads and the aggregator's writes in a round, as upper bounds from simulations.

Most reads of a node ask for an object that isn't there yet.
"""
SLOW_BYTES_PER_SECOND: Final = 1.25e6
"""10 Mbit/s, a slow upload at home."""
CPU_MERGE_SECONDS: Final = 20e-9
"""A node's work for each parameter of a merge, beside a training on its CPU. On an idle core, it is about 12 ns."""


@dataclass(frozen=True, slots=True)
class MergeCost:
    """Estimates the bytes and dollars of one merge of the whole model, and the interval that a budget allows.

    Attributes:
        parameters: The number of parameters in the model.
        nodes: How many nodes take part.
        delta_codec: The number format of their deltas.
    """

    settings: DiLoCo
    parameters: int
    nodes: int
    delta_codec: str
    copy_share: float = 1.0
    """The size of a compressed full copy, as a share of its size in fp32."""

    @property
    def _delta_bytes(self) -> int:
        """The size of one node's deltas for the whole model."""
        return count_bytes(self.delta_codec, self.parameters)

    @property
    def _commit_bytes(self) -> int:
        """The size of a merge's result for the whole model: its change, or all parameters if no change is stored."""
        codec = self.settings.commit_codec
        codec = find_change_codec([self.delta_codec]) if codec == AUTOMATIC else codec
        return count_bytes(codec or self.settings.master_dtype, self.parameters)

    @property
    def copy_bytes(self) -> float:
        """The size of a full copy of the parameters, with the outer optimizer's state."""
        state_codec = "F32" if self.settings.momentum_dtype == AUTOMATIC else self.settings.momentum_dtype
        state_bytes_per_parameter = len(self.settings.outer.state_names()) * count_bytes(state_codec, 2**16) / 2**16
        return (4 * self.copy_share + state_bytes_per_parameter) * self.parameters

    @property
    def bytes_up(self) -> float:
        """The bytes that a node uploads for a merge, on average.

        These are its deltas, but for the fragments that it aggregates the results and full copies instead.
        """
        copies_per_merge = max(1 / COPY_EVERY, self._commit_bytes / max(4 * self.parameters, 1) / MAX_CHANGES)
        aggregator_bytes = self._commit_bytes + self.copy_bytes * copies_per_merge
        return self._delta_bytes + (aggregator_bytes - self._delta_bytes) / max(self.nodes, 1)

    @property
    def bytes_down(self) -> float:
        """The average bytes that a node downloads for a merge: others' deltas as aggregator, else the result."""
        return (self._delta_bytes + self._commit_bytes) * (1 - 1 / max(self.nodes, 1))

    @property
    def link_bytes(self) -> float:
        """The bytes that an aggregator transfers for a merge, in the busier direction of its connection."""
        own_share = 1 / max(min(self.nodes, self.settings.fragments), 1)  # of the model, which this node aggregates
        up = self._commit_bytes * own_share + self._delta_bytes * (1 - own_share)
        down = self._delta_bytes * (self.nodes - 1) * own_share + self._commit_bytes * (1 - own_share)
        return max(up, down)

    def estimate_seconds(self, bytes_per_second: float, *, trains_on_cpu: bool) -> float:
        """Return the least time between two merges: for the deltas to go up and the result to come down, in turn.

        Beside a GPU, the processor's part is small. A training on the CPU leaves it so little time that it counts.
        """
        work_seconds = CPU_MERGE_SECONDS * self.parameters if trains_on_cpu else 0.0
        return max(2 * self.link_bytes / bytes_per_second, count_busy_seconds(0.0, work_seconds, spares_processor=True))

    def count_dollars(self, prices: Prices) -> float:
        """Return the average price of one merge for each node: the store's requests and traffic, and its provider's."""
        fragments = self.settings.fragments
        writes = fragments * (1 + AGGREGATOR_WRITES / max(self.nodes, 1))
        store = prices.cost(writes, fragments * READS_PER_ROUND, self.bytes_down)
        return store + prices.count_provider_dollars(self.bytes_up, self.bytes_down)

    def find_affordable_interval(self, prices: Prices, timeouts: Timeouts) -> float:
        """Return how many seconds must pass between two merges to stay within the budget.

        The result is 0 without a budget, or if merging costs nothing.
        """
        budget = self.settings.budget
        if budget is None:
            return 0.0
        return compute_affordable_interval(budget, self.count_dollars(prices), estimate_idle_cost(prices, timeouts))

    def choose_delta_codec(self, wanted: float, bytes_per_second: float, prices: Prices, timeouts: Timeouts) -> str:
        """Return the number format for deltas: the configured one, or else the finest that link and budget allow.

        Args:
            wanted: The seconds between two merges if they cost nothing.
            bytes_per_second: The speed of this node's connection.
        """
        if self.settings.delta_codec != AUTOMATIC:
            return self.settings.delta_codec
        costs = {codec: replace(self, delta_codec=codec) for codec in FORMATS}
        # If the budget holds the run back anyway, a format is affordable whose bytes cost little beside the requests.
        min_seconds = (1 + RESERVE) * costs[FORMATS[0]].find_affordable_interval(prices, timeouts)
        return default_codec.choose_delta_codec(
            self.parameters,
            wanted,
            lambda codec: costs[codec].link_bytes / bytes_per_second,
            lambda codec: costs[codec].find_affordable_interval(prices, timeouts) <= max(wanted, min_seconds),
            has_feedback=self.settings.feedback_decay is not None,
        )

    def choose_job_codec(self, wanted: float, bytes_per_second: float, prices: Prices, timeouts: Timeouts) -> str:
        """Return the number format for a shared job's deltas: two bits for a large model with the default settings.

        The job's next merge soon sends what two bits leave out. In other cases, :meth:`choose_delta_codec` decides,
        with the same arguments, but only a tiny model gets more than eight bits.
        """
        is_automatic = self.settings.delta_codec == AUTOMATIC and not self.settings.sync_every
        may_round = is_automatic and self.settings.feedback_decay is not None
        if may_round and self.parameters > MAX_EXACT_PARAMETERS:
            return FORMATS[0]
        codec = self.choose_delta_codec(wanted, bytes_per_second, prices, timeouts)
        return FORMATS[-2] if may_round and codec == EXACT and self.parameters > MAX_EXACT_JOB_PARAMETERS else codec

    def find_daily_cost(self, interval_seconds: float, prices: Prices, timeouts: Timeouts) -> float:
        """Return the dollars for each node and day, including heartbeats, if merges are ``interval_seconds`` apart."""
        return estimate_idle_cost(prices, timeouts) + self.count_dollars(prices) * SECONDS_PER_DAY / interval_seconds


def guess_delta_codec(setting: str, sections: Iterable[Section]) -> str:
    """Infer which number format the deltas of a commit had, from the format of its change.

    Args:
        setting: The run's ``delta_codec``. Unless it is ``"auto"``, it is the answer.
        sections: The payloads that the commit names.
    """
    if setting != AUTOMATIC:
        return setting
    change_codecs = (section.codec for section in sections if section.name == "change")
    return next((codec for codec in change_codecs if codec in FORMATS), EXACT)


def estimate_idle_cost(prices: Prices, timeouts: Timeouts) -> float:
    """Return the dollars per day for which a node writes its heartbeats and lists those of the others."""
    return prices.cost(2 * SECONDS_PER_DAY / timeouts.heartbeat_interval, 0, 0)


@dataclass(frozen=True, slots=True)
class Pace:
    """Estimates the cost and transfer time of a run's merges, and chooses their interval and number format.

    It applies :class:`MergeCost` to this node's connection and prices.

    Attributes:
        nodes: How many nodes train.
        slowest_speed: The bytes per second of another node's slow connection. That node has to download what this one
            sends. If it fell behind, the others would merge without it.
    """

    host: Host
    run: Run
    nodes: int
    slowest_speed: float = math.inf

    @property
    def _parameters(self) -> int:
        """The number of the model's parameters, scaled up if a simulation lets it stand for a larger one."""
        return round(self.host.scale * sum(layout.size for layout in self.run.layouts))

    @property
    def bytes_per_second(self) -> float:
        """This node's measured upload speed, or an assumed one until it is measured."""
        return self.host.uploader.measured_speed or default_codec.ASSUMED_BYTES_PER_SECOND

    def find_cost(self, delta_codec: str) -> MergeCost:
        """Return the cost model for a merge of the whole model with deltas in this number format."""
        return MergeCost(self.run.settings, self._parameters, self.nodes, delta_codec)

    def find_transfer_seconds(self, delta_codec: str) -> float:
        """Return for how many seconds a merge of the whole model occupies this node's connection."""
        return self.find_cost(delta_codec).link_bytes / self.bytes_per_second

    def estimate_merge_seconds(self, *, will_measure: bool) -> float:
        """Return the least time between two merges that this node's connection and processor allow.

        A connection that isn't measured counts as fast, because a node that rests might never measure it.

        Args:
            will_measure: Whether an upload is about to measure it. It then counts as slow until that ends.
        """
        speed = self.host.uploader.measured_speed or (SLOW_BYTES_PER_SECOND if will_measure else math.inf)
        return self.find_cost(FORMATS[0]).estimate_seconds(speed, trains_on_cpu=self.host.trains_on_cpu)

    def find_affordable_interval(self, delta_codec: str) -> float:
        """Return how many seconds must pass between two merges to stay within the budget; 0 without a budget."""
        return self.find_cost(delta_codec).find_affordable_interval(self.host.prices, self.host.timeouts)

    def find_wanted_interval(self, latest: LatestCommit, step: int) -> int:
        """Return how many steps should lie between two merges if they cost nothing.

        A shared job goes by the steps that the ``latest`` commit contains, and any other run by its current ``step``.
        """
        if self.run.has_job_rhythm:
            return rhythm.find_wanted_interval(len(read_merged_steps(latest)), self.nodes)
        return self.run.settings.find_wanted_interval(step)

    def choose_delta_codec(self, wanted: float, *, is_alone: bool = False) -> str:
        """Return the name of the number format for this node's delta.

        Args:
            wanted: The seconds between two merges if they cost nothing.
            is_alone: Whether this node trains alone and commits its own training.
        """
        if is_alone and self.run.settings.delta_codec == AUTOMATIC:
            return default_codec.choose_lone_codec(self._parameters)
        cost = self.find_cost(FORMATS[0])
        choose = cost.choose_job_codec if self.run.splits_work else cost.choose_delta_codec
        speed = min(self.bytes_per_second, self.host.uploader.slow_speed, self.slowest_speed)
        return choose(wanted, speed, self.host.prices, self.host.timeouts)
