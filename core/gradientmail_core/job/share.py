"""Decides what a node does next in a shared job. Sessions and the simulator only carry out these decisions."""

import math
from collections.abc import Sequence
from enum import StrEnum, auto
from typing import Final, NamedTuple, Protocol

from gradientmail_core.algorithms.job.rate import UNSCALED, Scaling
from gradientmail_core.job.blocks import Blocks
from gradientmail_core.job.evaluation_plan import BEFORE_START, MAX_BACKLOG, EvaluationPlan
from gradientmail_core.job.evaluations import JobEvaluations
from gradientmail_core.job.pace import JobPace
from gradientmail_core.job.position import Interval, choose_position
from gradientmail_core.job.saving import MAX_LIMIT
from gradientmail_core.protocol.job_records import Job
from gradientmail_core.protocol.step_sets import NO_STEPS, StepSet
from gradientmail_core.utils.polling import PAID

_NO_LAST_STEP: Final = -2
"""Stands for the last trained step if there is none. Unlike -1, it isn't the step before step 0."""
_NOTHING_LEFT_TO_TRAINER: Final = -1
"""Stands for the step whose evaluation is left to the trainer, if there is none."""


class Work(StrEnum):
    """The action that :class:`JobShare` asks of a node next. Each member says what the caller has to do."""

    TRAIN = auto()
    """Call ``begin_step`` and ``prepare_step``, train, then ``mark_begun_as_trained``, the learner's step and
    ``finish_step``."""
    REST = auto()
    """Call ``rest``, because there is no step for this node now, or more nodes would harm the model."""
    EVALUATE = auto()
    """Call ``end_rest``, and make the evaluation that the node has claimed."""
    DECIDE = auto()
    """Pass the next result of an evaluation to the script."""
    FOLLOW = auto()
    """Take the trainer through the steps up to ``position``, which other nodes have trained."""
    FINISH = auto()
    """Get the last results and leave. The model contains the whole job, or the job was stopped early."""


class Step(NamedTuple):
    """An optimizer step of the job that this node is about to train. Rank 0 sends it to the other ranks as JSON.

    Attributes:
        number: The step's index in the job, from 0. It decides which samples are trained.
        position: The value of the trainer's step counter after this step. It counts the steps of all nodes.
        scaling: How to adjust the learning rate and the momentum to the number of nodes.
    """

    number: int
    position: int
    scaling: Scaling


class Worker(Protocol):
    """The interface through which :class:`JobShare` reaches a node's model and its merges.

    Each algorithm that can share a job implements it. A worker tracks which of the job's steps the node has trained,
    published and merged.
    """

    pace: JobPace
    evaluations: JobEvaluations

    @property
    def is_all_merged(self) -> bool:
        """Whether everything that this node has trained is merged, and the model has loaded these merges."""

    @property
    def awaits_merge(self) -> bool:
        """Whether the node has published an update whose merge hasn't arrived yet."""

    @property
    def postpones_merges(self) -> bool:
        """Whether merges cost so much that a lone node makes only those that a restart needs."""

    def find_skipped(self) -> StepSet:
        """Return the steps that count as merged, but were left out because they give NaN."""

    def begin(self, wanted: StepSet) -> None:
        """Start tracking which of the ``wanted`` steps, the ones that this run has to train, get merged."""

    def find_missing(self) -> StepSet:
        """Return the wanted steps that the merges in the model don't contain yet."""

    def take_lost(self) -> StepSet:
        """Return the steps that the node has trained but that will never be merged. Each is returned once."""

    def prepare_step(self, step: int) -> None:
        """Prepare to train ``step``, so that it won't change the fragments that already contain it."""

    def add_trained(self, steps: StepSet) -> None:
        """Record that the node has trained these steps, so that its next published updates name them."""

    def expect_steps(self, count: int) -> None:
        """Tell the algorithm that this node will train about ``count`` more steps before the job ends."""

    def rest(self, skipped: StepSet) -> None:
        """Stop training for now: publish everything that was trained, and load new merges into the model.

        Args:
            skipped: Steps that began, but for which the optimizer made no update. They are published as trained.
        """

    def resume(self) -> None:
        """Switch the node from resting back to training. Does nothing if it isn't resting."""


