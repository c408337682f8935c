"""Claims steps of a shared job for this node, also those of nodes that are gone or stalled.

Each change writes the whole assignment under the next number, which only one node can create. So no two nodes hold the
same step. An assignment only divides the work: the commits alone say which steps are done.
"""

import asyncio
import math
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import replace
from statistics import median

from gradientmail_core.engine.learner_interface import STEP_TIMES_KEPT
from gradientmail_core.engine.run import Run
from gradientmail_core.engine.run_view import RunView
from gradientmail_core.errors import RunMismatch
from gradientmail_core.events import JobStepsFreed, join_names
from gradientmail_core.job import claim_sizes
from gradientmail_core.job.capacity import CLEARLY_FASTER, Capacity
from gradientmail_core.job.checks import check_continues
from gradientmail_core.job.lateness import choose_patience, follow_slowdown
from gradientmail_core.job.other_holders import Merges, OtherHolders, Process
from gradientmail_core.polling import PAID
from gradientmail_core.protocol.create_once import Created, create_once
from gradientmail_core.protocol.job_records import (
    Assignment,
    Holder,
    Job,
    assignment_key,
    find_newer_assignment,
    parse_assignment,
)
from gradientmail_core.protocol.step_sets import NO_STEPS, StepSet

SECOND_OPINION_PULSES = 10
"""If no other node has claimed this one's refused steps while it was idle for so long, none will."""


