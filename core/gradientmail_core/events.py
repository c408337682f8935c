"""Events: what happened on this node, as small frozen dataclasses.

A session passes every event to each of its callbacks, in order. ``str(event)`` is the line that people read in their
logs. To print events, store them or turn them into metrics, see :mod:`gradientmail_core.sinks`.

The first paragraph of each event's docstring becomes its row in the site's page on events.
"""

import logging
import re
import shlex
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TypeAlias

from gradientmail_core.utils.arithmetic import ceil_div
from gradientmail_core.utils.number_formatting import format_bytes
from gradientmail_core.utils.terminal import print_records_as_messages

logger = print_records_as_messages(logging.getLogger("gradientmail"))

DATA_UNIT = "data units"
"""The name of the unit for data that a script counts by itself, in ``session.step(n)`` or with ``tokens=``."""

REFUSAL_EXPLANATIONS = {
    "corrupt": "its data is damaged",
    "missing": "it could not be read",
    "nonfinite": "it contains infinity or NaN",
    "outlier": "its norm is far larger than usual",
    "run": "it belongs to another run",
    "schema": "its tensors differ from the run's",
    "stale": "it was trained from outdated parameters",
    "unsigned": "it is not signed",
    "unusual": "it is unusually large, so its steps are trained again",
    "zero_steps": "it contains no training steps",
}
"""The meaning of each reason code for a refused snapshot, as the log shows it."""

WARNING_REASONS = frozenset({"corrupt", "nonfinite", "outlier", "run", "schema", "unsigned"})
"""Reasons that point to a fault. The others are part of normal operation and are logged at INFO."""


# -- this node and the run -----------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class RunCreated:
    """This node created the run; ``parameters`` is the number of elements that are merged."""

    run: str
    url: str
    fragments: int
    parameters: int

    def __str__(self) -> str:
        return f"created run {self.run[:8]} at {self.url}: {self.parameters:,} parameters in {self.fragments} fragments"


@dataclass(frozen=True, slots=True)
class RunJoined:
    """This node loaded the run's newest parameters and starts training.

    Attributes:
        step: The run's current step.
        rounds: The number of merge rounds committed so far.
        live_nodes: The other nodes that are up.
        job_step: In a shared job, the number of merged steps of all nodes.
    """

    run: str
    node: str
    step: int
    rounds: int
    live_nodes: tuple[str, ...]
    url: str = ""
    job_step: int = 0

    def __str__(self) -> str:
        others = f"other nodes: {', '.join(self.live_nodes)}" if self.live_nodes else "no other node is up"
        return f"node {self.node} joined run {self.run[:8]} at step {self.step} after {self.rounds} rounds; {others}"


@dataclass(frozen=True, slots=True)
class RunResumed:
    """This node continues from a checkpoint.

    Attributes:
        kept_fragments: How many fragments (parts of the model) keep the checkpoint's parameters. The others start from
            newer commits.
        fragments: The number of all fragments.
    """

    run: str
    node: str
    step: int
    kept_fragments: int
    fragments: int

    def __str__(self) -> str:
        if not self.kept_fragments:  # as always in a job, where the step is that of some node, not the checkpoint's
            return "resumed from a checkpoint, with the run's merged model"
        replaced = "; newer merges replace a part of its model" if self.kept_fragments < self.fragments else ""
        return f"resumed from a checkpoint, and continuing at step {self.step:,} of the run{replaced}"


@dataclass(frozen=True, slots=True)
class OldRunContinued:
    """The mailbox already held a run that no other node trains any more, and this node continues it.

    Attributes:
        step: The run's step.
        nodes: The nodes that have trained the run.
        idle_seconds: The time since one of them last wrote to the mailbox; None if the store reports no times.
    """

    url: str
    step: int
    nodes: tuple[str, ...]
    idle_seconds: float | None

    def __str__(self) -> str:
        nodes = f" by {count_of(len(self.nodes), 'machine')} ({join_names(self.nodes)})" if self.nodes else ""
        active = "" if self.idle_seconds is None else f", last active {format_duration(self.idle_seconds)} ago"
        return (
            f"continuing the run at {self.url}: {count_of(self.step, 'step')}{nodes}{active}. "
            f"For a new run, use another mailbox, for example {suggest_url(self.url)}"
        )


@dataclass(frozen=True, slots=True)
class CheckpointOverruled:
    """The job at ``url`` is at a later ``step`` than this node's checkpoint, so the node takes the run's model.

    Attributes:
        kept_step: The step of the job's kept model that is nearest to the checkpoint; None if there is none.
    """

    url: str
    step: int
    kept_step: int | None

    def __str__(self) -> str:
        way_back = f"resume with another mailbox, such as {suggest_url(self.url)} (gradientmail fork has no model yet)"
        if self.kept_step is not None:
            command = ["gradientmail", "fork", self.url, suggest_url(self.url), "--step", str(self.kept_step)]
            way_back = f"run: {shlex.join(command)}"
        return (
            f"the run is at step {self.step:,}, so its model replaces the older one of your checkpoint. "
            f"To go back instead, as after a divergence, {way_back}"
        )


@dataclass(frozen=True, slots=True)
class SettingsAdopted:
    """The run began with other ``settings`` than this script's defaults, and this node uses the run's."""

    settings: tuple[str, ...]

    @property
    def has_global_batch(self) -> bool:
        """Whether ``global_batch_size`` is among the adopted settings.

        That deserves a warning, because trainers prepare their loaders for a global batch before they see the run.
        """
        return any(setting.startswith("global_batch_size=") for setting in self.settings)

    def __str__(self) -> str:
        text = f"using the settings with which the run began: {', '.join(self.settings)}"
        remedy = ". Name global_batch_size in the script too, or its batches may keep their size"
        return text + remedy if self.has_global_batch else text


