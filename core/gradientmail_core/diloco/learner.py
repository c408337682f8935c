"""The part of a node on the training thread: counts steps, takes snapshots, and loads commits into the model.

The counters are a frozen value that the functions here update; :class:`Learner` copies fragments out of the model and
writes them back. A step with nothing due costs an addition and two comparisons.
"""

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from statistics import median
from typing import TypeAlias, assert_never

from gradientmail_core.algorithms.alignment import Carry, KeptWork
from gradientmail_core.algorithms.diloco import AUTOMATIC, Automatic
from gradientmail_core.diloco import job_ledger
from gradientmail_core.diloco.alignment import (
    INITIAL_ALIGNMENT_STATE,
    Aligner,
    AlignmentPolicy,
    AlignmentState,
    MergeOutcome,
    PreparedChange,
)
from gradientmail_core.diloco.job_ledger import FragmentSteps, JobLedger
from gradientmail_core.diloco.latest_commit import LatestCommit
from gradientmail_core.diloco.waiting import WaitingState, end_wait, is_worth_waiting, start_wait
from gradientmail_core.engine.learner_interface import MAX_POISONED
from gradientmail_core.engine.token_accounting import (
    NODE_LEFT,
    RESTARTED,
    ROLLED_BACK,
    UNKNOWN_PARTICIPANTS,
    FragmentTokens,
    PendingTokens,
    TokenTotals,
    add_to_totals,
    classify_tokens,
    make_zero_totals,
)
from gradientmail_core.events import TokensAccounted
from gradientmail_core.large_arrays import ArrayPool, is_readable
from gradientmail_core.protocol.records import RoundRecord
from gradientmail_core.protocol.step_sets import StepSet
from gradientmail_core.tensors.error_feedback import RESET_REASONS
from gradientmail_core.tensors.model import FlatArray, Model
from gradientmail_core.tensors.model_formats import ModelArray, RoundedSpan, read_fragment
from gradientmail_core.tensors.schema import FragmentLayout

NEVER = 2**62
STEP_TIMES_KEPT = 32
LAGS_KEPT = 8
WARMUP_STEPS = 5
CLOCK_TOLERANCE = 8  # clocks may differ by this part of an interval
POISON_REASONS = RESET_REASONS
RESUMED_AGE = 1000  # a node that resumes a checkpoint is not new: its inner optimizer is warm


# -- what learner and engine tell each other ---------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The trained ``values`` of a fragment, on their way to the other nodes.

    ``base`` are the parameters of the commit that they were trained from, of which the model has rounded the
    ``rounded_spans``. Its record has the digest ``record_digest``. A snapshot is ``early`` if it was taken before its
    due step, ``final`` if it is the last one of a node that leaves, and ``preempted`` if that node doesn't wait for the
    merge. ``age`` is the number of commits of the fragment that the node has loaded since it joined, ``clock`` its step
    on the run's clock, and ``lag_steps`` the steps that it usually makes until a commit arrives. Training pauses for
    this one for at most ``wait_seconds``. ``job_steps`` are the steps of a shared job that it contains.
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


@dataclass(frozen=True, slots=True)
class LoadedCommit:
    """A commit and its parameters, on their way into the model.

    ``merged`` is True if it contains this node's snapshot. ``refusal`` is the reason if the record refuses it.
    ``tokens`` is what the record counts for this node, possibly for an earlier process of it; None if it names no
    snapshot of this node. If the parameters were lost, ``skipped_version`` is the commit's version and ``parameters``
    are older ones. ``outcome`` is set if the alignment predicts the next commit (``Eager``). ``is_own_training`` is
    True if the parameters are those that this node's snapshot was taken from, perhaps rounded. ``change`` is what the
    engine has prepared for the training thread.
    """

    latest: LatestCommit
    parameters: FlatArray
    merged: bool
    refusal: str | None = None
    outcome: MergeOutcome | None = None
    tokens: int | None = None
    skipped_version: int | None = None
    is_own_training: bool = False
    change: PreparedChange | None = None

    def counts_inherited_tokens(self, counters: "FragmentCounters") -> bool:
        """Return whether an earlier process sent what was merged, and this one holds it too, from a checkpoint."""
        return not self.merged and bool(self.tokens) and counters.inherited_tokens > 0


@dataclass(frozen=True, slots=True)
class RoundOverdue:
    """The round of the fragment's outstanding snapshot is overdue, so it no longer holds up other fragments."""

    fragment: int


