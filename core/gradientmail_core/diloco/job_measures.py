"""Measures the snapshots of a shared job: for the outer step, and for the nodes' rates and number."""

import math
from collections.abc import Sequence
from statistics import fmean, median_high

from gradientmail_core.algorithms.job_rate import USUAL_MOMENTUM, Scaling, compute_noise_cosine
from gradientmail_core.algorithms.job_step import JobStep
from gradientmail_core.algorithms.outer_optimizers import Isotropic
from gradientmail_core.clock import smooth
from gradientmail_core.diloco.collected_snapshots import AcceptedSnapshot
from gradientmail_core.protocol.records import JobMeasures
from gradientmail_core.tensors.schema import FragmentLayout

NEW_WEIGHT = 0.3
"""A short job has only 30 merges, so the measures follow the last few."""
MAX_GROWTH = 2.0
"""A round that was held up, as by a crash, counts as at most so many times the usual one."""
ROUNDING_SHARES = {"INT2": 0.12}
"""Two bits leave out a third of a delta's length. With more bits, the share of its square is negligible."""


def plan_step(
    outer: Isotropic,
    layout: FragmentLayout,
    accepted: Sequence[AcceptedSnapshot],
    weights: Sequence[float],
    merged_squares: Sequence[float],
    boost: float,
) -> JobStep:
    """Return the outer step for snapshots whose mean has these squared lengths in its pieces."""
    gains = {}
    for index, (piece, after) in enumerate(zip(layout.pieces, merged_squares, strict=True)):
        before = math.fsum(weight * one.squares[index] for one, weight in zip(accepted, weights, strict=True))
        # More than the number of nodes isn't noise: the nodes pull in opposite directions.
        gains[piece] = min(max(before / after, 1.0), len(accepted)) if after > 0 else 1.0
    nodes = count_nodes(accepted)
    # A node that has trained nearly alone has lost nothing that a longer or whitened step should make up for.
    return JobStep(outer, layout, gains, len(accepted), nodes, boost * min(nodes - 1, 1.0) ** 2)


def count_nodes(accepted: Sequence[AcceptedSnapshot]) -> float:
    """Return how many nodes with equal steps the snapshots are worth. One with very few steps hardly counts."""
    steps = [one.record.steps for one in accepted]
    return sum(steps) ** 2 / sum(count**2 for count in steps)


def find_trend(cosine: float, accepted: Sequence[AcceptedSnapshot], memory: float) -> float:
    """Return by how much the ``cosine`` of a merge with the earlier ones exceeds that of noise."""
    momentum = Scaling(round(count_nodes(accepted))).fade_momentum(USUAL_MOMENTUM)
    rounding = fmean(ROUNDING_SHARES.get(one.record.codec, 0.0) for one in accepted)
    steps = fmean(one.record.steps for one in accepted)
    return min(max(cosine - compute_noise_cosine(momentum, steps, memory, rounding), -1.0), 1.0)


def update_measures(
    usual: JobMeasures | None, accepted: Sequence[AcceptedSnapshot], trend: float | None
) -> JobMeasures:
    """Return a fragment's measures after a round. ``usual`` is None for the first one, which is due after one step."""
    if usual is None or len(accepted) < 2:
        return usual or JobMeasures()
    # Nodes that stop publish early. Those of a simulation may make several of their own steps for one of the job's.
    records = [one.record for one in accepted if not one.record.has_stopped_training]
    if not records:
        return usual
    interval = float(median_high(one.steps for one in records))
    delay = median_high(len(one.job_steps or ()) * (1 + min(one.lag_steps / one.steps, 1.0)) / 2 for one in records)

    def update(before: float, measured: float) -> float:
        return round(smooth(before, min(measured, MAX_GROWTH * before), NEW_WEIGHT) if before else measured, 2)

    trend = usual.trend if trend is None else round(smooth(usual.trend or 0.0, trend, NEW_WEIGHT), 4)
    return JobMeasures(update(usual.interval, interval), update(usual.delay, delay), trend)
