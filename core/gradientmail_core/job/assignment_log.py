"""Reads and appends the assignments of a shared job.

Each change writes the whole assignment under the next number, which only one node can create. So no two nodes hold the
same step. An assignment only divides the work: the commits alone say which steps are done.
"""

from collections.abc import Callable
from dataclasses import replace

from gradientmail_core.errors import RunMismatch
from gradientmail_core.job.checks import check_continues
from gradientmail_core.membership.run import Run
from gradientmail_core.membership.run_view import RunView
from gradientmail_core.protocol.create_once import Created, create_once
from gradientmail_core.protocol.job_records import (
    Assignment,
    Job,
    assignment_key,
    find_newer_assignment,
    parse_assignment,
)
from gradientmail_core.protocol.step_sets import NO_STEPS, StepSet
from gradientmail_core.utils.polling import PAID


class AssignmentLog:
    """Reads and appends a job's assignments, the numbered records that say which node holds which steps.

    ``JobClaims`` owns it, and calls it on the engine thread.

    Args:
        on_change: Called with each newer assignment that this node reads or writes.

    Attributes:
        newest: The newest valid assignment that this node knows. Until there is one, a placeholder without a nonce.
        count: How many assignments this node knows to exist, which is also the number of the next one.
        read_at: When :meth:`read` last returned, on the node's clock.
    """

    def __init__(self, run: Run, run_view: RunView, on_change: Callable[[Assignment], None]) -> None:
        self._run = run
        self._run_view = run_view
        self._host = run_view.host
        self._on_change = on_change
        self.newest = Assignment(run.id, "", Job(0), NO_STEPS, NO_STEPS)
        self.count = 0
        self.read_at = self._host.clock.now()
        self._has_read_since_write = False

    async def open(self, job: Job, earlier: StepSet, is_trained: Callable[[Assignment], bool]) -> StepSet:
        """Create the run's job, extend it or join it, and return the steps that this run has to train.

        Args:
            earlier: The steps that were trained before the run. They count only if this call creates the job.
            is_trained: Returns whether another node is still working on the job of an assignment.

        Raises:
            RunMismatch: The run has another job, and ``job`` can't continue it.
        """
        clock = self._host.clock
        is_creator = self._run.manifest.node == self._host.node
        await self.read()

        # The run began with the parameters of its creator, so only that node knows which steps they contain.
        give_up_at = clock.now() + self._host.timeouts.lease
        while earlier and not is_creator and not self.newest.nonce and clock.now() < give_up_at:
            await clock.sleep(PAID.floor)
            await self.read()

        while self.newest.job != job or not self.newest.nonce:
            previous = self.newest
            if previous.nonce:  # extend the run's job
                check_continues(previous.job, job, self._host.mailbox.url, is_trained=is_trained(previous))
                done_before = previous.earlier
            else:  # write the first assignment
                done_before = earlier & StepSet.between(0, job.steps)
            added = StepSet.between(previous.job.steps, job.steps) - done_before
            await self.write(replace(previous, job=job, earlier=done_before, free=previous.free | added))
        self._run_view.job_steps = self.newest.wanted
        return self.newest.wanted

    async def read(self) -> None:
        """Look for newer assignments in the mailbox, and make the newest valid one ``newest``."""
        self.count, newer = await find_newer_assignment(self._host.mailbox, self._run.id, self.count)
        self.read_at = self._host.clock.now()
        self._has_read_since_write = True
        if newer is not None:
            self._adopt(newer)

    async def write(self, assignment: Assignment) -> bool:
        """Try to store ``assignment`` under the next number, and return whether that succeeded.

        If another node was first, ``newest`` becomes that node's assignment or a later one.
        """
        host = self._host
        key = assignment_key(self.count)
        has_read = self._has_read_since_write
        self._has_read_since_write = False
        assignment = replace(assignment, nonce=host.new_nonce())
        outcome = await create_once(host.mailbox, host.clock, key, assignment.encode())
        self.count += 1
        if isinstance(outcome, Created):
            self._adopt(assignment)
            return True

        winner = parse_assignment(outcome.body, self._run.id)
        if isinstance(winner, Assignment):
            self._adopt(winner)
        else:
            self._run_view.report_ignored(key, winner.reason)
        # The winner's is usually the newest one. A node that always looked further would lose the next race, too.
        if not (has_read and isinstance(winner, Assignment)):
            await self.read()
        return False

    def _adopt(self, assignment: Assignment) -> None:
        """Make ``assignment`` the ``newest`` one, and call ``on_change``.

        Raises:
            RunMismatch: It has another job than the one that this node has joined.
        """
        if self._run_view.job_steps is not None and assignment.job != self.newest.job:
            raise RunMismatch(
                f"Another node has changed the job of this run from {self.newest.job} to {assignment.job}.",
                "Start the same script on every machine.",
            )
        self.newest = assignment
        self._on_change(assignment)
