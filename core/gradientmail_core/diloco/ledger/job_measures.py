"""Measures the snapshots of a shared job: for the outer step, and for the nodes' rates and number."""

import math
from collections.abc import Iterable, Sequence
from dataclasses import replace
from statistics import fmean, median, median_high

from gradientmail_core.algorithms.job_rate import Scaling, compute_noise_cosine
from gradientmail_core.algorithms.job_rules import JobRules
from gradientmail_core.algorithms.job_step import JobStep
from gradientmail_core.algorithms.outer_optimizers import Isotropic
from gradientmail_core.diloco.ledger.collected_snapshots import AcceptedSnapshot
from gradientmail_core.protocol.records import JobMeasures, SnapshotRecord
from gradientmail_core.tensors.schema import FragmentLayout, Piece
from gradientmail_core.utils.clock import smooth


def limit_continuation(
    rules: JobRules, accepted: Sequence[AcceptedSnapshot], progress: float, *, has_frozen_base: bool
) -> JobRules:
    """Return the job's rules for one merge, with the parts that lengthen the outer step reduced early in the job.

    These parts continue the direction of earlier merges. At first, merges repeat each other even if the steps are long
    enough. A new model doesn't recover from longer ones, and neither do stale weights bear them. But an adapter begins
    at zero, and has far to go in one direction. So the rules stay unchanged on a frozen base, if merges are fast.

    Args:
        progress: The share of the job that is trained.
        has_frozen_base: Whether most of the model isn't trained, as with LoRA.
    """
    if has_frozen_base and median_high(snapshot.record.lag_steps for snapshot in accepted) < rules.slow_lag:
        return rules
    share = 1 - rules.find_early_doubt(progress)
    return replace(rules, continued_gain=share * rules.continued_gain, unwhitened_share=share * rules.unwhitened_share)


def plan_step(
    outer: Isotropic,
    layout: FragmentLayout,
    accepted: Sequence[AcceptedSnapshot],
    weights: Sequence[float],
    merged_squares: Sequence[float],
    boost: float,
    rules: JobRules,
) -> JobStep:
    """Set up a shared job's outer step, from how much averaging has shortened the nodes' deltas in each tensor.

    Args:
        weights: The weight of each accepted snapshot in the mean.
        merged_squares: The squared length of each piece of the mean delta.
        boost: From 0 to 1, how much of the longer outer step is taken. With 0, the step only averages.
    """
    nodes = count_nodes([snapshot.record.steps for snapshot in accepted])
    gains = {}
    for index, (piece, after) in enumerate(zip(layout.pieces, merged_squares, strict=True)):
        before = math.fsum(weight * snapshot.squares[index] for snapshot, weight in zip(accepted, weights, strict=True))
        # More than the number of nodes isn't noise: the nodes pull in opposite directions.
        gains[piece] = min(max(before / after, 1.0), len(accepted)) if after > 0 else 1.0
    return JobStep(outer, layout, gains, len(accepted), nodes, boost, rules=rules)


def count_nodes(steps: Sequence[int]) -> float:
    """Return the effective number of nodes in a merge, given the steps in each one's snapshot.

    Nodes with equal steps count fully, and a node with very few hardly counts.
    """
    return sum(steps) ** 2 / sum(count**2 for count in steps) if any(steps) else 1.0


def measure_trend(
    step: JobStep,
    cosines: Sequence[tuple[Piece, float]],
    accepted: Sequence[AcceptedSnapshot],
    layouts: Sequence[FragmentLayout],
) -> float | None:
    """Return how much more a merge continues the earlier ones than pure noise would, from -1 to 1.

    Only matrices count, if the model has any. Nodes agree for long on the rows of unseen tokens. The result is None if
    this fragment has nothing that counts.

    Args:
        cosines: For parts of each tensor, the cosine between the merged delta and the earlier ones.
        layouts: All fragments of the model.
    """
    if any(piece.role == "matrix" for layout in layouts for piece in layout.pieces):
        cosines = [(piece, cosine) for piece, cosine in cosines if piece.role == "matrix"]
    if not cosines:
        return None
    noise = fmean(_find_noise_cosine(snapshot.record, step) for snapshot in accepted)
    trend = median(cosine for _, cosine in cosines) - noise
    return min(max(trend, -1.0), 1.0)


def _find_noise_cosine(record: SnapshotRecord, step: JobStep) -> float:
    """Return the cosine with earlier merges that a node's delta would have if its gradients were pure noise.

    It isn't 0, because the optimizer's momentum and rounding errors carry over from one delta to the next.
    """
    rules = step.rules
    momentum = None if record.rate is None else record.rate.momentum
    if momentum is None:
        momentum = Scaling(round(step.nodes)).with_rules(rules).fade_momentum(rules.usual_momentum)
    if not rules.subtracts_momentum:
        momentum = 0.0
    rounding = rules.rounding_share if record.codec == "INT2" else 0.0
    lost = rules.unmoved_loss * (record.unmoved or 0.0)
    return compute_noise_cosine(momentum, max(record.steps, 1), step.outer.momentum, rounding, lost)


def update_measures(
    usual: JobMeasures | None, accepted: Sequence[AcceptedSnapshot], trend: float | None, rules: JobRules
) -> JobMeasures:
    """Return a fragment's smoothed measurements of its merges (interval, delay, trend) after one more round.

    Only rounds with several nodes are measured.

    Args:
        usual: The measurements so far. None for the first round, which isn't measured because it is due after one step.
        trend: This round's own, if it has one.
    """
    if usual is None or len(accepted) < 2:
        return usual or JobMeasures()
    # Nodes that stop publish early. Those of a simulation may make several of their own steps for one of the job's.
    records = [snapshot.record for snapshot in accepted if not snapshot.record.has_stopped_training]
    if not records:
        return usual
    interval = float(median_high(record.steps for record in records))
    delay = median_high(
        len(record.job_steps or ()) * (1 + min(record.lag_steps / record.steps, 1.0)) / 2 for record in records
    )

    def update(before: float, measured: float) -> float:
        limited = min(measured, rules.max_growth * before)
        return round(smooth(before, limited, rules.new_weight) if before else measured, 2)

    usual = replace(usual, interval=update(usual.interval, interval), delay=update(usual.delay, delay))
    if trend is None:
        return usual
    return replace(usual, trend=round(smooth(usual.trend or 0.0, trend, rules.new_weight), 4))


def combine_measures(fragments: Iterable[JobMeasures | None]) -> JobMeasures:
    """Return the whole model's measurements of its merges: the medians over the fragments that have any."""
    known = [measures for measures in fragments if measures is not None and measures.interval]
    if not known:
        return JobMeasures()
    interval = median(measures.interval for measures in known)
    delay = median(measures.delay for measures in known)
    trends = [measures.trend for measures in known if measures.trend is not None]
    return JobMeasures(interval, delay, median(trends) if trends else None)
