"""The life cycle of a shared job: find its run, join that, follow it to a checkpoint, and note its end."""

import math
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import astuple, replace
from typing import TypeVar

from gradientmail_core.membership.min_nodes import NEXT_JOB_WAIT_SECONDS
from gradientmail_core.protocol.training_records import Beginning
from gradientmail_core.session.runtime.arrival import Arrival
from gradientmail_core.session.trainings.evidence import add_addresses
from gradientmail_core.session.trainings.run_finder import Destination, Request, RunFinder
from gradientmail_core.session.trainings.stage import Stage
from gradientmail_core.sinks.console_messages import JOB_MOVED

T = TypeVar("T")


class Route(ABC):
    """Leads one training to its run in a mailbox that may hold several, and follows the job if it moves.

    A job moves to a new run if a machine comes with a checkpoint that is further. The calls are :meth:`join`,
    :meth:`confirm`, now and then :meth:`is_replaced` and :meth:`move`, and at last :meth:`finish`. Subclasses say how a
    plugin's trainer or a hand-written loop describes itself, and how it enters and leaves a run.

    Attributes:
        finder: Searches the mailbox's trainings. Only the node's first process lets it read the mailbox.
        destination: The run that was chosen last, on all processes.
        request: The description of this training. Only the first process has it.
    """

    def __init__(self, finder: RunFinder, tell: Callable[[str], None]) -> None:
        self.finder = finder
        self.destination = Destination(Stage())
        self.request: Request | None = None
        self._tell = tell
        self._arrival = Arrival()

    @abstractmethod
    def _describe(self) -> Request:
        """Return the description that tells this training from others. Called on the first process only."""

    @abstractmethod
    def _enter(self, arrival: Arrival) -> None:
        """Join the run of the ``destination``."""

    @abstractmethod
    def _leave(self, reason: str) -> None:
        """Leave the run without publishing, and get ready to enter another."""

    def _run_on_leader(self, work: Callable[[], T]) -> T:
        """Call ``work`` on the node's first process, and return its result, which JSON must be able to hold.

        This default is for a single process.
        """
        return work()

    def join(self) -> None:
        """Join the run of this training, or create it."""

        def find() -> Destination:
            request = self._describe()
            self.request = replace(request, identity=add_addresses(request.identity, *self.finder.addresses))
            return self.finder.find(self.request)

        self._find_and_enter(find, is_new=True)

    def is_replaced(self) -> bool:
        """Return whether the job has moved to another machine's checkpoint."""
        return self._run_on_leader(lambda: self._arrival.is_replaced)

    def move(self) -> None:
        """Drop what the replaced run has trained, and join the run that begins at the further checkpoint."""

        def follow() -> Destination:
            assert self.request is not None, "join comes first"
            return self.finder.follow(self.request)

        self._leave(JOB_MOVED)
        self._find_and_enter(follow, is_new=False)

    def begin_stage(self) -> Arrival:
        """Return how to join the job's next stage, and watch that run from now on.

        The node doesn't wait for ``min_nodes`` there, because some of the nodes that began the job may be gone by then.
        """
        self._arrival = Arrival(0.0, can_move=True)
        return self._arrival

    def count_earlier(self, position: int) -> int:
        """Return how many of the job's steps were trained before the chosen run.

        That is the step at which the training's record begins. For a later stage, or without a record, it is
        ``position``, the loop's own step.
        """
        beginning = self.destination.beginning
        return (
            beginning.step if beginning is not None and beginning.stage == self.destination.stage.number else position
        )

    def wait_for_job(self) -> None:
        """On a host, wait until the user's computer has defined the job. Call it before the job is opened."""
        self._run_on_leader(self.finder.wait_for_job)

    def confirm(self) -> None:
        """Record in the mailbox, where that is needed, that the job has accepted this node."""
        self._run_on_leader(self.finder.confirm)

    def tell_pass(self) -> None:
        """At the end of a job, tell the user if this node only gets its model."""
        if self.finder.has_found:
            self._tell("This training has finished before, so this machine gets its model, and trains no step.")

    def finish(self) -> None:
        """Note that the training has ended, so that the command's next one is another."""
        self.finder.finish()

    def _find_and_enter(self, find: Callable[[], Destination], *, is_new: bool) -> None:
        """Call ``find`` on the first process, and join the run that it returns. Move on if that run was replaced."""
        # The destination reaches the other processes as nested lists.
        stage, beginning, *flags = self._run_on_leader(lambda: astuple(find()))
        destination = Destination(Stage(*stage), beginning and Beginning(*beginning), *flags)
        can_move = self.request is not None and self.request.can_move
        self.destination = destination
        # Only a command's first run waits for min_nodes without a limit. Later, some machines may be gone for good.
        is_first_run = is_new and not destination.is_left_behind and self._run_on_leader(lambda: self.finder.is_first)
        patience = math.inf if is_first_run else NEXT_JOB_WAIT_SECONDS
        self._arrival = Arrival(patience, can_move=can_move, is_ahead=destination.is_left_behind)
        self._enter(self._arrival)
        if self.is_replaced():
            self.move()
