"""How often a run can merge within its budget (``max_cost``)."""

from gradientmail_core.algorithms.diloco import LONGEST_AFFORDABLE_INTERVAL
from gradientmail_core.algorithms.schedule import LONGEST_INTERVAL
from gradientmail_core.diloco.merging import has_buffers
from gradientmail_core.diloco.quorum import WARMUP_VERSIONS
from gradientmail_core.engine.run import Run
from gradientmail_core.events import BudgetTooSmall, RareMerges
from gradientmail_core.mailbox.prices import Prices
from gradientmail_core.protocol.liveness import Timeouts
from gradientmail_core.protocol.records import RoundRecord
from gradientmail_core.tensors.codecs import get_codec

SECONDS_PER_DAY = 86_400
READS_PER_ROUND = 12
"""Of each node. Most of them ask for an object that isn't there yet."""
AGGREGATOR_WRITES = 8
PLANNED_SHARE = 0.9
"""The rest of a budget is for repeated requests, and for nodes that join or take over a fragment."""
LEAST_MERGING_SHARE = 0.1


def find_affordable_interval(run: Run, nodes: int, prices: Prices, timeouts: Timeouts) -> float:
    """Return how many seconds must pass between two merges of the model so that its nodes keep within their budget.

    Returns 0 if the run has no budget, or if merging costs nothing.
    """
    if run.settings.max_cost is None:
        return 0.0
    budget = float(run.settings.max_cost)
    for_merges = max(PLANNED_SHARE * budget - estimate_idle_cost(prices, timeouts), LEAST_MERGING_SHARE * budget)
    return SECONDS_PER_DAY * estimate_merge_cost(run, nodes, prices) / for_merges


def find_shortfall(
    run: Run, record: RoundRecord, prices: Prices, timeouts: Timeouts
) -> BudgetTooSmall | RareMerges | None:
    """Return a warning if a commit shows that the run can't keep its budget, or merges too rarely."""
    settings, step_seconds = run.settings, record.estimates.step_seconds
    if len(record.participants) < 2 or step_seconds <= 0:
        return None
    if settings.max_cost is not None:
        merges = SECONDS_PER_DAY / (LONGEST_AFFORDABLE_INTERVAL * step_seconds)
        least = estimate_idle_cost(prices, timeouts) + merges * estimate_merge_cost(
            run, record.participant_count, prices
        )
        if least > float(settings.max_cost):
            return BudgetTooSmall(float(settings.max_cost), least)
    steps = min(participant.steps for participant in record.participants)
    is_settled = record.round // run.fragment_count > WARMUP_VERSIONS  # the first merges take longer
    if not settings.sync_every and is_settled and steps > 2 * LONGEST_INTERVAL:
        return RareMerges(steps, settings.max_cost is not None)
    return None


def estimate_idle_cost(prices: Prices, timeouts: Timeouts) -> float:
    """Return the dollars per day for which a node writes its heartbeats and lists those of the others."""
    return prices.cost(2 * SECONDS_PER_DAY / timeouts.heartbeat_interval, 0, 0)


def estimate_merge_cost(run: Run, nodes: int, prices: Prices) -> float:
    """Return what it costs each of the ``nodes``, on average, to merge the whole model once, in dollars."""
    settings, nodes = run.settings, max(nodes, 1)  # a round may merge none
    commit_codec = settings.commit_codec or settings.master_dtype
    bytes_down = sum(
        estimate_download(
            layout.size, nodes, settings.delta_codec, settings.master_dtype if has_buffers(layout) else commit_codec
        )
        for layout in run.layouts
    )
    writes = run.fragment_count * (1 + AGGREGATOR_WRITES / nodes)
    return prices.cost(writes, run.fragment_count * READS_PER_ROUND, bytes_down)


def estimate_download(parameters: int, nodes: int, delta_codec: str, commit_codec: str) -> float:
    """Return the bytes that each of the ``nodes`` downloads, on average, to merge so many parameters once."""
    # The aggregator downloads the other nodes' deltas, and they download the result.
    size = sum(part.nbytes for codec in (delta_codec, commit_codec) for part in get_codec(codec).parts(parameters))
    return size * (nodes - 1) / nodes
