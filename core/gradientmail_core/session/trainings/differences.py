"""Compares the training that begins with the stored ones, including what only their runs can show."""

from dataclasses import replace
from typing import Final

from gradientmail_core.membership.run_lookup import find_run
from gradientmail_core.membership.same_model import compare_models, has_same_tensors
from gradientmail_core.protocol.kept_records import FORK_NODE
from gradientmail_core.protocol.training_records import CONTENT_OF, Identity, TrainingRecord
from gradientmail_core.session.runtime.joining import describe_joining
from gradientmail_core.session.trainings.command_line import was_written
from gradientmail_core.session.trainings.run_entry import Request, is_further, trains_same_tensors
from gradientmail_core.session.trainings.same_training import ADAPTER, CHECKPOINT, TRAINER, Comparison, are_mixed
from gradientmail_core.session.trainings.training_log import TrainingLog

MODEL: Final = "the model's frozen weights, shapes or configuration"


def find_differences(log: TrainingLog, request: Request, training: str, *, with_doubts: bool = False) -> list[str]:
    """Return the names of all that makes a stored training another one than ``request``. Empty if it is equal.

    Args:
        training: The id of the stored training.
        with_doubts: Also count what the script may have drawn by itself.
    """
    own = request.identity
    records = [record for record in log.records if record.training == training]
    # A record that says less would match more. Several say as much after --continue-previous.
    most_detail = max(measure_detail(own, record) for record in records)
    detailed = [record for record in records if measure_detail(own, record) == most_detail]
    names = min((_compare(log, request, record, with_doubts=with_doubts) for record in detailed), key=len)
    if names:
        return names
    progress = log.find_progress(training)
    # A trainer saves its last checkpoint after the node has left, so that one doesn't show its run.
    may_be_last = request.saved_run is None and progress.state == "finished" and own.step == progress.steps
    if (with_doubts or not may_be_last) and _has_foreign_checkpoint(log, request, training):
        return [CHECKPOINT]
    # An unfinished training's run refuses another model by itself, and names the cause.
    is_open = progress.state in ("empty", "lost") and training == log.records[-1].training
    return [MODEL] if (with_doubts or not is_open) and has_other_model(log, request, training) else []


def measure_detail(own: Identity, record: TrainingRecord) -> tuple[bool, ...]:
    """Return how much a record shows to a machine with the description ``own``. More is greater.

    Little is shown by one of the other framework, of an earlier version, or of a loop before its ``split()``.
    """
    return not are_mixed(own, record.identity), "length" in record.identity.settings, record.start is not None


def _compare(log: TrainingLog, request: Request, record: TrainingRecord, *, with_doubts: bool) -> list[str]:
    """Return how one record differs from ``request``. Files that its training has written don't count."""
    own = request.identity
    comparison = Comparison.of_record(own, record)
    names = comparison.list_differences() + (comparison.list_doubts() if with_doubts else [])
    if names == [ADAPTER] and own.is_resumed > record.identity.is_resumed:
        return [] if log.find_progress(record.training).state == "empty" else names  # it moves, as to a checkpoint

    def is_output(name: str) -> bool:
        """Return whether the difference is in files that were written while the training had machines."""
        if not name.startswith(CONTENT_OF) or record.start is None:
            return False
        alive_at = log.find_progress(record.training).alive_at - log.clock_offset
        return was_written(name.removeprefix(CONTENT_OF), record.start.time, alive_at)

    return [name for name in dict.fromkeys(names) if not is_output(name)]


def _has_foreign_checkpoint(log: TrainingLog, request: Request, training: str) -> bool:
    """Return whether ``request`` resumes from a checkpoint that a training neither has saved nor can move to."""
    own = request.identity
    beginning = log.find_beginning(training)
    # A loop's checkpoint shows its run only if it holds the session's state.
    is_unmarked = own.settings.get(TRAINER) in ("loop", "Accelerate") and request.saved_run is None
    if own.step in (0, beginning.step) or is_unmarked or is_further(log, request, training):
        return False
    beginnings = {record.beginning for record in log.records if record.training == training}
    runs = [log.run(find_run(stage.host)) for one in beginnings for stage in log.find_stages(one)]
    return bool(runs) and not any(
        run and (run.manifest.run == request.saved_run or run.manifest.node == FORK_NODE) for run in runs
    )


def has_other_model(log: TrainingLog, request: Request, training: str) -> bool:
    """Return whether a stored training has another model than this machine's, by the checks of a join.

    The oldest of its runs that trains the same tensors decides. If it has runs, but none with these tensors, the model
    is another one.
    """
    model = request.model
    stages = log.find_stages(log.find_beginning(training))
    for stage in reversed(stages):
        if (found := log.run(find_run(stage.host))) is None:
            return False
        if has_same_tensors(found.manifest, model.schema) or trains_same_tensors(log, stage, model):
            is_resumed = request.identity.is_resumed
            joining = replace(describe_joining(model, "", is_resumed=is_resumed), joins_anyway=False)
            differences = log.run(compare_models(stage.host, found.manifest, joining, model.frozen_fingerprint))
            return any(difference.is_fatal for difference in differences)
    return bool(stages)