@dataclass(frozen=True, slots=True)
class NodeWaiting:
    """This node waits for something, or has a notice, such as that it stops waiting; ``reason`` says which."""

    reason: str

    def __str__(self) -> str:
        return self.reason


@dataclass(frozen=True, slots=True)
class SessionEnded:
    """This node left the run; ``reason`` is empty unless the session was aborted or failed."""

    node: str
    rounds: int
    reason: str

    def __str__(self) -> str:
        return f"node {self.node} left the run after {self.rounds} rounds" + (f": {self.reason}" if self.reason else "")


@dataclass(frozen=True, slots=True)
class SessionSummary:
    """This node's session has ended. The event counts its steps, merges, waiting time and cost.

    Attributes:
        steps: The optimizer steps of this node.
        merges: How often a merged fragment was written into the model.
        shared_merges: How many of the merges combined the work of several nodes.
        lone_merges: How many of the merges couldn't, because no other node trained at that time.
        waited_seconds: How long training stood still for the run.
        other_nodes: The nodes that this node has seen.
        refusals: The reasons why work of this node was not merged, each reason once.
        dollars: The price of this node's requests and downloads, at the store's list prices.
        store: The store's provider; empty if the store is your own.
        tokens_of_others: How much training of other nodes the merges brought into the model, in ``data_unit``.
        still_training: The nodes that continue.
        fragments: The number of parts of the model that are merged separately.
        provider_dollars: The price that the machine's own provider charges for the traffic.
    """

    node: str
    url: str
    steps: int
    merges: int
    shared_merges: int
    lone_merges: int
    waited_seconds: float
    bytes_up: int
    bytes_down: int
    other_nodes: tuple[str, ...]
    refusals: tuple[str, ...]
    dollars: float = 0.0
    store: str = ""
    tokens_of_others: int = 0
    still_training: tuple[str, ...] = ()
    fragments: int = 1
    data_unit: str = DATA_UNIT
    provider_dollars: float = 0.0

    @property
    def trained_alone(self) -> bool:
        """True if this node has trained, and no merge combined the work of several nodes."""
        return self.steps > 0 and self.shared_merges == 0

    def __str__(self) -> str:
        return f"trained {count_of(self.steps, 'step')} with {self._describe_merges()}"

    def describe_after_job(self) -> str:
        """Return the text to print if a :class:`JobSummary` was printed already; usually none.

        The merges and their traffic matter only if they have a price, or if the training continues elsewhere.
        """
        if self.store or self.provider_dollars or self.still_training:
            return self._describe_merges()
        return self._explain_training_alone() if self.trained_alone else ""

    def _describe_merges(self) -> str:
        """Return a text on the session's merges, waiting time, traffic and cost.

        It also names the nodes that still train, and explains why this node trained alone, if it did.
        """
        # The fields count each fragment. For users, a merge covers the whole model.
        merges = ceil_div(self.merges, self.fragments)
        shared = ceil_div(self.shared_merges, self.fragments)
        lone = ceil_div(self.shared_merges + self.lone_merges, self.fragments) - shared
        alone = f" For {count_of(lone, 'merge')}, no other machine was training." if shared and lone else ""
        if shared and (early := merges - shared - lone) > 0:
            alone += f" For {count_of(early, 'merge')}, only one machine's update was ready."
        text = (
            f"{count_of(merges, 'merge')}, {shared:,} of them with other machines.{alone} "
            f"Training paused for {format_duration(self.waited_seconds)} in all. "
            f"{format_bytes(self.bytes_up)} sent, {format_bytes(self.bytes_down)} received"
        )
        if self.store:
            text += f", for about ${self.dollars:,.2f} at the list prices of {self.store}"
            if self.dollars and self.tokens_of_others:
                text += f" ({self.tokens_of_others / self.dollars:,.0f} {self.data_unit} of other machines per dollar)"
        if self.provider_dollars:
            text += f"; this machine's provider charges about ${self.provider_dollars:,.2f} for that traffic"
        if self.still_training:
            text += (
                f". Training continues on {join_names(self.still_training)}, unless you have stopped it there too. "
                "This machine's model is not the final one: get that later with `gradientmail export`"
            )
        return f"{text}. {self._explain_training_alone()}" if self.trained_alone else text

    def _explain_training_alone(self) -> str:
        """Return a text on why this node's work was never merged with another node's, with advice if there is any."""
        if not self.other_nodes:
            return (
                "This machine trained alone: no other joined while it trained. Start the same script on another "
                f"machine at the same time, with the mailbox {strip_stage(self.url)}"
            )
        text = f"This machine trained alone, although it saw {join_names(self.other_nodes)}: "
        if self.refusals:
            reasons = "; ".join(REFUSAL_EXPLANATIONS.get(reason, reason) for reason in self.refusals)
            return f"{text}its work was not merged ({reasons})"
        return f"{text}they were left out, or did not train at the same time for long enough"


# -- other nodes ---------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class NodeAppeared:
    """Another node is up: it was seen for the first time, or again after an absence."""

    node: str

    def __str__(self) -> str:
        return f"node {self.node} is up"


@dataclass(frozen=True, slots=True)
class NodeGone:
    """Another node left the run (``left=True``), or sent no heartbeat for the lease timeout."""

    node: str
    left: bool

    def __str__(self) -> str:
        if self.left:
            return f"machine {self.node} left the run"
        return f"machine {self.node} is down: no heartbeat within the lease timeout; the others continue without it"


