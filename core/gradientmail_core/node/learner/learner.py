"""The part of a node on the training thread: takes snapshots, and loads commits into the model.

A step with nothing due only updates a few counters, and doesn't touch the model.
"""

import sys
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import replace
from statistics import median
from typing import assert_never

import numpy as np

from gradientmail_core.algorithms.alignment import Carry, KeptWork
from gradientmail_core.algorithms.diloco import AUTOMATIC, MAX_JOINER_RAMP, Automatic
from gradientmail_core.algorithms.fragment_count import choose_in_flight
from gradientmail_core.errors import SessionFailed
from gradientmail_core.events import TokensAccounted
from gradientmail_core.membership.learner_interface import FINISHED, STEP_TIMES_KEPT, Leaving
from gradientmail_core.membership.token_accounting import (
    NODE_LEFT,
    ROLLED_BACK,
    UNKNOWN_PARTICIPANTS,
    FragmentTokens,
)
from gradientmail_core.node.learner.aligner import (
    INITIAL_ALIGNMENT_STATE,
    Aligner,
    AlignmentPolicy,
    AlignmentState,
)
from gradientmail_core.node.learner.counters import (
    LearnerState,
    account_for_commit,
    compute_fragment_tokens,
    count_poisoned,
    count_step,
    counts_inherited_tokens,
    drop_unpublished,
    find_due_fragments,
    find_next_due_step,
    is_blocked,
    is_refused_for_values,
    make_initial_state,
    mark_aligned,
    mark_overdue,
    mark_published,
    set_due_step,
)
from gradientmail_core.node.learner.inbox import Inbox
from gradientmail_core.node.learner.messages import (
    LoadedCommit,
    Message,
    PublishRequest,
    RoundOverdue,
    Snapshot,
)
from gradientmail_core.node.learner.pullback import Pullback
from gradientmail_core.node.learner.rate_history import RateHistory
from gradientmail_core.node.learner.training_waits_for_merge import (
    WaitingState,
    end_wait,
    is_worth_waiting,
    start_wait,
)
from gradientmail_core.node.ledger import job_ledger, keeping_in_step
from gradientmail_core.node.ledger.job_ledger import FragmentSteps, JobLedger
from gradientmail_core.node.node_base import MAX_POISONED
from gradientmail_core.protocol.step_sets import StepSet
from gradientmail_core.tensors.model import FlatArray, Model
from gradientmail_core.tensors.model_formats import ModelArray, read_fragment
from gradientmail_core.tensors.schema import FragmentLayout
from gradientmail_core.utils.large_arrays import ArrayPool, empty_bytes

MERGES_KEPT = 8  # fewer than step times, because merges are rarer
WARMUP_STEPS = 5  # the first steps compile kernels and fill caches


