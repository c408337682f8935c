"""The messages between the training thread (the learner) and the engine thread (the fragments' tasks)."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import TypeAlias

from gradientmail_core.node.learner.aligner import PreparedChange
from gradientmail_core.node.learner.pullback import Pullback
from gradientmail_core.node.ledger.latest_commit import LatestCommit
from gradientmail_core.protocol.step_sets import StepSet
from gradientmail_core.protocol.update_checks import Rate, Suspect
from gradientmail_core.tensors.model import FlatArray
from gradientmail_core.tensors.model_formats import ModelArray, RoundedSpan


@dataclass(frozen=True, slots=True)
class Snapshot:
    """A copy of a fragment's trained parameters, which the learner passes to the engine for upload.

    Attributes:
        version: The version of the commit that the parameters were trained from.
        record_digest: The digest of that commit's record.
        base: That commit's parameters.
        values: The trained parameters.
        steps: The optimizer steps in the delta between ``base`` and ``values``.
        tokens: The tokens or samples of these steps.
        local_step: All optimizer steps that this node has made.
        step_seconds: The usual time of a step; 0 if it isn't known yet.
        early: Whether the snapshot was taken before its due step.
        final: Whether it is the last one of a node that leaves or rests, and waits for the merge.
        preempted: Whether it is the last one of a node that leaves without waiting for the merge.
        age: How many commits of the fragment the node has loaded since it joined.
        clock: The run's step, as this node reports it.
        lag_steps: How many steps the node usually makes until a commit arrives.
        wait_seconds: For how long training pauses for this snapshot's merge, at most.
        rounded_spans: The parts of ``base`` that the model holds in a lower precision.
        job_steps: In a shared job, the job's steps that the snapshot contains.
        rate: The learning rate of these steps, if it is known.
        skipped_steps: In a shared job, the steps that this process has undone because they give NaN.
    """

    fragment: int
    version: int
    record_digest: str
    base: FlatArray
    values: ModelArray
    steps: int
    tokens: int
    local_step: int
    step_seconds: float
    early: bool
    final: bool = False
    preempted: bool = False
    age: int = 0
    clock: int = 0
    lag_steps: int = 0
    wait_seconds: float = 0.0
    rounded_spans: tuple[RoundedSpan, ...] = ()
    job_steps: StepSet | None = None
    rate: Rate | None = None
    skipped_steps: StepSet | None = None


@dataclass(frozen=True, slots=True)
class LoadedCommit:
    """A commit (the result of a merge) with its parameters, which the engine passes to the learner.

    Attributes:
        merged: Whether the commit contains this node's snapshot.
        refusal: The reason, if the commit's record refuses this node's snapshot.
        tokens: The tokens that the record counts for this node, possibly for an earlier process of it. None if it names
            no snapshot of this node.
        skipped_version: The commit's version, if a joining node found its parameters lost. Then ``parameters`` are
            older ones.
        is_own_training: Whether the parameters are those of this node's snapshot, perhaps rounded.
        change: What to add to the model, if the engine has computed that for the training thread.
        suspect: This node's entry, if the commit counts a refusal against it.
        passed: How many earlier commits never reached the model, because the training thread was away.
        passed_tokens: The tokens that these commits have merged.
        older: The commit that ``parameters`` come from, if a joining node had to skip a version.
        is_undecided: Whether the refusal may be the fault of a training step, and not of this machine.
    """

    latest: LatestCommit
    parameters: FlatArray
    merged: bool
    refusal: str | None = None
    tokens: int | None = None
    skipped_version: int | None = None
    is_own_training: bool = False
    change: PreparedChange | None = None
    suspect: Suspect | None = None
    passed: int = 0
    passed_tokens: int = 0
    older: LatestCommit | None = None
    is_undecided: bool = False

    @property
    def fragment(self) -> int:
        return self.latest.fragment


@dataclass(frozen=True, slots=True)
class RoundOverdue:
    """Tells the learner that the merge of its snapshot is overdue, so that it no longer holds up other fragments."""

    fragment: int


@dataclass(frozen=True, slots=True)
class PublishRequest:
    """Asks the learner for a snapshot now, even if no step was trained, because other nodes wait for it."""

    fragment: int


Message: TypeAlias = LoadedCommit | RoundOverdue | PublishRequest | Pullback


@dataclass(frozen=True, slots=True)
class LearnerLink:
    """The callbacks through which a fragment's task reaches this node's learner. Any thread may call them.

    The defaults do nothing. They are for a node that only aggregates, and so has no learner.

    Attributes:
        deliver: Queues a message for the training thread.
        set_publish_early: Sets whether a fragment is to be published before its due step.
        prepare: Computes a commit's change to the model on another thread than the training thread. None if there is
            nothing to prepare.
    """

    deliver: Callable[[Message], None] = lambda message: None
    set_publish_early: Callable[[int, bool], None] = lambda fragment, early: None
    prepare: Callable[[LoadedCommit], LoadedCommit] | None = None
