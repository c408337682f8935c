"""Keeps the updates of a faulty machine out of a shared job, and decides when it has to leave.

An unusually large update is merged only if other nodes (*witnesses*) confirm it: by updates like it, or by training the
same steps again. So a hard batch costs a few steps, and a node can't vouch for itself.
``docs/protocol/faulty-machines.md`` has the rules.
"""

import math
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Final

from gradientmail_core.algorithms.unusual_updates import compute_excess, is_bounded, limit_rate
from gradientmail_core.events import NodeFaulty, StepSkipped, UpdateUnchecked
from gradientmail_core.node.ledger.collected_snapshots import AcceptedSnapshot, CollectedSnapshots
from gradientmail_core.protocol.records import Refusal, RefusalReason
from gradientmail_core.protocol.step_sets import NO_STEPS, StepSet
from gradientmail_core.protocol.update_checks import (
    MAX_REFUSALS,
    MAX_SIZES,
    MAX_STEP_RANGES,
    MAX_SUSPECTS,
    Suspect,
    UpdateChecks,
    UpdateSize,
)
from gradientmail_core.tensors.schema import FragmentLayout

FORGIVING_MERGES: Final = 5
"""After this many merged updates of a node, its refusals are forgotten. Otherwise hard batches would add up."""
LONE_EXCESS: Final = 2.0
"""How many times the limit the update of the last node that is up may reach, because no other can confirm it."""
CERTAIN_EXCESS: Final = 100.0
"""No hard batch explains an update of this many times the limit."""
HOLDING_SECONDS, HOLDING_VERSIONS = 600.0, 60
"""For how much training, and for how many rounds, a run's first update may be held back to wait for a witness.

Machines that were started with the first one have joined by then. The second limit is for a node that waits for its
merge instead of training.
"""


@dataclass(frozen=True, slots=True)
class Update:
    """One node's update in a round: how far it has moved the weights, and which steps of the job it contains."""

    size: UpdateSize
    steps: StepSet


@dataclass(frozen=True, slots=True)
class Evidence:
    """Judges whether a round's updates are unusually large, by comparing each with those of other nodes.

    Attributes:
        updates: The updates of the round.
        checks: The recent update sizes and the suspected nodes, from the commit before.
        nodes: The nodes that could train.
    """

    updates: Sequence[Update]
    checks: UpdateChecks
    nodes: frozenset[str]

    def is_alone(self, node: str) -> bool:
        """Return whether no other node than this one could train."""
        return self.nodes <= {node}

    def find_held(self) -> UpdateSize | None:
        """Return the size of the run's first update if it should stay unmerged until another node confirms it.

        That applies if it is suspiciously large and there is nothing to compare it with. Otherwise the result is None.
        A script may change the weights on purpose, so nothing is undone. But merged noise would stay for good.
        """
        if len(self.updates) != 1 or self.checks.recent:
            return None
        update = self.updates[0]
        if any(self._list_witnesses(update)):
            return None
        if self.checks.held is not None:
            return self.checks.held
        return update.size if self.find_excess(update) > LONE_EXCESS else None

    def find_excess(self, update: Update) -> float:
        """Return an update's size as a multiple of the largest that can be explained. Above 1, it is unusual.

        If the same node's first update is being held back, the larger result of the two counts.
        """
        held = self.checks.held
        if held is None or held.node != update.size.node:
            return self._compare(update)
        return max(self._compare(update), self._compare(replace(update, size=held)))  # many steps hide noise

    def _compare(self, update: Update) -> float:
        """Return an update's size as a multiple of what its learning rate or the other nodes' updates explain.

        A node that is alone is compared with its own earlier updates, if it has any.
        """
        witnesses = self._list_witnesses(update)
        highest_pace = self.checks.highest_pace
        rates = [size.rate.value for group in witnesses for size in group if size.rate is not None]
        if self.is_alone(update.size.node):  # it merges far less often than the others did
            own_sizes = [[size] for size in self.checks.recent if size.node == update.size.node]
            return compute_excess(update.size, own_sizes or witnesses, highest_pace)
        highest_rate = max([self.checks.highest_rate, *rates])
        return compute_excess(limit_rate(update.size, highest_rate), witnesses, highest_pace)

    def find_suspect(self, update: Update) -> Suspect | None:
        """Return a suspect entry for the update's node if the update is too large to merge; otherwise None."""
        node = update.size.node
        excess = self.find_excess(update)
        has_witnesses = any(self._list_witnesses(update))
        known_suspect = self.checks.find_suspect(node)
        limit = 1.0
        is_known_faulty = known_suspect is not None and known_suspect.is_faulty
        if self.is_alone(node) and not is_known_faulty:
            if not has_witnesses:  # a machine that has always been alone trains as it would without the run
                limit = math.inf
            elif is_bounded(update.size):
                limit = LONE_EXCESS
            else:
                limit = CERTAIN_EXCESS
        if excess <= limit:
            return None
        if not has_witnesses:  # the script may do the same on the other nodes, which are still starting
            return _add_refusal(None, update, is_certain=False)
        return _add_refusal(known_suspect, update, is_certain=excess > CERTAIN_EXCESS)

    def _list_witnesses(self, update: Update) -> list[list[UpdateSize]]:
        """Return the sizes of other nodes' updates that could explain this update, in groups that may be empty.

        The groups are the recently merged updates, the newest update of each present node, and each refused update that
        had some of the same steps.
        """
        node = update.size.node
        suspects = [suspect for suspect in self.checks.suspects if suspect.node != node and not suspect.must_leave]
        recent = self.checks.recent or [self.checks.held]
        earlier = [size for size in recent if size is not None and size.node != node]

        present = {size.node: size for size in earlier if size.node in self.nodes}
        present |= {other.size.node: other.size for other in self.updates if other.size.node != node}
        for suspect in suspects:  # a change that concerns all nodes reaches them in different rounds
            if suspect.refusals and suspect.node in self.nodes:
                newest = present.get(suspect.node, suspect.size)
                present[suspect.node] = max(newest, suspect.size, key=lambda size: size.distance)

        same_steps = [[suspect.size] for suspect in suspects if suspect.steps & update.steps]
        return [earlier, [*present.values()], *same_steps]


