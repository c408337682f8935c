"""Decides how much each node's delta counts in a merge."""

import math
from collections.abc import Sequence
from typing import Protocol, TypeVar

from gradientmail_core.node.aggregator.rejected_updates import USUAL_FACTOR
from gradientmail_core.node.ledger.collected_snapshots import AcceptedSnapshot
from gradientmail_core.protocol.forged_numbers import limit_tokens_and_steps

MIXED_UNITS_RATIO = 100.0  # a sample has hundreds of tokens, and batch sizes differ by less


class CountedWork(Protocol):
    """A node's steps and tokens in a round, as a snapshot's record or a commit's list of participants gives them."""

    @property
    def node(self) -> str: ...
    @property
    def steps(self) -> int: ...
    @property
    def tokens(self) -> int: ...


W = TypeVar("W", bound=CountedWork)


def _limit_influence(snapshot: AcceptedSnapshot, usual_norm: float, keeps_steps: bool) -> float:
    """Return the factor for a snapshot's weight: 1 up to ten times the usual norm, and less the larger it is beyond.

    With ``keeps_steps``, the factor stays large enough for the delta to move the result as far as a usual one.
    """
    if snapshot.scaled_norm <= USUAL_FACTOR * usual_norm:
        return 1.0
    min_factor = usual_norm / snapshot.scaled_norm if keeps_steps else 0.0
    return max((USUAL_FACTOR * usual_norm / snapshot.scaled_norm) ** 2, min_factor)


def find_mixed_units(work: Sequence[W]) -> tuple[W, W] | None:
    """Return the two entries with the fewest and the most tokens per step, if their units probably differ.

    That is if the ratio is above 100, as between samples and tokens. Otherwise the result is None.
    """
    counted = [node_work for node_work in work if node_work.tokens > 0]
    if not counted:
        return None
    lowest = min(counted, key=count_per_step)
    highest = max(counted, key=count_per_step)
    return (lowest, highest) if count_per_step(highest) > MIXED_UNITS_RATIO * count_per_step(lowest) else None


def count_per_step(work: CountedWork) -> float:
    """Return how many tokens (or samples) a node counted for each step."""
    return work.tokens / work.steps


def compute_merge_weights(
    accepted: Sequence[AcceptedSnapshot],
    joiner_ramp: int = 0,
    planned_steps: int = 2**31,
    usual_norm: float = math.inf,
    *,
    adds_steps: bool = False,
    keeps_steps: bool = False,
    ignores_tokens: bool = False,
) -> tuple[float, ...]:
    """Return each snapshot's weight in the merge. The weights sum to 1, and by default go by tokens² / steps.

    Tokens and steps count only as far as :func:`limit_tokens_and_steps` allows. If nodes count in different units,
    their steps are the weights.

    Args:
        joiner_ramp: In this many first rounds, a new node counts for 1, 2, ... of ``joiner_ramp + 1`` parts of its
            weight.
        planned_steps: The steps between this round and the one before.
        usual_norm: The usual norm of a delta per sqrt(steps). The larger a delta is beyond ten times that, the less it
            can change the result. A node that has just restarted its optimizer takes such steps. It would take them
            again and again if it were refused for them.
        adds_steps: Give all snapshots the same weight. A delta is the sum of its steps, so each step then counts alike,
            as on one machine.
        keeps_steps: Let an overly large delta still move the result as far as a usual one, because its steps count as
            done.
        ignores_tokens: Weigh by steps alone.
    """
    records = [snapshot.record for snapshot in accepted]
    counts_steps = ignores_tokens or find_mixed_units(records) is not None
    training = limit_tokens_and_steps([(record.tokens, record.steps) for record in records], planned_steps)

    weights = []
    for (tokens, steps), snapshot in zip(training, accepted, strict=True):
        if adds_steps:
            work = 1.0
        elif counts_steps:
            work = steps
        else:
            work = max(tokens, 1) ** 2 / steps
        ramp_parts = min(snapshot.record.commits_since_join, joiner_ramp) + 1
        weights.append(work * ramp_parts / (joiner_ramp + 1) * _limit_influence(snapshot, usual_norm, keeps_steps))
    total = math.fsum(weights)
    return tuple(weight / total for weight in weights)