@dataclass(frozen=True, slots=True)
class NodeSilent:
    """With ``split_work``: the heartbeats of another node have stopped for some seconds, as after a crash."""

    node: str

    def __str__(self) -> str:
        return f"machine {self.node} isn't responding. The job continues without it, unless it comes back"


# -- rounds --------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class SnapshotPublished:
    """This node uploaded its delta of a fragment; ``seconds`` count from the copy out of the model."""

    fragment: int
    round: int
    steps: int
    tokens: int
    bytes: int
    seconds: float

    def __str__(self) -> str:
        return (
            f"uploaded the snapshot for round {self.round} (fragment {self.fragment}): "
            f"{self.steps} steps, {self.bytes:,} bytes in {self.seconds:.2f} s"
        )


@dataclass(frozen=True, slots=True)
class SnapshotRefused:
    """The snapshot that ``node`` published for a round was not merged.

    A snapshot is a node's uploaded update of one fragment of the model.

    Attributes:
        reason: A key of :data:`REFUSAL_EXPLANATIONS`, or a sentence.
    """

    node: str
    fragment: int
    round: int
    reason: str

    def __str__(self) -> str:
        explanation = REFUSAL_EXPLANATIONS.get(self.reason, self.reason)
        return (
            f"the snapshot of node {self.node} was not merged in round {self.round} "
            f"(fragment {self.fragment}): {explanation}"
        )


@dataclass(frozen=True, slots=True)
class RoundCommitted:
    """This node aggregated a round and committed the result.

    Attributes:
        participants: The nodes whose snapshots (uploaded updates) were merged.
        refused: The snapshots that were not merged, as ``"node: reason"``.
        cosine: The mean cosine similarity over all pairs of merged deltas; None if there were fewer than two.
        seconds: The time from the decision to merge until the commit.
    """

    fragment: int
    round: int
    participants: tuple[str, ...]
    refused: tuple[str, ...]
    cosine: float | None
    seconds: float

    def __str__(self) -> str:
        if not self.participants:
            return f"committed round {self.round} (fragment {self.fragment}) unchanged: no snapshot could be merged"
        similarity = "" if self.cosine is None else f", cosine similarity {self.cosine:.2f}"
        return (
            f"committed round {self.round} (fragment {self.fragment}) in {self.seconds:.2f} s: "
            f"merged the snapshots of {', '.join(self.participants)}{similarity}"
        )


@dataclass(frozen=True, slots=True)
class CommitRaceLost:
    """This node aggregated a round, but ``winner`` had committed it first; all nodes use the winner's result."""

    fragment: int
    round: int
    winner: str

    def __str__(self) -> str:
        return f"node {self.winner} committed round {self.round} (fragment {self.fragment}) first; using its result"


@dataclass(frozen=True, slots=True)
class RoundTakenOver:
    """This node aggregates a round because ``aggregator``, which was assigned to it, did not."""

    fragment: int
    round: int
    aggregator: str
    reason: str

    def __str__(self) -> str:
        return (
            f"aggregating round {self.round} (fragment {self.fragment}) in place of node {self.aggregator}: "
            f"{self.reason}"
        )


@dataclass(frozen=True, slots=True)
class FragmentAligned:
    """A commit was written into this node's model.

    A commit is the result of merging the nodes' snapshots (uploaded updates) of one fragment of the model.

    Attributes:
        step: The run's step.
        participants: The number of merged snapshots.
        tokens: The tokens that all participants trained on.
        merged: Whether this node's snapshot is one of them.
        cosine: The mean cosine similarity between the merged deltas; None if it is unknown.
        others_training: How many other nodes are training now.
        loss: The participants' mean training loss, if they report one.
    """

    fragment: int
    round: int
    step: int
    participants: int
    tokens: int
    merged: bool
    cosine: float | None
    others_training: int = 0
    loss: float | None = None

    def __str__(self) -> str:
        including_or_without = "including" if self.merged else "without"
        return (
            f"updated fragment {self.fragment} to round {self.round} at step {self.step}: "
            f"{self.participants} snapshots merged, {including_or_without} this node's"
        )


@dataclass(frozen=True, slots=True)
class CostExpected:
    """An estimate of this node's traffic and cost for the rest of a job in which ``nodes`` nodes train.

    Emitted within the first merges with other nodes, and again when the number of nodes has doubled.

    Attributes:
        seconds: The time that the estimate covers, at most a week.
        store_dollars: The price at the store's list prices.
        provider_dollars: The price that the machine's own provider charges for the traffic.
        store: The store's provider; empty if the store is your own.
        remedy: Advice if the sum rivals a machine's rent, or if the store may limit the requests; otherwise empty.
    """

    nodes: int
    seconds: float
    bytes_up: int
    bytes_down: int
    store_dollars: float
    provider_dollars: float
    store: str
    remedy: str

    def __str__(self) -> str:
        text = (
            f"with {self.nodes} machines, this one will send about {self.bytes_up / 1e9:,.1f} GB and receive "
            f"{self.bytes_down / 1e9:,.1f} GB in the job's next {format_duration(self.seconds)}"
        )
        if self.store:
            text += f", for ${self.store_dollars:,.2f} at the list prices of {self.store}"
        if self.provider_dollars:
            text += f". Its own provider charges ${self.provider_dollars:,.2f} for that traffic"
        return f"{text}. {self.remedy}" if self.remedy else text


