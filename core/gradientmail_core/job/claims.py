"""Claims steps of a shared job for this node, also those of nodes that are gone or stalled."""

import asyncio
import contextlib
import math
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import replace
from typing import NamedTuple

from gradientmail_core.job import claim_sizes
from gradientmail_core.job.assignment_log import AssignmentLog
from gradientmail_core.job.blocks import Blocks
from gradientmail_core.job.capacity import Capacity
from gradientmail_core.job.other_holders import Merges, OtherHolders, Process
from gradientmail_core.job.step_times import SLOWDOWN_FACTOR, StepTimes
from gradientmail_core.membership.run import Run
from gradientmail_core.membership.run_view import RunView
from gradientmail_core.protocol.job_records import Assignment, Holder, Job
from gradientmail_core.protocol.step_sets import NO_STEPS, StepSet
from gradientmail_core.utils.clock import DeadlineExceeded
from gradientmail_core.utils.polling import PAID

SECOND_OPINION_PULSES = 10
"""After this many heartbeats without a step, a node takes its refused steps again, because no other node will."""


class Remaining(NamedTuple):
    """An estimate of the work that is left in a job.

    Attributes:
        steps: How many steps all nodes together still have to train.
        own_share: The fraction of them that this node will train, by its speed.
    """

    steps: int
    own_share: float


class OfferedSteps(NamedTuple):
    """The steps that a node may claim. It takes the ``preferred`` ones first, and the ``fallback`` after them."""

    preferred: StepSet
    fallback: StepSet


