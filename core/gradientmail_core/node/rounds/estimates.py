"""Measures the usual timings of a fragment's rounds, from which nodes predict the next one."""

import statistics
from collections.abc import Sequence

from gradientmail_core.algorithms.diloco import AUTOMATIC, DiLoCo
from gradientmail_core.node.ledger.collected_snapshots import (
    AcceptedSnapshot,
    CollectedSnapshots,
)
from gradientmail_core.protocol.records import Estimates
from gradientmail_core.utils.clock import smooth

RISING_WEIGHT, FALLING_WEIGHT = 0.1, 0.5
"""The weight of a new measurement in a moving average, if it is higher or lower than that.

The first round can take much longer than the others, and any round can be held up. If that were remembered for long,
the run would merge too rarely.
"""


def median_step_seconds(collected: CollectedSnapshots, estimates: Estimates) -> float:
    """Return the median step time that the accepted snapshots report, or the run's usual one if none reports any."""
    measured = [snapshot.record.step_seconds for snapshot in collected.accepted if snapshot.record.step_seconds > 0]
    return statistics.median(measured) if measured else estimates.step_seconds


def estimate_newest_step(collected: CollectedSnapshots, settings: DiLoCo, estimates: Estimates, now: float) -> int:
    """Estimate the highest step of the run that a participant has reached by ``now``, training on since its snapshot.

    This only decides when the next round is due. The run's step itself counts steps that were trained.
    """
    # A node continues to train after it has published. If its clock counted as of then, nodes that are merged late in
    # the grace period would stay behind by as many steps.
    step_seconds = median_step_seconds(collected, estimates)
    max_steps = settings.sync_every
    if settings.overlap_limit is not None:
        max_steps = min(max_steps, settings.overlap_limit)

    def estimate_clock(snapshot: AcceptedSnapshot) -> int:
        usually_waits = settings.overlap_steps == AUTOMATIC and snapshot.record.lag_steps == 0
        if step_seconds <= 0 or snapshot.record.has_stopped_training or usually_waits:
            return snapshot.record.run_step
        steps_since = int(min(max(now - snapshot.accepted_at, 0.0) / step_seconds, max_steps))
        return snapshot.record.run_step + steps_since

    return max(map(estimate_clock, collected.accepted), default=0)


def measure_speeds(accepted: Sequence[AcceptedSnapshot]) -> dict[str, float]:
    """Return the samples per second of each node that has measured its steps."""
    return {
        snapshot.record.node: snapshot.record.tokens / snapshot.record.steps / snapshot.record.step_seconds
        for snapshot in accepted
        if snapshot.record.step_seconds > 0 and snapshot.record.tokens > 0
    }


def update_estimates(estimates: Estimates, collected: CollectedSnapshots, *, grace: float, sync: float) -> Estimates:
    """Return a fragment's moving averages of timings and delta norm, updated with one more round.

    Args:
        grace: The round's grace period in seconds.
        sync: The seconds that it took to merge and commit.
    """

    def update(usual: float, measured: float) -> float:
        weight = RISING_WEIGHT if measured > usual else FALLING_WEIGHT
        return smooth(usual if usual > 0 else None, float(measured), weight)

    accepted = collected.accepted
    if not accepted or collected.first_at is None:
        return estimates
    quorum_seconds = max((collected.quorum_at or collected.first_at) - collected.first_at, 0.0)
    median_lag = statistics.median_low(snapshot.record.lag_steps for snapshot in accepted)
    median_norm = statistics.median_low(snapshot.scaled_norm for snapshot in accepted)
    lag_steps = update(estimates.lag_steps, median_lag)
    return Estimates(
        step_seconds=update(estimates.step_seconds, median_step_seconds(collected, estimates)),
        quorum_seconds=update(estimates.quorum_seconds, quorum_seconds),
        commit_seconds=update(estimates.commit_seconds, sync),
        grace_seconds=grace,
        delta_norm=update(estimates.delta_norm, median_norm),
        lag_steps=round(lag_steps, 1),  # estimates may only grow by a factor, so a tiny one would stay small for long
        slowest_step_seconds=max(snapshot.record.step_seconds for snapshot in accepted),
    )