@dataclass(frozen=True, slots=True)
class RareMerges:
    """The run chooses its interval, but merges less often than studies support. Emitted once.

    Attributes:
        steps: The optimizer steps between two merges.
        has_budget: Whether ``max_cost`` is set, and so may be the cause. Otherwise the connection is too slow.
    """

    steps: int
    has_budget: bool

    def __str__(self) -> str:
        cause = "max_cost or the connection" if self.has_budget else "the connection"
        return (
            f"the model is merged only every {self.steps:,} steps, because {cause} allows no more. Nodes may learn "
            "little from each other. Accumulate gradients over more batches, or train fewer parameters, as with LoRA"
        )


@dataclass(frozen=True, slots=True)
class BudgetLimitsMerges:
    """The ``budget``, in dollars a day, stretches the merge interval from ``wanted_steps`` to ``steps``.

    Emitted once, and without ``split_work`` only for the default budget.

    Attributes:
        needed: The ``max_cost`` that the wanted interval would need, in dollars for each node and day.
    """

    budget: float
    steps: int
    wanted_steps: int
    needed: float

    def __str__(self) -> str:
        return (
            f"the model is merged every {self.steps:,} steps instead of every {self.wanted_steps:,}, so that merging "
            f"costs at most ${self.budget:,g} a day for each node. That can make the model worse. Nodes merge more "
            f'often with max_cost="{int(self.needed) + 1}/day", or with free traffic at the store (Cloudflare R2) and '
            "the machines"
        )


@dataclass(frozen=True, slots=True)
class BudgetTooSmall:
    """The run costs more than ``max_cost`` even if it merges as rarely as it can. Both are dollars per day."""

    max_cost: float
    least_cost: float

    def __str__(self) -> str:
        return (
            f"this run can't keep max_cost of ${self.max_cost:,.2f} a day: each node needs at least "
            f"${self.least_cost:,.2f}. Use a cheaper store, or train fewer parameters, as with LoRA"
        )


@dataclass(frozen=True, slots=True)
class MixedUnits:
    """Two nodes of a merge count their data so differently that one probably counts samples and the other tokens.

    Such merges weight all nodes by their steps. Emitted at the first such merge.

    Attributes:
        counts: How much data each of the two ``nodes`` counts per optimizer step, the smaller number first.
    """

    nodes: tuple[str, str]
    counts: tuple[float, float]

    def __str__(self) -> str:
        few, many = self.nodes
        low, high = self.counts
        return (
            f"node {few} counts {low:,.4g} per step and node {many} {high:,.0f}: one of them probably counts samples, "
            "and the other tokens. Count the same on every node; until then, merges weight the nodes by their steps"
        )


@dataclass(frozen=True, slots=True)
class IdenticalData:
    """The deltas of all nodes in a merge are nearly equal, so they have probably trained on the same batches.

    Emitted at the first such merge.
    """

    nodes: tuple[str, ...]

    def __str__(self) -> str:
        return (
            f"nodes {join_names(self.nodes)} train on the same data in the same order, so one of them would be enough. "
            "Shuffle the data, or give each node another part of it. In a loop of your own, seed with "
            "session.data_seed(0)"
        )


@dataclass(frozen=True, slots=True)
class StepAgreed:
    """The machines have agreed on the size of a step. ``own`` says how this one makes it, if that differs.

    Attributes:
        job: A text on the batches that make up one optimizer step of the job.
        own: The same for this machine, which may have another number of GPUs; empty if it is the same.
    """

    job: str
    own: str

    def __str__(self) -> str:
        return f"a step of the job has {self.job}" + (f"; this machine makes it as {self.own}" if self.own else "")


@dataclass(frozen=True, slots=True)
class WorkRepeated:
    """Several nodes train, and each makes all the steps of its script. Emitted at the first merge that they share."""

    nodes: int

    def __str__(self) -> str:
        return (
            f"each of the {self.nodes} nodes trains all steps and epochs of its script. To share them and finish "
            "sooner, start a new run with split_work=True"
        )


@dataclass(frozen=True, slots=True)
class NodeFaulty:
    """With ``split_work``: ``refusals`` updates of ``node`` were too large or not finite. Every node reports this.

    The steps of these updates are trained again.

    Attributes:
        refusals: The number of refused updates.
        must_leave: Whether the faulty node has to stop with an error.
    """

    node: str
    refusals: int
    must_leave: bool

    def __str__(self) -> str:
        return (
            f"node {self.node} may be faulty: the job has refused {self.refusals} of its updates as far too large or "
            f"not finite, and trains their steps again. {'That node has to leave. ' if self.must_leave else ''}"
            "Check its GPU, or replace the machine. If several nodes are named, check the learning rate and the data"
        )


@dataclass(frozen=True, slots=True)
class StepSkipped:
    """With ``split_work``: the job's ``step``, counted from 1, has given NaN on two machines and is left out."""

    step: int

    def __str__(self) -> str:
        return (
            f"step {self.step:,} gives NaN or infinity on two machines, so the job has skipped it. "
            "Check the samples of that step"
        )


@dataclass(frozen=True, slots=True)
class UpdateUnchecked:
    """With ``split_work``: an unusually large update of ``node`` was merged, because no other node could check it."""

    node: str

    def __str__(self) -> str:
        return (
            f"node {self.node} has changed the weights far more than its learning rate explains. That was merged, "
            "because no other machine was there to compare with. Unless your script changes the weights itself, "
            "check that GPU and the model's loss"
        )


@dataclass(frozen=True, slots=True)
class JobStepsFreed:
    """With ``split_work``: ``node`` is gone, so the others train the ``steps`` that it held and that weren't merged."""

    node: str
    steps: int

    def __str__(self) -> str:
        return f"machine {self.node} is gone, so the job hands out its {count_of(self.steps, 'step')} again"


