"""Tracks which of a job's other nodes will train the steps that they hold, and whose steps this node may take.

A *holder* is a process's entry in an assignment, with the steps that it has claimed. The steps of a process that is
*gone* become free. A process is *stalled* if it is *silent* (its heartbeats have stopped) or *late* (its step takes far
too long). Its steps are then *overdue*: it keeps them until another node has nothing else to train.

Special cases (Failures):

* A step that is trained again counts once in the model, but appears in the closing lines of both machines. At the very
  end of a job, it gets the schedule's last learning rate.
* At a job's end, a machine that has run out of steps takes over those of a much slower one, unless you set
  ``min_nodes``.
* A machine that hangs doesn't exit by itself, and one that only uploads slowly is waited for. If your connections often
  drop, ``lease_timeout=600`` makes the others wait five times as long.
"""

import math
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from typing import NamedTuple, Protocol

from gradientmail_core.events import JobStepsFreed, join_names
from gradientmail_core.membership.presence import MAX_LATE_HEARTBEATS
from gradientmail_core.membership.pulse import SILENT_PULSES
from gradientmail_core.membership.run_view import RunView
from gradientmail_core.protocol.heartbeats_and_node_timeouts import PAUSED_STATES, TRAINING_STATES
from gradientmail_core.protocol.job_records import Assignment, Holder
from gradientmail_core.protocol.keys import HeartbeatKey
from gradientmail_core.protocol.records import JobMeasures
from gradientmail_core.protocol.step_sets import NO_STEPS, StepSet

LATE_COMMIT_SECONDS = 15.0
"""A commit that was on its way when its process died arrives within this time, if at all."""

MUCH_SLOWER = 2.5
"""Taking over from a node that is less slow than this saves about a step, and repeats those that it has trained."""
LAG_MARGIN_SECONDS = 1.0
"""A healthy node ends its last step within this time more than it needs. Nor is a smaller gain worth a repeat."""

Process = tuple[str, str]
"""A node's name, and the incarnation (random id) of its process."""
Absence = tuple[Process, HeartbeatKey | None]
"""A process that is gone, with its last heartbeat. If it comes back and goes again, that is another absence."""


MayMerge = Callable[[StepSet], bool]
"""Given this node's steps, returns whether something of a process that is gone may still be merged."""


class Merges(Protocol):
    """The interface through which a node's claims learn about the progress of the merges."""

    affordable_seconds: float
    """The least time between two merges that the budget allows."""

    def find_merged(self) -> StepSet:
        """Return the job's steps that every fragment of the model has merged."""
        ...

    def find_measures(self) -> JobMeasures:
        """Return the statistics of the last merges, such as their delay."""
        ...

    def estimate_merge_seconds(self) -> float:
        """Return the least time between two merges of two nodes that this node's connection and processor allow."""
        ...

    def count_seconds_until_step(self) -> float:
        """Return the seconds until the other nodes begin their next step, if they keep in step; otherwise 0."""
        ...

    def is_merging(self, node: str) -> bool:
        """Return whether an update that ``node`` has published is known to wait for its merge."""
        ...

    async def watch_open_rounds(self) -> MayMerge:
        """Find the merges under way that may contain steps of processes that were just found to be gone.

        Returns:
            A function that takes this node's steps, and returns whether one of these merges may still complete.
        """
        ...


class HoldersByPresence(NamedTuple):
    """The other processes that hold unmerged steps: the ``active`` ones, which may be stalled, and those ``gone``."""

    active: list[Holder]
    gone: list[Holder]


def _is_copied(holder: Holder, before: Holder | None) -> bool:
    """Return whether a node's entry in an assignment equals its entry ``before``, except for steps that it has lost.

    Other nodes have then only copied the entry, so it says nothing new about that node's progress.
    """
    return before is not None and not holder.steps - before.steps and replace(holder, steps=before.steps) == before


