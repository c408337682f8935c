"""Which numbers a session gives to a trainer's logs, and which of them its progress bar shows."""

from typing import Final

from gradientmail_core.engine.learner_interface import LearnerInterface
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
