"""Lets a DiLoCo node work on a shared job."""

from collections.abc import Callable
from dataclasses import replace
from functools import reduce
from operator import or_

from gradientmail_core.errors import SessionFailed
from gradientmail_core.job.lateness import watch_training
from gradientmail_core.node.learner.learner import Learner
from gradientmail_core.node.ledger.job_ledger import JobLedger, add_trained, intersect, read_merged_steps
from gradientmail_core.node.node import Node
from gradientmail_core.node.step_trials import StepTrials
from gradientmail_core.protocol.step_sets import NO_STEPS, StepSet


class JobWorker:
    """Connects a shared job to a DiLoCo node: tracks which of the job's steps are trained, merged or lost.

    It also undoes a step in the fragments that already contain it, and in the whole model if the step gives NaN again.

    The session or the simulator creates it after training has started. :class:`JobShare` calls it through the job's
    :class:`Worker` protocol, between optimizer steps. The methods that touch the model (:meth:`prepare_step`,
    :meth:`add_trained` and :meth:`rest`) run on the training thread. Others may run on the engine thread while training
    waits.

    Args:
        call_soon: Schedules a function on the engine thread.
    """

    def __init__(self, node: Node, learner: Learner, call_soon: Callable[[Callable[[], object]], object]) -> None:
        self._node = node
        self._learner = learner
        self._call_soon = call_soon
        self.pace = node.open_job()
        self.evaluations = node.open_evaluations(self.pace.claims)
        self.postpones_merges = node.lone.interval > 0
        self._is_resting = False
        self._undo_by_fragment: dict[int, Callable[[], bool]] = {}
        """For each fragment that already has the prepared step, a function that restores the values from before it."""
        self._trials = StepTrials(node.host.node, lambda: [fragment.state.latest.checks for fragment in node.fragments])
        self._trial_undos: list[Callable[[], bool]] = []
        """Such functions for all fragments, if the prepared step may give NaN."""
        self._prepared = NO_STEPS
        """The step that is trained next, or now."""
        self._void = NO_STEPS
        """Steps that have begun, and count only if they begin again."""

    def begin(self, wanted: StepSet) -> None:
        """Start to track the ``wanted`` steps of the job, and start a task that watches for stalled training."""
        node = self._node
        learner = self._learner
        learner.begin_job(wanted)
        parameter_count = node.host.scale * sum(layout.size for layout in node.layouts)
        watching = watch_training(
            self.pace.claims, node.run_view, parameter_count, lambda: learner.blocked, self._find_sent_steps
        )
        node.add_background_task(watching)

    @property
    def is_all_merged(self) -> bool:
        """Whether this node has neither unpublished steps nor a snapshot that waits for its merge."""
        return not self._learner.outstanding and not self._learner.has_unpublished_steps

    @property
    def awaits_merge(self) -> bool:
        return bool(self._learner.outstanding)

    def find_missing(self) -> StepSet:
        """Return the job's steps that aren't merged into all fragments of this node's model yet."""
        return self._ledger.wanted - self._ledger.merged

    def find_skipped(self) -> StepSet:
        """Return the job's steps that any node has skipped because they give NaN."""
        return self._trials.skipped

    def take_lost(self) -> StepSet:
        """Return the trained steps that will never be merged, and stop counting them as trained."""
        lost = self._ledger.lost
        if lost:  # the next commits say in which fragments these are missing
            lost -= self._find_sent_steps() | intersect(self._list_held_steps())
            self._learner.job = replace(self._ledger, trained=self._ledger.trained - lost)
        return lost

    def prepare_step(self, step: int) -> None:
        """Back up the fragments in which the job's next ``step`` may have to be undone.

        These are the fragments that already contain the step, or all of them if the step may give NaN.
        """
        self._prepared = StepSet.of([step])
        self._void -= self._prepared
        repeating = [fragment for fragment, held in enumerate(self._list_held_steps()) if self._prepared & held]
        self._undo_by_fragment = {fragment: self._learner.back_up(fragment) for fragment in repeating}
        on_trial = range(len(self._node.fragments)) if self._trials.is_doubtful(step) else ()
        self._trial_undos = [
            self._undo_by_fragment.get(fragment) or self._learner.back_up(fragment) for fragment in on_trial
        ]

    def repeat_step(self) -> None:
        """Count the prepared step as lost, so that it is trained again. It has left the model unchanged."""
        self._void |= self._prepared
        self._learner.job = replace(self._ledger, trained=self._ledger.trained | self._prepared)

    def add_trained(self, steps: StepSet) -> None:
        """Record that the model was trained on these steps of the job.

        The prepared step is first undone in the fragments that already had it, or in all of them if it was under
        suspicion and has given NaN.
        """
        self._end_trial()
        steps -= self._void
        undos = self._undo_by_fragment if steps == self._prepared else {}
        self._undo_by_fragment = {}
        undone_fragments = [fragment for fragment, undo in undos.items() if undo()]
        self._learner.job = add_trained(self._ledger, steps, undone_fragments)

    def expect_steps(self, count: int) -> None:
        """Note that this node will train about ``count`` more steps. Also tell the learner when a node last crashed."""
        self._learner.steps_left = count
        self._learner.crashed_at = self._node.run_view.nodes.silenced_at
        self._node.run_view.last_step = self._learner.state.global_step + count

    def rest(self, skipped: StepSet) -> None:
        """Publish everything that was trained and load new commits, because the job has no step for this node.

        The first call also puts the node into its resting state, until :meth:`resume`.

        Args:
            skipped: Steps that have begun, but for which the optimizer made no update. They count as trained.
        """
        if skipped - self._void:
            self.add_trained(skipped)
            self._learner.step(0)
        self._learner.rest()
        if not self._is_resting:
            self._is_resting = True
            self._call_soon(self._node.begin_rest)

    def resume(self) -> None:
        """Continue to train after :meth:`rest`. Does nothing if the node isn't resting."""
        if self._is_resting:
            self._is_resting = False
            self._learner.resume()
            self._node.end_rest()

    def _end_trial(self) -> None:
        """If the last step was under suspicion and has given NaN, undo it and reset the optimizer.

        The step is then skipped or trained again. If neither helps, the learner's ``step_error`` is set.
        """
        learner = self._learner
        backups = self._trial_undos
        self._trial_undos = []
        if not backups or learner.is_finite():
            return

        learner.reset_optimizer()
        for undo in backups:
            undo()
        (step,) = self._prepared
        try:
            # If the model still isn't finite, an earlier step is the cause, and the next merge will refuse it.
            if learner.is_finite() and self._trials.should_skip(step, is_alone=self._node.live_learners <= 1):
                learner.job = replace(self._ledger, skipped=self._ledger.skipped | self._prepared)
                return
        except SessionFailed as error:
            learner.step_error = error
        self.repeat_step()

    def _list_held_steps(self) -> list[StepSet]:
        """Return, for each fragment, the job's steps that it has merged or may still merge from this node.

        That includes the steps of commits that the model hasn't received yet.
        """
        pairs = zip(self._ledger.fragments, self._node.fragments, strict=True)
        return [steps.held | read_merged_steps(fragment.state.latest) for steps, fragment in pairs]

    def _find_sent_steps(self) -> StepSet:
        """Return the job's steps in this node's snapshots whose rounds are still open."""
        pairs = zip(self._ledger.fragments, self._node.fragments, strict=True)
        sent = (steps.published for steps, fragment in pairs if fragment.state.round.snapshot_taken)
        return reduce(or_, sent, NO_STEPS)

    @property
    def _ledger(self) -> JobLedger:
        """The learner's record of which of the job's steps are merged, published or only trained."""
        assert self._learner.job is not None, "begin comes first"
        return self._learner.job
