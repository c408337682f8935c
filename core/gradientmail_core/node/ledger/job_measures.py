"""Measures the snapshots of a shared job: for the outer step, and for the number of nodes."""

import math
from collections.abc import Iterable, Sequence
from dataclasses import replace
from statistics import median, median_high

from gradientmail_core.algorithms.job.rules import JobRules
from gradientmail_core.algorithms.job.step import JobStep
from gradientmail_core.algorithms.outer_optimizers import Isotropic
from gradientmail_core.node.ledger.collected_snapshots import AcceptedSnapshot
from gradientmail_core.protocol.records import JobMeasures
from gradientmail_core.tensors.schema import FragmentLayout
from gradientmail_core.utils.clock import smooth


def plan_step(
    outer: Isotropic,
    layout: FragmentLayout,
    accepted: Sequence[AcceptedSnapshot],
    weights: Sequence[float],
    merged_squares: Sequence[float],
    boost: float,
    warm_up: float,
    rules: JobRules,
) -> JobStep:
    """Set up a shared job's outer step, from how much averaging has shortened the nodes' deltas in each tensor.

    Args:
        weights: The weight of each accepted snapshot in the mean.
        merged_squares: The squared length of each piece of the mean delta.
        boost: From 0 to 1, how much of the longer outer step is taken. With 0, the step only averages.
        warm_up: From 0 to 1, the weight of the parts that continue the earlier merges.
    """
    nodes = count_nodes([snapshot.record.steps for snapshot in accepted])
    gains = {}
    for index, (piece, after) in enumerate(zip(layout.pieces, merged_squares, strict=True)):
        before = math.fsum(weight * snapshot.squares[index] for snapshot, weight in zip(accepted, weights, strict=True))
        # More than the number of nodes isn't noise: the nodes pull in opposite directions.
        gains[piece] = min(max(before / after, 1.0), len(accepted)) if after > 0 else 1.0
    if rules.knows_games and is_game(accepted):
        boost = 0.0
    return JobStep(outer, layout, gains, len(accepted), nodes, boost, warm_up, rules)


def is_game(accepted: Sequence[AcceptedSnapshot]) -> bool:
    """Return whether a node has found that its optimizers follow different losses, as those of a GAN do."""
    return any(snapshot.record.rate is not None and snapshot.record.rate.is_game for snapshot in accepted)


def count_nodes(steps: Sequence[int]) -> float:
    """Return the effective number of nodes in a merge, given the steps in each one's snapshot.

    Nodes with equal steps count fully, and a node with very few hardly counts.
    """
    return sum(steps) ** 2 / sum(count**2 for count in steps) if any(steps) else 1.0


def update_measures(usual: JobMeasures | None, accepted: Sequence[AcceptedSnapshot]) -> JobMeasures:
    """Return a fragment's smoothed measurements of its merges after one more round.

    Only rounds with several nodes are timed.

    Args:
        usual: The measurements so far. None for the first round, which isn't timed because it is due after one step.
    """
    is_timed = usual is not None and len(accepted) > 1
    usual = usual or JobMeasures()
    usual = replace(usual, is_game=usual.is_game or is_game(accepted))
    # Nodes that stop publish early. Those of a simulation may make several of their own steps for one of the job's.
    records = [snapshot.record for snapshot in accepted if not snapshot.record.has_stopped_training]
    if not (is_timed and records):
        return usual
    interval = float(median_high(record.steps for record in records))
    delay = median_high(
        len(record.job_steps or ()) * (1 + min(record.lag_steps / record.steps, 1.0)) / 2 for record in records
    )

    def update(before: float, measured: float) -> float:
        return round(smooth(before or None, measured), 2)

    return replace(usual, interval=update(usual.interval, interval), delay=update(usual.delay, delay))


def combine_measures(fragments: Iterable[JobMeasures | None]) -> JobMeasures:
    """Return the whole model's measurements of its merges: the medians over the fragments that have any."""
    known = [measures for measures in fragments if measures is not None]
    timed = [measures for measures in known if measures.interval] or [JobMeasures()]
    return JobMeasures(
        interval=median(measures.interval for measures in timed),
        delay=median(measures.delay for measures in timed),
        is_game=any(measures.is_game for measures in known),
    )