class JobShare:
    """Decides what one node does next in a job whose optimizer steps are divided among several nodes.

    ``SessionJob`` creates one for each run that a session joins, on rank 0 only. A simulated node creates its own. The
    owner calls :meth:`open` once, and then asks :meth:`next_work` between steps and does what the answer says::

        await share.open(job)
        while (work := await share.next_work()) is not Work.FINISH:
            if work is Work.TRAIN:
                step = share.begin_step()
                share.prepare_step()
                ...  # train the batches of step.number
                share.mark_begun_as_trained()  # unless the optimizer has skipped the step
                ...  # the learner's step
                share.finish_step(seconds)
                ...  # publish, if share.should_publish
            elif work is Work.REST:
                if share.rest():
                    ...  # wait a moment for merges
            else:
                ...  # see Work

    To wait for something else than the next step, such as a merge or an evaluation's result, the owner runs the same
    kind of loop with one of the ``next_until_*`` methods, and answers ``REST`` with :meth:`publish`.

    Coroutines run on the engine thread (the node's event loop) while the training thread waits for them. The training
    thread calls the plain methods itself, except for :meth:`follow_evaluations`.

    :meth:`open` raises :class:`RunMismatch` if the run has another job. Later calls may raise it too, if another node
    has changed the job since, and may pass on the mailbox's errors.
    """

    def __init__(self, worker: Worker) -> None:
        self._worker = worker
        """Publishes the model, and knows which steps it has merged."""
        self._pace = worker.pace
        """Decides whether the node trains or rests, and how its steps are scaled."""
        self._claims = worker.pace.claims
        """Reserves steps for this node."""
        self.evaluations = worker.evaluations
        """This node's part in the job's evaluations."""
        self.job = Job(0)
        """The job's length and epochs. It has no steps until :meth:`open`."""
        self._earlier_count = 0
        """The number of steps that were trained before this run, for example up to a checkpoint."""

        # The trainer's step counter
        self.position = 0
        """The value of the counter. It counts the steps of all nodes; during a step, up to that step's end.

        It reaches ``job.steps`` with this node's last step. If another step turns up after that, because a node has
        crashed, it goes back by one.
        """
        self.follows = False
        """Whether the trainer passes through every position, instead of jumping over the steps of other nodes.

        Such a trainer gets no evaluation or result before it has reached that step. The owner sets this.
        """
        self.stride = 1
        """About how many steps all nodes together train during one step of this node."""
        self._estimate = 0
        """The steps that all nodes have probably trained. Unlike ``position``, it may fall."""
        self._intervals: Sequence[Interval] = ()
        """The script logs, evaluates or saves at the ends of these, so the counter must stop there."""
        self._is_founder = False
        """Whether the node's first step moves the counter by one only, however far the other nodes are."""

        # This node's steps
        self.upcoming: tuple[int, ...] = ()
        """The steps that were handed out and aren't finished, in the order in which they are trained."""
        self._begun = NO_STEPS
        """The steps that have begun since the optimizer's last update. Its next update, or a rest, reports them."""
        self._last_step = _NO_LAST_STEP
        """The step that the node has finished last. It shows whether the next one continues a block."""
        self.is_held_back = False
        """Whether the node has a step, but must not train it now. It tells the reasons for ``REST`` apart."""
        self.should_publish = False
        """Whether the owner has to publish after :meth:`finish_step`, although no regular merge is due."""
        self._owes_merge = False
        """Whether such an extra merge became due within a block, and is postponed to the block's end."""
        self._has_just_stepped = False
        """Whether a step has ended since ``_estimate`` was made."""
        self._scaling = UNSCALED
        """How the next step is scaled."""
        self._has_final_model = False
        """Whether a rest has found the whole job merged into the model. From then on, the work is ``FINISH``."""

        # Evaluations
        self.evaluated_before = BEFORE_START
        """Evaluations up to this step belong to an earlier stage, or to the checkpoint with which the job began."""
        self._step_left_to_trainer = 0
        """A node that is alone leaves the evaluation after this step to its trainer, which is about to get there."""
        self._has_just_evaluated = False
        """Whether the node has evaluated while others trained on, so that ``_estimate`` has to be renewed."""

    async def open(
        self, job: Job, earlier: StepSet = NO_STEPS, position: int = 0, intervals: Sequence[Interval] = ()
    ) -> None:
        """Join the run's job, or create it, and set ``position`` to the job's estimated progress. Call it once.

        If other nodes hold steps, this waits until one of them shows a sign of life, or all are silent.

        Args:
            job: The job that this node's script describes.
            earlier: The steps that the model contained before the run. Only the node that creates the job uses them.
            position: The current value of the trainer's step counter. The position starts no lower.
            intervals: The counter will stop at the ends of these intervals, and at the ends of epochs.

        Raises:
            RunMismatch: The run has another job.
        """
        wanted = await self._claims.open(job, earlier)
        await self._claims.wait_for_sign_of_life()
        self._worker.begin(wanted)
        self._earlier_count = job.steps - len(wanted)
        await self.evaluations.open(job.steps)
        self.job = job
        self._intervals = (*intervals, Interval(job.epoch_steps))
        self._estimate = job.steps if self.is_complete else min(self._estimate_position(), job.steps - 1)
        self.position = max(self._estimate, position)

    def renew_position(self) -> None:
        """Estimate the job's progress again, after the node has waited before its first step."""
        self._estimate = max(min(self._estimate_position(), self.job.steps - 1), self._estimate)
        self.position = max(self._estimate, self.position)

    def add_intervals(self, intervals: Sequence[Interval]) -> None:
        """Make the step counter also stop at the ends of these intervals, instead of jumping over them."""
        self._intervals = (*self._intervals, *intervals)

    def rewind_to_job_start(self, position: int) -> None:
        """Move the step counter back to the job's start, so that the trainer also sees the others' first steps.

        This is for nodes that start together. It does nothing if the model has already merged steps of this run.

        Args:
            position: The step at which the trainer begins. The counter also stays after the steps of earlier runs.
        """
        if len(self.done) == self._earlier_count and not self.is_complete:
            self._is_founder = True
            self.position = max(self._earlier_count, position)

    async def next_work(self) -> Work:
        """Decide what the node does now: train, rest, evaluate, take a result, follow other nodes' steps, or finish.

        Call it between two steps, and again after doing any other work. It claims steps or gives them back as needed,
        and updates ``upcoming``, ``position`` and ``is_held_back``.
        """
        if self._has_final_model:
            self.position = self.job.steps
            return Work.FINISH
        if self._has_just_stepped:
            self._has_just_stepped = False
            await self._claims.check_progress()
            self._estimate = self._estimate_position()

        # Evaluations, their results and an early stop come before training, but they don't interrupt a block.
        if not self._is_in_block:
            evaluation_work = await self._find_evaluation_work()
            if evaluation_work is not None:
                return evaluation_work

        # Get a step to train.
        self.upcoming = await self._claims.review(self.upcoming)
        if not self.upcoming and not await self.take():
            return Work.REST

        # Find out whether the node may train it now.
        epoch_end = self._find_epoch_end()
        was_held_back = self.is_held_back
        self.is_held_back = await self._should_hold_back(epoch_end)
        if was_held_back:  # the other nodes have trained meanwhile
            self._estimate = self._estimate_position()
        if self.is_held_back:
            return self._follow_or_rest(epoch_end) if was_held_back else Work.REST

        self._worker.resume()
        await self._prepare_next_step()
        return Work.TRAIN

    def _find_epoch_end(self) -> float:
        """Return the first position after the current one at which an epoch ends; infinity without epochs."""
        epoch_steps = self.job.epoch_steps
        return (self.position // epoch_steps + 1) * epoch_steps if epoch_steps else math.inf

    async def _should_hold_back(self, epoch_end: float) -> bool:
        """Return whether the node must not train its next step now, for the sake of the model or of an evaluation.

        A block of steps is never interrupted. Asking may make the node begin or end its rest.
        """
        if self._is_in_block:
            return False
        return not await self._pace.may_train(len(self.upcoming), epoch_end) or self._outruns_merges()

    def _follow_or_rest(self, epoch_end: float) -> Work:
        """For a node that stays held back, return ``FOLLOW`` if its trainer has steps of others to pass, or ``REST``.

        For ``FOLLOW``, ``position`` moves to the job's estimated progress.
        """
        # The last step of an epoch, and of the job, is left for a step that this node trains itself.
        reached = int(min(self._estimate, epoch_end - 1, self.job.steps - 1))
        may_follow = self.follows and self._claims.is_resting and self.trained > 0
        if not may_follow or reached <= self.position:
            return Work.REST
        self.position = reached
        self.is_held_back = False  # so the next call rests, and loads merges
        return Work.FOLLOW

    async def _prepare_next_step(self) -> None:
        """Choose the next step's scaling, and set ``position`` to the value of the trainer's counter at its beginning.

        Only the node's last step reaches ``job.steps``. To know whether this is the last one, the method tries to
        append the step after it to ``upcoming``.
        """
        if len(self.upcoming) == 1:
            await self.take()
        self._scaling = self._pace.choose_scaling(self.stride)
        # The counter is at the end if this step has turned up after what seemed to be the node's last one.
        self.position = min(self.position, self.job.steps - 1)
        if self.follows:  # the trainer first passes the steps of other nodes, up to the one before its own
            self.position = max(self.position, self._choose_position() - 1)

    async def take(self) -> bool:
        """Append one more step to ``upcoming``, which only this node will train. This may claim steps.

        Returns:
            False if there is no step for this node now, or if it is about to rest and has enough.
        """
        if len(self.upcoming) > 1 and self._pace.is_slowing:
            return False  # the node can only begin to rest when its loader has run out of prefetched steps
        lost = self._worker.take_lost()
        step = None if self.is_complete else await self._claims.take(lost)
        if step is not None:
            self.upcoming += (step,)
        return step is not None

    def begin_step(self) -> Step:
        """Begin the first ``upcoming`` step, move ``position`` to its end, and return it. Call it after ``TRAIN``."""
        number = self.upcoming[0]
        steps = self.job.steps
        if self.evaluations.is_alone and self._step_left_to_trainer < steps:
            # The trainer has passed that step without asking to evaluate, so the job doesn't evaluate there either.
            self.evaluations.plan = self.evaluations.plan.without_step(self._step_left_to_trainer)
        self._begun |= StepSet.between(number, number + 1)

        chosen = self._choose_position()
        limit = self.position + 1 if self.follows else steps
        self.position = min(chosen, limit)
        return Step(number, self.position, self._scaling)

    def _choose_position(self) -> int:
        """Return the value of the trainer's step counter after this node's next step."""
        is_last = len(self.upcoming) == 1
        if self._is_founder and not self.trained:
            return min(self.position + 1, self.job.steps if is_last else self.job.steps - 1)
        if is_last:
            return self.job.steps
        # While others train, a counter that is ahead needn't stand still: they catch up with it.
        min_advance = 1 if self.follows and self.stride > 1 else 0
        estimate = max(self._estimate + 1, self.position + min_advance)
        return choose_position(self.position, estimate, self.job.steps, self._intervals)

    def prepare_step(self) -> None:
        """Back up the parts of the model that the begun step must not change. Call it after :meth:`begin_step`.

        A step may be trained again although some fragments (parts of the model) contain it already. These are restored
        after the step.
        """
        self._worker.prepare_step(self.upcoming[0])

    def expect_prefetching(self, depth: int) -> None:
        """Make claims large enough for a data loader that draws ``depth`` steps beyond the one in training."""
        self._claims.depth = depth

    def expect_blocks(self, size: int) -> None:
        """Claim steps in blocks of ``size`` consecutive ones, and neither rest, evaluate nor merge within a block."""
        self._claims.blocks = Blocks(size, self.job.epoch_steps)

    @property
    def continues_block(self) -> bool:
        """Whether the step after the current one belongs to the same block of steps that are trained in a row."""
        return self._claims.blocks.continues(self.upcoming)

    @property
    def _is_in_block(self) -> bool:
        """Between two steps, whether the next one belongs to the same block as the one that has just ended."""
        return self._claims.blocks.continues((self._last_step, *self.upcoming[:1]))

    async def describe_wait(self) -> str:
        """Return a text for the user that names the other nodes with unmerged steps, and any trouble they have."""
        return self._claims.describe_wait()

    def mark_begun_as_trained(self) -> None:
        """Record the steps that have begun as trained. Call it after an optimizer update, before the learner's step."""
        begun = self._begun
        self._begun = NO_STEPS
        if begun:
            self._worker.add_trained(begun)

    def finish_step(self, seconds: float) -> None:
        """Remove the current step from ``upcoming``, and set ``should_publish``.

        Call it once for each :meth:`begin_step`, even if the optimizer has skipped the step.

        Args:
            seconds: How long the step took, without waits for the run.
        """
        self._last_step = self.upcoming[0] if self.upcoming else _NO_LAST_STEP
        self.upcoming = self.upcoming[1:]
        self._step_left_to_trainer = self.position
        self._claims.finish_step(seconds)
        self._has_just_stepped = True

        is_merge_due = self._owes_merge or self._needs_merge()
        # A merge also loads the progress of other nodes, which must not come between the steps of a block.
        self._owes_merge = is_merge_due and self._is_in_block and not self.evaluations.is_alone
        self.should_publish = is_merge_due and not self._owes_merge

    def rest(self) -> bool:
        """Publish everything that the node has trained, and load new merges into the model. Call it after ``REST``.

        Returns:
            Whether to wait a moment before asking for the next work. False once the model contains the whole job.
        """
        # The optimizer has skipped these, or they were too few for a step with accumulated gradients.
        skipped = self._begun
        self._begun = NO_STEPS
        self._worker.rest(skipped)
        self._has_final_model = self.is_complete
        return not self._has_final_model

    # -- stages --------------------------------------------------------------------------------------------

    async def give_all_back(self) -> float:
        """Give up all steps that this node has claimed but not trained, because it leaves for the next stage.

        Returns:
            The time on the node's clock by which the other nodes should have done the same.
        """
        upcoming = self.upcoming
        self.upcoming = ()
        return await self._claims.resign(upcoming)

    async def next_until_all_stopped(self, deadline: float) -> Work:
        """Return ``REST`` while other nodes still work on unmerged steps of this run, and then ``FINISH``.

        The wait also ends with the job, or at ``deadline`` on the node's clock. Answer ``REST`` with :meth:`publish`.
        """
        is_over = self._has_final_model or self.stop_step is not None
        return Work.REST if not is_over and await self._claims.awaits_others(deadline) else Work.FINISH

    # -- evaluations ---------------------------------------------------------------------------------------

    def follow_evaluations(self, plan: EvaluationPlan, decided_step: int | None = None) -> None:
        """Begin to take part in the job's evaluations. Call it on the engine thread, after :meth:`open`.

        Args:
            plan: The steps after which the script evaluates.
            decided_step: The script has the results up to this step already. If None, it gets all results of this run.
        """
        self.evaluations.plan = plan
        if decided_step is None:
            decided_step = self._earlier_count or BEFORE_START
        self.evaluated_before = decided_step
        self.evaluations.decided_step = self.evaluated_before

    async def offer_evaluation(self, step: int) -> bool:
        """Add the trainer's evaluation after ``step`` to the plan, and claim it at once if the node is alone.

        Returns:
            True if the trainer evaluates now. That needs a node that has never met another one, and has all earlier
            results. Otherwise the job schedules the evaluation.
        """
        evaluations = self.evaluations
        self._step_left_to_trainer = _NOTHING_LEFT_TO_TRAINER
        evaluations.plan = evaluations.plan.with_step(step)
        is_next = list(evaluations.find_unclaimed(step)) == [step] and not evaluations.undecided
        return is_next and evaluations.is_alone and await evaluations.claim(step, len(self.done))

    async def next_until_decided(self, step: int) -> Work:
        """Return the next work of a node that waits for the results of all evaluations up to ``step``.

        With a negative ``step``, the node takes the results that have arrived, and waits for none.

        Returns:
            ``EVALUATE`` if the node has claimed a missing evaluation, ``DECIDE`` if a result is ready, ``REST``
            (answer it with :meth:`publish`) while one is pending, and ``FINISH`` when the script has them all.
        """
        evaluations = self.evaluations
        merged = len(self.done)
        # The evaluation after the job's last step is awaited only once all steps are merged.
        step = min(step, max(merged, self.job.steps - 1))
        is_pending = evaluations.is_pending(step)
        can_evaluate = self._worker.is_all_merged or self.is_complete
        if is_pending and can_evaluate and await evaluations.claim_due(merged, step, step, is_waiting=True):
            return Work.EVALUATE
        if evaluations.next_result is not None and (is_pending or step < 0):
            return Work.DECIDE
        return Work.REST if is_pending else Work.FINISH

    async def next_until_model_chosen(self, step: int) -> Work:
        """Return ``REST`` until the merged model is chosen that all nodes evaluate after ``step``, then ``EVALUATE``.

        The node first waits for the merge of its own steps. Answer ``REST`` with :meth:`publish`.
        """
        if await self.next_until_merged() is Work.REST:
            return Work.REST
        # The counter is an estimate, so all nodes may wait here before they have trained that far.
        is_chosen = await self.evaluations.take_part(step, len(self.done), slack=self.stride)
        self._has_just_evaluated = True
        return Work.EVALUATE if is_chosen else Work.REST

    async def next_until_merged(self) -> Work:
        """Return ``REST`` until all that this node has trained is merged, then ``FINISH``.

        Answer ``REST`` with :meth:`publish`.
        """
        return Work.FINISH if self._has_final_model or self._worker.is_all_merged else Work.REST

    def publish(self) -> bool:
        """Publish everything that the node has trained, and load new merges. It is safe in the middle of a step.

        Unlike :meth:`rest`, it doesn't count a step that has only begun as skipped.

        Returns:
            Always True, which tells a waiting loop to pause before it asks again.
        """
        if not self._has_final_model:
            self._worker.rest(NO_STEPS)
            self._has_final_model = self.is_complete
        return True

    async def end_rest(self) -> None:
        """Stop publishing the model until the next step or rest, so that an evaluation can load other parameters."""
        self._worker.resume()

    def _outruns_merges(self) -> bool:
        """Return whether the node should wait for its merge, because more steps would cost an evaluation its own model.

        If the script only reports its results, the node waits just for an unusually late merge, as after a crash.
        """
        due = self.evaluations.find_unclaimed(self.position + self.stride)
        if len(due) < MAX_BACKLOG or self.evaluations.merges_rarely:
            return False
        if self.evaluations.plan.decides:
            return not self._worker.is_all_merged
        if not self._worker.awaits_merge:
            return False
        measures = self._claims.find_capacity().measures
        own_steps_in_backlog = (due[MAX_BACKLOG - 1] - due[0]) / self.stride
        return max(measures.delay, (MAX_BACKLOG - 1) * measures.interval) <= own_steps_in_backlog

    def _needs_merge(self) -> bool:
        """Return whether the node must publish now, so that a merged model exists to evaluate or keep at this step.

        This only happens while no other node takes part in the merges, because they are rare then.
        """
        evaluations = self.evaluations
        position = self.position
        steps = self.job.steps
        if not 0 < position < steps or not evaluations.merges_rarely:
            return False
        # The partners of this node are gone, and a due evaluation waits for steps that aren't merged.
        if not evaluations.is_alone and max(evaluations.find_unclaimed(position), default=0) > len(self.done):
            return True
        if self._worker.postpones_merges and not evaluations.models.saving.list_intervals(steps):
            return False  # the job keeps the merges that it makes anyway

        # Both are equal unless the script saves at this position. Very frequent saves get no merges of their own.
        previous_save = evaluations.models.saving.find_last_step(position - 1, steps)
        latest_save = evaluations.models.saving.find_last_step(position, steps)
        return latest_save - previous_save >= steps / MAX_LIMIT

    @property
    def stop_step(self) -> int | None:
        """The step after which a script has stopped the job early; None if none has."""
        stop = self.evaluations.decisions.stop
        return None if stop is None else stop.step

    async def _find_evaluation_work(self) -> Work | None:
        """Return the work that evaluations or an early stop ask of this node now; None if they ask nothing.

        It may claim an evaluation that is due, and then returns ``EVALUATE``.
        """
        evaluations = self.evaluations
        merged = len(self.done)
        if self.is_complete:
            return None

        is_left_to_trainer = evaluations.is_alone and merged == self._step_left_to_trainer
        last_due = merged - 1 if is_left_to_trainer else merged
        # A trainer that follows gets no evaluation or result before it has reached that step.
        reached = self.position if self.follows else self.job.steps
        if await evaluations.claim_due(merged, min(last_due, reached), reached):
            self._has_just_evaluated = True
            return Work.EVALUATE

        if self._has_just_evaluated:  # the others have trained meanwhile
            await self._claims.refresh(PAID.floor)
            self._estimate = self._estimate_position()
            self._has_just_evaluated = False
        if evaluations.find_ready(reached) is not None:
            return Work.DECIDE
        if self.stop_step is None:
            return None
        return await self._find_work_after_stop(self.stop_step, reached)

    async def _find_work_after_stop(self, stop_step: int, reached: int) -> Work:
        """Return the next work in a job that was stopped early, for a trainer that has got to the step ``reached``.

        The node follows up to the stop, rests until it has all results and its steps are merged, and then finishes.
        """
        self.is_held_back = False
        if reached < stop_step:
            self.position = stop_step
            return Work.FOLLOW
        return Work.REST if self.evaluations.undecided else await self.next_until_merged()

    # -- reading -------------------------------------------------------------------------------------------

    @property
    def keeps_quality(self) -> bool:
        """Whether the run lets nodes rest or wait if too many of them would harm the model."""
        return self._claims.may_rest

    @property
    def is_open(self) -> bool:
        """Whether :meth:`open` has joined a job."""
        return self.job.steps > 0

    @property
    def is_complete(self) -> bool:
        """Whether the model has received merges with all steps of the job."""
        return not self._worker.find_missing()

    @property
    def done(self) -> StepSet:
        """The job's steps that are merged into this node's model, including those trained before the run."""
        return StepSet.between(0, self.job.steps) - self._worker.find_missing()

    @property
    def skipped(self) -> StepSet:
        """The steps that count as merged, but were left out because they give NaN."""
        return self._worker.find_skipped()

    @property
    def trained(self) -> int:
        """How many steps this process has trained."""
        return self._claims.trained

    def _estimate_position(self) -> int:
        """Return how many steps all nodes together have probably trained.

        It also updates ``stride``, and tells the worker how many steps this node has left.
        """
        remaining = self._claims.estimate_remaining()
        self.stride = round(1 / remaining.own_share)
        self._worker.expect_steps(round(remaining.steps * remaining.own_share))
        return max(self.job.steps - remaining.steps, 0)