@dataclass(frozen=True, slots=True)
class PublishRequest:
    """Asks for a snapshot now, even if no step was trained, because other nodes wait for it."""

    fragment: int


@dataclass(frozen=True, slots=True)
class RestoredBase:
    """The parameters of a fragment's latest commit, which were lost with a disk."""

    fragment: int
    version: int
    parameters: FlatArray


Message: TypeAlias = LoadedCommit | RoundOverdue | PublishRequest | RestoredBase


@dataclass(frozen=True, slots=True)
class LearnerLink:
    """How a fragment's task reaches this node's learner. The defaults are for a syncer, which has no learner.

    ``prepare`` does a part of the training thread's work on another one, and is None if there is nothing to prepare.
    """

    deliver: Callable[[Message], None] = lambda message: None
    set_publish_early: Callable[[int, bool], None] = lambda fragment, early: None
    prepare: Callable[[LoadedCommit], LoadedCommit] | None = None


# -- counters ----------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class OutstandingSnapshot:
    """A snapshot whose round is open, with the node's counters when it was taken.

    ``claimed_tokens`` were trained since the commit before. An overdue snapshot doesn't count for ``in_flight``.
    """

    local_step: int
    tokens: int = 0
    is_overdue: bool = False
    claimed_tokens: int = 0


@dataclass(frozen=True, slots=True)
class FragmentCounters:
    """The commit that a fragment of the model was last aligned with, and the node's counters at that moment.

    ``inherited_tokens`` were trained since then by an earlier process, and came with a checkpoint.
    """

    version: int
    record_digest: str
    due_step: int
    aligned_step: int = 0
    aligned_tokens: int = 0
    outstanding: OutstandingSnapshot | None = None
    inherited_tokens: int = 0


@dataclass(frozen=True, slots=True)
class LearnerState:
    """The counters of a node: its own steps and tokens, and those of each fragment.

    The run's clock is ``step_offset`` ahead of the node's own steps; it was ``joined_at_step`` when the node joined.
    ``poisoned_snapshots`` were refused in a row
    because of their values.
    """

    counters: tuple[FragmentCounters, ...]
    local_step: int = 0
    tokens: int = 0
    step_offset: int = 0
    joined_at_step: int = 0
    poisoned_snapshots: int = 0
    token_totals: tuple[TokenTotals, ...] = ()

    @property
    def global_step(self) -> int:
        """The step on the run's clock, which jumps forward to that of a commit and never goes back."""
        return self.local_step + self.step_offset

    @property
    def reached_step(self) -> int:
        """The step that this node tells the others.

        It leaves out where the clock jumped forward, or nodes of varying speeds would push each other's clocks ahead of
        all real steps.
        """
        return self.local_step + self.joined_at_step


def make_initial_state(commits: Sequence[LatestCommit]) -> LearnerState:
    """Return the state of a node that has just loaded ``commits``."""
    counters = tuple(FragmentCounters(latest.version, latest.digest, latest.due_step) for latest in commits)
    step_offset = max(latest.newest_step for latest in commits)
    return LearnerState(
        counters, step_offset=step_offset, joined_at_step=step_offset, token_totals=make_zero_totals(len(counters))
    )


def count_step(state: LearnerState, tokens: int) -> LearnerState:
    """Count one optimizer step on so many tokens or samples."""
    return replace(state, local_step=state.local_step + 1, tokens=state.tokens + tokens)


def find_due_fragments(state: LearnerState, in_flight: int, early: frozenset[int] = frozenset()) -> tuple[int, ...]:
    """Return the fragments to publish now, longest due first.

    They are due or in ``early``, were trained, and have no snapshot outstanding. With those outstanding they are at
    most ``in_flight``.
    """
    outstanding = [counters.outstanding for counters in state.counters if counters.outstanding is not None]
    free = in_flight - sum(not snapshot.is_overdue for snapshot in outstanding)
    due = sorted(
        (counters.due_step, fragment)
        for fragment, counters in enumerate(state.counters)
        if counters.outstanding is None
        and state.local_step > counters.aligned_step
        and (state.global_step >= counters.due_step or fragment in early)
    )
    return tuple(fragment for _, fragment in due[: max(free, 0)])