class Learner:
    """The training thread's side of a node: counts steps, takes snapshots of the model, and writes commits into it.

    :meth:`Node.start_training` creates it. The session calls :meth:`step` after each optimizer step, :meth:`align`
    while it waits, and :meth:`finish` at the end. Snapshots go to the engine through ``publish``, and commits come back
    through :meth:`deliver`. Any thread may call :meth:`deliver`, :meth:`set_publish_early` and :meth:`prepare`. The
    other methods belong to the training thread. The engine only reads counters, or calls them while that thread waits.

    Args:
        commits: The latest commit of each fragment. The constructor writes them into the model.
        in_flight: The most snapshots that may wait for their commits at once.
        overlap_steps: How many steps training may run ahead of a commit. None sets no limit, and ``"auto"`` allows
            short waits where they pay.
        publish: Receives each snapshot.
        on_aligned: Called after a commit was written into the model.
        on_delivery: Called on the delivering thread when a message has arrived.
        can_postpone: Returns whether a fragment that is due, with this many unpublished steps, may wait longer.
        resumed_state: The counters from a checkpoint, if the node continues from one.
        kept_fragments: The fragments that keep the checkpoint's parameters instead of their commit.
        alignment_states: The checkpoint's state of each fragment's aligner.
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
        can_postpone: Callable[[int, int], bool] = lambda fragment, steps: False,
        resumed_state: LearnerState | None = None,
        kept_fragments: frozenset[int] = frozenset(),
        alignment_states: Sequence[AlignmentState] = (),
    ) -> None:
        self._model = model
        self._layouts = layouts
        self._in_flight = in_flight
        self._overlap_steps = None if overlap_steps == AUTOMATIC else overlap_steps

        # With overlap_steps="auto", training may wait to keep in step with other nodes, or for a quick merge.
        self._may_wait = overlap_steps == AUTOMATIC
        self._keeps_in_step = False
        self._merges_within_step = False
        self.crashed_at = -float("inf")
        """When another node was last found to have crashed."""
        self._in_step_waits = keeping_in_step.Waits()
        self._merge_wait = WaitingState()
        self._slowest_step_seconds = 0.0

        self._publish = publish
        self._on_aligned = on_aligned
        self._now = now
        self._on_delivery = on_delivery
        self._on_tokens_accounted = on_tokens_accounted
        self._count_live_learners = count_live_learners
        self._can_postpone = can_postpone

        self._inbox = Inbox()
        self._pullbacks: dict[int, Pullback] = {}  # they wait for the end of a step
        self.rates = RateHistory()
        self._must_leave = False
        self._leaving: Leaving | None = None
        self._has_left = False
        # The commits of each fragment since this node joined. A node that resumes a checkpoint is not new: its inner
        # optimizer is warm.
        self._ages = [MAX_JOINER_RAMP if resumed_state is not None else 0] * len(layouts)
        self._early_fragments: frozenset[int] = frozenset()
        self._snapshot_memory = ArrayPool(in_files=False)
        self._has_job_rhythm = any(commit.latest.has_job_rhythm for commit in commits)
        self._waits_briefly = self._may_wait and not (self._has_job_rhythm and len(layouts) > 1)
        self._max_snapshots_in_memory = choose_in_flight(sum(layout.size for layout in layouts), len(layouts))

        self._warmup_step_seconds = 0.0
        self._step_times: deque[float] = deque(maxlen=STEP_TIMES_KEPT)
        self._lags: deque[int] = deque(maxlen=MERGES_KEPT)  # steps between a snapshot and the arrival of its commit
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
        self._round_steps = policy.round_steps

        self._merged_at_start = [job_ledger.read_merged_steps(commit.latest) for commit in commits]
        self.job: JobLedger | None = None
        """Which steps of a shared job are merged, published or only trained; None outside a job."""
        self.step_error: SessionFailed | None = None
        """The error to raise if the node is :attr:`poisoned` because a known step keeps giving NaN."""
        self.defers_merges = False
        """Whether the next step neither publishes nor loads commits."""
        self.steps_left = sys.maxsize
        """How many steps this node will probably still train."""

    # -- called by the engine ------------------------------------------------------------------------------

    def deliver(self, message: Message) -> None:
        """Queue a message from the engine. The training thread handles it in its next :meth:`step` or :meth:`align`."""
        self._inbox.put(message)
        self._on_delivery()

    def set_publish_early(self, fragment: int, early: bool) -> None:
        """Set whether a fragment is to be published before its due step, because its round is about to be merged."""
        self._early_fragments = self._early_fragments | {fragment} if early else self._early_fragments - {fragment}

    @property
    def can_prepare(self) -> bool:
        """Whether another thread can compute a commit's change with :meth:`prepare`, which saves training time."""
        return any(aligner.can_prepare for aligner in self._aligners)

    def prepare(self, commit: LoadedCommit) -> LoadedCommit:
        """Return the commit with the difference to add to the model, so that the training thread needn't compute it.

        Runs on the compute thread. The commit has no such ``change`` if it is this node's own training, if an earlier
        commit is still queued, or if the alignment doesn't allow it.
        """
        if commit.is_own_training or self._inbox.has_commit(commit.fragment):  # the training thread is away
            return commit
        aligner = self._aligners[commit.latest.fragment]
        return replace(commit, change=aligner.prepare_change(commit.parameters, merged=commit.merged))

    # -- training ------------------------------------------------------------------------------------------

    def step(self, tokens: int) -> bool:
        """Count an optimizer step, write the commits that have arrived into the model, and publish due fragments.

        This never waits. The caller does that afterwards, while :attr:`blocked` is true.

        Args:
            tokens: The tokens or samples of the step.

        Returns:
            Whether the model's parameters were changed.
        """
        self._time_step()
        if self._in_step_waits.ends_at is not None:
            self._in_step_waits = keeping_in_step.end_wait(self._in_step_waits, self._now())
        self.state = count_step(self.state, tokens)
        if self.defers_merges:
            self.defers_merges = False
            return False

        changed = self._handle_messages(holds_commits=True) if self._inbox else False
        while self._pullbacks:
            fragment, pullback = self._pullbacks.popitem()
            changed |= self._aligners[fragment].pull_back(pullback)
        if self.state.local_step >= self._next_due_step or self._early_fragments:
            self._publish_due()

        # A node that keeps in step with the others waits if the merge of its previous step hasn't arrived.
        is_ahead = self._keeps_in_step and self.steps_left and is_blocked(self.state, overlap_steps=1)
        if is_ahead and keeping_in_step.is_settled(self._now() - self.crashed_at, self._step_seconds):
            self._in_step_waits = keeping_in_step.start_wait(self._in_step_waits, self._now(), self._step_seconds)
        return changed

    def align(self) -> bool:
        """Handle all messages from the engine without counting a step; return whether a commit was loaded."""
        changed = self._handle_messages(holds_commits=False)
        if changed and self._round_steps and not self._leaving:  # the round's end has waited for this commit
            self._publish_due()
        return changed

    def _handle_messages(self, *, holds_commits: bool) -> bool:
        """Handle the queued messages; return whether a commit was written into the model.

        A node that leaves, or waits to keep in step, also publishes the fragments that these commits have freed.

        Args:
            holds_commits: Stop at a commit that has to stay out of the model until a later step.
        """
        versions = self.versions
        while self._inbox and not (holds_commits and self._is_commit_held()):
            self._handle(self._inbox.take())
            if self._leaving and not self._has_left:
                self._publish_all()  # here nothing refers to the message, so a snapshot can use its memory
        self._next_due_step = find_next_due_step(self.state)
        if self._is_waiting_for_others and not self._leaving:
            self._publish_due()
            if not is_blocked(self.state, overlap_steps=1):
                self._in_step_waits = keeping_in_step.end_wait(self._in_step_waits, self._now())
        return versions != self.versions

    def _is_commit_held(self) -> bool:
        """Return whether the oldest message is a commit that must not be loaded yet.

        With :class:`Eager`, a commit stays out of the model until a whole round of steps has followed its snapshot.
        """
        if not self._round_steps:
            return False
        commit = next(iter(self._inbox))
        if not isinstance(commit, LoadedCommit) or not commit.merged or commit.fragment in self._early_fragments:
            return False
        snapshot = self.state.counters[commit.fragment].outstanding
        return snapshot is not None and self.state.local_step < snapshot.local_step + self._round_steps

    def _handle(self, message: Message) -> None:
        """Act on one message from the engine. Messages about an outdated version of a fragment are ignored."""
        match message:
            case LoadedCommit():
                if message.latest.version > self.state.counters[message.latest.fragment].version:
                    self._pullbacks.pop(message.latest.fragment, None)
                    self._apply_commit(message)
            case Pullback():
                if self.state.counters[message.fragment].version == message.version and not self._leaving:
                    self._pullbacks[message.fragment] = message
            case RoundOverdue():
                self.state = mark_overdue(self.state, message.fragment)
            case PublishRequest():
                # Unless training stops until a merge, each node publishes in time by itself. Publishing before that
                # would leave out the steps until the round is due.
                has_published = self.state.counters[message.fragment].outstanding is not None
                if self._overlap_steps is not None and not has_published and not self._leaving:
                    self._publish_fragment(message.fragment)
            case _:
                assert_never(message)

    def _apply_commit(self, commit: LoadedCommit) -> None:
        """Write a commit into the model, and update the counters and the record of the job's steps.

        If the commit refuses this node's snapshot for its values, the whole model is rolled back.
        """
        fragment = commit.latest.fragment
        record = commit.latest.record
        before = self.state

        # Learn from this merge whether to wait for the next ones.
        is_shared = record is not None and len(record.participants) > 1
        self._merge_wait = end_wait(self._merge_wait, self._now(), commit.latest.committed_at, is_shared=is_shared)
        self._keeps_in_step = self._may_wait and keeping_in_step.can_keep_in_step(commit.latest, self._step_seconds)
        self._merges_within_step = keeping_in_step.merges_within_step(commit.latest, self._step_seconds)
        if is_shared:  # a much slower node misses many rounds
            self._slowest_step_seconds = commit.latest.estimates.slowest_step_seconds

        # Change the model. Tokens are uncertain if it is unknown whether they were merged, or if they were merged for
        # an earlier process. If they were kept, the next snapshot would claim them again.
        is_uncertain = commit.refusal == UNKNOWN_PARTICIPANTS
        is_uncertain = is_uncertain or counts_inherited_tokens(commit, before.counters[fragment])
        repeats_steps = self.job is not None and self.job.repeats(commit.latest, merged=commit.merged)
        if commit.is_own_training and self._aligners[fragment].continues_snapshot:
            kept = self._aligners[fragment].keep_training(commit.parameters)
        else:
            kept = self._aligners[fragment].apply_commit(
                commit.parameters,
                merged=commit.merged,
                cosine=record.cosine if record is not None else None,
                drop_work=is_uncertain or repeats_steps or is_refused_for_values(commit.refusal),
                passed=commit.passed,
                change=commit.change,
            )
        if self.job is not None:
            # Other alignments overwrite the steps during a merge on purpose, so these aren't trained again.
            keeps_rest = kept is not KeptWork.NOTHING or (commit.merged and not self._carries)
            self.job = job_ledger.add_commit(
                self.job, commit.latest, keeps_published=kept is KeptWork.EVERYTHING, keeps_rest=keeps_rest
            )

        # Update the counters.
        outstanding = before.counters[fragment].outstanding
        steps_since_commit = sum(ended_at > commit.latest.committed_at for ended_at in self._step_ends)
        if outstanding is not None:  # the time of the commit is an estimate, but it came after the snapshot
            steps_since_commit = min(steps_since_commit, before.local_step - outstanding.local_step)
            if not self._leaving:
                self._lags.append(before.local_step - outstanding.local_step)
        after = mark_aligned(before, commit.latest, kept, steps_since_commit)
        if self._round_steps and commit.merged and outstanding is not None:
            after = set_due_step(after, fragment, outstanding.local_step + self._round_steps)
        self.state, event = account_for_commit(before, after, commit)

        # React to a refusal, and report.
        self._must_leave |= commit.suspect is not None and commit.suspect.must_leave
        # A commit with checks counts the refusals itself. Here, one bad step would count once for each fragment.
        if commit.suspect is None and not commit.is_undecided:
            self.state = count_poisoned(self.state, commit.merged, commit.refusal)
        self._on_tokens_accounted(event)
        self._ages[fragment] += 1
        if is_refused_for_values(commit.refusal):
            self._roll_back()
        self._on_aligned(commit)

    def _roll_back(self) -> None:
        """Set the whole model back to its commits, and reset the optimizer, whose state contains the bad values too."""
        self._model.reset_optimizer()  # first, because a write takes the state of a schedule-free one into account
        for aligner in self._aligners:
            aligner.roll_back()
        self.state = drop_unpublished(self.state, ROLLED_BACK)
        if self.job is not None:
            self.job = job_ledger.roll_back(self.job)

    def reset_step_timer(self) -> None:
        """Leave the time since the last step out of the measured step times, because it wasn't spent on training."""
        self._last_step_at = None

    @property
    def _step_seconds(self) -> float:
        """The median time of the recent steps. During the first steps it is 0, or in a job the last step's time."""
        return median(self._step_times) if self._step_times else self._warmup_step_seconds

    def _time_step(self) -> None:
        """Record that a step has ended now, and how long it took. Warm-up steps don't count for the median."""
        now = self._now()
        if self._last_step_at is not None and self.state.local_step >= WARMUP_STEPS:
            self._step_times.append(now - self._last_step_at)
        elif self._last_step_at is not None and self._has_job_rhythm:  # its budget can't wait for a better figure
            self._warmup_step_seconds = now - self._last_step_at
        self._last_step_at = now
        self._step_ends.append(now)

    # -- publishing ----------------------------------------------------------------------------------------

    def _publish_due(self) -> None:
        """Publish the fragments that are due, unless training will end before their commits could arrive."""
        if self._lags and self.steps_left < median(self._lags):
            return  # the commit would arrive after the last step, and the last snapshot would have to wait for it
        may_wait = self._waits_briefly and not self._merges_within_step
        snapshots = []
        for fragment in find_due_fragments(self.state, self._in_flight, self._early_fragments):
            steps = self.state.local_step - self.state.counters[fragment].aligned_step
            if fragment not in self._early_fragments and self._can_postpone(fragment, steps):
                continue
            # A node alone gets back what it has trained.
            snapshots += self._prepare_publishing(fragment, may_wait=may_wait and self._count_live_learners() > 1)
        for snapshot in snapshots:  # only now, because encoding them would slow down the copies
            self._publish(snapshot)
        self._next_due_step = max(find_next_due_step(self.state), self.state.local_step + 1)

    def publish_trained(self) -> None:
        """Load new commits and publish all trained fragments, due or not, before a long pause in training."""
        self.align()
        self._publish_all()

    def _publish_all(self) -> None:
        """Publish every fragment that was trained and has no snapshot outstanding."""
        for fragment, counters in enumerate(self.state.counters):
            if counters.outstanding is None and self.state.local_step > counters.aligned_step:
                self._publish_fragment(fragment)

    def _publish_fragment(self, fragment: int) -> None:
        for snapshot in self._prepare_publishing(fragment):
            self._publish(snapshot)

    def _prepare_publishing(self, fragment: int, *, may_wait: bool = False) -> list[Snapshot]:
        """Take a snapshot of a fragment, and count it as published. There is none if it has merged the whole job.

        Args:
            may_wait: Whether training may pause briefly for the merge, if that pays.
        """
        if self.job is not None and self.job.is_complete(fragment):
            return []
        snapshot = self._take_snapshot(fragment)
        if self.job is not None:
            snapshot = replace(
                snapshot, job_steps=self.job.fragments[fragment].unpublished, skipped_steps=self.job.skipped or None
            )
            self.job = job_ledger.add_snapshot(self.job, fragment)
        self._aligners[fragment].record_snapshot(snapshot.values, snapshot.version, self._count_live_learners())
        if may_wait and is_worth_waiting(snapshot.steps, snapshot.step_seconds, self._slowest_step_seconds):
            now = self._now()
            self._merge_wait = start_wait(self._merge_wait, now)
            snapshot = replace(snapshot, wait_seconds=self._merge_wait.count_seconds_left(now))
        self.state = mark_published(self.state, fragment)
        return [snapshot]

    def _copy_fragment(self, fragment: int) -> ModelArray:
        """Return a copy of the fragment's current parameters, in the number format of its snapshots."""
        layout = self._layouts[fragment]
        dtype = self._aligners[fragment].snapshot_dtype
        values: ModelArray
        if self._has_job_rhythm and fragment >= self._max_snapshots_in_memory:
            values = empty_bytes(layout.size * np.dtype(dtype).itemsize).view(dtype)
        else:
            values = self._snapshot_memory.empty(layout.size, dtype)
        read_fragment(self._model, layout, values)
        return values

    def _take_snapshot(self, fragment: int) -> Snapshot:
        """Copy a fragment's parameters, and return them with a description of their training since the last commit."""
        counters = self.state.counters[fragment]
        aligner = self._aligners[fragment]
        return Snapshot(
            fragment=fragment,
            version=counters.version,
            record_digest=counters.record_digest,
            base=aligner.base,
            values=self._copy_fragment(fragment),
            steps=self.state.local_step - counters.aligned_step,
            tokens=self.state.tokens - counters.aligned_tokens,
            local_step=self.state.local_step,
            step_seconds=self._step_seconds,
            early=self.state.global_step < counters.due_step,
            final=self._leaving is not None and not self._leaving.others_merge,
            preempted=self._leaving is not None and self._leaving.others_merge,
            age=self._ages[fragment],
            clock=self.state.reached_step,
            lag_steps=int(median(self._lags)) if self._lags else 0,
            rounded_spans=aligner.rounded_spans,
            rate=self.rates.take(fragment, self.state.local_step - counters.aligned_step),
        )

    # -- a shared job ----------------------------------------------------------------------------------------

    def begin_job(self, wanted: StepSet) -> None:
        """Start to track the ``wanted`` steps of a shared job. Call this before the first step and :meth:`align`."""
        self.job = JobLedger(wanted, tuple(map(FragmentSteps, self._merged_at_start)))

    def back_up(self, fragment: int) -> Callable[[], bool]:
        """Copy a fragment's current parameters, and return a function that writes them back into the model.

        That function returns False and does nothing if the fragment was published, aligned or pulled back meanwhile.
        """
        layout = self._layouts[fragment]
        counters = self.state.counters[fragment]
        aligner = self._aligners[fragment]
        was_pulled_back = aligner.pullback is not None
        values = empty_bytes(layout.size * np.dtype(np.float32).itemsize).view(np.float32)
        self._model.read(layout, values)

        def undo() -> bool:
            is_same = self.state.counters[fragment] == counters and was_pulled_back == (aligner.pullback is not None)
            if is_same:
                self._model.write(layout, values)
            return is_same

        return undo

    def is_finite(self) -> bool:
        """Return whether the model has neither NaN nor infinity. This reads all fragments."""
        for layout in self._layouts:
            values = empty_bytes(layout.size * np.dtype(np.float32).itemsize).view(np.float32)
            self._model.read(layout, values)
            if not np.isfinite([values.min(initial=0), values.max(initial=0)]).all():
                return False
        return True

    def reset_optimizer(self) -> None:
        """Reset the state of the script's optimizer, such as its momentum."""
        self._model.reset_optimizer()

    def rest(self) -> None:
        """Publish everything that was trained and load new commits, because the job has no step for this node.

        Once no snapshot is outstanding, training that wasn't merged counts as lost. If the job is then complete, the
        model is set to its final commits. Call this repeatedly, until :meth:`resume`.
        """
        self.finish()
        if self.job is not None and not self.outstanding:
            self.job = job_ledger.drop_unmerged(self.job)
            if not self.job.wanted - self.job.merged:
                self._reset_to_commits()

    def resume(self) -> None:
        """End the rest that :meth:`rest` began, so that fragments are published when they are due again."""
        self._leaving = None
        self.reset_step_timer()

    # -- leaving -------------------------------------------------------------------------------------------

    def finish(self, leaving: Leaving = FINISHED) -> None:
        """End the training: load new commits, and publish all steps that are in no snapshot yet.

        A fragment that still waits for a commit is published by a later :meth:`align`, when that has arrived.
        """
        self._leaving = leaving
        self.align()
        self._publish_all()

    def load_newest(self) -> None:
        """Set the model to the newest commits for good, and drop all unpublished training. The node has left."""
        self._has_left = True
        self.align()
        self._reset_to_commits()

    def _reset_to_commits(self) -> None:
        """Overwrite the model with each fragment's last commit, and count unpublished training as dropped."""
        for aligner in self._aligners:
            aligner.load_commit()
        self.state = drop_unpublished(self.state, NODE_LEFT)

    # -- reading -------------------------------------------------------------------------------------------

    def pending_commits(self) -> list[LoadedCommit]:
        """Return the commits that have arrived but aren't in the model yet."""
        return [message for message in self._inbox if isinstance(message, LoadedCommit)]

    def merged_parameters(self) -> list[FlatArray]:
        """Return each fragment's newest committed parameters, even if they are still queued. Don't change them."""
        newest = [aligner.base for aligner in self._aligners]
        for message in self._inbox:
            if isinstance(message, LoadedCommit):
                newest[message.latest.fragment] = message.parameters
        return newest

    @property
    def _is_waiting_for_others(self) -> bool:
        """Whether training pauses now to get in step with the other nodes of a job."""
        return self._in_step_waits.ends_at is not None and self._now() < self._in_step_waits.ends_at

    @property
    def blocked(self) -> bool:
        """Whether training has to wait for a commit before its next step."""
        if self._is_waiting_for_others:
            return True
        if self._merge_wait.ends_at is not None:
            return self._merge_wait.count_seconds_left(self._now()) > 0
        return is_blocked(self.state, self._overlap_steps)

    @property
    def poisoned(self) -> bool:
        """Whether this node has to stop, because its updates keep being too large or not finite."""
        return self._must_leave or self.step_error is not None or self.state.poisoned_snapshots >= MAX_POISONED

    @property
    def has_unpublished_steps(self) -> bool:
        """Whether steps were trained that are in no snapshot yet."""
        return any(map(self.has_unpublished_steps_in, range(len(self._layouts))))

    def has_unpublished_steps_in(self, fragment: int) -> bool:
        """Return whether steps were trained that are in no snapshot of this fragment yet."""
        state = self.state
        job = self.job
        counters = state.counters[fragment]
        last_step = counters.outstanding.local_step if counters.outstanding else counters.aligned_step
        return state.local_step > last_step and (job is None or not job.is_complete(fragment))

    @property
    def outstanding(self) -> tuple[int, ...]:
        """The fragments whose snapshots still wait for their commits."""
        return tuple(fragment for fragment, counters in enumerate(self.state.counters) if counters.outstanding)

    @property
    def versions(self) -> tuple[int, ...]:
        """For each fragment, the version of the last commit that was written into the model."""
        return tuple(counters.version for counters in self.state.counters)

    @property
    def alignment_states(self) -> tuple[AlignmentState, ...]:
        """The state of each fragment's aligner, for a checkpoint."""
        return tuple(aligner.state for aligner in self._aligners)

    @property
    def fragment_tokens(self) -> tuple[FragmentTokens, ...]:
        """For each fragment, how many of this node's tokens are merged, published, unpublished or dropped."""
        return compute_fragment_tokens(self.state)
