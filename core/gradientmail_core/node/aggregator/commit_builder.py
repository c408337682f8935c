"""Merges a round's snapshots into the next version of a fragment, and writes what the commit names.

From the same snapshots, one machine always computes the same bytes. Another one may round differently. That does no
harm, because all nodes continue from the one result that is committed.
"""

import asyncio
import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial
from statistics import median_low

import numpy as np

from gradientmail_core.algorithms.band_steps import StepArrays
from gradientmail_core.algorithms.default_codec import find_change_codec
from gradientmail_core.algorithms.diloco import AUTOMATIC, DiLoCo
from gradientmail_core.algorithms.global_batch import update_shares
from gradientmail_core.algorithms.job import rhythm
from gradientmail_core.algorithms.merge import Contribution, Mean, MergeResult, Rda, WeightedMean
from gradientmail_core.algorithms.merge_interval import avoid_the_end
from gradientmail_core.algorithms.outer_optimizers import (
    CommittedState,
    Isotropic,
    MeasuredMerge,
    choose_boost,
    round_to_codec,
)
from gradientmail_core.algorithms.reduction import piece_squares
from gradientmail_core.algorithms.stored_precision import ResidualDtype
from gradientmail_core.membership.run import Host, Run
from gradientmail_core.node.aggregator.merge_weights import compute_merge_weights
from gradientmail_core.node.aggregator.rejected_updates import find_usual_norm
from gradientmail_core.node.ledger.collected_snapshots import AcceptedSnapshot, CollectedSnapshots
from gradientmail_core.node.ledger.job_ledger import read_merged_steps
from gradientmail_core.node.ledger.job_measures import plan_step, update_measures
from gradientmail_core.node.ledger.latest_commit import LatestCommit
from gradientmail_core.node.rounds.commit_reader import apply_change, digest_result
from gradientmail_core.node.rounds.estimates import measure_speeds
from gradientmail_core.node.rounds.fragment_state import OuterState
from gradientmail_core.node.rounds.snapshots import uses_checksums
from gradientmail_core.protocol.committed_payloads import put_section
from gradientmail_core.protocol.records import (
    BatchShare,
    Estimates,
    Participant,
    Refusal,
    RoundRecord,
    Section,
)
from gradientmail_core.protocol.step_sets import MAX_RANGES, NO_STEPS, StepSet
from gradientmail_core.protocol.strict_json import MAX_COUNT
from gradientmail_core.tensors.changes import encode_change
from gradientmail_core.tensors.codec_buffers import buffer_spans, wire_codec
from gradientmail_core.tensors.codecs import get_codec
from gradientmail_core.tensors.encoded_fragment import InMemoryFragment, encode_fragment
from gradientmail_core.tensors.error_feedback import Residual
from gradientmail_core.tensors.kernels import add, is_finite, subtract
from gradientmail_core.tensors.model import FlatArray
from gradientmail_core.tensors.schema import FragmentLayout
from gradientmail_core.utils import large_arrays

MAX_REFUSALS = 1000  # more only come from garbage in the mailbox, and every node would download their list


@dataclass(frozen=True, slots=True)
class AggregationResult:
    """The result of a merge: the next version of a fragment, exactly as the store will hold it.

    Attributes:
        cosine: The mean pairwise cosine of the merged deltas.
        change: The encoded difference to the parameters before, if it is committed too.
        is_own_training: Whether the parameters are those that this node has trained to, perhaps rounded.
        encoded_state: The outer optimizer's state as it is stored, if it was rounded for that.
    """

    parameters: FlatArray
    outer_state: OuterState
    cosine: float | None
    change: InMemoryFragment | None = None
    is_own_training: bool = False
    encoded_state: InMemoryFragment | None = None


