"""Finds the run in which a chosen training is joined, and moves the training to a checkpoint that is further."""

import itertools
from collections.abc import Callable
from dataclasses import dataclass, replace

from gradientmail_core.errors import RunMismatch
from gradientmail_core.membership.run_lookup import find_run
from gradientmail_core.protocol.fragment_plan import manifest_schema
from gradientmail_core.protocol.kept_records import FORK_NODE
from gradientmail_core.protocol.training_records import REPLACED, Beginning, Identity, TrainingRecord
from gradientmail_core.session.trainings.stage import Stage, StoredStage
from gradientmail_core.session.trainings.training_log import TrainingLog
from gradientmail_core.tensors.model import Model


@dataclass(frozen=True, slots=True)
class Request:
    """A training that is about to begin, for which a run is wanted.

    Attributes:
        identity: The description that tells it from other trainings.
        stage: The stage of its checkpoint, or the one in which its process was last.
        model: The adapter of its model.
        saved_run: The id of the run in which its checkpoint was saved, if known.
        decisions: The best scores and the early stopping state in its checkpoint, as JSON.
        can_move: Whether it knows its checkpoint's step. Only then can it move the job there, or notice such a move.
        is_complete: False while a hand-written loop hasn't shown its data and length.
    """

    identity: Identity
    stage: Stage
    model: Model
    saved_run: object = None
    decisions: str = ""
    can_move: bool = True
    is_complete: bool = True

    @property
    def beginning(self) -> Beginning:
        """The beginning that a run would have if this node created it, with its checkpoint's step and decisions."""
        own = self.identity
        return Beginning(step=own.step, is_resumed=own.is_resumed and self.can_move, decisions=self.decisions)


@dataclass(frozen=True, slots=True)
class Destination:
    """The run that a training should join.

    Attributes:
        stage: The run's stage in the mailbox.
        beginning: Where the training's first run begins. None if the mailbox's run is no shared job.
        is_left_behind: Whether the node has a checkpoint, and the job has gone on to a stage with more trainable
            parameters.
    """

    stage: Stage
    beginning: Beginning | None = None
    is_left_behind: bool = False


def find_destination(
    log: TrainingLog, request: Request, record: TrainingRecord, tell: Callable[[str], None]
) -> Destination:
    """Return the run in which the training of ``record`` is joined. This may wait, or move the training.

    After a move, the nodes of the old runs drop their steps, and follow. A hand-written loop that already trains can't
    do that, so it stops and asks for a restart.
    """
    _agree_on_beginning(log, request, record, tell)
    beginning = log.find_beginning(record.training)
    stages = log.find_stages(beginning)

    # Tell the nodes in the training's earlier runs to move.
    old_beginnings = {other.beginning for other in log.records if other.training == record.training and not stages}
    for old in itertools.chain.from_iterable(map(log.find_stages, old_beginnings)):
        log.run(old.host.mailbox.put(REPLACED, b"1"))

    # A checkpoint doesn't say which layers are frozen. The first stage leads a script to those that it lacks.
    is_left_behind = request.identity.is_resumed and len(stages) > 1
    stage = Stage(beginning.stage, tag=beginning.tag)
    for later in stages[:-1]:
        if is_left_behind and trains_same_tensors(log, later, request.model):
            stage = Stage(later.number, request.stage.first_step, beginning.tag)
            break

    if request.identity.step < beginning.step:
        tell(f"The job continues after step {beginning.step:,}, from another machine's checkpoint.")
    return Destination(stage, beginning, is_left_behind)


def _agree_on_beginning(
    log: TrainingLog, request: Request, record: TrainingRecord, tell: Callable[[str], None]
) -> None:
    """Return once this node can join or create the run at which the training of ``record`` begins.

    If that run doesn't exist, a node that starts at another step waits up to a lease for its creator, and then begins
    the training itself. If this node's checkpoint is further than the training, the training moves to a new run there.
    """
    own = request.beginning
    for waited in log.poll():
        beginning = log.find_beginning(record.training)
        stages = log.find_stages(beginning)
        if stages and is_further(log, request, record.training):
            _check_processes(log, request.identity, record.training)
            log.append(replace(record, beginning=log.make_beginning(own)))
        elif stages or (beginning.step, beginning.is_resumed) == (own.step, own.is_resumed):
            return
        elif waited >= log.host.timeouts.lease:
            tell(f"The machine that began this training is gone, so it starts at step {own.step:,}.")
            log.append(replace(record, beginning=replace(own, stage=beginning.stage, tag=beginning.tag)))
        elif beginning.is_resumed and not waited:
            tell("Waiting for the machine that has the checkpoint.")


def is_further(log: TrainingLog, request: Request, training: str) -> bool:
    """Return whether the training should move to this node's checkpoint, because that is further.

    A finished training or a fork never moves, and neither does a training for a checkpoint that it has saved itself.
    """
    own = request.identity
    beginning = log.find_beginning(training)
    if not request.can_move or (own.step, own.is_resumed) <= (beginning.step, beginning.is_resumed):
        return False

    runs = filter(None, (log.run(find_run(stage.host)) for stage in log.find_stages(beginning)))
    progress = log.find_progress(training)
    is_own = any(run.manifest.run == request.saved_run or run.manifest.node == FORK_NODE for run in runs)
    return progress.state != "finished" and not is_own and (not progress.reached or own.step > progress.reached)


def _check_processes(log: TrainingLog, own: Identity, training: str) -> None:
    """Raise :class:`RunMismatch` if a training can't move to this checkpoint, because its steps have another size."""
    founder = next(record.identity for record in log.records if record.training == training)
    if own.step and founder.processes != own.processes:
        raise RunMismatch(
            f"The job has begun without this checkpoint, with the steps of {founder.processes} processes instead "
            f"of {own.processes}. So step {own.step:,} may stand for other samples there.",
            "Use another mailbox, and start the machine with the checkpoint first.",
        )


def trains_same_tensors(log: TrainingLog, stage: StoredStage, model: Model) -> bool:
    """Return whether the run of ``stage`` exists, and merges exactly the tensors that ``model`` trains."""
    found = log.run(find_run(stage.host))
    return (
        found is not None
        and manifest_schema(found.manifest).inside_model().digest == model.schema.inside_model().digest
    )