def find_next_due_step(state: LearnerState) -> int:
    """Return the first local step at which :func:`find_due_fragments` can find one if no message arrives before."""
    due_steps = [
        max(counters.due_step - state.step_offset, counters.aligned_step + 1)
        for counters in state.counters
        if counters.outstanding is None
    ]
    return min(due_steps, default=NEVER)


def is_blocked(state: LearnerState, overlap_steps: int | None) -> bool:
    """Return whether a snapshot has been outstanding for as many steps as training may run ahead."""
    return overlap_steps is not None and any(
        counters.outstanding is not None and state.local_step - counters.outstanding.local_step >= overlap_steps
        for counters in state.counters
    )


def replace_counters(state: LearnerState, fragment: int, counters: FragmentCounters) -> LearnerState:
    """Replace the counters of one fragment."""
    return replace(state, counters=(*state.counters[:fragment], counters, *state.counters[fragment + 1 :]))


def mark_published(state: LearnerState, fragment: int) -> LearnerState:
    """Record that a snapshot of the fragment was taken."""
    counters = state.counters[fragment]
    claimed_tokens = state.tokens - counters.aligned_tokens
    outstanding = OutstandingSnapshot(state.local_step, state.tokens, claimed_tokens=claimed_tokens)
    return replace_counters(state, fragment, replace(counters, outstanding=outstanding))


def mark_overdue(state: LearnerState, fragment: int) -> LearnerState:
    """Record that the round of the fragment's outstanding snapshot is overdue."""
    counters = state.counters[fragment]
    if counters.outstanding is None:
        return state
    outstanding = replace(counters.outstanding, is_overdue=True)
    return replace_counters(state, fragment, replace(counters, outstanding=outstanding))


def is_poison(refusal: str | None) -> bool:
    """Return whether a snapshot was refused because of its values, so that something is wrong with the training."""
    return refusal in POISON_REASONS


def count_poisoned(state: LearnerState, merged: bool, refusal: str | None) -> LearnerState:
    """Count snapshots that were refused because of their values; a merged one resets the counter."""
    if is_poison(refusal):
        return replace(state, poisoned_snapshots=state.poisoned_snapshots + 1)
    return replace(state, poisoned_snapshots=0) if merged else state


