"""The numbers that a session gives to a trainer's logs and progress bar, and to its user at the end."""

from typing import Final

from gradientmail_core.errors import GradientMailError
from gradientmail_core.events import DATA_UNIT, SessionSummary
from gradientmail_core.membership.learner_interface import LearnerInterface
from gradientmail_core.membership.run_lookup import list_heartbeat_keys
from gradientmail_core.node.learner.learner import Learner
from gradientmail_core.protocol.heartbeats_and_node_timeouts import LEARNING_STATES, PAUSED_STATES
from gradientmail_core.session.runtime.wiring import Parts
from gradientmail_core.utils.clock import DeadlineExceeded

LAST_LISTING_SECONDS: Final = 1.0  # a sentence of the summary isn't worth a longer wait

METRIC_PREFIX: Final = "gradientmail/"
"""The start of every metric's name in the logs."""

MERGE_METRICS: Final = ("round", "live_nodes")
"""The metrics that are renewed at each merge."""

PROGRESS_BAR_METRICS: Final = {"live_nodes": "machines"}
"""The metrics in the progress bar of a Hugging Face ``Trainer``, with their labels."""


def collect_metrics(parts: Parts, learner: LearnerInterface | None) -> dict[str, float]:
    """Return numbers for a progress bar or a logger, by name. Before the run is joined, there is no ``learner``."""
    engine = parts.engine
    statistics = parts.statistics
    usage = parts.meter.usage
    return {
        "round": float(engine.rounds_seen),
        "live_nodes": float(engine.live_trainers if learner is not None else 0),
        "merged_tokens": float(engine.merged_tokens),
        "merged_rounds": float(statistics.merged_rounds),
        "bytes_up": float(usage.bytes_up),
        "bytes_down": float(usage.bytes_down),
        "requests": float(usage.requests),
        "stall_seconds": statistics.stall_seconds,
        "global_step": float(learner.state.global_step if learner is not None else 0),
        **statistics.describe_newest_round(),
        **({} if statistics.learning_rate is None else {"learning_rate": statistics.learning_rate}),
    }


async def find_still_training(parts: Parts, seconds: float) -> tuple[str, ...]:
    """Return the names of the other nodes that keep training after this one leaves, for its summary.

    This reads their heartbeats again, because whatever ends this node often ends the others at the same moment. The
    result is empty if this node has failed, or if the store doesn't answer within ``seconds`` (at most one).
    """
    host = parts.host
    nodes = parts.engine.run_view.nodes
    others = set(nodes.live_trainers()) - nodes.silent - nodes.late - {host.node}
    if not others or parts.engine.failure is not None:
        return ()
    try:
        keys = await host.clock.within(min(seconds, LAST_LISTING_SECONDS), list_heartbeat_keys(host))
    except (DeadlineExceeded, GradientMailError):
        return ()
    states = {key.node: key.state for key in sorted(keys, key=lambda key: key.number)}
    return tuple(sorted(node for node in others if states.get(node) in LEARNING_STATES | PAUSED_STATES))


def summarize(parts: Parts, learner: LearnerInterface, still_training: tuple[str, ...]) -> SessionSummary:
    """Return the event that sums up a session at its end: its steps, merges, traffic and cost.

    ``still_training`` names the other nodes that continue.
    """
    statistics = parts.statistics
    usage = parts.meter.usage
    prices = parts.host.prices
    node = parts.host.node
    return SessionSummary(
        node=node,
        url=parts.host.mailbox.url,
        steps=learner.state.local_step,
        merges=statistics.merges,
        shared_merges=statistics.shared_merges,
        lone_merges=statistics.lone_merges,
        waited_seconds=statistics.stall_seconds,
        bytes_up=usage.bytes_up,
        bytes_down=usage.bytes_down,
        dollars=prices.cost(usage.puts + usage.creates + usage.lists, usage.gets, usage.bytes_down),
        store=prices.store,
        provider_dollars=prices.count_provider_dollars(usage.bytes_up, usage.bytes_down),
        tokens_of_others=max(statistics.tokens_of_others, 0) // len(learner.versions),
        other_nodes=tuple(name for name in statistics.other_nodes if name != node),
        refusals=tuple(statistics.refusals),
        still_training=still_training,
        data_unit=parts.engine.run_view.data_unit or DATA_UNIT,
        fragments=len(learner.versions) if isinstance(learner, Learner) else 1,  # gossip merges all at once
    )