def merge_snapshots(
    run: Run,
    latest: LatestCommit,
    parameters: FlatArray,
    outer_state: OuterState,
    accepted: Sequence[AcceptedSnapshot],
    trained: FlatArray | None = None,
    last_step: int | None = None,
) -> AggregationResult | None:
    """Merge the nodes' deltas and take the outer optimizer's step; return None if the result is not finite.

    Runs on the compute thread. A single delta is applied without an outer step.

    Args:
        parameters: The fragment's parameters at the ``latest`` commit.
        trained: This node's trained parameters, if its snapshot is the only one. They then become the result.
            What rounding leaves out is not kept, because the node's model still has it.
        last_step: The step at which training ends, if this node knows it.
    """
    settings = run.settings
    layout = run.layouts[latest.fragment]
    is_automatic = settings.commit_codec == AUTOMATIC
    change_codec = find_change_codec(snapshot.record.codec for snapshot in accepted) if is_automatic else None

    # Commit this node's own training as it is.
    if trained is not None and change_codec is not None:
        lone_result = _encode_as_change(layout, change_codec, parameters, trained, outer_state.arrays, None)
        return lone_result and replace(lone_result, is_own_training=True)
    if trained is not None:
        is_exact = settings.commit_codec in (None, AUTOMATIC) and settings.master_dtype == "F32"
        values = trained if is_exact else large_arrays.copy(trained)
        result = quantize_result(settings, parameters, values, outer_state.arrays, None, full=has_buffers(layout))
        result = replace(result, outer_state=OuterState(outer_state.arrays), is_own_training=True)
        return result if is_finite(result.parameters) else None

    # Merge the deltas. A node alone continues from what it trained, and for nodes that all leave an outer step would go
    # too far. So their parameters are averaged, and the outer optimizer's state stays as it is.
    is_average = len(accepted) == 1 or all(snapshot.record.final for snapshot in accepted)
    merge = settings.merge
    if is_average and isinstance(merge, Rda):  # it keeps the length of deltas, as only an outer step needs it
        merge = WeightedMean(merge.clip)
    weights = _compute_weights(run, latest, accepted)
    contributions = [
        Contribution(snapshot.record.node, weight, snapshot.delta.read, np.array(snapshot.squares), snapshot.delta)
        for snapshot, weight in zip(accepted, weights, strict=True)
    ]
    merged = merge(contributions, layout, large_arrays.empty(layout.size))
    # Momentum would carry statistics past their mean, and a variance below zero. So buffers become their mean.
    buffer_means = [(span, parameters[span] - merged.delta[span]) for span in buffer_spans(layout)]

    # Take the outer step, from the parameters as they were before rounding.
    exact = parameters
    if outer_state.residual is not None:
        exact = large_arrays.empty(parameters.size)
        add(parameters, outer_state.residual, exact)
    stepped = merged.delta  # the new parameters overwrite the merged delta
    encoded_state = None
    if len(accepted) == 1 or (is_average and not run.scales_steps):
        subtract(exact, merged.delta, stepped)
        new_state = outer_state.arrays
    else:
        flat_state = large_arrays.empty(layout.size * len(outer_state.arrays))
        new_state = tuple(flat_state.reshape(-1, layout.size))
        if run.scales_steps and isinstance(settings.outer, Isotropic):
            boost = 0.0 if is_average else choose_boost(latest.newest_step, last_step, run.rules.cooldown_share)
            progress = latest.newest_step / last_step if last_step else 1.0
            squares = _find_squares(layout, merged)
            warm_up = run.rules.find_warm_up(progress, has_frozen_base=run.has_frozen_base)
            step = plan_step(settings.outer, layout, accepted, weights, squares, boost, warm_up, run.rules)
            step.apply(StepArrays(merged.delta, outer_state.arrays[0], exact, new_state[0], stepped))
        else:
            steps = median_low(snapshot.record.steps for snapshot in accepted)
            measured = _measure_merge(layout, accepted, weights, merged)
            outer = settings.outer.for_round(steps, latest.newest_step, last_step, measured)
            result_state = CommittedState(stepped, new_state)
            outer.step(exact, merged.delta, outer_state.arrays, latest.version + 1, len(accepted), out=result_state)
        for array in new_state:
            for span, _ in buffer_means:
                array[span] = 0.0
        # Round the state as the commit stores it, so that every aggregator continues from the same values.
        if new_state and settings.momentum_dtype != "F32" and change_codec is None:
            encoded_state = encode_fragment(get_codec(settings.momentum_dtype), flat_state)
            encoded_state.read(0, flat_state.size, flat_state)
    for span, mean in buffer_means:
        stepped[span] = mean

    # Round the result as the commit stores it.
    if change_codec is not None:
        changed = _encode_as_change(layout, change_codec, parameters, stepped, new_state, outer_state.remainder)
        return changed and replace(changed, cosine=merged.cosine)
    result = quantize_result(settings, parameters, stepped, new_state, merged.cosine, full=has_buffers(layout))
    result = replace(result, encoded_state=encoded_state)
    return result if all(map(is_finite, (result.parameters, *new_state))) else None