def choose_due_step(global_step: int, latest: LatestCommit, steps_since_commit: int) -> int:
    """Return the step on this node's clock at which the fragment is due next, given its clock now.

    All nodes get a commit at about the same time. So a node whose clock differs from the others' counts its steps from
    the commit. Otherwise it would publish earlier than they do, and its training would wait longer for every merge.
    """
    due_step = global_step - steps_since_commit + latest.steps_until_due
    tolerance = max(latest.steps_until_due // CLOCK_TOLERANCE, 1)
    return latest.due_step if abs(due_step - latest.due_step) <= tolerance else due_step


def mark_aligned(
    state: LearnerState, latest: LatestCommit, kept: KeptWork = KeptWork.NOTHING, steps_since_commit: int = 0
) -> LearnerState:
    """Record that a fragment was aligned with a commit: its counters restart, except for the work that was kept."""
    counters = state.counters[latest.fragment]
    snapshot = counters.outstanding or OutstandingSnapshot(state.local_step, state.tokens)
    steps = kept.count_kept(state.local_step - counters.aligned_step, state.local_step - snapshot.local_step)
    tokens = kept.count_kept(state.tokens - counters.aligned_tokens, state.tokens - snapshot.tokens)
    step_offset = max(state.step_offset, latest.newest_step - state.local_step)
    due_step = choose_due_step(state.local_step + step_offset, latest, steps_since_commit)
    aligned = FragmentCounters(latest.version, latest.digest, due_step, state.local_step - steps, state.tokens - tokens)
    return replace(replace_counters(state, latest.fragment, aligned), step_offset=step_offset)


# -- token accounting --------------------------------------------------------------------------------------


def count_pending_tokens(state: LearnerState, fragment: int) -> PendingTokens:
    """Return the fragment's tokens that no round has merged or dropped yet."""
    counters, snapshot = state.counters[fragment], state.counters[fragment].outstanding
    if snapshot is None:
        return PendingTokens(0, state.tokens - counters.aligned_tokens)
    return PendingTokens(snapshot.claimed_tokens, state.tokens - max(counters.aligned_tokens, snapshot.tokens))


def compute_fragment_tokens(state: LearnerState) -> tuple[FragmentTokens, ...]:
    """Return for each fragment where its tokens are."""
    tokens = []
    for fragment, totals in enumerate(state.token_totals):
        pending = count_pending_tokens(state, fragment)
        tokens.append(
            FragmentTokens(state.tokens, totals.merged, pending.in_flight, pending.carried, dict(totals.dropped))
        )
    return tuple(tokens)


def account_for_commit(
    before: LearnerState, after: LearnerState, commit: LoadedCommit
) -> tuple[LearnerState, TokensAccounted]:
    """Add to ``after`` what became of the tokens that were pending ``before`` it was aligned with ``commit``."""
    fragment, record = commit.latest.fragment, commit.latest.record
    pending, kept = count_pending_tokens(before, fragment), count_pending_tokens(after, fragment).carried
    merged, counted, cause = commit.merged, commit.tokens, commit.refusal
    if commit.counts_inherited_tokens(before.counters[fragment]):
        merged, cause = True, RESTARTED
        counted = min(commit.tokens or 0, before.counters[fragment].inherited_tokens)
    merged_tokens, dropped = classify_tokens(pending, merged=merged, counted=counted, kept=kept, cause=cause)
    totals = list(after.token_totals)
    totals[fragment] = add_to_totals(totals[fragment], merged_tokens, dropped)
    event = TokensAccounted(fragment, record.round if record is not None else 0, merged_tokens, kept, dropped)
    return replace(after, token_totals=tuple(totals)), event


def drop_unpublished(state: LearnerState, cause: str) -> LearnerState:
    """Drop all training that is in no snapshot, so that no later snapshot claims it."""
    totals = []
    for fragment, fragment_totals in enumerate(state.token_totals):
        dropped = count_pending_tokens(state, fragment).carried
        totals.append(add_to_totals(fragment_totals, 0, [(cause, dropped)] if dropped else []))
    counters = tuple(
        replace(counters, aligned_step=state.local_step, aligned_tokens=state.tokens) for counters in state.counters
    )
    return replace(state, counters=counters, token_totals=tuple(totals))


def count_merged_tokens(record: RoundRecord | None) -> int:
    """Return the tokens of all nodes that a round has merged."""
    return sum(participant.tokens for participant in record.participants) if record is not None else 0


# -- the model ---------------------------------------------------------------------------------------------


class Learner:
    """A model in training, as the engine sees it.

    All methods run on the training thread, except those of :class:`LearnerLink`, which any thread may call.
    """

    def __init__(
        self,
        model: Model,
        layouts: Sequence[FragmentLayout],
        commits: Sequence[LoadedCommit],
        *,
        in_flight: int,
        overlap_steps: int | Automatic | None,
        policy: AlignmentPolicy | None = None,
        publish: Callable[[Snapshot], None],
        on_aligned: Callable[[LoadedCommit], None],
        now: Callable[[], float],
        on_delivery: Callable[[], None] = lambda: None,
        on_tokens_accounted: Callable[[TokensAccounted], None] = lambda event: None,
        count_live_learners: Callable[[], int] = lambda: 1,
        request_restore: Callable[[int], None] = lambda fragment: None,
        resumed_state: LearnerState | None = None,
        kept_fragments: frozenset[int] = frozenset(),
        alignment_states: Sequence[AlignmentState] = (),
    ) -> None:
        self._model = model
        self._layouts = layouts
        self._in_flight = in_flight
        self._overlap_steps = None if overlap_steps == AUTOMATIC else overlap_steps
        self._waits_briefly = overlap_steps == AUTOMATIC
        self._waiting = WaitingState()
        self._slowest_step_seconds = 0.0
        self._publish = publish
        self._on_aligned = on_aligned
        self._now = now
        self._on_delivery = on_delivery
        self._on_tokens_accounted = on_tokens_accounted
        self._count_live_learners = count_live_learners
        self._request_restore = request_restore
        self._lost_commits: dict[int, list[LoadedCommit]] = {}
        self._inbox: deque[Message] = deque()
        self._finishing = self._is_preempted = self._has_left = False
        self._ages = [RESUMED_AGE if resumed_state is not None else 0] * len(layouts)
        self._early_fragments: frozenset[int] = frozenset()
        self._snapshot_memory = ArrayPool(in_files=False)
        self._step_times: deque[float] = deque(maxlen=STEP_TIMES_KEPT)
        self._lags: deque[int] = deque(maxlen=LAGS_KEPT)  # steps between a snapshot and the arrival of its commit
        self._last_step_at: float | None = None
        self._step_ends: deque[float] = deque(maxlen=STEP_TIMES_KEPT)
        policy = policy or AlignmentPolicy()
        alignment_states = alignment_states or (INITIAL_ALIGNMENT_STATE,) * len(layouts)
        self._aligners = [
            Aligner(model, layout, commit.parameters, policy, keep=layout.fragment in kept_fragments, state=state)
            for layout, commit, state in zip(layouts, commits, alignment_states, strict=True)
        ]
        self.state = resumed_state or make_initial_state([commit.latest for commit in commits])
        self._next_due_step = find_next_due_step(self.state)
        self._carries = isinstance(policy.alignment, Carry)
        self._merged_at_start = [job_ledger.read_merged_steps(commit.latest) for commit in commits]
        self.job: JobLedger | None = None
        """Where the steps of a shared job are."""
        self.steps_left = NEVER
        """How many steps this node will probably still train."""

    # -- called by the engine ------------------------------------------------------------------------------

    def deliver(self, message: Message) -> None:
        """Hand over a message, which the learner handles at the next step."""
        self._inbox.append(message)
        self._on_delivery()

    def set_publish_early(self, fragment: int, early: bool) -> None:
        """Publish a fragment before its due step, because its round is about to be merged; or no longer."""
        self._early_fragments = self._early_fragments | {fragment} if early else self._early_fragments - {fragment}

    @property
    def can_prepare(self) -> bool:
        """Whether :meth:`prepare` makes merges faster."""
        return any(aligner.can_prepare for aligner in self._aligners)

    def prepare(self, commit: LoadedCommit) -> LoadedCommit:
        """Return the commit with what is to be added to the model."""
        if commit.is_own_training:
            return commit
        aligner = self._aligners[commit.latest.fragment]
        return replace(commit, change=aligner.prepare_change(commit.parameters, merged=commit.merged))

    # -- training ------------------------------------------------------------------------------------------

    def step(self, tokens: int) -> bool:
        self._time_step()
        self.state = count_step(self.state, tokens)
        changed = self.align() if self._inbox else False
        if self.state.local_step >= self._next_due_step or self._early_fragments:
            self._publish_due()
        return changed

    def align(self) -> bool:
        versions = self.versions
        while self._inbox:
            self._handle(self._inbox.popleft())
            if self._finishing and not self._has_left:
                self._publish_all()  # here nothing refers to the message, so a snapshot can use its memory
        self._next_due_step = find_next_due_step(self.state)
        return versions != self.versions

    def _handle(self, message: Message) -> None:
        match message:
            case LoadedCommit():
                if message.latest.version > self.state.counters[message.latest.fragment].version:
                    self._receive_commit(message)
            case RoundOverdue():
                self.state = mark_overdue(self.state, message.fragment)
            case RestoredBase():
                lost = self._lost_commits.get(message.fragment)
                if lost and lost[-1].latest.version == message.version:
                    self._receive_commit(replace(lost.pop(), parameters=message.parameters))
                elif self.state.counters[message.fragment].version == message.version:
                    self._aligners[message.fragment].base = message.parameters
            case PublishRequest():
                # Unless training stops until a merge, each node publishes in time by itself. Publishing before that
                # would leave out the steps until the round is due.
                has_published = self.state.counters[message.fragment].outstanding is not None
                if self._overlap_steps is not None and not has_published and not self._finishing:
                    self._publish_one(message.fragment)
            case _:
                assert_never(message)

    def _receive_commit(self, commit: LoadedCommit) -> None:
        """Apply a commit. If its parameters are lost with a disk, training continues until there are intact ones."""
        fragment = commit.latest.fragment
        commits = [*self._lost_commits.pop(fragment, ()), commit]
        if len(commits) == 1 and commit.change is not None and is_readable(commit.change.values):
            self._apply_commit(commit)
        elif is_readable(commit.parameters):
            for each in commits:  # each one says what became of this node's training
                self._apply_commit(replace(each, parameters=commit.parameters, change=None))
        else:
            self._lost_commits[fragment] = commits
            if not self._has_left:
                self._request_restore(fragment)

    def _apply_commit(self, commit: LoadedCommit) -> None:
        """Write a commit into the model and update the counters."""
        fragment, record, before = commit.latest.fragment, commit.latest.record, self.state
        is_shared = record is not None and len(record.participants) > 1
        self._waiting = end_wait(self._waiting, self._now(), is_shared=is_shared)
        self._slowest_step_seconds = commit.latest.estimates.slowest_step_seconds
        # Whether these tokens were merged is unknown, or they were merged for an earlier process. If they were kept,
        # the next snapshot would claim them again.
        is_uncertain = commit.refusal == UNKNOWN_PARTICIPANTS
        is_uncertain = is_uncertain or commit.counts_inherited_tokens(before.counters[fragment])
        if commit.is_own_training and self._aligners[fragment].continues_snapshot:
            kept = self._aligners[fragment].keep_training(commit.parameters)
        else:
            kept = self._aligners[fragment].apply_commit(
                commit.parameters,
                merged=commit.merged,
                cosine=record.cosine if record is not None else None,
                outcome=commit.outcome,
                drop_work=is_uncertain or is_poison(commit.refusal),
                change=commit.change,
            )
        if self.job is not None:
            # Other alignments overwrite the steps during a merge on purpose, so these aren't trained again.
            keeps_rest = kept is not KeptWork.NOTHING or (commit.merged and not self._carries)
            self.job = job_ledger.add_commit(
                self.job, commit.latest, keeps_published=kept is KeptWork.EVERYTHING, keeps_rest=keeps_rest
            )
        outstanding = before.counters[fragment].outstanding
        steps_since_commit = sum(ended_at > commit.latest.committed_at for ended_at in self._step_ends)
        if outstanding is not None:  # the time of the commit is an estimate, but it came after the snapshot
            steps_since_commit = min(steps_since_commit, before.local_step - outstanding.local_step)
            if not self._finishing:
                self._lags.append(before.local_step - outstanding.local_step)
        after = mark_aligned(before, commit.latest, kept, steps_since_commit)
        self.state, event = account_for_commit(before, after, commit)
        self.state = count_poisoned(self.state, commit.merged, commit.refusal)
        self._on_tokens_accounted(event)
        self._ages[fragment] += 1
        if is_poison(commit.refusal):
            self._roll_back()
        self._on_aligned(commit)

    def _roll_back(self) -> None:
        """Set the whole model back to its commits, and reset the optimizer, whose state contains the bad values too."""
        self._model.reset_optimizer()  # first, because a write takes the state of a schedule-free one into account
        for aligner in self._aligners:
            aligner.roll_back()
        self.state = drop_unpublished(self.state, ROLLED_BACK)
        if self.job is not None:
            self.job = job_ledger.drop_unmerged(self.job)

    def reset_step_timer(self) -> None:
        self._last_step_at = None

    def _time_step(self) -> None:
        now = self._now()
        if self._last_step_at is not None and self.state.local_step >= WARMUP_STEPS:
            self._step_times.append(now - self._last_step_at)
        self._last_step_at = now
        self._step_ends.append(now)

    # -- publishing ----------------------------------------------------------------------------------------

    def _publish_due(self) -> None:
        if self._lags and self.steps_left < median(self._lags):
            return  # the commit would arrive after the last step, and the last snapshot would have to wait for it
        for fragment in find_due_fragments(self.state, self._in_flight, self._early_fragments):
            # A node alone gets back what it has trained.
            self._publish_one(fragment, may_wait=self._waits_briefly and self._count_live_learners() > 1)
        self._next_due_step = max(find_next_due_step(self.state), self.state.local_step + 1)

    def publish_trained(self) -> None:
        self.align()
        self._publish_all()

    def _publish_all(self) -> None:
        """Publish every fragment that was trained and has no snapshot outstanding."""
        for fragment, counters in enumerate(self.state.counters):
            if counters.outstanding is None and self.state.local_step > counters.aligned_step:
                self._publish_one(fragment)

    def _publish_one(self, fragment: int, *, may_wait: bool = False) -> None:
        if self.job is not None and self.job.is_complete(fragment):
            return
        snapshot = self._take_snapshot(fragment)
        if self.job is not None:
            snapshot = replace(snapshot, job_steps=self.job.fragments[fragment].unpublished)
            self.job = job_ledger.add_snapshot(self.job, fragment)
        self._aligners[fragment].record_snapshot(snapshot.values, snapshot.version)
        if may_wait and is_worth_waiting(snapshot.steps, snapshot.step_seconds, self._slowest_step_seconds):
            now = self._now()
            self._waiting = start_wait(self._waiting, now)
            snapshot = replace(snapshot, wait_seconds=self._waiting.count_seconds_left(now))
        self._publish(snapshot)
        self.state = mark_published(self.state, fragment)

    def _take_snapshot(self, fragment: int) -> Snapshot:
        counters, layout, aligner = self.state.counters[fragment], self._layouts[fragment], self._aligners[fragment]
        values: ModelArray = self._snapshot_memory.empty(layout.size, aligner.snapshot_dtype)
        read_fragment(self._model, layout, values)
        return Snapshot(
            fragment=fragment,
            version=counters.version,
            record_digest=counters.record_digest,
            base=aligner.base,
            values=values,
            steps=self.state.local_step - counters.aligned_step,
            tokens=self.state.tokens - counters.aligned_tokens,
            local_step=self.state.local_step,
            step_seconds=median(self._step_times) if self._step_times else 0.0,
            early=self.state.global_step < counters.due_step,
            final=self._finishing and not self._is_preempted,
            preempted=self._is_preempted,
            age=self._ages[fragment],
            clock=self.state.reached_step,
            lag_steps=int(median(self._lags)) if self._lags else 0,
            rounded_spans=aligner.rounded_spans,
        )

    # -- a shared job ----------------------------------------------------------------------------------------

    def begin_job(self, wanted: StepSet) -> None:
        """Follow the steps of a shared job from now on. Call it before the first step and before :meth:`align`."""
        self.job = JobLedger(wanted, tuple(map(FragmentSteps, self._merged_at_start)))

    def rest(self) -> None:
        """Publish as :meth:`finish` does, until :meth:`resume`. Load the result if the job is complete."""
        self.finish()
        if self.job is not None and not self.outstanding:
            self.job = job_ledger.drop_unmerged(self.job)
            if not self.job.wanted - self.job.merged:
                self._load_commits()

    def resume(self) -> None:
        """Continue to train after :meth:`rest`."""
        self._finishing = False
        self.reset_step_timer()

    # -- leaving -------------------------------------------------------------------------------------------

    def finish(self, *, is_preempted: bool = False) -> None:
        """Publish what was trained since each fragment's last snapshot, as soon as the round of that one has ended."""
        self._finishing, self._is_preempted = True, is_preempted
        self.align()
        self._publish_all()

    def load_newest(self) -> None:
        self._has_left = True
        self.align()
        self._load_commits()

    def _load_commits(self) -> None:
        for aligner in self._aligners:
            aligner.load_commit()
        self.state = drop_unpublished(self.state, NODE_LEFT)

    # -- reading -------------------------------------------------------------------------------------------

    def pending_commits(self) -> list[LoadedCommit]:
        return [message for message in tuple(self._inbox) if isinstance(message, LoadedCommit)]

    def merged_parameters(self) -> list[FlatArray]:
        newest = [aligner.base for aligner in self._aligners]
        for message in tuple(self._inbox):
            if isinstance(message, LoadedCommit):
                newest[message.latest.fragment] = message.parameters
            elif isinstance(message, RestoredBase):
                newest[message.fragment] = message.parameters
        return newest

    @property
    def blocked(self) -> bool:
        if self._waiting.ends_at is not None:
            return self._waiting.count_seconds_left(self._now()) > 0
        return is_blocked(self.state, self._overlap_steps)

    @property
    def poisoned(self) -> bool:
        return self.state.poisoned_snapshots >= MAX_POISONED

    @property
    def has_unpublished_steps(self) -> bool:
        """Whether steps were trained that are in no snapshot yet."""
        last_steps = [
            counters.outstanding.local_step if counters.outstanding else counters.aligned_step
            for fragment, counters in enumerate(self.state.counters)
            if self.job is None or not self.job.is_complete(fragment)
        ]
        return self.state.local_step > min(last_steps, default=NEVER)

    @property
    def outstanding(self) -> tuple[int, ...]:
        return tuple(fragment for fragment, counters in enumerate(self.state.counters) if counters.outstanding)

    @property
    def versions(self) -> tuple[int, ...]:
        return tuple(counters.version for counters in self.state.counters)

    @property
    def alignment_states(self) -> tuple[AlignmentState, ...]:
        """What a checkpoint keeps of each fragment's alignment."""
        return tuple(aligner.state for aligner in self._aligners)

    @property
    def fragment_tokens(self) -> tuple[FragmentTokens, ...]:
        return compute_fragment_tokens(self.state)
