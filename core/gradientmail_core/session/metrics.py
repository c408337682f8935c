"""The numbers that a session gives to a trainer's logs and progress bar, and to its user at the end."""

from typing import Final

from gradientmail_core.diloco.learner import Learner
from gradientmail_core.engine.learner_interface import LearnerInterface
from gradientmail_core.events import SessionSummary
from gradientmail_core.session.wiring import Parts

METRIC_PREFIX: Final = "gradientmail/"
"""The start of every metric's name in the logs."""

PROGRESS_BAR_METRICS: Final = {"round": "round", "live_nodes": "nodes"}
"""The metrics that the progress bar shows, with their labels in that of a ``Trainer``. Logs contain all of them."""


def collect_metrics(parts: Parts, learner: LearnerInterface | None) -> dict[str, float]:
    """Return numbers for a progress bar or a logger, by name. Before the run is joined, there is no ``learner``."""
    engine, statistics, usage = parts.engine, parts.statistics, parts.meter.usage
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
    }


def summarize(parts: Parts, learner: LearnerInterface, *, is_job_complete: bool) -> SessionSummary:
    """Return what the session has done and cost. After a complete job, no other node counts as still training."""
    statistics, usage, prices, node = parts.statistics, parts.meter.usage, parts.host.prices, parts.host.node
    training = () if is_job_complete else parts.engine.run_view.nodes.live_learners()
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
        tokens_of_others=max(statistics.tokens_of_others, 0) // len(learner.versions),
        other_nodes=tuple(name for name in statistics.other_nodes if name != node),
        refusals=tuple(statistics.refusals),
        still_training=tuple(name for name in training if name != node),
        fragments=len(learner.versions) if isinstance(learner, Learner) else 1,  # gossip merges all at once
    )