def _encode_as_change(
    layout: FragmentLayout,
    codec: str,
    previous: FlatArray,
    stepped: FlatArray,
    outer_arrays: tuple[FlatArray, ...],
    remainder: Residual | None,
) -> AggregationResult | None:
    """Encode the difference from the ``previous`` to the ``stepped`` parameters as a commit's change.

    ``stepped`` is overwritten with the parameters that the rounded change leads to. Returns None if they aren't finite.

    Args:
        outer_arrays: The outer optimizer's state, which is passed on to the result.
        remainder: The rounding error of the last change, which is added to this one. With None, this change's error
            isn't kept either.
    """
    dtype: ResidualDtype | None = None if remainder is None else "BF16"
    encoded = encode_change(wire_codec(layout, codec), previous, stepped, remainder or Residual(), dtype)
    if encoded is None:
        return None
    return AggregationResult(stepped, OuterState(outer_arrays, remainder=encoded.remainder), None, encoded.change)


def _find_squares(layout: FragmentLayout, merged: MergeResult) -> list[float]:
    """Return the sum of squares of each piece of the merged delta. They are computed unless the merge has them."""
    if merged.squares is None:
        return list(map(float, piece_squares(lambda start, stop, _: merged.delta[start:stop], layout)))
    return list(map(float, merged.squares))


def _measure_merge(
    layout: FragmentLayout, accepted: Sequence[AcceptedSnapshot], weights: Sequence[float], merged: MergeResult
) -> MeasuredMerge:
    """Measure by which factor merging has reduced the squared norm of the nodes' deltas, for the outer optimizer.

    Buffers don't count: they have other units.
    """
    before = math.fsum(
        weight * square
        for snapshot, weight in zip(accepted, weights, strict=True)
        for piece, square in zip(layout.pieces, snapshot.squares, strict=True)
        if piece.role != "buffer"
    )
    squares = _find_squares(layout, merged)
    after = math.fsum(square for piece, square in zip(layout.pieces, squares, strict=True) if piece.role != "buffer")
    # More than the number of nodes isn't noise: the nodes pull in opposite directions.
    return MeasuredMerge(layout, min(before / after, len(accepted)) if after > 0 else 1.0)


def quantize_result(
    settings: DiLoCo,
    previous: FlatArray,
    exact: FlatArray,
    outer_arrays: tuple[FlatArray, ...],
    cosine: float | None,
    *,
    full: bool = False,
) -> AggregationResult:
    """Round the new parameters to the run's number formats, and return them as a reader of the commit will get them.

    Args:
        previous: The parameters of the commit before.
        exact: The new parameters before rounding. They may be overwritten.
        outer_arrays: The outer optimizer's new state, which is passed on to the result, like ``cosine``.
        full: Commit the parameters themselves, even if the run usually commits their change.
    """
    master = get_codec(settings.master_dtype)
    change = None
    if settings.commit_codec in (None, AUTOMATIC) or full:
        parameters = large_arrays.copy(exact) if settings.keeps_residual else exact
        round_to_codec(parameters, master)
    else:
        difference = large_arrays.empty(exact.size) if settings.keeps_residual else exact
        subtract(exact, previous, difference)
        change = encode_fragment(get_codec(str(settings.commit_codec)), difference)
        parameters = apply_change(previous, change, master, out=difference)
    residual = None
    if settings.keeps_residual and (change is not None or settings.master_dtype != "F32"):
        residual = exact
        subtract(exact, parameters, residual)
        round_to_codec(residual, get_codec(settings.residual_format))
    return AggregationResult(parameters, OuterState(outer_arrays, residual), cosine, change)


def has_buffers(layout: FragmentLayout) -> bool:
    """Return whether a fragment holds buffers, such as BatchNorm's statistics, which must be committed in full."""
    # Codecs of few bits share a scale among neighbours. Next to a large change of a weight, the change of a small
    # variance could round to a value that makes it negative.
    return bool(buffer_spans(layout))


@cache
def make_outer_layout(layout: FragmentLayout, state_names: tuple[str, ...]) -> FragmentLayout:
    """Return the layout of the outer optimizer's state, which holds all pieces of the fragment once for each name."""
    return FragmentLayout(
        layout.fragment,
        tuple(
            replace(piece, name=f"{name}/{piece.name}", offset=index * layout.size + piece.offset)
            for index, name in enumerate(state_names)
            for piece in layout.pieces
        ),
    )


# -- what a commit names -----------------------------------------------------------------------------------