def refuse_unusual(
    collected: CollectedSnapshots, checks: UpdateChecks, layout: FragmentLayout, nodes: Collection[str], version: int
) -> CollectedSnapshots:
    """Return a job's collected snapshots with the unusually large ones refused, and with the checks for the commit.

    A run's suspicious first update may instead be held back: it is then neither merged nor refused.

    Args:
        checks: The checks of the commit before.
        nodes: The nodes that could train.
        version: The version that the round makes.
    """
    updates = [_measure_update(snapshot, layout) for snapshot in collected.accepted]
    evidence = Evidence(updates, checks, frozenset({*nodes, *(update.size.node for update in updates)}))
    may_hold = version <= HOLDING_VERSIONS and all(map(_can_wait, collected.accepted))
    held = evidence.find_held() if may_hold and not collected.refused else None
    if held is not None:
        return replace(collected, accepted=(), checks=replace(checks, held=held))  # as if it had missed the round

    suspects = {suspect.node: suspect for suspect in map(evidence.find_suspect, updates) if suspect is not None}
    accepted = []
    refused = []
    for snapshot in collected.accepted:
        record = snapshot.record
        if record.node in suspects:
            reason = _name_reason(suspects[record.node])
            refused.append(Refusal(record.node, record.incarnation, snapshot.digest, reason))
        else:
            accepted.append(snapshot)
    return replace(
        collected,
        accepted=tuple(accepted),
        refused=(*collected.refused, *refused),
        checks=update_checks(evidence, [*suspects.values()]),
    )


def update_checks(evidence: Evidence, refused: Sequence[Suspect]) -> UpdateChecks:
    """Return the recent update sizes and suspected nodes for a round's commit to pass on to the next round.

    Args:
        refused: The nodes whose updates this round refuses. All other updates count as merged.
    """
    checks = evidence.checks
    refused_nodes = {suspect.node for suspect in refused}
    merged = [update for update in evidence.updates if update.size.node not in refused_nodes]
    judged_nodes = refused_nodes | {update.size.node for update in merged}

    followed = (_follow_suspect(suspect, merged) for suspect in checks.suspects if suspect.node not in refused_nodes)
    still_suspected = [suspect for suspect in followed if suspect.refusals or suspect.steps]
    unchecked_nodes = (
        update.size.node for update in merged if is_bounded(update.size) and evidence.find_excess(update) > LONE_EXCESS
    )

    # A pace only counts if two nodes have reached it. But a node that has always been alone has made the model, and a
    # newcomer's one easy batch mustn't speak against it.
    paces = sorted(update.size.pace for update in merged if not is_bounded(update.size))
    is_founder = all(update.size.rate and evidence.is_alone(update.size.node) for update in merged)
    is_founder &= len({size.node for size in checks.recent} | judged_nodes) == 1
    confirmed_paces = paces if is_founder else paces[:-1]

    return replace(
        checks,
        recent=_keep_recent_sizes(checks.recent, [update.size for update in merged if update.size.distance > 0]),
        highest_rate=max([checks.highest_rate, *(update.size.rate.value for update in merged if update.size.rate)]),
        suspects=(*still_suspected, *refused)[-MAX_SUSPECTS:],
        unchecked=next(unchecked_nodes, checks.unchecked),
        held=None if checks.held is None or checks.held.node in judged_nodes else checks.held,
        highest_pace=max([checks.highest_pace, *confirmed_paces]),
    )


