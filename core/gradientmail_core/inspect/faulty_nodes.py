"""The machines whose updates a job has refused as faulty, from the newest commit of each fragment."""

from collections.abc import Iterable
from dataclasses import dataclass

from gradientmail_core.events import NodeFaulty, StepSkipped, UpdateUnchecked
from gradientmail_core.inspect.job_outcome import printable
from gradientmail_core.protocol.records import RoundRecord


@dataclass(frozen=True, slots=True)
class FaultyNodes:
    """Their ``names``, and ``warnings`` of them, of skipped steps, and of unusual updates that nobody could check."""

    names: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()


def find_faulty_nodes(newest: Iterable[RoundRecord]) -> FaultyNodes:
    """Return the faulty nodes, also those that have left."""
    checks = [record.checks for record in newest if record.checks is not None]
    suspects = sorted((one for each in checks for one in each.suspects if one.is_faulty), key=lambda one: one.refusals)
    worst = {printable(one.node): one for one in suspects}
    unchecked = {printable(one.unchecked) for one in checks if one.unchecked is not None}
    faulty = (NodeFaulty(name, worst[name].refusals, worst[name].must_leave) for name in sorted(worst))
    skipped = {step + 1 for one in checks for step in one.skipped_steps}
    events = (*faulty, *map(StepSkipped, sorted(skipped)), *map(UpdateUnchecked, sorted(unchecked)))
    return FaultyNodes(tuple(sorted(worst)), tuple(f"Warning: {event}." for event in events))
