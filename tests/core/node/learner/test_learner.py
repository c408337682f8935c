"""Counting steps, taking snapshots and loading commits."""

import sys
import weakref
from dataclasses import replace
from typing import Any, get_args

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gradientmail_core.algorithms.alignment import Carry
from gradientmail_core.algorithms.diloco import Automatic
from gradientmail_core.algorithms.due_steps import is_due
from gradientmail_core.node.learner.aligner import AlignmentPolicy, PreparedChange
from gradientmail_core.node.learner.counters import (
    LearnerState,
    OutstandingSnapshot,
    count_merged_tokens,
    count_poisoned,
    count_step,
    find_due_fragments,
    find_next_due_step,
    is_blocked,
    is_refused_for_values,
    make_initial_state,
    mark_aligned,
    mark_overdue,
    mark_published,
)
from gradientmail_core.node.learner.learner import WARMUP_STEPS, Learner
from gradientmail_core.node.learner.messages import LoadedCommit, PublishRequest, RoundOverdue, Snapshot
from gradientmail_core.node.ledger.latest_commit import LatestCommit
from gradientmail_core.node.node_base import MAX_POISONED
from gradientmail_core.protocol.records import RefusalReason, digest
from gradientmail_core.tensors.model import FlatArray
from gradientmail_core.utils import large_arrays
from tests.core.membership.parts import SETTINGS, make_latest_commit, make_next_record, make_run
from tests.simulator.node import ToyModel

RUN = make_run()
FOUR = make_run(replace(SETTINGS, fragments=4))
FIRST_DUE = {0: 10, 1: 20}
STEP_SECONDS = 0.5


def initial_state(run: Any = RUN, **changes: Any) -> LearnerState:
    return make_initial_state([make_latest_commit(run, fragment, **changes) for fragment in range(run.fragment_count)])


def train_until(step: int, state: LearnerState | None = None, tokens: int = 8) -> LearnerState:
    """Return the state after so many steps in all."""
    state = initial_state() if state is None else state
    while state.local_step < step:
        state = count_step(state, tokens)
    return state


def next_commit(state: LearnerState, fragment: int, run: Any = RUN, **changes: Any) -> LatestCommit:
    """Return the next commit of a fragment, in whose round all nodes were on time."""
    before = make_latest_commit(
        run, fragment, version=state.counters[fragment].version, due_step=state.counters[fragment].due_step
    )
    record = make_next_record(before, run)
    fields = {
        "version": before.version + 1,
        "step": record.step,
        "due_step": record.next_step,
        "newest_step": record.step,
    }
    values = {**fields, **changes}
    committed_at = STEP_SECONDS * values["newest_step"]  # on the clock of LearnerBench
    return replace(before, digest=digest(record.encode()), record=record, committed_at=committed_at, **values)


# -- counters ----------------------------------------------------------------------------------------------


def test_fragments_are_due_in_turn() -> None:
    assert [step for step in range(25) if find_due_fragments(train_until(step), 4)] == list(range(10, 25))
    assert find_due_fragments(train_until(9), 4) == ()
    assert find_due_fragments(train_until(10), 4) == (0,)
    assert find_due_fragments(train_until(20), 4) == (0, 1)


def test_longest_due_fragment_comes_first() -> None:
    state = train_until(40, initial_state(FOUR))
    assert find_due_fragments(state, 1) == (0,)
    assert find_due_fragments(state, 3) == (0, 1, 2)
    state = mark_published(mark_published(state, 0), 2)
    assert find_due_fragments(state, 3) == (1,)
    assert find_due_fragments(state, 2) == find_due_fragments(state, 1) == ()


def test_published_fragment_is_not_due() -> None:
    state = mark_published(train_until(10), 0)
    assert find_due_fragments(train_until(15, state), 4) == ()
    assert find_due_fragments(train_until(20, state), 4) == (1,)


def test_overdue_round_frees_place_in_flight() -> None:
    state = mark_published(train_until(40, initial_state(FOUR)), 0)
    assert find_due_fragments(state, 1) == ()
    state = mark_overdue(state, 0)
    assert find_due_fragments(state, 1) == (1,)
    assert 0 not in find_due_fragments(state, 4)
    assert state.counters[0].outstanding == OutstandingSnapshot(40, 320, is_overdue=True, claimed_tokens=320)


