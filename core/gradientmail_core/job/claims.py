"""Claims steps of a shared job for this node, and frees those of nodes that are gone.

Each change writes the whole assignment under the next number, which only one node can create. So no two nodes hold the
same step. An assignment only divides the work: the commits alone say which steps are done.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import replace
from statistics import median
from typing import Protocol

from gradientmail_core.clock import smooth
from gradientmail_core.engine.learner_interface import STEP_TIMES_KEPT
from gradientmail_core.engine.presence import MAX_LATE_HEARTBEATS
from gradientmail_core.engine.run import Run
from gradientmail_core.engine.run_view import RunView
from gradientmail_core.errors import RunMismatch
from gradientmail_core.events import JobStepsFreed
from gradientmail_core.job import claim_sizes
from gradientmail_core.job.capacity import Capacity
from gradientmail_core.job.checks import check_continues
from gradientmail_core.polling import PAID
from gradientmail_core.protocol.create_once import Created, create_once
from gradientmail_core.protocol.heartbeats_and_node_timeouts import PAUSED_STATES
from gradientmail_core.protocol.job_records import (
    Assignment,
    Holder,
    Job,
    assignment_key,
    find_newer_assignment,
    parse_assignment,
)
from gradientmail_core.protocol.keys import HeartbeatKey
from gradientmail_core.protocol.records import JOB_FORMAT, SCALED_JOB_FORMAT, JobMeasures
from gradientmail_core.protocol.step_sets import NO_STEPS, StepSet

LATE_COMMIT_SECONDS = 15.0
"""A commit that was on its way when its process died has landed after so long, if at all. A restart under the same
name has to wait for that, because it takes the steps of the earlier process without waiting for its lease."""

Process = tuple[str, str]
Absence = tuple[Process, HeartbeatKey | None]
"""A process that is gone, with its last heartbeat. If it comes back and goes again, that is another absence."""


MayMerge = Callable[[StepSet], bool]
"""Given this node's steps, returns whether something of a process that is gone may still be merged."""