def blame(checks: UpdateChecks, node: str, *, is_certain: bool) -> UpdateChecks:
    """Return the checks with one more refusal counted against ``node``, for an update that wasn't finite.

    Args:
        is_certain: Mark the node as faulty at once, and not only from its second refusal on.
    """
    update = Update(UpdateSize(node, 0.0, 1), NO_STEPS)
    suspect = _add_refusal(checks.find_suspect(node), update, is_certain=is_certain)
    others = (other for other in checks.suspects if other.node != node)
    return replace(checks, suspects=(*others, suspect)[-MAX_SUSPECTS:])


def list_alarms(checks: UpdateChecks) -> Iterator[NodeFaulty | StepSkipped | UpdateUnchecked]:
    """Yield a warning event for each faulty node, skipped step and unconfirmed large update in a commit's checks."""
    for suspect in checks.suspects:
        if suspect.is_faulty:
            yield NodeFaulty(suspect.node, suspect.refusals, suspect.must_leave)
    yield from (StepSkipped(step + 1) for step in checks.skipped_steps)
    if checks.unchecked is not None:
        yield UpdateUnchecked(checks.unchecked)


def _measure_update(snapshot: AcceptedSnapshot, layout: FragmentLayout) -> Update:
    """Return the size of a snapshot's update: the root mean square of its change of the weights.

    Buffers are left out. No optimizer moves them, and they have other units.
    """
    pairs = zip(layout.pieces, snapshot.squares, strict=True)
    weights = [(piece, square) for piece, square in pairs if piece.role != "buffer"]
    mean_square = math.fsum(square for _, square in weights) / max(sum(piece.elements for piece, _ in weights), 1)
    distance = float(f"{math.sqrt(mean_square):.3g}")  # three significant digits
    record = snapshot.record
    size = UpdateSize(record.node, distance, record.steps, record.rate)
    return Update(size, record.job_steps or NO_STEPS)


def _can_wait(snapshot: AcceptedSnapshot) -> bool:
    """Return whether a snapshot may be held back unmerged: its node still trains, and hasn't trained for too long."""
    record = snapshot.record
    return not record.has_stopped_training and record.steps * record.step_seconds < HOLDING_SECONDS


def _name_reason(suspect: Suspect) -> RefusalReason:
    """Return the reason for refusing a suspect's update: ``"outlier"`` if its node is faulty, else ``"unusual"``."""
    return "outlier" if suspect.is_faulty else "unusual"


def _add_refusal(known: Suspect | None, update: Update, *, is_certain: bool) -> Suspect:
    """Return the suspect entry of an update's node after this update was refused.

    Args:
        known: The node's earlier entry, whose refusals are counted on; None to start at one.
        is_certain: Mark the node as faulty at once, and not only from its second refusal on.
    """
    refusals = min(known.refusals + 1, MAX_REFUSALS) if known is not None else 1
    steps = StepSet(update.steps.ranges[:MAX_STEP_RANGES])
    return Suspect(update.size, steps, refusals, is_faulty=is_certain or refusals > 1)


def _follow_suspect(suspect: Suspect, merged: Sequence[Update]) -> Suspect:
    """Return a suspected node's entry, updated with the ``merged`` updates of a round.

    The node is cleared after several merged updates of its own. After a single refusal, it is also cleared if another
    node has trained the same steps and moved at least half as far.
    """
    steps = suspect.steps
    merges = suspect.merges
    is_confirmed = False
    for update in merged:
        if update.size.node == suspect.node:
            merges += 1
        elif update.steps & steps and 2 * update.size.distance >= suspect.size.distance:
            is_confirmed = True
        steps = steps - update.steps
    followed = replace(suspect, steps=StepSet(steps.ranges[:MAX_STEP_RANGES]), merges=min(merges, FORGIVING_MERGES))
    is_cleared = merges >= FORGIVING_MERGES or (is_confirmed and suspect.refusals == 1)
    return replace(followed, refusals=0, is_faulty=False) if is_cleared else followed


def _keep_recent_sizes(recent: Sequence[UpdateSize], merged: Sequence[UpdateSize]) -> tuple[UpdateSize, ...]:
    """Return the newest update sizes among the ``recent`` and the newly ``merged`` ones, oldest first.

    At most ``MAX_SIZES`` are kept, and at most half of them from one node, so that it can't displace all others.
    """
    kept: list[UpdateSize] = []
    for size in reversed((*recent, *merged)):
        if len(kept) < MAX_SIZES and sum(other.node == size.node for other in kept) < MAX_SIZES // 2:
            kept.append(size)
    return tuple(reversed(kept))