def test_overdue_without_snapshot_changes_nothing() -> None:
    assert mark_overdue(train_until(5), 0) == train_until(5)


def test_poison_is_counted_until_a_merge() -> None:
    state = initial_state()
    for expected, merged, refusal in (
        (1, False, "nonfinite"),
        (1, False, "stale"),
        (1, False, None),
        (2, False, "outlier"),
        (0, True, None),
        (1, False, "outlier"),
    ):
        state = count_poisoned(state, merged, refusal)
        assert state.poisoned_snapshots == expected
    assert [reason for reason in get_args(RefusalReason) if is_refused_for_values(reason)] == [
        "nonfinite",
        "outlier",
        "unusual",
    ]


def test_untrained_fragment_is_not_due() -> None:
    late = initial_state(due_step=0)
    assert find_due_fragments(late, 4) == ()
    assert find_due_fragments(train_until(1, late), 4) == (0, 1)
    state = mark_aligned(train_until(10), next_commit(train_until(10), 0, due_step=10))
    assert find_due_fragments(state, 4) == ()
    assert find_due_fragments(count_step(state, 8), 4) == (0,)


def test_early_fragments_are_due_once_trained() -> None:
    early = frozenset({1})
    assert find_due_fragments(initial_state(), 4, early) == ()
    assert find_due_fragments(train_until(3), 4, early) == (1,)
    assert find_due_fragments(train_until(12), 4, early) == (0, 1)
    assert find_due_fragments(train_until(12), 1, early) == (0,)
    assert find_due_fragments(mark_published(train_until(3), 1), 4, early) == ()


@pytest.mark.parametrize(("overlap", "stops"), [(None, None), (0, 10), (1, 11), (5, 15)])
def test_training_blocks_after_overlap_steps(overlap: int | None, stops: int | None) -> None:
    state = mark_published(train_until(10), 0)
    blocking = [step for step in range(10, 60) if is_blocked(train_until(step, state), overlap)]
    assert blocking == ([] if stops is None else list(range(stops, 60)))
    assert not is_blocked(train_until(50), overlap)


def test_each_snapshot_has_its_own_overlap() -> None:
    state = mark_published(train_until(12, mark_published(train_until(10), 0)), 1)
    assert is_blocked(train_until(15, state), 5)
    state = mark_aligned(train_until(15, state), next_commit(state, 0))
    assert not is_blocked(train_until(16, state), 5)
    assert is_blocked(train_until(17, state), 5)


def test_alignment_restarts_counters() -> None:
    state = mark_published(train_until(10), 0)
    latest = next_commit(state, 0)
    state = mark_aligned(train_until(13, state), latest, steps_since_commit=3)
    counters = state.counters[0]
    assert (counters.version, counters.record_digest, counters.due_step, counters.outstanding) == (
        1,
        latest.digest,
        30,
        None,
    )
    assert (counters.aligned_step, counters.aligned_tokens) == (13, 13 * 8)
    assert state.counters[1] == train_until(13).counters[1]


def test_clock_jumps_forward_only() -> None:
    state = mark_aligned(train_until(10), next_commit(train_until(10), 0, newest_step=500))
    assert (state.local_step, state.global_step) == (10, 500)
    assert train_until(15, state).global_step == 505
    assert mark_aligned(train_until(15, state), next_commit(state, 1, newest_step=20)).global_step == 505


def test_clock_starts_at_newest_step() -> None:
    commits = [make_latest_commit(RUN, 0, newest_step=70), make_latest_commit(RUN, 1, newest_step=85)]
    assert make_initial_state(commits).global_step == 85
    assert make_initial_state(commits).local_step == 0