class JobClaims:
    """Reserves steps of a shared job for this node, and hands them out one by one.

    The nodes divide the steps through *assignments*: records in the mailbox that say which steps are free, and which
    node holds each other one. A claimed step waits in the *reserve* until :meth:`take` hands it out, and
    :meth:`finish_step` counts it as trained. Further steps are claimed in the background before the reserve runs out.

    The node creates one for each job, and ``JobShare`` calls it. All methods run on the engine thread,
    except for :meth:`finish_step`, which only counts.

    Args:
        list_nodes: Lists the nodes' heartbeats, which updates ``run_view``.
        start_task: Runs a coroutine in the background, at most for as long as the node runs.
    """

    def __init__(
        self,
        run: Run,
        run_view: RunView,
        merges: Merges,
        list_nodes: Callable[[], Awaitable[None]],
        start_task: Callable[[Coroutine[object, object, None]], "asyncio.Task[None]"],
    ) -> None:
        self._has_frozen_base = run.has_frozen_base
        self._run_view = run_view
        self._host = run_view.host
        self._merges = merges
        self._start_task = start_task
        self._list_nodes = list_nodes
        self._process: Process = self._host.node, self._host.incarnation
        self._log = AssignmentLog(run, run_view, self._adopt_assignment)
        self._log_lock = asyncio.Lock()  # for reading or writing assignments
        self.others = OtherHolders(self.assignment, run_view, merges, list_nodes)
        self.times = StepTimes(self._host.clock)

        self.may_rest = run.has_job_rhythm and run.settings.prefer == "quality"
        """Whether nodes rest if too many of them would harm the model. If so, each node starts as a resting one."""
        self._training_since: int | None = None if self.may_rest else 0
        """The number of the assignment since which this node trains; None while it rests."""
        self.is_patient = False
        """Whether even slow and resting nodes train their last steps, because the user wants all to take part."""
        self.depth = 0
        """How many steps the node's loader draws in advance."""
        self.blocks = Blocks()
        """Which consecutive steps are claimed together."""

        self._reserve = NO_STEPS
        """The steps that this node has claimed, and :meth:`take` hasn't handed out yet."""
        self.taken = 0
        """How many steps were handed out, without those that were withdrawn before their training."""
        self.trained = 0
        """How many steps this process has finished."""
        self._refused = NO_STEPS
        """Steps whose training on this node was refused. It leaves them to other nodes for a while."""
        self.sent: StepSet | None = None
        """While this node is late, its steps that are on their way into a merge. None if it isn't late."""

        self._claiming: asyncio.Task[None] | None = None
        """The claim that runs in the background, or the last one."""
        self.is_asking = False
        """Whether :meth:`take` waits for a claim. That time doesn't make the node late."""
        self._has_run_out = False
        """Whether :meth:`take` has found no further step, so that the trainer takes its current one for the last."""
        self._checked_at: float | None = None
        """The end time of the last step after which :meth:`check_progress` has read the assignment."""

    async def open(self, job: Job, earlier: StepSet = NO_STEPS) -> StepSet:
        """Join the run's job, or create it, and return the steps that this run has to train.

        A longer job continues a shorter one on which no node works.

        Args:
            earlier: The steps that were trained before the run. Only the node that creates the job uses them.

        Raises:
            RunMismatch: The run has any other job.
        """
        self._start_task(self.others.watch_connection())
        return await self._log.open(job, earlier, lambda assignment: bool(self.others.split(assignment).active))

    async def wait_for_sign_of_life(self) -> None:
        """Wait until another node that holds steps shows that it is up, or until all of them count as stalled or gone.

        A node that joins needs this to estimate the job's progress, because a crashed node's unmerged steps are lost.
        """
        count = self._log.count
        while self._log.count == count and self.others.may_all_have_crashed():
            await asyncio.gather(self._list_nodes(), self._log.read(), self._host.clock.sleep(PAID.floor))

    def _adopt_assignment(self, assignment: Assignment) -> None:
        """Pass a newer assignment, read or written, to the step timer and to the view of the other nodes."""
        self.times.note_assignment()
        self.others.adopt(assignment)

    # -- steps -----------------------------------------------------------------------------------------------

    async def take(self, lost: StepSet = NO_STEPS) -> int | None:
        """Remove the lowest step from this node's reserve and return it; None if there is no step for the node now.

        If the reserve is empty, this waits for a claim. If it is running low, a claim starts in the background.

        Args:
            lost: Steps that this node has trained, but that will never be merged. They return to the reserve. If the
                node's training was ever refused, they go to another node instead.
        """
        self._reserve |= lost
        if lost and self._run_view.rollbacks and self.others.find_working_nodes():
            self._refused |= lost
            await self.give_back(lost)

        self.is_asking = True
        if not self._prune_reserve():
            claiming = self._claim_if_useful()
            if claiming is not None:
                await asyncio.wait([claiming])
        step = next(iter(self._prune_reserve()), None)
        self._has_run_out = step is None and self.taken - self.trained <= 1
        self.is_asking = False
        self.times.asked_at = self._host.clock.now()
        if step is None:
            return None

        self._reserve -= StepSet.between(step, step + 1)
        self.taken += 1
        is_new = 0 < self.trained < claim_sizes.FIRST_STEPS  # it reads the assignment to learn of the others
        if self._needs_steps or is_new:
            self._claim_if_useful()
        return step

    async def review(self, upcoming: tuple[int, ...]) -> tuple[int, ...]:
        """Return which of the steps that :meth:`take` has handed out, and that aren't finished, the node still trains.

        Call it between steps, and while resting. It drops steps that were merged, or that other nodes took while this
        one was late. It gives back steps that the node has no time for, or doesn't need because it is about to rest.
        """
        self.times.asked_at = self._host.clock.now()
        if self.sent is not None:  # tell the other nodes that this one is no longer late
            self.sent = None
            await self.give_back(NO_STEPS)

        if surplus := self._count_surplus():
            upcoming = await self._give_back_surplus(upcoming, surplus)

        handed_out = StepSet.of(upcoming)
        still_held = self._find_held(self.assignment) - self._merges.find_merged()
        dropped = set(handed_out - still_held)
        upcoming = tuple(step for step in upcoming if step not in dropped)
        self._reserve -= handed_out
        self.taken = self.trained + len(upcoming)
        return upcoming

    async def _give_back_surplus(self, upcoming: tuple[int, ...], surplus: int) -> tuple[int, ...]:
        """Free the last ``surplus`` of this node's untrained steps, and return the ``upcoming`` steps that remain.

        The node keeps its next step, and doesn't free the tail of a block whose first steps it keeps.
        """
        untrained = [*upcoming, *self._reserve]
        kept = upcoming[: max(len(untrained) - surplus, 1)]
        self._reserve |= StepSet.of(upcoming[len(kept) :])  # only steps in the reserve can be given back
        self.taken = self.trained + len(kept)
        if spare := self.blocks.drop_begun(StepSet.of(untrained[1:][-surplus:])):
            await self.give_back(spare)
        return kept

    async def report_late(self, sent: StepSet) -> None:
        """Mark this node as late in the assignment, so that others may take its steps until its next :meth:`review`.

        Args:
            sent: The steps that are on their way into a merge. Other nodes leave these alone.
        """
        self.sent = sent
        await self.give_back(NO_STEPS)

    def finish_step(self, seconds: float) -> None:
        """Count one handed-out step as trained, and record its duration in ``seconds``."""
        self.trained += 1
        self.times.add_step(seconds, is_last=self._has_run_out)

    @property
    def assignment(self) -> Assignment:
        """The newest assignment that this node knows."""
        return self._log.newest

    @property
    def is_alone(self) -> bool:
        """Whether this node trains, and no other one holds steps in the newest known assignment."""
        return not self.is_resting and all(holder.process == self._process for holder in self.assignment.holders)

    @property
    def reserve(self) -> StepSet:
        """The steps that this node has claimed, and that :meth:`take` hasn't handed out yet."""
        return self._prune_reserve()

    @property
    def step_seconds(self) -> float:
        """The median duration of this node's recent steps; 0 before the first."""
        return self.times.step_seconds

    def estimate_remaining(self) -> Remaining:
        """Estimate how many steps all nodes still have to train, and this node's share of them.

        It makes no request, but extrapolates from the newest known assignment with the nodes' speeds.
        """
        if self.is_alone:
            free = self.assignment.free - self._merges.find_merged()
            return Remaining(len(free) + len(self._reserve) + self.taken - self.trained, 1.0)
        assignment = self._find_unmerged_assignment()
        own = self.describe_own(assignment)
        active, gone = self.others.split(assignment)
        stalled = [holder for holder in active if self.others.is_stalled(holder)]
        working = self.others.find_working(assignment)
        training = [
            self.others.extrapolate(holder, self.times.assigned_at) for holder in working if not holder.is_resting
        ]
        own_share = claim_sizes.compute_share(own, training)

        # What was left to the other nodes when the assignment came. A resting node holds one untrained step.
        resting = len(working) - len(training)
        idle_steps = len(assignment.free) + sum(len(holder.steps) for holder in gone + stalled) + resting
        left_to_others = claim_sizes.count_untrained(idle_steps, training)

        # What they have probably trained since then, judged by this node's own steps.
        trained_since = self.times.count_steps_since_assignment() * (1 / own_share - 1)
        if self._checked_at == self.times.stepped_at:  # the assignment was just read, so they have claimed no more
            trained_since = min(trained_since, left_to_others - idle_steps)
        return Remaining(own.untrained + round(max(left_to_others - trained_since, 0.0)), own_share)

    async def check_progress(self) -> None:
        """After a step, read the newest assignment if this node's steps are long and another node is much faster.

        The others may have got far during the step, or may have paused for just as long, so an estimate won't do. The
        read is given up after ``FIRST_CLAIM_SECONDS``.
        """
        own_seconds = self.times.step_seconds
        patience = claim_sizes.FIRST_CLAIM_SECONDS
        training = (
            holder for holder in self.assignment.holders if holder.process != self._process and not holder.is_resting
        )
        if own_seconds > patience and any(0 < SLOWDOWN_FACTOR * other.step_seconds < own_seconds for other in training):
            with contextlib.suppress(DeadlineExceeded):
                await self._host.clock.within(patience, self.refresh(PAID.floor))
                self._checked_at = self.times.stepped_at

    @property
    def _needs_steps(self) -> bool:
        """Whether it is time to claim: the reserve runs low, or a resting node asks for a step and has none."""
        if self.is_resting:
            return self.is_asking and not self._prune_reserve()
        return len(self._prune_reserve()) <= self.times.steps_ahead

    def _prune_reserve(self) -> StepSet:
        """Drop the steps that were merged or given to another node from the reserve, and return the reserve."""
        self._reserve = (self._reserve & self._find_held(self.assignment)) - self._merges.find_merged()
        return self._reserve

    def _find_held(self, assignment: Assignment) -> StepSet:
        return next((holder.steps for holder in assignment.holders if holder.process == self._process), NO_STEPS)

    def describe_own(self, assignment: Assignment) -> Holder:
        """Return an up-to-date entry for this node: its steps in ``assignment``, with its current speed and state."""
        steps = self._find_held(assignment)
        slow_speed = self._host.uploader.slow_speed
        return Holder(
            *self._process,
            steps=steps,
            untrained=len(self._reserve) + self.taken - self.trained,
            step_seconds=self.times.step_seconds,
            since=self._training_since,
            prefetched=self.depth,
            is_late=self.sent is not None,
            sent=(self.sent or NO_STEPS) & steps,
            slow_speed=math.ceil(slow_speed) if math.isfinite(slow_speed) else 0,
            transfer_seconds=round(self._run_view.find_transfer_seconds(), 2),
        )

    def _find_unmerged_assignment(self) -> Assignment:
        """Return the newest known assignment without the steps that have been merged since it was written."""
        return claim_sizes.release(self.assignment, self._merges.find_merged(), ())

    def _count_fair_steps(self) -> float:
        """Return how many of the remaining steps fall to this node. Nodes that hold no step yet get a share, too."""
        remaining = self.estimate_remaining()
        return remaining.steps / (1 / remaining.own_share + len(self.others.find_empty_handed()))

    def _count_surplus(self) -> int:
        """Return how many of its untrained steps this node should give back to the others; usually 0.

        That is all but one if its loader prefetches and it has to rest, or else the excess over its fair share.
        """
        if self.is_alone and self.assignment.free:  # a node that comes has steps to claim
            return 0
        untrained = len(self._prune_reserve()) + self.taken - self.trained
        if untrained <= claim_sizes.SURPLUS_STEPS:
            return 0
        if self.depth and self.may_rest:
            capacity = self.find_capacity()
            if not capacity.has_place and not capacity.is_ending:
                return untrained - 1
        if self.times.is_warming_up:
            return 0
        # Steps that end before another node could claim them stay.
        return claim_sizes.count_surplus(untrained, self._count_fair_steps() + self.times.steps_ahead)

    def describe_wait(self) -> str:
        """Return a text for the user that names the other nodes with unmerged steps, and any trouble they have."""
        return self.others.describe()

    # -- resting ---------------------------------------------------------------------------------------------

    @property
    def is_resting(self) -> bool:
        """Whether this node rests instead of training. It still holds one step, which will be its trainer's last."""
        return self._training_since is None

    def find_capacity(self) -> Capacity:
        """Return this node's current view of the job's nodes and steps, which decides who trains and who rests."""
        return self._describe_capacity(self._find_unmerged_assignment())

    def _describe_capacity(self, assignment: Assignment) -> Capacity:
        """Build the :class:`Capacity` for ``assignment``. The overdue steps of stalled nodes count as free."""
        others = self.others.find_working(assignment)
        return Capacity(
            steps=assignment.job.steps,
            free=len(assignment.free) + len(self._find_overdue(assignment)),
            measures=self._merges.find_measures(),
            own=self.describe_own(assignment),
            others=others,
            rules=self._host.rules,
            merge_seconds=self._merges.estimate_merge_seconds(),
            least_step_seconds=self.others.bound_step_seconds(others),
            affordable_seconds=self._merges.affordable_seconds,
            has_frozen_base=self._has_frozen_base,
        )

    async def refresh(self, seconds: float) -> None:
        """Wait for any running claim, and read the newest assignment unless the last read is under ``seconds`` old."""
        await self._finish_claim()
        async with self._log_lock:
            if self._host.clock.now() - self._log.read_at >= seconds:
                await self._log.read()

    async def switch_rest_if_due(self) -> None:
        """Switch this node from training to resting or back, if the newest assignment calls for that.

        The switch is written as a new assignment. A node that begins to train claims steps in it, and a node that
        begins to rest gives back its reserve.
        """
        await self.refresh(PAID.floor)
        async with self._log_lock:
            while (capacity := self.find_capacity()).calls_for_change:
                assignment = self._find_unmerged_assignment()
                if self.is_resting:
                    own = replace(capacity.own, since=self._log.count)
                    count = self._choose_claim_size(replace(capacity, own=own))
                    planned = claim_sizes.claim(assignment, own, count, self._find_offered(assignment), self.blocks)
                else:
                    spare = self.blocks.drop_begun(self._prune_reserve())
                    planned = claim_sizes.give_back(assignment, replace(capacity.own, since=None), spare)
                await self._write_own(planned)
        self.times.asked_at = self._host.clock.now()

    async def give_back(self, steps: StepSet) -> None:
        """Write an assignment that frees these steps of the reserve, and updates this node's speed and state.

        With no ``steps``, it only updates the node's entry. It tries again for as long as other nodes write first.
        """
        async with self._log_lock:
            while True:
                assignment = self._find_unmerged_assignment()
                steps &= self._prune_reserve()
                if await self._write_own(claim_sizes.give_back(assignment, self.describe_own(assignment), steps)):
                    return

    async def resign(self, upcoming: tuple[int, ...]) -> float:
        """Stop training in this run, and give the reserve and the ``upcoming`` steps back if other nodes work on.

        Returns:
            A time on the node's clock by which even the slowest node should have trained and merged two more steps.
        """
        await self._finish_claim()
        self._reserve |= StepSet.of(upcoming)
        self.taken = self.trained
        self._training_since = None
        if self.others.find_working_nodes():
            await self.give_back(self._reserve)
        slowest = max((holder.step_seconds for holder in self.assignment.holders), default=0.0)
        return self._host.clock.now() + self._host.timeouts.lease + (2 + self._merges.find_measures().delay) * slowest

    async def awaits_others(self, deadline: float) -> bool:
        """Return whether another node still works on unmerged steps, and it is before the ``deadline``."""
        await self.refresh(PAID.floor)
        return self._host.clock.now() < deadline and bool(self.others.find_working(self.assignment))

    async def _finish_claim(self) -> None:
        """Wait for the claim that runs in the background, if there is one."""
        if self._claiming is not None and not self._claiming.done():
            await asyncio.wait([self._claiming])

    # -- claiming --------------------------------------------------------------------------------------------

    def _claim_if_useful(self) -> "asyncio.Task[None] | None":
        """Start a claim in the background unless one is running or pointless, and return the running task, if any.

        A claim is useful if it can get steps, if a node is newly gone, or if the assignment wasn't read for long.
        """
        if self._claiming is None or self._claiming.done():
            is_old = self._host.clock.now() - self._log.read_at >= self._host.timeouts.heartbeat_interval
            is_useful = is_old or self.others.find_newly_gone() or self._plan_claim() is not None
            self._claiming = self._start_task(self._claim()) if is_useful else None
        return self._claiming

    async def _claim(self) -> None:
        """Read the newest assignment, and try to claim steps until that succeeds or none are needed or available."""
        async with self._log_lock:
            started_at = self._host.clock.now()
            await self._log.read()
            await self.others.find_last_rounds()
            while self._needs_steps and (planned := self._plan_claim()) is not None:
                if await self._write_own(planned):
                    self.times.add_claim(self._host.clock.now() - started_at)
                    return

    async def _write_own(self, planned: Assignment) -> bool:
        """Try to write the ``planned`` assignment, and update this node's reserve and resting state from it.

        Returns:
            False if another node has written the next assignment first.
        """
        before = self.assignment
        if not await self._log.write(planned):
            return False
        own = next(holder for holder in planned.holders if holder.process == self._process)
        newly_claimed = own.steps - self._find_held(before)
        self._reserve = (self._reserve & own.steps) | newly_claimed
        self._training_since = own.since
        self.others.report_freed(before, planned)
        return True

    def _plan_claim(self) -> Assignment | None:
        """Return the assignment that this node would write to claim steps now; None if it shouldn't claim any.

        The plan also frees the steps of nodes that are gone, and ends this node's rest if it may train.
        """
        freed = self.others.find_freed(self._find_held(self.assignment))
        assignment = claim_sizes.release(self.assignment, self._merges.find_merged(), freed)
        capacity = self._describe_capacity(assignment)
        if self.is_resting and capacity.has_place:
            capacity = replace(capacity, own=replace(capacity.own, since=self._log.count))
        count = self._choose_claim_size(capacity)
        offered = self._find_offered(assignment)
        if not count or not any(offered):
            return None
        return claim_sizes.claim(assignment, capacity.own, count, offered, self.blocks)

    def _find_offered(self, assignment: Assignment) -> OfferedSteps:
        """Return the steps that this node may claim: first the free ones, then the overdue ones of stalled nodes.

        Steps whose training on this node was refused are left out, until it is clear that no other node takes them.
        """
        is_idle = self._host.clock.now() - self.times.stepped_at > SECOND_OPINION_PULSES * self._run_view.pulse_seconds
        if self._refused and ((is_idle and self._has_run_out) or not self.others.find_working_nodes()):
            self._refused = NO_STEPS
        free = assignment.free - self._refused
        overdue = self._find_overdue(assignment) - self._refused
        if overdue and free and self.others.have_crashed_before():  # such steps are trained in order, like free ones
            return OfferedSteps(preferred=free | overdue, fallback=NO_STEPS)
        return OfferedSteps(preferred=free, fallback=overdue)

    def _find_overdue(self, assignment: Assignment) -> StepSet:
        """Return the steps that this node may take from others: stalled nodes', and at the job's end, lagging ones'."""
        overdue = self.others.find_overdue(assignment)
        if assignment.free or self.is_resting or self.is_patient:
            return overdue
        is_idle = 0 < self.taken == self.trained and not self._reserve
        idle_since = self.times.stepped_at if is_idle else math.inf
        return overdue | self.others.find_lagging(assignment, self.step_seconds, idle_since)

    def _choose_claim_size(self, capacity: Capacity) -> int:
        """Return how many steps this node claims now, including any for its loader to prefetch; it may be 0.

        A resting node claims at most one.
        """
        if capacity.own.is_resting:
            return 0 if capacity.is_ending or self._has_run_out else 1
        count = claim_sizes.choose_claim_size(
            capacity.own,
            capacity.training,
            free=capacity.free,
            steps=capacity.steps,
            trained=self.trained,
            claim_seconds=self.times.claim_seconds or 0.0,
            is_warming_up=self.times.is_warming_up,
            has_run_out=self._has_run_out,
            waiting=len(self.others.find_empty_handed() & {*self._run_view.nodes.live_learners()}),
        )
        own = capacity.own
        if not count or not own.prefetched:
            return count
        # A loader gets all that it draws in advance at once, but never the steps that other nodes would be done with.
        limit = max(math.ceil(self._count_fair_steps()), claim_sizes.SURPLUS_STEPS) - own.untrained
        to_prefetch = max(own.prefetched - own.untrained, 0)
        return max(min(count + to_prefetch, limit), 0)