@dataclass(frozen=True, slots=True)
class JobStopped:
    """With ``split_work``: early stopping has ended the job after ``step`` of its ``steps``, for all nodes."""

    step: int
    steps: int

    def __str__(self) -> str:
        return (
            f"early stopping has ended the job at step {self.step:,} of {self.steps:,}, so no machine trains on. "
            "For a new run, use another mailbox"
        )


@dataclass(frozen=True, slots=True)
class EvaluationTakenOver:
    """With ``split_work``: this node makes the evaluation after ``step``, because ``node`` is gone or overdue."""

    node: str
    step: int

    def __str__(self) -> str:
        return f"machine {self.node} hasn't finished the evaluation of step {self.step:,}, so this one makes it"


@dataclass(frozen=True, slots=True)
class TooManyNodes:
    """With ``split_work``: the job is too short for all its ``nodes``, so some of them are ``spare``.

    Attributes:
        nodes: The number of nodes in the job.
        spare: The nodes that would make the model worse. They rest or wait, and can be given back.
        steps: The number of steps of the job.
        delay: About how many steps each node makes during a merge.
        prefers_speed: Whether this node's settings let the spare nodes train anyway.
        needed: The nodes that were spare before, and that the job needs after all.
        is_game: Whether the job's optimizers follow different losses, so that no length is enough for more nodes.
    """

    nodes: int
    spare: tuple[str, ...]
    steps: int
    delay: float
    prefers_speed: bool = False
    needed: tuple[str, ...] = ()
    is_game: bool = False

    def __str__(self) -> str:
        keep = f"keep {join_names(self.needed, shown=16)}, which the job needs after all" if self.needed else ""
        if not self.spare:
            return keep
        paying = self.nodes - len(self.spare)
        merges = f", and a merge takes as long as {self.delay:.0f} of them" if self.delay >= 2 else ""
        text = (f"{keep}. Now " if keep else "") + (
            f"this job is long enough for {paying} of your {self.nodes} machines: it has {self.steps:,} steps{merges}. "
        )
        if self.is_game and paying > 1:
            text = f"a GAN, or another job of several losses, is safe on only {paying} of your {self.nodes} machines. "
        if self.prefers_speed:
            return text + "Your settings let all of them train, so the model may be worse than on one machine"
        rest = "The other mostly rests, because it" if len(self.spare) == 1 else "The others mostly rest, because they"
        return text + (
            f"{rest} could make the model worse. You can stop "
            f"{join_names(self.spare, shown=16)}. To train on all at the cost of quality, set GRADIENTMAIL_PREFER=speed"
        )


@dataclass(frozen=True, slots=True)
class NodeUnneeded:
    """With ``split_work``: this ``node`` has been spare for a whole lease timeout, and has no trial step left."""

    node: str

    def __str__(self) -> str:
        return f"the job doesn't need node {self.node}"


@dataclass(frozen=True, slots=True)
class JobSummary:
    """With ``split_work``: the session has ended. The event has this node's steps, and the time that was saved.

    It says how much of the shared job this node trained, and whether the other machines saved time.

    Attributes:
        steps: The number of steps of the whole job.
        finished_steps: The steps that were merged while this node took part.
        missing_steps: The steps that aren't merged yet.
        own_steps: The steps that this node trained.
        seconds: How long this node took part, with joining and leaving.
        alone_seconds: How long it would have needed alone for the finished steps. That is estimated from its own steps,
            without the time that merging took from them.
        equivalent_steps: The steps in which it would probably have reached the same loss alone.
        is_worth_it: Whether the run was clearly faster than training the equivalent steps alone.
        lost_nodes: The nodes that stopped responding meanwhile.
        verdict: A text that compares the job with its fastest machine, usually alike on all nodes; or empty. If there
            is one, ``is_worth_it`` refers to that comparison too.
        check: For a finished job, a text on whether all evaluations were made, and whether the nodes that have ended
            have the same weights.
        has_next_stage: Whether the node continues the job in another run, as after unfreezing layers.
    """

    steps: int
    finished_steps: int
    missing_steps: int
    own_steps: int
    seconds: float
    alone_seconds: float
    equivalent_steps: int = 0
    is_worth_it: bool = True
    lost_nodes: tuple[str, ...] = ()
    verdict: str = ""
    check: str = ""
    has_next_stage: bool = False

    @property
    def is_finished(self) -> bool:
        """Whether the job is over, and doesn't continue in another run."""
        return not (self.missing_steps or self.has_next_stage)

    def __str__(self) -> str:
        return self.describe(with_share=True)

    def describe(self, *, with_share: bool) -> str:
        """Return the summary as text. ``with_share`` compares this node's steps and time with those of all nodes."""
        if self.own_steps >= self.finished_steps or not with_share:
            duration = _format_precise_duration(self.seconds)
            text = f"this machine trained {count_of(self.own_steps, 'step')} of the job in {duration}"
        else:
            text = self._describe_share()
            if self.own_steps:
                text += self._describe_saved_time()

        if self.has_next_stage:
            text += ". The job continues in its next stage"
        elif self.missing_steps:
            text += f". The job isn't finished: {self.missing_steps:,} of its {self.steps:,} steps aren't merged yet"
        return ". ".join(filter(None, (text, self.check, self.verdict)))

    def _describe_share(self) -> str:
        """Return a sentence on how many of the job's merged steps this machine has trained."""
        if self.missing_steps and self.own_steps:  # some of its steps may not be merged, so they give no share
            text = f"this machine trained {count_of(self.own_steps, 'step')}, "
            return text + f"while the job advanced by {self.finished_steps:,}"
        share = min(self.own_steps / max(self.finished_steps, 1), 1.0)
        during = "of the job" if self.finished_steps == self.steps else "that were merged while it took part"
        text = f"this machine trained {self.own_steps:,} of the {count_of(self.finished_steps, 'step')} {during}"
        return text + f" ({share:.0%})"

    def _describe_saved_time(self) -> str:
        """Return the text to append on how long the steps took, with advice if the other machines saved little time."""
        text = f". All {self.finished_steps:,} took {_format_precise_duration(self.seconds)}"
        if not self.verdict:  # that covers other steps and machines, so the two would seem to contradict each other
            text += f"; alone it would have needed about {_format_precise_duration(self.alone_seconds)}"

        advice = "`gradientmail plan` shows when they do"
        if self.lost_nodes:
            advice = f"Part of the time may be a wait for {join_names(self.lost_nodes)}, which stopped responding"
        if self.verdict or self.missing_steps:
            text += f". {advice}" if self.lost_nodes and not self.is_worth_it else ""
        elif self.seconds >= self.alone_seconds:
            text += f", so the other machines saved no time. {advice}"
        elif not self.is_worth_it and self.equivalent_steps >= self.finished_steps:
            text += f", so the other machines saved little time. {advice}"
        elif not self.is_worth_it:
            text += (
                f". But the loss is probably that of about {count_of(self.equivalent_steps, 'step')} alone, so the "
                f"other machines saved little or no time. {advice}"
            )
        return text