class JobClaims:
    """One node's claims. All methods run on its event loop.

    ``list_nodes`` updates the ``run_view``, and ``start_task`` runs work for as long as the node does.
    """

    def __init__(
        self,
        run: Run,
        run_view: RunView,
        merges: Merges,
        list_nodes: Callable[[], Awaitable[None]],
        start_task: Callable[[Coroutine[object, object, None]], "asyncio.Task[None]"],
    ) -> None:
        self._run, self._run_view, self._host = run, run_view, run_view.host
        self._merges, self._start_task = merges, start_task
        self._process: Process = self._host.node, self._host.incarnation
        self._assignment = Assignment(run.id, "", Job(0), NO_STEPS, NO_STEPS)
        self.may_rest = run.has_job_rhythm and run.settings.prefer == "quality"
        self._since: int | None = None if self.may_rest else 0
        self._assignments = 0
        self._others = OtherHolders(self._assignment, run_view, merges, list_nodes)
        self._read_at = self._adopted_at = self._asked_at = self._stepped_at = self._host.clock.now()
        self._turn = asyncio.Lock()  # for reading or writing assignments
        self._named: set[Process] = set()
        self._refused = NO_STEPS
        self._sent: StepSet | None = None  # None unless this node is late
        self.depth = 0
        """How many steps the node's loader draws in advance."""
        self._claiming: asyncio.Task[None] | None = None
        self._claim_seconds: float | None = None
        self._reserve = NO_STEPS
        self._taken = self.trained = 0
        self.is_like_adam = True
        self._times_since_read: list[float] = []
        self._has_run_out = self._is_asking = self._has_read = False
        self._step_times: deque[float] = deque(maxlen=STEP_TIMES_KEPT)

    async def open(self, job: Job, earlier: StepSet = NO_STEPS) -> StepSet:
        """Take part in the run's job, or begin it without the ``earlier`` steps. Return the steps that it merges.

        A longer job continues a shorter one on which no node works. Raises :class:`RunMismatch` for any other job.
        """
        clock, is_creator = self._host.clock, self._run.manifest.node == self._host.node
        self._start_task(self._others.watch_connection())
        await self._read()
        # The run began with the parameters of its creator, so only that node knows which steps they contain.
        give_up_at = clock.now() + self._host.timeouts.lease
        while earlier and not is_creator and not self._assignment.nonce and clock.now() < give_up_at:
            await clock.sleep(PAID.floor)
            await self._read()
        while (found := self._assignment).job != job or not found.nonce:
            if found.nonce:
                check_continues(found.job, job, self._host.mailbox.url, is_trained=bool(self._others.split(found)[0]))
            known = found.earlier if found.nonce else earlier & StepSet.between(0, job.steps)
            added = StepSet.between(found.job.steps, job.steps) - known
            await self._write(replace(found, job=job, earlier=known, free=found.free | added))
        self._run_view.job_steps = found.wanted
        return found.wanted

    # -- steps -----------------------------------------------------------------------------------------------

    async def take(self, lost: StepSet = NO_STEPS) -> int | None:
        """Return the next step to train, or None if there is none for this node now.

        ``lost`` steps come again. If the node's training was ever refused, they go to another node.
        """
        self._reserve |= lost
        if lost and self._run_view.rollbacks and self._others.find_working_nodes():
            self._refused |= lost
            await self._give_back(lost)
        self._is_asking = True
        if not self._keep_own() and (claiming := self._claim_if_useful()) is not None:
            await asyncio.wait([claiming])
        step = next(iter(self._keep_own()), None)
        self._has_run_out = step is None and self._taken - self.trained <= 1
        self._is_asking, self._asked_at = False, self._host.clock.now()
        if step is not None:
            self._reserve -= StepSet.between(step, step + 1)
            self._taken += 1
            if self._needs_steps or 0 < self.trained < claim_sizes.FIRST_STEPS:  # to learn of the others
                self._claim_if_useful()
        return step

    async def review(self, upcoming: tuple[int, ...]) -> tuple[int, ...]:
        """Return which of the steps that were taken the node still trains. Call it between steps, and while resting.

        Other nodes may have taken some while it was late. It gives back those that it has no time or no place for.
        """
        self._asked_at = self._host.clock.now()
        if self._sent is not None:
            self._sent = None
            await self._give_back(NO_STEPS)
        if surplus := self._count_surplus():
            untrained = [*upcoming, *self._reserve]
            kept = upcoming[: max(len(untrained) - surplus, 1)]
            self._reserve |= StepSet.of(upcoming[len(kept) :])
            self._taken, upcoming = self.trained + len(kept), kept
            await self._give_back(StepSet.of(untrained[1:][-surplus:]))
        taken = StepSet.of(upcoming)
        dropped = {*(taken - (self._describe_own(self._assignment).steps - self._merges.find_merged()))}
        upcoming = tuple(step for step in upcoming if step not in dropped)
        self._reserve, self._taken = self._reserve - taken, self.trained + len(upcoming)
        return upcoming

    def finish_step(self, seconds: float) -> None:
        """Count a step that was taken as trained, in so many seconds."""
        self.trained += 1
        self._asked_at = self._stepped_at = self._host.clock.now()
        since_read = self._stepped_at - self._adopted_at  # it also reads during steps
        self._times_since_read.append(min(seconds, since_read))
        # A quick last step mustn't bring more steps, for which the schedule is over.
        if not self._has_run_out or seconds > self.step_seconds > 0:
            self._step_times.append(seconds)
            self._step_times = deque(follow_slowdown(self._step_times), maxlen=STEP_TIMES_KEPT)

    @property
    def assignment(self) -> Assignment:
        """The newest assignment that this node knows."""
        return self._assignment

    @property
    def reserve(self) -> StepSet:
        """The steps that this node has claimed and not taken yet."""
        return self._keep_own()

    @property
    def step_seconds(self) -> float:
        """The usual time of a step on this node; 0 before the first."""
        return median(self._step_times) if self._step_times else 0.0

    def estimate_rest(self) -> tuple[int, float]:
        """Return how many steps all nodes still have to train, and this node's share of them."""
        assignment = claim_sizes.release(self._assignment, self._merges.find_merged(), ())
        own, (present, gone) = self._describe_own(assignment), self._others.split(assignment)
        gone += filter(self._others.is_stalled, present)
        active = self._find_others(assignment)
        training = [self._others.advance(one, self._adopted_at) for one in active if not one.is_resting]
        idle = len(assignment.free) + sum(len(one.steps) for one in gone) + len(active) - len(training)
        share, others = claim_sizes.compute_share(own, training), claim_sizes.count_untrained(idle, training)
        # The others had less time during steps that were quicker than the usual one, as after a model was compiled.
        usual = own.step_seconds
        own_since = sum(min(seconds / usual, 1.0) if usual else 1.0 for seconds in self._times_since_read)
        trained_since = own_since * (1 / share - 1)
        return own.untrained + round(max(others - trained_since, 0.0)), share

    @property
    def _needs_steps(self) -> bool:
        if self.is_resting:
            return self._is_asking and not self._keep_own()
        ahead = claim_sizes.count_steps_ahead(self.step_seconds, self._claim_seconds or 0.0)
        return len(self._keep_own()) <= ahead

    def _keep_own(self) -> StepSet:
        """Drop steps from the reserve that were merged or given to another node, and return the rest."""
        self._reserve = (self._reserve & self._describe_own(self._assignment).steps) - self._merges.find_merged()
        return self._reserve

    def _describe_own(self, assignment: Assignment) -> Holder:
        steps = next((one.steps for one in assignment.holders if one.process == self._process), NO_STEPS)
        untrained = len(self._reserve) + self._taken - self.trained
        depth, sent = self.depth, (self._sent or NO_STEPS) & steps
        return Holder(
            *self._process, steps, untrained, self.step_seconds, self._since, depth, self._sent is not None, sent
        )

    def _count_fair_steps(self) -> float:
        """Return this node's share of the remaining steps. Nodes that have found none to claim count, too."""
        rest, share = self.estimate_rest()
        return rest / (1 / share + len(self._others.find_empty_handed()))

    def _count_surplus(self) -> int:
        untrained = len(self._keep_own()) + self._taken - self.trained
        if untrained <= claim_sizes.SURPLUS_STEPS:
            return 0
        if self.depth and self.may_rest and not (capacity := self.find_capacity()).has_place and not capacity.is_ending:
            return untrained - 1
        if claim_sizes.is_warming_up(self._step_times):
            return 0
        # Steps that end before another node could claim them stay.
        ahead = claim_sizes.count_steps_ahead(self.step_seconds, self._claim_seconds or 0.0)
        return claim_sizes.count_surplus(untrained, self._count_fair_steps() + ahead)

    # -- being late ------------------------------------------------------------------------------------------

    async def watch_training(self, is_blocked: Callable[[], bool], find_sent: Callable[[], StepSet]) -> None:
        """Keep reading the assignment, and say there if this node is late. Waits for the run don't count."""
        clock, pulse = self._host.clock, self._run_view.pulse_seconds
        while not self._run_view.leaving:
            await clock.sleep(pulse)
            if not self._others.find_working_nodes() and self._sent is None:
                continue
            started_at = clock.now()
            await self.refresh(pulse / 2)
            is_store_down = clock.now() - started_at > self.patience / 2
            if is_blocked() or self._is_asking or is_store_down:
                self._asked_at = clock.now()
            if clock.now() - self._asked_at > self.patience and self._taken and self._sent != (sent := find_sent()):
                self._sent = sent
            elif not self._has_new_speed:
                continue
            await self._give_back(NO_STEPS)

    @property
    def _has_new_speed(self) -> bool:
        """Whether the others assume a wrong speed, which a node with many prefetched steps won't correct by a claim."""
        told = [one.step_seconds for one in self._assignment.holders if one.process == self._process and one.prefetched]
        return any(max(one, self.step_seconds) > CLEARLY_FASTER * min(one, self.step_seconds) for one in told)

    @property
    def patience(self) -> float:
        """After how many seconds without a step this node is late."""
        own, others = self._describe_own(self._assignment), self._find_others(self._assignment)
        parameters = self._host.scale * sum(layout.size for layout in self._run.layouts)
        return choose_patience(own, others, self.trained, parameters, self._host.timeouts)

    def describe_wait(self) -> str:
        """Return which other nodes hold unmerged steps, and what is wrong with them, if anything."""
        active, gone = self._others.split(self._assignment)
        notes = {one.node: " (its training stands still)" if one.is_late else "" for one in active}
        notes |= {one.node: " (gone)" for one in gone}
        notes |= {one.node: " (no sign of life)" for one in active if self._others.is_silent(one)}
        return join_names([node + note for node, note in sorted(notes.items())]) if notes else ""

    # -- resting ---------------------------------------------------------------------------------------------

    @property
    def is_resting(self) -> bool:
        """Whether this node has no place among those that train. It still holds one step, its trainer's last."""
        return self._since is None

    def find_capacity(self) -> Capacity:
        """Return the nodes of the job and their unmerged steps, as far as this one knows."""
        return self._describe_capacity(claim_sizes.release(self._assignment, self._merges.find_merged(), ()))

    def _describe_capacity(self, assignment: Assignment) -> Capacity:
        own, others = self._describe_own(assignment), self._find_others(assignment)
        free = len(assignment.free) + len(self._others.find_overdue(assignment))
        return Capacity(assignment.job.steps, free, self._merges.find_measures(), own, others, self.is_like_adam)

    def _find_others(self, assignment: Assignment) -> list[Holder]:
        """Return the other nodes of the job. If the known steps of one are merged, it has claimed free ones since."""
        others, holding = (
            self._others.split(assignment)[0],
            {self._host.node, *(one.node for one in assignment.holders)},
        )
        if assignment.free:
            done = {one.node: one for one in self._assignment.holders if one.node not in holding}.values()
            others += (
                replace(one, steps=NO_STEPS) for one in done if not one.is_resting and self._others.is_active(one)
            )
        return [one for one in others if not self._others.is_stalled(one)]

    async def refresh(self, seconds: float) -> None:
        """Read the newest assignment, unless that was done within so many seconds."""
        await self._finish_claim()
        async with self._turn:
            if self._host.clock.now() - self._read_at >= seconds:
                await self._read()

    async def change_place(self) -> None:
        """Begin to rest and return the steps in reserve, or begin to train, if the newest assignment calls for it."""
        await self.refresh(PAID.floor)
        async with self._turn:
            while (capacity := self.find_capacity()).calls_for_change:
                assignment = claim_sizes.release(self._assignment, self._merges.find_merged(), ())
                if self.is_resting:
                    own = replace(capacity.own, since=self._assignments)
                    count = self._choose_claim_size(replace(capacity, own=own))
                    planned = claim_sizes.claim(assignment, own, count, self._find_offered(assignment))
                else:
                    planned = claim_sizes.give_back(assignment, replace(capacity.own, since=None), self._keep_own())
                await self._write_own(planned)
        self._asked_at = self._host.clock.now()

    async def _give_back(self, steps: StepSet) -> None:
        """Write an assignment that describes this node as it is now, without these steps of its reserve."""
        async with self._turn:
            while True:
                assignment = claim_sizes.release(self._assignment, self._merges.find_merged(), ())
                steps &= self._keep_own()
                if await self._write_own(claim_sizes.give_back(assignment, self._describe_own(assignment), steps)):
                    return

    async def _finish_claim(self) -> None:
        if self._claiming is not None and not self._claiming.done():
            await asyncio.wait([self._claiming])

    # -- claiming --------------------------------------------------------------------------------------------

    def _claim_if_useful(self) -> "asyncio.Task[None] | None":
        """Return the running claim. One starts if it can succeed, or if the assignment wasn't read for long."""
        if self._claiming is None or self._claiming.done():
            is_old = self._host.clock.now() - self._read_at >= self._host.timeouts.heartbeat_interval
            is_useful = is_old or self._others.find_newly_gone() or self._plan_claim() is not None
            self._claiming = self._start_task(self._claim()) if is_useful else None
        return self._claiming

    async def _claim(self) -> None:
        async with self._turn:
            started_at = self._host.clock.now()
            await self._read()
            await self._others.find_last_rounds()
            while self._needs_steps and (planned := self._plan_claim()) is not None:
                if await self._write_own(planned):
                    seconds = self._host.clock.now() - started_at
                    self._claim_seconds = claim_sizes.update_claim_seconds(self._claim_seconds, seconds)
                    return

    async def _write_own(self, planned: Assignment) -> bool:
        """Write an assignment in which this node's steps or place have changed. Return whether it counts."""
        before = self._assignment
        if not await self._write(planned):
            return False
        own = next(one for one in planned.holders if one.process == self._process)
        self._reserve = (self._reserve & own.steps) | (own.steps - self._describe_own(before).steps)
        self._since = own.since
        self._report_freed(before, planned)
        return True

    def _plan_claim(self) -> Assignment | None:
        """Return the assignment after a claim of this node; None if it shouldn't claim anything."""
        freed = self._others.find_freed(self._describe_own(self._assignment).steps)
        assignment = claim_sizes.release(self._assignment, self._merges.find_merged(), freed)
        capacity = self._describe_capacity(assignment)
        if self.is_resting and capacity.has_place:
            capacity = replace(capacity, own=replace(capacity.own, since=self._assignments))
        count, offered = self._choose_claim_size(capacity), self._find_offered(assignment)
        return claim_sizes.claim(assignment, capacity.own, count, offered) if count and any(offered) else None

    def _find_offered(self, assignment: Assignment) -> tuple[StepSet, StepSet]:
        """Return the free steps that this node may claim, and the overdue ones that it takes after them."""
        is_idle = self._host.clock.now() - self._stepped_at > SECOND_OPINION_PULSES * self._run_view.pulse_seconds
        if self._refused and ((is_idle and self._has_run_out) or not self._others.find_working_nodes()):
            self._refused = NO_STEPS
        return assignment.free - self._refused, self._others.find_overdue(assignment) - self._refused

    def _choose_claim_size(self, capacity: Capacity) -> int:
        if capacity.own.is_resting:
            return 0 if capacity.is_ending or self._has_run_out else 1
        count = claim_sizes.choose_claim_size(
            capacity.own,
            capacity.training,
            free=capacity.free,
            steps=capacity.steps,
            trained=self.trained,
            claim_seconds=self._claim_seconds or 0.0,
            is_warming_up=claim_sizes.is_warming_up(self._step_times),
            has_run_out=self._has_run_out,
            waiting=len(self._others.find_empty_handed() & {*self._run_view.nodes.live_learners()}),
        )
        own = capacity.own
        if not count or not own.prefetched:
            return count
        # A loader gets all that it draws in advance at once, but never the steps that other nodes would be done with.
        most = max(math.ceil(self._count_fair_steps()), claim_sizes.SURPLUS_STEPS) - own.untrained
        return max(min(count + max(own.prefetched - own.untrained, 0), most), 0)

    async def _read(self) -> None:
        self._assignments, found = await find_newer_assignment(self._host.mailbox, self._run.id, self._assignments)
        self._read_at, self._has_read = self._host.clock.now(), True
        if found is not None:
            self._adopt(found)

    async def _write(self, assignment: Assignment) -> bool:
        """Make this the next assignment. Return False, and continue from the newest one, if another node was first."""
        host, key = self._host, assignment_key(self._assignments)
        has_read, self._has_read = self._has_read, False
        assignment = replace(assignment, nonce=host.new_nonce())
        outcome = await create_once(host.mailbox, host.clock, key, assignment.encode())
        self._assignments += 1
        if isinstance(outcome, Created):
            self._adopt(assignment)
            return True
        if isinstance(found := parse_assignment(outcome.body, self._run.id), Assignment):
            self._adopt(found)
        else:
            self._run_view.report_ignored(key, found.reason)
        # The winner's is usually the newest one. A node that always looked further would lose the next race, too.
        if not (has_read and isinstance(found, Assignment)):
            await self._read()
        return False

    def _adopt(self, assignment: Assignment) -> None:
        if self._run_view.job_steps is not None and assignment.job != self._assignment.job:
            raise RunMismatch(
                f"Another node has changed the job of this run from {self._assignment.job} to {assignment.job}.",
                "Start the same script on every machine.",
            )
        self._assignment, self._times_since_read, self._adopted_at = assignment, [], self._host.clock.now()
        self._others.adopt(assignment)

    def _report_freed(self, before: Assignment, after: Assignment) -> None:
        """Name the nodes that have lost steps. One that is stalled loses a few at a time, and is named once."""
        merged, kept = self._merges.find_merged(), {one.process: one.steps for one in after.holders}
        self._named &= {one.process for one in before.holders if self._others.is_stalled(one)}
        for holder in before.holders:
            steps = holder.steps - merged
            if holder.process not in (self._process, *self._named) and steps - kept.get(holder.process, NO_STEPS):
                self._named.add(holder.process)
                self._host.emit(JobStepsFreed(holder.node, len(steps)))
