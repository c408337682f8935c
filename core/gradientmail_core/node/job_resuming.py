"""Compares a node's checkpoint with the job that it joins. The run's model always wins over the checkpoint's."""

from collections.abc import Mapping, Sequence

from gradientmail_core.errors import RunMismatch
from gradientmail_core.events import CheckpointOverruled
from gradientmail_core.membership.run import Host, Run
from gradientmail_core.node.ledger.job_ledger import JobLedger, intersect, read_merged_steps
from gradientmail_core.node.ledger.latest_commit import LatestCommit
from gradientmail_core.protocol.job_records import find_newer_assignment
from gradientmail_core.protocol.kept_records import FORK_NODE, read_kept_list

JOB_STEP = "job_step"
FORK_TOLERANCE = 0.05
"""The share of a job's steps by which a checkpoint may be ahead of a fork's start.

A checkpoint and the kept model of the same step differ by the steps that were under way, which is less than this.
"""


def describe_progress(ledger: JobLedger | None) -> dict[str, object]:
    """Return a checkpoint's field for the number of the job's steps that the node's model contains.

    Without a shared job, the result is empty.
    """
    if ledger is None or not ledger.wanted:
        return {}
    total_steps = ledger.wanted.ranges[-1][1]
    missing_steps = ledger.wanted - ledger.merged - ledger.trained
    return {JOB_STEP: total_steps - len(missing_steps)}


def parse_progress(state: Mapping[str, object] | None) -> int:
    """Return the number of job steps that :func:`describe_progress` has saved in a checkpoint; 0 if there is none."""
    step = (state or {}).get(JOB_STEP)
    return step if type(step) is int else 0


async def check_checkpoint(host: Host, run: Run, commits: Sequence[LatestCommit], saved_run: str, step: int) -> None:
    """Compare a loaded checkpoint with the job that the node joins, and report if they don't fit.

    If the run has merged more steps than its own checkpoint contains, this emits :class:`CheckpointOverruled`. The
    event names the nearest kept model, to which the user could go back.

    Args:
        commits: The newest commit of each fragment.
        saved_run: The id of the run in which the checkpoint was saved.
        step: The number of the job's steps in the checkpoint.

    Raises:
        RunMismatch: The run is a fork, and the checkpoint is from another run and clearly later than the fork's start.
    """
    _, assignment = await find_newer_assignment(host.mailbox, run.id, 0)
    if assignment is None:
        return
    total_steps = assignment.job.steps
    forked_at = len(assignment.earlier)
    if saved_run != run.id:
        if run.manifest.node == FORK_NODE and step > forked_at + FORK_TOLERANCE * total_steps:
            raise RunMismatch(
                f"The run at {host.mailbox.url} was forked at step {forked_at}, but this checkpoint has the optimizer "
                f"and schedule of the old run at about step {step}.",
                "Start without a checkpoint, with an empty output directory, or from one that is older than the fork.",
            )
        return

    unmerged_steps = assignment.wanted - intersect(map(read_merged_steps, commits))
    done_steps = total_steps - len(unmerged_steps)
    if step < done_steps:
        kept_models = (await read_kept_list(host.mailbox, run.manifest)).lasting
        kept_steps = (model.step for model in kept_models)
        nearest_step = min(kept_steps, key=lambda kept_step: abs(kept_step - step), default=None)
        host.emit(CheckpointOverruled(host.mailbox.url, done_steps, nearest_step))