@given(
    st.lists(st.sampled_from(["step", "publish", "align 0", "align 1", "late 0", "jump 0", "overdue 1"]), max_size=60),
    st.integers(1, 3),
)
@settings(deadline=None)
def test_counters_stay_consistent(actions: list[str], in_flight: int) -> None:
    state = initial_state()
    clock = 0
    for action in actions:
        match action.split():
            case ["step"]:
                state = count_step(state, 8)
            case ["publish"]:
                for fragment in find_due_fragments(state, in_flight):
                    state = mark_published(state, fragment)
            case ["align", number]:
                state = mark_aligned(state, next_commit(state, int(number)))
            case ["late", number]:
                state = mark_aligned(state, next_commit(state, int(number), newest_step=0))
            case ["jump", number]:
                state = mark_aligned(state, next_commit(state, int(number), newest_step=state.global_step + 7))
            case ["overdue", number]:
                state = mark_overdue(state, int(number))
        outstanding = [
            counters for counters in state.counters if counters.outstanding and not counters.outstanding.is_overdue
        ]
        assert len(outstanding) <= in_flight
        assert state.global_step >= clock
        assert all(state.local_step >= counters.aligned_step for counters in state.counters)
        if find_due_fragments(state, 9):
            assert find_next_due_step(state) <= state.local_step
        clock = state.global_step


def test_next_due_step() -> None:
    assert find_next_due_step(train_until(3)) == 10
    assert find_next_due_step(mark_published(train_until(10), 0)) == 20
    assert find_next_due_step(mark_published(mark_published(train_until(20), 0), 1)) == sys.maxsize
    jumped = mark_aligned(train_until(10), next_commit(train_until(10), 0, newest_step=18))
    assert find_next_due_step(jumped) == 12, "fragment 1 is due at step 20 of a clock that is 8 ahead"


def test_merged_tokens_are_summed() -> None:
    assert count_merged_tokens(make_next_record(make_latest_commit(RUN), RUN, nodes=("a", "b"))) == 320
    assert count_merged_tokens(None) == 0


# -- the model ---------------------------------------------------------------------------------------------


class LearnerBench:
    """A learner with a toy model. The test sets the time and plays the engine."""

    def __init__(
        self,
        *,
        run: Any = RUN,
        in_flight: int = 2,
        overlap_steps: int | Automatic | None = None,
        policy: AlignmentPolicy | None = None,
    ) -> None:
        self.model = ToyModel()
        self.run = run
        self.live_learners = 1
        self.snapshots: list[Snapshot] = []
        self.aligned: list[LoadedCommit] = []
        self.now = 0.0
        self.wake_count = 0
        commits = [self.make_commit(make_latest_commit(run, fragment), 1.0) for fragment in range(run.fragment_count)]
        self.learner = Learner(
            self.model,
            run.layouts,
            commits,
            in_flight=in_flight,
            overlap_steps=overlap_steps,
            policy=policy,
            publish=self.snapshots.append,
            on_aligned=self.aligned.append,
            count_live_learners=lambda: self.live_learners,
            now=lambda: self.now,
            on_delivery=self.wake,
        )

    def wake(self) -> None:
        self.wake_count += 1

    def make_commit(self, latest: LatestCommit, fill: float) -> LoadedCommit:
        return LoadedCommit(latest, np.full(self.run.layouts[latest.fragment].size, fill, np.float32), merged=True)

    def next_commit(self, fragment: int, fill: float, **changes: Any) -> LoadedCommit:
        return self.make_commit(next_commit(self.learner.state, fragment, self.run, **changes), fill)

    def train(self, steps: int = 1) -> list[bool]:
        """Make steps of half a second that subtract 0.125 from every parameter."""
        changed = []
        for _ in range(steps):
            for values in self.model.values.values():
                values -= 0.125
            self.now += STEP_SECONDS
            changed.append(self.learner.step(8))
        return changed

    def read(self, fragment: int) -> FlatArray:
        values = np.empty(self.run.layouts[fragment].size, np.float32)
        self.model.read(self.run.layouts[fragment], values)
        return values


def test_learner_starts_from_commits() -> None:
    bench = LearnerBench()
    assert all((values == 1.0).all() for values in bench.model.values.values())