async def write_sections(
    host: Host, run: Run, latest: LatestCommit, result: AggregationResult, *, full: bool = False
) -> tuple[Section, ...]:
    """Upload the payloads of the version after ``latest`` in parallel; return their entries for the commit's record.

    Where changes are committed, all parameters are written too if ``full`` is set or it is their turn (``full_every``).
    With ``commit_codec="auto"``, that turn and the outer state are left to ``full_copy_upload``.
    """
    settings = run.settings
    layout = run.layouts[latest.fragment]
    outer_state = result.outer_state
    put = partial(put_section, host.mailbox, host.clock, uploader=host.uploader, compression=settings.compression)
    round = latest.next_round
    node = host.node

    async def put_change(change: InMemoryFragment) -> Section:
        section, result_digest = await asyncio.gather(
            put("change", round, node, layout, change, codec=change.codec.name, has_checksum=uses_checksums(host, run)),
            host.clock.compute(lambda: digest_result(run.manifest, result.parameters)),
        )
        return replace(section, result_sha256=result_digest)

    if settings.commit_codec == AUTOMATIC and result.change is not None and not full:
        return (await put_change(result.change),)

    writes = []
    if full or result.change is None or (latest.version + 1) % settings.full_every == 0:
        writes.append(put("parameters", round, node, layout, result.parameters, codec=settings.master_dtype))
    if result.change is not None:
        writes.append(put_change(result.change))
    if outer_state.arrays:
        writes.append(put_outer_state(host, run, round, outer_state.arrays, result.encoded_state))
    if outer_state.residual is not None and settings.residual_dtype is not None:
        writes.append(put("residual", round, node, layout, outer_state.residual, codec=settings.residual_format))
    return tuple(await asyncio.gather(*writes))


async def put_outer_state(
    host: Host, run: Run, round: int, arrays: tuple[FlatArray, ...], encoded: InMemoryFragment | None = None
) -> Section:
    """Upload the outer optimizer's state after a round as one payload, and return its entry for a record.

    Args:
        encoded: The same state in its stored format, if it is encoded already.
    """
    settings = run.settings
    layout = make_outer_layout(run.layouts[round % run.fragment_count], settings.outer.state_names())
    flat = encoded or (arrays[0] if len(arrays) == 1 else np.concatenate(arrays))
    return await put_section(
        host.mailbox, host.clock, "outer_state", round, host.node, layout, flat,
        codec=settings.momentum_dtype, uploader=host.uploader, compression=settings.compression,
    )  # fmt: skip