@dataclass(frozen=True, slots=True)
class TokensAccounted:
    """A commit was written into the model. This node's tokens in that fragment were merged, carried or dropped.

    Attributes:
        merged: The number of tokens that are part of the result of ``round``.
        carried: The number of tokens that stay in this node's parameters, and count for the next round.
        dropped: The lost tokens, as pairs of cause and number.
    """

    fragment: int
    round: int
    merged: int
    carried: int
    dropped: tuple[tuple[str, int], ...] = ()

    def __str__(self) -> str:
        dropped = "".join(f", {tokens:,} dropped ({cause})" for cause, tokens in self.dropped)
        return (
            f"tokens of this node in round {self.round} (fragment {self.fragment}): "
            f"{self.merged:,} merged, {self.carried:,} carried over{dropped}"
        )


@dataclass(frozen=True, slots=True)
class SyncerRoleChanged:
    """This node was elected syncer and pauses its training, or it is no longer the syncer and trains again."""

    node: str
    is_syncer: bool

    def __str__(self) -> str:
        if self.is_syncer:
            return f"node {self.node} was elected syncer: it pauses training and aggregates for all nodes"
        return f"node {self.node} is no longer the syncer and resumes training"


@dataclass(frozen=True, slots=True)
class BatchShareChanged:
    """This node now trains on ``samples`` of each global batch, which ``nodes`` nodes share."""

    node: str
    samples: int
    global_batch_size: int
    nodes: int

    def __str__(self) -> str:
        return (
            f"node {self.node} trains on {self.samples} of the {self.global_batch_size} samples "
            f"in each global batch, shared by {self.nodes} nodes"
        )


# -- remote checkpoints --------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class RemoteCheckpointSaved:
    """This node's complete training state after ``step`` of its steps was saved to the mailbox."""

    node: str
    step: int
    bytes: int
    seconds: float

    def __str__(self) -> str:
        return (
            f"saved a remote checkpoint of node {self.node} after step {self.step}: "
            f"{self.bytes:,} bytes in {self.seconds:.2f} s"
        )


@dataclass(frozen=True, slots=True)
class RemoteCheckpointIncomplete:
    """This node's remote checkpoints can't include ``part`` of its state, which starts fresh after a restart."""

    node: str
    part: str
    reason: str

    def __str__(self) -> str:
        return f"remote checkpoints of node {self.node} don't include {self.part}: {self.reason}"


@dataclass(frozen=True, slots=True)
class RemoteCheckpointFailed:
    """A remote checkpoint could not be saved; the previous one is still there."""

    node: str
    step: int
    reason: str

    def __str__(self) -> str:
        return f"could not save a remote checkpoint of node {self.node} after step {self.step}: {self.reason}"


@dataclass(frozen=True, slots=True)
class RemoteCheckpointSkipped:
    """A remote checkpoint of this node can't be used; ``fallback`` says what the node starts from instead."""

    node: str
    checkpoint: str
    reason: str
    fallback: str

    def __str__(self) -> str:
        return f"skipped a remote checkpoint of node {self.node} ({self.checkpoint}): {self.reason}; {self.fallback}"


# -- interrupted training, and machines that are taken away ----------------------------------------------------


@dataclass(frozen=True, slots=True)
class NodeInterrupted:
    """Ctrl-C ended the training. The node publishes its last steps, for at most ``seconds``, and leaves the run."""

    node: str
    seconds: float

    def __str__(self) -> str:
        return "publishing the last steps; press Ctrl-C again to leave at once"


@dataclass(frozen=True, slots=True)
class NodePreempted:
    """This node has to end within ``seconds``, as after SIGTERM. It publishes its last steps and leaves the run."""

    node: str
    seconds: float

    def __str__(self) -> str:
        return (
            f"this process was told to stop: it publishes its last steps, for at most {self.seconds:.0f} s, "
            "and leaves the run"
        )