def test_due_fragment_is_published() -> None:
    bench = LearnerBench()
    bench.train(10)
    (snapshot,) = bench.snapshots
    assert (snapshot.fragment, snapshot.version, snapshot.record_digest) == (0, 0, RUN.digest)
    assert (snapshot.steps, snapshot.tokens, snapshot.local_step, snapshot.clock) == (10, 80, 10, 10)
    assert (snapshot.base == 1.0).all() and (snapshot.values == 1.0 - 10 * 0.125).all()
    assert not snapshot.early
    assert snapshot.step_seconds == pytest.approx(0.5)
    bench.train(3)
    assert (snapshot.values == 1.0 - 10 * 0.125).all(), "it is a copy"


def test_first_steps_are_not_timed() -> None:
    bench = LearnerBench(run=make_run(replace(SETTINGS, sync_every=4)))
    bench.train(WARMUP_STEPS - 1)
    assert bench.snapshots and {snapshot.step_seconds for snapshot in bench.snapshots} == {0.0}


def test_waiting_is_no_step_time() -> None:
    bench = LearnerBench()
    bench.train(8)
    bench.now += 1000.0
    bench.learner.reset_step_timer()
    bench.train(2)
    assert bench.snapshots[0].step_seconds == pytest.approx(0.5)


def test_commit_is_loaded_at_next_step() -> None:
    bench = LearnerBench()
    bench.train(12)
    bench.learner.deliver(bench.next_commit(0, 5.0))
    assert bench.wake_count == 1
    assert (bench.read(0) == 1.0 - 12 * 0.125).all()
    assert bench.train() == [True]
    assert (bench.read(0) == 5.0).all() and (bench.read(1) == 1.0 - 13 * 0.125).all()
    assert [commit.latest.version for commit in bench.aligned] == [1]
    assert bench.train() == [False]


def test_newer_commit_does_not_change_base() -> None:
    bench = LearnerBench()
    bench.train(9)
    original = bench.learner.step
    bench.learner.align()

    class ArrivesLate:
        """Delivers a commit while a snapshot is taken."""

        def __init__(self, inner: ToyModel) -> None:
            self.inner = inner

        def read(self, layout: Any, out: FlatArray) -> None:
            bench.learner.deliver(bench.next_commit(0, 5.0))
            self.inner.read(layout, out)

        def __getattr__(self, name: str) -> Any:
            return getattr(self.inner, name)

    bench.learner._model = ArrivesLate(bench.model)  # type: ignore[assignment]  # a model that delivers
    original(8)
    (snapshot,) = bench.snapshots
    assert (snapshot.version, snapshot.record_digest) == (0, RUN.digest)
    assert (snapshot.base == 1.0).all()
    bench.learner.step(8)
    assert bench.learner.state.counters[0].version == 1
    assert (snapshot.base == 1.0).all()


def test_next_snapshot_starts_from_commit() -> None:
    bench = LearnerBench()
    bench.train(12)
    commit = bench.next_commit(0, 5.0)
    bench.learner.deliver(commit)
    bench.train(18)
    snapshot = next(snapshot for snapshot in bench.snapshots if snapshot.version == 1)
    assert (snapshot.record_digest, snapshot.steps) == (commit.latest.digest, 17)
    assert snapshot.base is commit.parameters
    assert (snapshot.values == 5.0 - 17 * 0.125).all()


def test_old_and_repeated_commits_are_ignored() -> None:
    bench = LearnerBench()
    newest, older = bench.next_commit(0, 7.0), bench.next_commit(0, 5.0)
    newest = replace(newest, latest=replace(newest.latest, version=3))
    for commit in (newest, older, newest):
        bench.learner.deliver(commit)
    bench.train()
    assert (bench.read(0) == 7.0).all() and len(bench.aligned) == 1


def test_early_snapshot_can_be_cancelled() -> None:
    bench = LearnerBench()
    bench.learner.set_publish_early(0, True)
    bench.learner.set_publish_early(1, True)
    bench.learner.set_publish_early(1, False)
    bench.train(2)
    assert [(snapshot.fragment, snapshot.steps, snapshot.early) for snapshot in bench.snapshots] == [(0, 1, True)]