def _is_unused(holder: Holder) -> bool:
    """Return whether a node has rested from its start. It leaves its one step to the others."""
    return holder.is_resting and not holder.step_seconds


class OtherHolders:
    """Tells from heartbeats which other nodes of a job are working, stalled or gone, and which steps may be taken.

    ``JobClaims`` owns it, and passes it each newer assignment (the record of which node holds which steps). All methods
    run on the engine thread.

    Args:
        list_nodes: Lists the nodes' heartbeats, which updates ``run_view``.
    """

    def __init__(
        self,
        assignment: Assignment,
        run_view: RunView,
        merges: Merges,
        list_nodes: Callable[[], Awaitable[None]],
    ) -> None:
        self._assignment = assignment
        self._run_view = run_view
        self._host = run_view.host
        self._merges = merges
        self._list_nodes = list_nodes
        self._process: Process = self._host.node, self._host.incarnation
        self._connected_at = self._host.clock.now()
        """Since when this node has listed the heartbeats without a long break."""
        self.overtaken: set[str] = set()
        """The working nodes whose last steps this one has taken."""
        self._reported: set[Process] = set()
        """The processes whose loss of steps was reported. A stalled one stays here, so that it is reported once."""
        self._first_seen: dict[Process, float] = {}
        """When this node first saw each holder in an assignment."""
        self._written_at: dict[Process, float] = {}
        """When this node last saw each holder update its own entry."""
        self._replaced_at: dict[Process, float] = {}
        """Since when a holder's node has had no heartbeat, or that of another process."""
        self._last_rounds: dict[Absence, MayMerge] = {}
        """For each process that is gone, the test of whether an open round may still merge its steps."""

    def adopt(self, assignment: Assignment) -> None:
        """Switch to a newer assignment, and record in the run view which nodes hold steps, rest or are late.

        Merges don't wait for resting or late nodes.
        """
        now = self._host.clock.now()
        holders = assignment.holders
        before = {holder.process: holder for holder in self._assignment.holders}
        self._written_at = {
            holder.process: self._written_at[holder.process] if _is_copied(holder, before.get(holder.process)) else now
            for holder in holders
        }
        self._assignment = assignment
        self._first_seen = {holder.process: self._first_seen.get(holder.process, now) for holder in holders}

        run_view = self._run_view
        run_view.nodes.holders = frozenset(holder.node for holder in holders)
        run_view.resting_nodes = {
            holder.node: holder.steps for holder in holders if holder.is_resting and assignment.free
        }
        run_view.unused_nodes = frozenset(holder.node for holder in holders if _is_unused(holder))
        training = [holder for holder in holders if not holder.is_resting and holder.process != self._process]
        run_view.slowest_speed = min((holder.slow_speed or math.inf for holder in training), default=math.inf)
        run_view.others_transfer_seconds = max((holder.transfer_seconds for holder in training), default=0.0)
        resting = [holder.transfer_seconds for holder in holders if holder.is_resting]
        run_view.resting_transfer_seconds = max(resting, default=0.0) if len(holders) - len(resting) == 1 else 0.0
        # A late node that has lost all its steps is no holder any more, but it is still late.
        is_late = dict.fromkeys(run_view.nodes.late, True) | {holder.node: holder.is_late for holder in holders}
        run_view.set_stalled(late=frozenset(node for node in is_late if is_late[node]))

    def extrapolate(self, holder: Holder, until: float) -> Holder:
        """Return another node's entry with the number of untrained steps that it probably had at the time ``until``.

        A node whose loader prefetches steps rarely updates its entry, so its progress is estimated from its speed.
        Other entries are returned unchanged.
        """
        if not holder.prefetched or not holder.step_seconds:
            return holder
        trained = (until - self._written_at.get(holder.process, until)) / holder.step_seconds
        untrained = round(max(holder.untrained - trained, 0))
        steps = next(stored.steps for stored in self._assignment.holders if stored.process == holder.process)
        return replace(holder, steps=steps, untrained=untrained, prefetched=untrained)

    def find_working_nodes(self) -> set[str]:
        """Return the names of the other nodes that are up and not stalled, even if they hold no steps."""
        nodes = self._run_view.nodes
        return {*nodes.live_trainers()} - nodes.silent - nodes.late - {self._host.node}

    def find_incarnations(self) -> dict[str, str]:
        """Return the incarnation (process id) in each node's newest heartbeat, by the node's name."""
        return {node: heartbeat.incarnation for node, heartbeat in self._run_view.nodes.known.heartbeats.items()}

    def find_elders(self) -> dict[str, str]:
        """Return the incarnations (process ids) of the other working nodes that were there before this one, by name.

        If this node holds steps already, only nodes that have timed a step count. The others are just as new.
        """
        holders = self._assignment.holders
        nodes = self.find_working_nodes()
        if any(holder.node == self._host.node for holder in holders):
            nodes &= {holder.node for holder in holders if holder.step_seconds > 0}
        return {node: incarnation for node, incarnation in self.find_incarnations().items() if node in nodes}

    def find_working(self, assignment: Assignment) -> list[Holder]:
        """Return the entries of the other nodes that take part in the job, and are neither gone nor stalled.

        A node whose known steps are all merged is missing from ``assignment``. While there are free steps, it has
        probably claimed some since, so it is included without steps.
        """
        others = self.split(assignment).active
        listed = {self._host.node, *(holder.node for holder in assignment.holders)}
        if assignment.free:
            unlisted = {holder.node: holder for holder in self._assignment.holders if holder.node not in listed}
            for holder in unlisted.values():
                if not holder.is_resting and self.is_active(holder):
                    others.append(replace(holder, steps=NO_STEPS))
        return [holder for holder in others if not self.is_stalled(holder)]

    def describe(self) -> str:
        """Return a text that names the other nodes with unmerged steps, and marks the late, silent and gone ones."""
        active, gone = self.split(self._assignment)
        notes = {holder.node: " (its training stands still)" if holder.is_late else "" for holder in active}
        notes |= {holder.node: " (gone)" for holder in gone}
        notes |= {holder.node: " (no sign of life)" for holder in active if self.is_silent(holder)}
        return join_names([node + note for node, note in sorted(notes.items())]) if notes else ""

    def report_freed(self, before: Assignment, after: Assignment) -> None:
        """Emit ``JobStepsFreed`` for each stalled or gone node that has lost unmerged steps between two assignments.

        A stalled node loses a few steps at a time, and is reported only once.
        """
        merged = self._merges.find_merged()
        kept = {holder.process: holder.steps for holder in after.holders}
        self._reported &= {holder.process for holder in before.holders if self.is_stalled(holder)}
        for holder in before.holders:
            steps = holder.steps - merged
            lost = steps - kept.get(holder.process, NO_STEPS)
            is_known = holder.process in (self._process, *self._reported)
            if lost and not is_known and holder in self.find_working(before):
                self.overtaken.add(holder.node)
            elif lost and not is_known:
                self._reported.add(holder.process)
                self._host.emit(JobStepsFreed(holder.node, len(steps)))

    def find_empty_handed(self) -> set[str]:
        """Return the names of the other working nodes that hold no step in the newest assignment."""
        return self.find_working_nodes() - {holder.node for holder in self._assignment.holders}

    def may_all_have_crashed(self) -> bool:
        """Return whether other nodes seem to train, but none of them has sent a heartbeat since this node started."""
        holders = [holder for holder in self.find_working(self._assignment) if holder.step_seconds]
        return bool(holders) and not any(self._run_view.nodes.has_shown_life(holder.node) for holder in holders)

    def have_crashed_before(self) -> bool:
        """Return whether all stalled holders of steps have been silent ever since this node started."""
        stalled = filter(self.is_stalled, self._assignment.holders)
        return all(
            self.is_silent(holder) and not self._run_view.nodes.has_shown_life(holder.node) for holder in stalled
        )

    # -- nodes that are stalled ------------------------------------------------------------------------------

    def is_silent(self, holder: Holder) -> bool:
        """Return whether the holder's heartbeats have stopped, or another process has had its name for a while."""
        nodes = self._run_view.nodes
        now = self._host.clock.now()
        heartbeat = nodes.known.heartbeats.get(holder.node)
        if heartbeat is not None and heartbeat.incarnation == holder.incarnation:
            return holder.node in nodes.silent
        unseen_seconds = nodes.listed_at - self._first_seen.get(holder.process, now)
        return heartbeat is not None and unseen_seconds > SILENT_PULSES * self._run_view.pulse_seconds

    def is_stalled(self, holder: Holder) -> bool:
        """Return whether the holder is another process that is late (its training stands still) or silent."""
        return holder.process != self._process and (holder.is_late or self.is_silent(holder))

    def find_overdue(self, assignment: Assignment) -> StepSet:
        """Return the steps of stalled nodes that others may take over: all but those on their way into a merge."""
        overdue = NO_STEPS
        for holder in filter(self.is_stalled, assignment.holders):
            if not self.is_silent(holder):
                overdue |= holder.steps - holder.sent
            elif not self._merges.is_merging(holder.node):
                overdue |= holder.steps
        return overdue

    def find_lagging(self, assignment: Assignment, step_seconds: float, idle_since: float) -> StepSet:
        """Return the steps of working nodes that this one should train itself, once no other step is left.

        These are the steps of unused nodes, those that it would clearly finish sooner, and those for which it has
        waited as long as it would need for them. Steps that are trained and only travel stay with their node.

        Args:
            step_seconds: The time of a step on this node.
            idle_since: Since when it has had no step; infinity if it has one.
        """
        now = self._host.clock.now()
        heartbeats = self._run_view.nodes.known.heartbeats
        lagging = NO_STEPS
        for holder in self.find_working(assignment):
            written_at = self._written_at.get(holder.process, now)
            own_seconds = len(holder.steps) * step_seconds
            # This node may have seen that claim a step late.
            seconds_left = written_at - step_seconds + holder.untrained * holder.step_seconds - now
            has_waited = now - max(idle_since, written_at) > own_seconds + LAG_MARGIN_SECONDS
            is_slow = has_waited or (idle_since <= now and seconds_left > own_seconds + LAG_MARGIN_SECONDS)
            is_training = holder.node in heartbeats and heartbeats[holder.node].state in TRAINING_STATES
            keeps_pace = 0 < holder.step_seconds <= MUCH_SLOWER * step_seconds
            if _is_unused(holder) or (is_slow and not keeps_pace and (is_training or holder.is_resting)):
                lagging |= holder.steps
        return lagging

    def bound_step_seconds(self, holders: Sequence[Holder]) -> float:
        """Return the least time that a step takes on these nodes, which train and haven't reported one; 0 if unknown.

        A node reports its time with its next claim, which it makes when two of its steps are left.
        """
        now = self._host.clock.now()
        bounds = (
            (now - self._written_at.get(holder.process, now)) / max(holder.untrained - 2, 1)
            for holder in holders
            if not (holder.is_resting or holder.step_seconds or holder.prefetched)
        )
        return min(bounds, default=0.0)

    # -- nodes that are gone ---------------------------------------------------------------------------------

    def find_freed(self, own_steps: StepSet) -> list[Process]:
        """Return the processes that are gone, and whose steps can be freed because no open round can still merge them.

        Args:
            own_steps: This node's steps. They show which open rounds will still get an update from this node.
        """
        freed = []
        for holder in self.split(self._assignment).gone:
            may_merge = self._last_rounds.get(self._identify_absence(holder))
            if may_merge is not None and not may_merge(own_steps):
                freed.append(holder.process)
        return freed

    def split(self, assignment: Assignment) -> HoldersByPresence:
        """Divide the other processes that hold unmerged steps into those that are still active and those that are gone.

        A process is also gone if a newer one has its node's name.
        """
        merged = self._merges.find_merged()
        active: list[Holder] = []
        gone: list[Holder] = []
        newest_incarnations = {holder.node: holder.incarnation for holder in assignment.holders} | dict([self._process])
        for holder in assignment.holders:
            if holder.process == self._process or not holder.steps - merged:
                continue
            if newest_incarnations[holder.node] == holder.incarnation and self.is_active(holder):
                active.append(holder)
            else:
                gone.append(holder)
        return HoldersByPresence(active, gone)

    def is_active(self, holder: Holder) -> bool:
        """Return whether the holder's process still counts as present, so that it keeps its steps.

        It is gone if it has left, if its lease has expired, if its training has been stuck for too long, or if another
        process has had its name for long enough.
        """
        nodes = self._run_view.nodes
        now = self._host.clock.now()
        timeouts = self._host.timeouts
        heartbeat = nodes.known.heartbeats.get(holder.node)
        if heartbeat is not None and (heartbeat.incarnation, heartbeat.state) == (holder.incarnation, "x"):
            return False  # it has left
        # After an outage, other nodes get the time to show that they are up before they lose steps.
        if now - self._note_connection() < MAX_LATE_HEARTBEATS * timeouts.heartbeat_interval:
            return True
        # The process has no heartbeat. It may be new, or it has died and its last commit may still be on its way.
        if heartbeat is None or heartbeat.incarnation != holder.incarnation:
            is_settled = now - self._replaced_at.setdefault(holder.process, now) >= LATE_COMMIT_SECONDS
            return now - self._first_seen.get(holder.process, now) < timeouts.lease or not is_settled
        self._replaced_at.pop(holder.process, None)
        # A node that pauses, joins ("j") or is leaving ("d") makes no progress, so only its lease counts.
        if heartbeat.state in PAUSED_STATES or heartbeat.state in ("j", "d"):
            return nodes.may_be_alive(holder.node, now)
        return nodes.makes_progress(holder.node)

    async def watch_connection(self) -> None:
        """Check once per heartbeat interval whether this node has lost contact with the store. Runs until cancelled."""
        while True:
            await self._host.clock.sleep(self._host.timeouts.heartbeat_interval)
            self._note_connection()

    def _note_connection(self) -> float:
        """Return the time since which this node has listed the heartbeats without a break of over half a lease.

        During such a break, each call moves that time to the present.
        """
        now = self._host.clock.now()
        if now - self._run_view.nodes.listed_at > self._host.timeouts.lease / 2:
            self._connected_at = now
        return self._connected_at

    def _identify_absence(self, holder: Holder) -> Absence:
        """Return a key for this disappearance of a holder: its process, and its last heartbeat if that is known."""
        heartbeat = self._run_view.nodes.known.heartbeats.get(holder.node)
        is_from_holder = heartbeat is not None and heartbeat.incarnation == holder.incarnation
        return holder.process, (heartbeat if is_from_holder else None)

    def find_newly_gone(self) -> list[Absence]:
        """Return the gone processes whose open rounds are not recorded yet. Forget those that are no longer gone."""
        gone = [self._identify_absence(holder) for holder in self.split(self._assignment).gone]
        self._last_rounds = {absence: rounds for absence, rounds in self._last_rounds.items() if absence in gone}
        return [absence for absence in gone if absence not in self._last_rounds]

    async def find_last_rounds(self) -> None:
        """For each process that is newly gone, record which open rounds (merges) may still contain its steps.

        Its steps are freed only after these rounds. The heartbeats are listed again first, to confirm that it is gone.
        """
        if not self.find_newly_gone():
            return
        await self._list_nodes()
        if gone := self.find_newly_gone():
            self._last_rounds.update(dict.fromkeys(gone, await self._merges.watch_open_rounds()))