def make_round_record(
    host: Host,
    run: Run,
    latest: LatestCommit,
    *,
    collected: CollectedSnapshots,
    sections: Sequence[Section],
    estimates: Estimates,
    cosine: float | None,
    newest_step: int,
    expected_step: int,
    aggregator: str,
    skipped_version: int | None = None,
    live_learners: Collection[str] = (),
    list_evaluations: rhythm.ListSteps = lambda *_: (),
    total_steps: int = 0,
    least_seconds: float = 0.0,
    busy_seconds: float = 0.0,
    last_step: int | None = None,
) -> RoundRecord:
    """Build the record that commits the round after ``latest``, and choose the step at which the next round is due.

    Args:
        sections: The payloads that the commit names.
        newest_step: The highest step of the run that is known to be trained.
        expected_step: The highest step that participants have probably reached by now.
        aggregator: The node that aggregates the next round.
        skipped_version: The version before, if its parameters were lost.
        total_steps: The number of steps in a shared job.
        least_seconds: The shortest time until the next round that the budget allows.
        busy_seconds: The shortest time that the load on connection and processor allows. See
            :meth:`DiLoCo.choose_due_step`.
        last_step: The step at which a shared job probably ends.
    """
    # Find out how far the run is.
    newest_step = min(newest_step, latest.schedule.latest_step())
    # Merged a little early, the round still counts as the one that was due. Nodes that leave may end it long before.
    planned_steps = latest.due_step - max(latest.newest_step, latest.step)  # refused snapshots only move the step
    is_early = latest.due_step - newest_step > planned_steps // 2 and bool(collected.accepted)
    reached_step = max(newest_step, expected_step)
    published_step = max((snapshot.record.run_step for snapshot in collected.accepted), default=reached_step)
    step = min(latest.due_step, newest_step) if collected.accepted else latest.due_step  # it may be merged early
    start = min(max(published_step, latest.due_step), reached_step)

    # Choose the step at which the next round is due.
    if run.has_job_rhythm:
        wanted_steps = rhythm.find_wanted_interval(
            len(read_merged_steps(latest)), len(live_learners), list_evaluations, total_steps
        )
        interval = rhythm.choose_interval(wanted_steps, estimates.step_seconds, busy_seconds, least_seconds)
        due_step = rhythm.find_next_step(start, latest.fragment, run.fragment_count, interval, estimates)
        due_step = max(due_step, reached_step + 1, step + 1)
    else:
        passed_step = max(reached_step, latest.due_step)
        due_step = run.settings.choose_due_step(
            reached_step if is_early else passed_step, latest.fragment, estimates, least_seconds, busy_seconds, start
        )
        if not run.settings.sync_every:
            due_step = avoid_the_end(due_step, last_step, estimates.lag_steps, passed_step)
    is_first_update_held = (
        collected.checks is not None and collected.checks.held is not None and not collected.checks.recent
    )
    if is_first_update_held:
        due_step = max(due_step, reached_step + reached_step // 8)  # without a merge, no timings space the rounds

    weights = _compute_weights(run, latest, collected.accepted)
    participants = tuple(
        Participant(
            node=snapshot.record.node,
            incarnation=snapshot.record.incarnation,
            snapshot=snapshot.digest,
            steps=snapshot.record.steps,
            tokens=snapshot.record.tokens,
            weight=weight,
            loss=snapshot.record.loss,
        )
        for snapshot, weight in zip(collected.accepted, weights, strict=True)
    )
    measures = update_measures(latest.measures, collected.accepted)
    return RoundRecord(
        run=run.id,
        round=latest.next_round,
        node=host.node,
        nonce=host.new_nonce(),
        prev=latest.digest,
        step=step,
        next_step=due_step,
        newest_step=newest_step,
        reached_step=reached_step,
        aggregator=aggregator,
        sections=tuple(sections),
        participants=tuple(sorted(participants, key=lambda participant: participant.node)),
        refusals=_limit_refusals(collected.refused),
        estimates=estimates,
        skipped=skipped_version,
        cosine=cosine,
        merged_tokens=min(latest.merged_tokens + sum(participant.tokens for participant in participants), MAX_COUNT),
        final=collected.is_final,
        shares=_compute_batch_shares(run, latest, collected, live_learners),
        job_steps=collect_job_steps(latest, collected) if run.splits_work else None,
        checks=(collected.checks or latest.checks) if run.splits_work else None,
        measures=measures if run.splits_work else None,
    )


def collect_job_steps(latest: LatestCommit, collected: CollectedSnapshots) -> StepSet:
    """Return the steps of a shared job that the fragment contains if the accepted snapshots are merged."""
    steps = read_merged_steps(latest)
    for snapshot in collected.accepted:
        joined = steps | (snapshot.record.job_steps or NO_STEPS)
        steps = joined if len(joined.ranges) <= MAX_RANGES else steps  # other nodes would reject the record
    return steps


def _compute_weights(run: Run, latest: LatestCommit, accepted: Sequence[AcceptedSnapshot]) -> tuple[float, ...]:
    """Return the weight of each snapshot in the round after ``latest``."""
    usual_norm = find_usual_norm(accepted, latest.version + 1, latest.estimates)
    return compute_merge_weights(
        accepted,
        run.settings.joiner_ramp,
        latest.due_step - latest.step,
        usual_norm,
        adds_steps=run.scales_steps,
        keeps_steps=run.splits_work,
        ignores_tokens=isinstance(run.settings.merge, Mean),
    )


def _compute_batch_shares(
    run: Run, latest: LatestCommit, collected: CollectedSnapshots, live_learners: Collection[str]
) -> tuple[BatchShare, ...]:
    """Return each live learner's part of the global batch from now on, in proportion to its speed.

    The result is empty except for fragment 0 of a run with ``share="speed"``.
    """
    batch_size = run.settings.global_batch_size
    if run.settings.share != "speed" or batch_size is None or latest.fragment != 0:
        return ()
    previous = latest.record.shares if latest.record is not None else ()
    speeds = measure_speeds(collected.accepted)
    nodes = live_learners or speeds.keys() or {share.node for share in previous}
    return update_shares(batch_size, previous, speeds, nodes)


def _limit_refusals(refused: Sequence[Refusal]) -> tuple[Refusal, ...]:
    """Return the refusals sorted by node, and cut to the most that a record may list.

    Those of readable snapshots are kept first.
    """
    kept = sorted(refused, key=lambda refusal: (not refusal.snapshot, refusal.node))[:MAX_REFUSALS]
    return tuple(sorted(kept, key=lambda refusal: refusal.node))