def test_early_fragment_waits_for_free_place() -> None:
    bench = LearnerBench(in_flight=1)
    bench.train(10)
    bench.learner.set_publish_early(1, True)
    bench.train(2)
    assert [snapshot.fragment for snapshot in bench.snapshots] == [0]
    bench.learner.deliver(RoundOverdue(0))
    bench.train(1)
    assert [(snapshot.fragment, snapshot.early) for snapshot in bench.snapshots] == [(0, False), (1, True)]


def test_due_fragment_waits_for_free_place() -> None:
    bench = LearnerBench(in_flight=1)
    bench.train(25)
    assert bench.learner.outstanding == (0,)
    bench.learner.deliver(bench.next_commit(0, 5.0))
    bench.train(1)
    assert bench.learner.outstanding == (1,)
    assert bench.snapshots[-1].steps == 26


def test_snapshot_has_age_of_node() -> None:
    bench = LearnerBench()
    for fill in (5.0, 6.0):
        bench.train(20)
        bench.learner.deliver(bench.next_commit(0, fill))
    bench.train(20)
    assert [snapshot.age for snapshot in bench.snapshots if snapshot.fragment == 0] == [0, 1, 2]
    assert {snapshot.age for snapshot in bench.snapshots if snapshot.fragment == 1} == {0}


def test_memory_of_merged_snapshot_is_reused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(large_arrays, "MIN_LARGE_BYTES", 0)
    bench = LearnerBench()
    bench.train(10)
    where = bench.snapshots.pop().values.ctypes.data
    bench.learner.deliver(bench.next_commit(0, 5.0))
    bench.train(10)
    assert where in [snapshot.values.ctypes.data for snapshot in bench.snapshots]


def test_publish_request_is_served_at_once() -> None:
    bench = LearnerBench(in_flight=1, overlap_steps=50)
    bench.train(10)
    for fragment in (1, 1, 0):
        bench.learner.deliver(PublishRequest(fragment))
    assert not bench.learner.align()
    assert [(snapshot.fragment, snapshot.steps, snapshot.early) for snapshot in bench.snapshots] == [
        (0, 10, False),
        (1, 10, True),
    ]
    bench.learner.deliver(bench.next_commit(0, 5.0))
    bench.learner.deliver(PublishRequest(0))
    assert bench.learner.align()
    assert (bench.snapshots[-1].fragment, bench.snapshots[-1].version, bench.snapshots[-1].steps) == (0, 1, 0)


def test_publish_request_is_ignored_where_training_never_waits() -> None:
    bench = LearnerBench()
    bench.train(5)
    bench.learner.deliver(PublishRequest(0))
    bench.learner.align()
    assert bench.snapshots == []


def test_finished_learner_publishes_each_fragment_once() -> None:
    bench = LearnerBench()
    bench.train(10)
    assert bench.learner.has_unpublished_steps
    bench.learner.finish()
    assert not bench.learner.has_unpublished_steps
    bench.learner.deliver(PublishRequest(1))
    bench.learner.align()
    assert [snapshot.fragment for snapshot in bench.snapshots] == [0, 1]
    bench.learner.deliver(bench.next_commit(0, 5.0))
    assert bench.learner.align() and bench.learner.outstanding == (1,)


def test_finish_publishes_rest_of_each_fragment() -> None:
    bench = LearnerBench(in_flight=1)
    bench.train(14)
    assert [(snapshot.fragment, snapshot.steps, snapshot.final) for snapshot in bench.snapshots] == [(0, 10, False)]
    bench.learner.finish()
    assert [(snapshot.fragment, snapshot.steps, snapshot.final) for snapshot in bench.snapshots[1:]] == [(1, 14, True)]
    bench.learner.deliver(bench.next_commit(0, 5.0))
    bench.learner.deliver(bench.next_commit(1, 6.0))
    bench.learner.align()
    assert len(bench.snapshots) == 2 and not bench.learner.outstanding, "the commits have overwritten the rest"


@pytest.mark.parametrize(("live_learners", "waits"), [(1, False), (2, True)])
def test_node_waits_only_for_training_of_others(live_learners: int, waits: bool) -> None:
    bench = LearnerBench(overlap_steps="auto")
    bench.live_learners = live_learners
    bench.train(10)
    assert bench.learner.blocked == waits
    bench.learner.deliver(bench.next_commit(0, 5.0))
    bench.learner.align()
    assert not bench.learner.blocked