@dataclass(frozen=True, slots=True)
class HandoverTaken:
    """This node continues for ``predecessor``, whose machine was taken away after ``step`` of the run.

    Attributes:
        has_optimizer: Whether this node got the state of the predecessor's optimizer too.
    """

    node: str
    predecessor: str
    step: int
    has_optimizer: bool

    def __str__(self) -> str:
        if self.has_optimizer:
            state = f"the optimizer state that {self.predecessor} saved when it was stopped"
            return f"continuing with {state}; any machine of the job can use it"
        return f"continuing with a new optimizer state: {self.predecessor} left none to use when it was stopped"


@dataclass(frozen=True, slots=True)
class HandoverSkipped:
    """The optimizer state of the node ``predecessor`` can't be taken over, or only in part; ``reason`` says why."""

    predecessor: str
    reason: str

    def __str__(self) -> str:
        return f"can't continue with the optimizer state of {self.predecessor}: {self.reason}"


# -- the mailbox ---------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class ObjectIgnored:
    """An object in the mailbox does not contain what its key promises; reported once for each key.

    Attributes:
        remedy: Advice if the run has a secret, and somebody without it wrote or altered the object; otherwise empty.
    """

    key: str
    reason: str
    remedy: str = ""

    def __str__(self) -> str:
        return f"ignored {self.key}: {self.reason}"


@dataclass(frozen=True, slots=True)
class CommitSkipped:
    """Committed parameters stayed unreadable; this node continues from an older version, or from its own model."""

    fragment: int
    round: int
    reason: str

    def __str__(self) -> str:
        return (
            f"the parameters of round {self.round} (fragment {self.fragment}) can't be read ({self.reason}); "
            "continuing from the version before"
        )


@dataclass(frozen=True, slots=True)
class InitialModelIncomplete:
    """This node leaves before it has finished uploading the run's initial model."""

    def __str__(self) -> str:
        return (
            "leaving before the initial model is completely uploaded. Unless another node uploads it, the run can't be "
            "exported. Then start the training script once more, on any machine: it uploads the rest"
        )


@dataclass(frozen=True, slots=True)
class PayloadRestored:
    """This node uploaded committed data again because another node could not read it."""

    fragment: int
    round: int
    key: str

    def __str__(self) -> str:
        return f"uploaded {self.key} again: another node could not read it"


@dataclass(frozen=True, slots=True)
class StoreStalled:
    """The store has not answered for ``seconds``. The node repeats its requests; training may have to wait.

    With ``split_work``, it waits once the node has trained the steps that it has claimed. With ``overlap_steps``, or
    ``mix2`` in a gossip run, it waits for the merge that is due. Otherwise it continues.

    There is a ``remedy`` if the store refuses the requests, as after a key has expired.
    """

    seconds: float
    reason: str
    remedy: str = ""

    def __str__(self) -> str:
        if self.remedy:
            return (
                f"the mailbox refuses requests. {self.reason} {self.remedy} This node keeps its work, reads its "
                "credentials again and retries. New keys in environment variables need a restart"
            )
        return f"no answer from the mailbox for {self.seconds:.0f} s ({self.reason.rstrip('.')}); retrying"


# -- gossip --------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class GossipRoundFinished:
    """This node finished a gossip round and took its outer step.

    Attributes:
        step: The run's step.
        steps: The number of steps trained in the round.
        partners: The nodes whose outer gradients were used.
        mixed_fragments: The number of fragments that started from averaged parameters.
        wait_seconds: How long this node waited for its partners.
        others_training: How many other nodes are training now.
        averaged_with: The nodes whose training the averaged parameters contain.
    """

    round: int
    step: int
    steps: int
    partners: tuple[str, ...]
    mixed_fragments: int
    wait_seconds: float
    others_training: int = 0
    averaged_with: tuple[str, ...] = ()

    @property
    def participants(self) -> int:
        """The number of nodes whose training this round has combined, this node included."""
        return len({*self.partners, *self.averaged_with}) + 1

    def __str__(self) -> str:
        partners = f"gradients from {', '.join(self.partners)}" if self.partners else "no gradients from other nodes"
        return (
            f"finished gossip round {self.round} at step {self.step}: "
            f"{self.mixed_fragments} fragments averaged, {partners}"
        )


@dataclass(frozen=True, slots=True)
class GossipMeanLoaded:
    """This node has left a gossip run with the mean of its own parameters and those of the ``others``."""

    others: tuple[str, ...]

    def __str__(self) -> str:
        return f"ended with the mean of {count_of(len(self.others) + 1, 'node')}"


@dataclass(frozen=True, slots=True)
class GossipRejoined:
    """This node was at least two gossip rounds behind and continues from the newest average, without momentum.

    ``steps`` counts the training steps it gave up.
    """

    round: int
    steps: int

    def __str__(self) -> str:
        return (
            f"this node was too far behind: it continues from the average of gossip round {self.round}, "
            f"and its last {self.steps} steps are dropped"
        )


@dataclass(frozen=True, slots=True)
class DisagreementMeasured:
    """How far the nodes of a gossip run were apart at the start of ``round``.

    ``distance`` is the root mean square, over all parameters and nodes, of the distance from the nodes' average.
    """

    round: int
    distance: float

    def __str__(self) -> str:
        return f"distance of the nodes from their average in gossip round {self.round}: {self.distance:.3g}"


