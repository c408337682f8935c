"""Measures the snapshots of a shared job: for the outer step, and for the nodes' rates and number."""

import math
from collections.abc import Sequence
from statistics import fmean, median_high

from gradientmail_core.algorithms.job_rate import Scaling, compute_noise_cosine
from gradientmail_core.algorithms.job_rules import JobRules
from gradientmail_core.algorithms.job_step import JobStep
from gradientmail_core.algorithms.outer_optimizers import Isotropic
from gradientmail_core.clock import smooth
from gradientmail_core.diloco.collected_snapshots import AcceptedSnapshot
from gradientmail_core.protocol.records import JobMeasures
from gradientmail_core.tensors.schema import FragmentLayout


def plan_step(
    outer: Isotropic,
    layout: FragmentLayout,
    accepted: Sequence[AcceptedSnapshot],
    weights: Sequence[float],
    merged_squares: Sequence[float],
    boost: float,
    rules: JobRules,
) -> JobStep:
    """Return the outer step for snapshots whose mean has these squared lengths in its pieces."""
    gains = {}
    for index, (piece, after) in enumerate(zip(layout.pieces, merged_squares, strict=True)):
        before = math.fsum(weight * one.squares[index] for one, weight in zip(accepted, weights, strict=True))
        # More than the number of nodes isn't noise: the nodes pull in opposite directions.
        gains[piece] = min(max(before / after, 1.0), len(accepted)) if after > 0 else 1.0
    nodes = count_nodes(accepted)
    boost *= min(nodes - 1, 1.0) ** rules.lone_exponent
    return JobStep(outer, layout, gains, len(accepted), nodes, boost, rules=rules)


def count_nodes(accepted: Sequence[AcceptedSnapshot]) -> float:
    """Return how many nodes with equal steps the snapshots are worth. One with very few steps hardly counts."""
    steps = [one.record.steps for one in accepted]
    return sum(steps) ** 2 / sum(count**2 for count in steps)


def find_trend(cosine: float, accepted: Sequence[AcceptedSnapshot], memory: float, rules: JobRules) -> float:
    """Return by how much the ``cosine`` of a merge with the earlier ones exceeds that of noise."""
    scaling = Scaling(round(count_nodes(accepted))).with_rules(rules)
    momentum = scaling.fade_momentum(rules.usual_momentum) if rules.subtracts_momentum else 0.0
    rounding = fmean(rules.rounding_share * (one.record.codec == "INT2") for one in accepted)
    steps = fmean(one.record.steps for one in accepted)
    return min(max(cosine - compute_noise_cosine(momentum, steps, memory, rounding), -1.0), 1.0)


def update_measures(
    usual: JobMeasures | None, accepted: Sequence[AcceptedSnapshot], trend: float | None, rules: JobRules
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
        limited = min(measured, rules.max_growth * before)
        return round(smooth(before, limited, rules.new_weight) if before else measured, 2)

    trend = usual.trend if trend is None else round(smooth(usual.trend or 0.0, trend, rules.new_weight), 4)
    return JobMeasures(update(usual.interval, interval), update(usual.delay, delay), trend)