def test_finish_publishes_kept_work() -> None:
    bench = LearnerBench(policy=AlignmentPolicy(Carry()))
    bench.train(14)
    bench.learner.finish()
    bench.learner.deliver(bench.next_commit(0, 5.0))
    bench.learner.align()
    assert (bench.snapshots[-1].fragment, bench.snapshots[-1].steps, bench.snapshots[-1].final) == (0, 4, True)
    bench.learner.deliver(bench.next_commit(0, 4.0))
    bench.learner.load_newest()
    assert bench.learner.outstanding == (1,) and len(bench.snapshots) == 3


def test_merged_snapshot_is_freed_before_the_last_one_is_taken(monkeypatch: pytest.MonkeyPatch) -> None:
    bench = LearnerBench(policy=AlignmentPolicy(Carry()))
    bench.train(14)
    bench.learner.finish()
    change = np.ones(1, np.float32)
    reference, was_freed = weakref.ref(change), []
    monkeypatch.setattr(bench.learner, "_on_aligned", lambda commit: None)
    monkeypatch.setattr(bench.learner, "_publish", lambda snapshot: was_freed.append(reference() is None))
    bench.learner.deliver(replace(bench.next_commit(0, 5.0), change=PreparedChange(change, change)))
    del change
    bench.learner.align()
    assert was_freed == [True]


def test_commit_of_own_training_changes_nothing() -> None:
    bench = LearnerBench()
    bench.train(12)
    trained = bench.snapshots[0].values.view(np.float32)
    bench.learner.deliver(replace(bench.next_commit(0, 5.0), parameters=trained, is_own_training=True))
    bench.learner.align()
    assert (bench.read(0) == 1.0 - 12 * 0.125).all()
    bench.learner.finish()
    last = next(snapshot for snapshot in bench.snapshots if snapshot.final)
    assert (last.fragment, last.steps) == (0, 2) and last.base is trained


def test_poison_resets_model_and_optimizer() -> None:
    bench = LearnerBench()
    bench.train(10)
    for count in range(1, MAX_POISONED + 1):
        assert not bench.learner.poisoned
        bench.train(1)
        bench.learner.deliver(replace(bench.next_commit(0, 5.0), merged=False, refusal="nonfinite"))
        bench.learner.align()
        assert (bench.read(0) == 5.0).all() and (bench.read(1) == 1.0).all()
        assert bench.model.reset_count == count
    assert bench.learner.poisoned


def test_stale_refusal_keeps_other_fragments() -> None:
    bench = LearnerBench()
    bench.train(10)
    bench.learner.deliver(replace(bench.next_commit(0, 5.0), merged=False, refusal="stale"))
    bench.learner.align()
    assert (bench.read(1) == 1.0 - 10 * 0.125).all() and bench.model.reset_count == 0


def test_overlap_0_blocks_until_commit() -> None:
    bench = LearnerBench(overlap_steps=0)
    bench.train(10)
    assert bench.learner.blocked
    bench.learner.deliver(bench.next_commit(0, 5.0))
    assert bench.learner.align()
    assert not bench.learner.blocked


def test_load_newest_sets_whole_model() -> None:
    bench = LearnerBench()
    bench.train(12)
    bench.learner.deliver(bench.next_commit(0, 5.0))
    bench.learner.load_newest()
    assert (bench.read(0) == 5.0).all() and (bench.read(1) == 1.0).all()


@pytest.mark.parametrize("fragments", [1, 2, 4])
def test_snapshots_are_taken_on_due_steps(fragments: int) -> None:
    run = make_run(replace(SETTINGS, fragments=fragments))
    bench = LearnerBench(run=run, in_flight=fragments)
    for _ in range(60):
        before = len(bench.snapshots)
        bench.train()
        for snapshot in bench.snapshots[before:]:
            assert is_due(snapshot.local_step, snapshot.fragment, fragments, 20)
            bench.learner.deliver(bench.next_commit(snapshot.fragment, 5.0))
    assert len(bench.snapshots) == 3 * fragments