Event: TypeAlias = (
    RunCreated
    | RunJoined
    | RunResumed
    | OldRunContinued
    | CheckpointOverruled
    | SettingsAdopted
    | NodeWaiting
    | SessionEnded
    | SessionSummary
    | NodeAppeared
    | NodeGone
    | NodeSilent
    | SnapshotPublished
    | SnapshotRefused
    | RoundCommitted
    | CommitRaceLost
    | RoundTakenOver
    | FragmentAligned
    | MixedUnits
    | CostExpected
    | RareMerges
    | BudgetLimitsMerges
    | BudgetTooSmall
    | IdenticalData
    | StepAgreed
    | WorkRepeated
    | NodeFaulty
    | StepSkipped
    | UpdateUnchecked
    | JobStepsFreed
    | JobStopped
    | EvaluationTakenOver
    | TooManyNodes
    | NodeUnneeded
    | JobSummary
    | TokensAccounted
    | SyncerRoleChanged
    | BatchShareChanged
    | RemoteCheckpointSaved
    | RemoteCheckpointIncomplete
    | RemoteCheckpointFailed
    | RemoteCheckpointSkipped
    | NodeInterrupted
    | NodePreempted
    | HandoverTaken
    | HandoverSkipped
    | ObjectIgnored
    | CommitSkipped
    | InitialModelIncomplete
    | PayloadRestored
    | StoreStalled
    | GossipRoundFinished
    | GossipMeanLoaded
    | GossipRejoined
    | DisagreementMeasured
)
Callback: TypeAlias = Callable[[Event], None]


def log_event(event: Event) -> None:
    """Log an event to the logger ``gradientmail``, at the level that :func:`event_level` returns."""
    logger.log(event_level(event), "%s", event)


def event_level(event: Event) -> int:
    """Return an event's logging level: WARNING for faults, INFO for what users should know, otherwise DEBUG."""
    match event:
        case SnapshotRefused(reason=reason) if reason not in WARNING_REASONS:
            return logging.INFO
        case SettingsAdopted():
            return logging.WARNING if event.has_global_batch else logging.INFO
        case CostExpected():
            return logging.WARNING if event.remedy else logging.INFO
        case SessionSummary() if not event.trained_alone:
            return logging.INFO
        case (
            OldRunContinued()
            | CheckpointOverruled()
            | SessionSummary()
            | SnapshotRefused()
            | NodeFaulty()
            | StepSkipped()
            | UpdateUnchecked()
            | MixedUnits()
            | RareMerges()
            | TooManyNodes()
            | BudgetLimitsMerges()
            | BudgetTooSmall()
            | IdenticalData()
            | RoundTakenOver()
            | RemoteCheckpointIncomplete()
            | RemoteCheckpointFailed()
            | RemoteCheckpointSkipped()
            | HandoverSkipped()
            | ObjectIgnored()
            | CommitSkipped()
            | InitialModelIncomplete()
            | PayloadRestored()
            | StoreStalled()
            | GossipRejoined()
        ):
            return logging.WARNING
        case (
            RunCreated()
            | RunJoined()
            | RunResumed()
            | NodeWaiting()
            | SessionEnded()
            | NodeAppeared()
            | NodeGone()
            | NodeSilent()
            | SyncerRoleChanged()
            | BatchShareChanged()
            | StepAgreed()
            | WorkRepeated()
            | JobStepsFreed()
            | JobStopped()
            | EvaluationTakenOver()
            | JobSummary()
            | NodeInterrupted()
            | NodePreempted()
            | HandoverTaken()
        ):
            return logging.INFO
        case _:
            return logging.DEBUG


def combine_callbacks(callbacks: Sequence[Callback]) -> Callback:
    """Return one callback that calls each of ``callbacks``; if one raises, the error is logged and the others run."""

    def emit(event: Event) -> None:
        for callback in callbacks:
            try:
                callback(event)
            except Exception:
                logger.exception("A callback failed on %s", type(event).__name__)

    return emit


# -- words ---------------------------------------------------------------------------------------------------


def count_of(count: int, noun: str) -> str:
    """Return a count with its noun in singular or plural, such as ``1 step`` or ``1,200 steps``."""
    return f"{count:,} {noun}" if count == 1 else f"{count:,} {noun}s"


def join_names(names: Sequence[str], shown: int = 4) -> str:
    """Join names as in ``a, b and c``. Names after the first ``shown`` are only counted: ``a, b and 3 more``."""
    hidden_count = len(names) - shown
    parts = [*names[:shown], f"{hidden_count} more"] if hidden_count > 0 else list(names)
    return " and ".join(filter(None, (", ".join(parts[:-1]), *parts[-1:])))


def format_duration(seconds: float) -> str:
    """Return a duration as text, such as ``3 hours``, in the largest unit of which it has at least two."""
    for unit, length in (("day", 86_400.0), ("hour", 3600.0), ("minute", 60.0)):
        if seconds >= 2 * length:
            return count_of(round(seconds / length), unit)
    return f"{seconds:.0f} s"


def _format_precise_duration(seconds: float) -> str:
    """Return a duration as text in seconds, minutes or hours, with enough digits to compare it with a similar one."""
    if seconds < 600:
        return f"{seconds:.0f} s"
    return f"{seconds / 60:.0f} minutes" if seconds < 7200 else f"{seconds / 3600:.1f} hours"


def strip_stage(url: str) -> str:
    """Return a mailbox URL without a last folder such as ``stage-2-1a2b3c4d``, which holds a further run.

    The result is the mailbox that users name. A machine finds that folder by itself.
    """
    return re.sub(r"/stage-\d+-[0-9a-f]{8}(?=\?|$)", "", url)


def suggest_url(url: str) -> str:
    """Suggest a URL for a new mailbox next to ``url``: ``run`` becomes ``run-2``, and ``run-2`` becomes ``run-3``."""
    address, mark, query = strip_stage(url).rstrip("/").partition("?")
    numbered = re.fullmatch(r"(.*-)(\d{1,6})", address)
    following = f"{numbered[1]}{int(numbered[2]) + 1:0{len(numbered[2])}}" if numbered else f"{address}-2"
    return following + mark + query