class Merges(Protocol):
    """What the claims know of the algorithm that merges the steps."""

    def find_merged(self) -> StepSet:
        """Return the steps that are done."""
        ...

    def find_measures(self) -> JobMeasures:
        """Return what the last merges have shown."""
        ...

    def count_seconds_until_step(self) -> float:
        """Return when the other nodes begin their next step, if they keep in step; otherwise 0."""
        ...

    async def watch_open_rounds(self) -> MayMerge:
        """Follow the merges that are under way, for the processes that were just found gone."""
        ...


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
        *,
        follows_crash: bool = False,
    ) -> None:
        self._run, self._run_view, self._host = run, run_view, run_view.host
        self._merges, self._list_nodes, self._start_task = merges, list_nodes, start_task
        self._process: Process = self._host.node, self._host.incarnation
        number = SCALED_JOB_FORMAT if run.manifest.scales_with_nodes else JOB_FORMAT
        self._assignment = Assignment(run.id, "", Job(0), NO_STEPS, NO_STEPS, format=number)
        self.may_rest = run.has_job_rhythm and run.settings.prefer == "quality"
        self._since: int | None = None if self.may_rest else 0
        self._assignments = 0
        self._read_at = self._connected_at = self._host.clock.now()
        self._settled_at = self._read_at + (LATE_COMMIT_SECONDS if follows_crash else 0.0)
        self._first_seen: dict[Process, float] = {}
        self._replaced_at: dict[Process, float] = {}
        self._last_rounds: dict[Absence, MayMerge] = {}
        self._claiming: asyncio.Task[None] | None = None
        self._claim_seconds: float | None = None
        self._reserve = NO_STEPS
        self._taken = self.trained = 0
        self._times_since_read: list[float] = []
        self._has_run_out = self._is_asking = False
        self._step_times: deque[float] = deque(maxlen=STEP_TIMES_KEPT)

    async def open(self, job: Job, earlier: StepSet = NO_STEPS) -> StepSet:
        """Take part in the run's job, or begin it without the ``earlier`` steps. Return the steps that it merges.

        A longer job continues a shorter one on which no node works. Raises :class:`RunMismatch` for any other job.
        """
        clock, is_creator = self._host.clock, self._run.manifest.node == self._host.node
        self._start_task(self._watch_connection())
        await self._read()
        if any(one.node == self._host.node for one in self._split_holders(self._assignment)[1]):
            await clock.sleep(max(self._settled_at - clock.now(), 0.0))
            await self._read()
        # The run began with the parameters of its creator, so only that node knows which steps they contain.
        give_up_at = clock.now() + self._host.timeouts.lease
        while earlier and not is_creator and not self._assignment.nonce and clock.now() < give_up_at:
            await clock.sleep(PAID.floor)
            await self._read()
        while (found := self._assignment).job != job or not found.nonce:
            if found.nonce:
                check_continues(found.job, job, self._host.mailbox.url, is_trained=bool(self._split_holders(found)[0]))
            known = found.earlier if found.nonce else earlier & StepSet.between(0, job.steps)
            added = StepSet.between(found.job.steps, job.steps) - known
            await self._write(replace(found, job=job, earlier=known, free=found.free | added))
        self._run_view.job_steps, self._run_view.new_data = found.wanted, job.new_data
        return found.wanted

    # -- steps -----------------------------------------------------------------------------------------------

    async def take(self, lost: StepSet = NO_STEPS) -> int | None:
        """Return the next step to train, or None if there is none for this node now. ``lost`` steps come again."""
        self._reserve |= lost
        self._is_asking = True
        if not self._keep_own() and (claiming := self._claim_if_useful()) is not None:
            await asyncio.wait([claiming])
        step = next(iter(self._keep_own()), None)
        self._has_run_out, self._is_asking = step is None, False
        if step is not None:
            self._reserve -= StepSet.between(step, step + 1)
            self._taken += 1
            if self._needs_steps or 0 < self.trained < claim_sizes.FIRST_STEPS:  # to learn of the others
                self._claim_if_useful()
        return step

    def finish_step(self, seconds: float) -> None:
        """Count a step that was taken as trained, in so many seconds."""
        self.trained += 1
        self._times_since_read.append(seconds)
        if not self._has_run_out:  # a quick last step mustn't bring more steps, for which the schedule is over
            self._step_times.append(seconds)

    @property
    def step_seconds(self) -> float:
        """The usual time of a step on this node; 0 before the first."""
        return median(self._step_times) if self._step_times else 0.0

    def estimate_rest(self) -> tuple[int, float]:
        """Return how many steps all nodes still have to train, and this node's share of them."""
        assignment = claim_sizes.release(self._assignment, self._merges.find_merged(), ())
        own, gone = self._describe_own(assignment), self._split_holders(assignment)[1]
        active = self._find_others(assignment)
        training = [one for one in active if not one.is_resting]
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
        return Holder(
            *self._process, steps, len(self._reserve) + self._taken - self.trained, self.step_seconds, self._since
        )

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
        return Capacity(assignment.job.steps, len(assignment.free), self._merges.find_measures(), own, others)

    def _find_others(self, assignment: Assignment) -> list[Holder]:
        """Return the other nodes of the job. If the known steps of one are merged, it has claimed free ones since."""
        others, holding = (
            self._split_holders(assignment)[0],
            {self._host.node, *(one.node for one in assignment.holders)},
        )
        if assignment.free and self._run.manifest.scales_with_nodes:
            done = {one.node: one for one in self._assignment.holders if one.node not in holding}.values()
            others += (replace(one, steps=NO_STEPS) for one in done if not one.is_resting and self._is_active(one))
        return others

    async def refresh(self, seconds: float) -> None:
        """Read the newest assignment, unless that was done within so many seconds."""
        await self._finish_claim()
        if self._host.clock.now() - self._read_at >= seconds:
            await self._read()

    async def change_place(self) -> None:
        """Begin to rest and return the steps in reserve, or begin to train, if the newest assignment calls for it."""
        await self.refresh(PAID.floor)
        while (capacity := self.find_capacity()).calls_for_change:
            assignment = claim_sizes.release(self._assignment, self._merges.find_merged(), ())
            if self.is_resting:
                own = replace(capacity.own, since=self._assignments)
                planned = claim_sizes.claim(assignment, own, self._choose_claim_size(replace(capacity, own=own)))
            else:
                planned = claim_sizes.give_back(assignment, replace(capacity.own, since=None), self._keep_own())
            await self._write_own(planned)

    async def _finish_claim(self) -> None:
        if self._claiming is not None and not self._claiming.done():
            await asyncio.wait([self._claiming])

    # -- claiming --------------------------------------------------------------------------------------------

    def _claim_if_useful(self) -> "asyncio.Task[None] | None":
        """Return the running claim. One starts if it can succeed, or if the assignment wasn't read for long."""
        if self._claiming is None or self._claiming.done():
            is_old = self._host.clock.now() - self._read_at >= self._host.timeouts.heartbeat_interval
            is_useful = is_old or self._find_newly_gone() or self._plan_claim() is not None
            self._claiming = self._start_task(self._claim()) if is_useful else None
        return self._claiming

    async def _claim(self) -> None:
        started_at = self._host.clock.now()
        await self._read()
        await self._find_last_rounds()
        while self._needs_steps and (planned := self._plan_claim()) is not None:
            if await self._write_own(planned):
                self._claim_seconds = smooth(self._claim_seconds, self._host.clock.now() - started_at)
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
        own_steps = self._describe_own(self._assignment).steps
        freed = [
            holder.process
            for holder in self._split_holders(self._assignment)[1]
            if (may_merge := self._last_rounds.get(self._name_absence(holder))) is not None and not may_merge(own_steps)
        ]
        assignment = claim_sizes.release(self._assignment, self._merges.find_merged(), freed)
        capacity = self._describe_capacity(assignment)
        if self.is_resting and capacity.has_place:
            capacity = replace(capacity, own=replace(capacity.own, since=self._assignments))
        count = self._choose_claim_size(capacity)
        return claim_sizes.claim(assignment, capacity.own, count) if count else None

    def _choose_claim_size(self, capacity: Capacity) -> int:
        if capacity.own.is_resting:
            return 0 if capacity.is_ending or self._has_run_out else 1
        return claim_sizes.choose_claim_size(
            capacity.own,
            capacity.training,
            free=capacity.free,
            steps=capacity.steps,
            trained=self.trained,
            claim_seconds=self._claim_seconds or 0.0,
            is_warming_up=claim_sizes.is_warming_up(self._step_times),
            has_run_out=self._has_run_out,
        )

    async def _read(self) -> None:
        self._assignments, found = await find_newer_assignment(self._host.mailbox, self._run.id, self._assignments)
        self._read_at = self._host.clock.now()
        if found is not None:
            self._adopt(found)

    async def _write(self, assignment: Assignment) -> bool:
        """Make this the next assignment. Return False, and continue from the newest one, if another node was first."""
        host, key = self._host, assignment_key(self._assignments)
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
        await self._read()
        return False

    def _adopt(self, assignment: Assignment) -> None:
        if self._run_view.job_steps is not None and assignment.job != self._assignment.job:
            raise RunMismatch(
                f"Another node has changed the job of this run from {self._assignment.job} to {assignment.job}.",
                "Start the same script on every machine.",
            )
        now, seen = self._host.clock.now(), self._first_seen
        self._assignment, self._times_since_read = assignment, []
        resting = (one for one in assignment.holders if one.is_resting and assignment.free)
        self._run_view.resting_nodes = {one.node: one.steps for one in resting}
        self._first_seen = {one.process: seen.get(one.process, now) for one in assignment.holders}

    # -- nodes that are gone ---------------------------------------------------------------------------------

    def _split_holders(self, assignment: Assignment) -> tuple[list[Holder], list[Holder]]:
        """Return the other holders of unmerged steps that will train them, and those that won't."""
        merged, active, gone = self._merges.find_merged(), list[Holder](), list[Holder]()
        newest = {one.node: one.incarnation for one in assignment.holders} | dict([self._process])
        for holder in assignment.holders:
            if holder.process != self._process and holder.steps - merged:
                is_active = newest[holder.node] == holder.incarnation and self._is_active(holder)
                (active if is_active else gone).append(holder)
        return active, gone

    def _is_active(self, holder: Holder) -> bool:
        nodes, now, timeouts = self._run_view.nodes, self._host.clock.now(), self._host.timeouts
        heartbeat = nodes.known.heartbeats.get(holder.node)
        if heartbeat is not None and (heartbeat.incarnation, heartbeat.state) == (holder.incarnation, "x"):
            return False
        # After an outage, other nodes get the time to show that they are up before they lose steps.
        if now - self._note_connection() < MAX_LATE_HEARTBEATS * timeouts.heartbeat_interval:
            return True
        if heartbeat is None or heartbeat.incarnation != holder.incarnation:
            is_settled = now - self._replaced_at.setdefault(holder.process, now) >= LATE_COMMIT_SECONDS
            return now - self._first_seen.get(holder.process, now) < timeouts.lease or not is_settled
        self._replaced_at.pop(holder.process, None)
        if heartbeat.state in PAUSED_STATES or heartbeat.state in ("j", "d"):
            return nodes.may_be_alive(holder.node, now)
        return holder.node in nodes.live_learners()

    async def _watch_connection(self) -> None:
        while True:
            await self._host.clock.sleep(self._host.timeouts.heartbeat_interval)
            self._note_connection()

    def _note_connection(self) -> float:
        """Return since when this node has listed the others without a long break."""
        now = self._host.clock.now()
        if now - self._run_view.nodes.listed_at > self._host.timeouts.lease / 2:
            self._connected_at = now
        return self._connected_at

    def _name_absence(self, holder: Holder) -> Absence:
        heartbeat = self._run_view.nodes.known.heartbeats.get(holder.node)
        return holder.process, heartbeat if heartbeat and heartbeat.incarnation == holder.incarnation else None

    def _find_newly_gone(self) -> list[Absence]:
        gone = {self._name_absence(holder): holder.node for holder in self._split_holders(self._assignment)[1]}
        self._last_rounds = {absence: rounds for absence, rounds in self._last_rounds.items() if absence in gone}
        unsettled = self._host.node if self._host.clock.now() < self._settled_at else None  # a read may have missed it
        return [absence for absence, node in gone.items() if absence not in self._last_rounds and node != unsettled]

    async def _find_last_rounds(self) -> None:
        """Find out which rounds must end before the steps of a node that is gone are known to be unmerged."""
        if not self._find_newly_gone():
            return
        await self._list_nodes()
        if gone := self._find_newly_gone():
            self._last_rounds.update(dict.fromkeys(gone, await self._merges.watch_open_rounds()))

    def _report_freed(self, before: Assignment, after: Assignment) -> None:
        merged, remaining = self._merges.find_merged(), {one.process for one in after.holders}
        for holder in before.holders:
            if holder.process not in remaining and (steps := holder.steps - merged):
                self._host.emit(JobStepsFreed(holder.node, len(steps)))
