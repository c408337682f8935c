"""Takes a loop that asks ``loader.is_mine`` through the steps that other machines train.

For such a step, the loop gets its own last batch again, and skips its training. All its other lines run, so its
indices, sums, bars and moving averages are those of one machine that makes all steps.
"""

import copy
from collections.abc import Callable, Iterator, MutableMapping
from contextlib import AbstractContextManager, ExitStack
from dataclasses import dataclass, replace
from typing import Self

from gradientmail_core.session.loop.loop_job import LoopJob
from gradientmail_core.session.outputs.earlier_files import EarlierFiles


@dataclass(frozen=True, slots=True)
class Pass:
    """The steps of one ``for`` over the loader, which is usually an epoch.

    A loop that accumulates decides by its index when to step. So each step that it sees has ``accumulate`` batches,
    except for an epoch's last one, no matter which of the job's steps this machine trains there.

    Attributes:
        seen: The steps of the job that the loop has seen, including those before this pass.
        end: The job's steps at the end of this pass.
        accumulate: The batches of a step.
        last_batches: The batches of the last step of this pass.
    """

    seen: int
    end: int
    accumulate: int
    last_batches: int

    @classmethod
    def between(cls, start: int, end: int, job: LoopJob) -> Self:
        """Return the pass over the steps after ``start``, up to ``end``."""
        ends_epoch = job.batches is not None and end % job.job.epoch_steps == 0
        leftover = (job.batches or 0) % job.accumulate if ends_epoch else 0
        return cls(start, end, job.accumulate, leftover or job.accumulate)

    @property
    def next_batches(self) -> int:
        """The number of batches in the next step that the loop sees.

        A loop may get more steps than the pass has, as after another machine's crash. The first of these only brings
        its index back to a multiple of ``accumulate``.
        """
        if self.seen + 1 == self.end:
            return self.last_batches
        if self.seen == self.end and self.last_batches < self.accumulate:
            return self.accumulate - self.last_batches
        return self.accumulate

    def is_own_next(self, step: int, own: int) -> bool:
        """Return whether the loop's next step is the place to train ``own`` batches as the job's ``step``."""
        if self.last_batches == self.accumulate:
            return self.seen + 1 >= min(step, self.end)
        if own > self.next_batches or self.seen == self.end:
            return False
        # The position stops at the end of a pass, so a step of this machine comes there. It may need a full place.
        if step < self.end:
            return self.seen + 1 >= min(step, self.end - 2)
        return self.seen + 1 >= (self.end if own <= self.last_batches else self.end - 1)

    def after_step(self) -> Self:
        """Return the pass after the loop has seen one more step."""
        return replace(self, seen=self.seen + 1)


class OtherSteps:
    """Yields the batches for the steps of other machines, once the loop has asked for them.

    The first step of each pass is the machine's own, so that the loop has a loss and outputs to count for the others.

    Args:
        show: Returns the context in which the loop sees a step of another machine, or None to leave that step out.
        begin_batch: Is told each batch's index in its epoch, and whether it ends its step.
        joined_at: The steps that were merged when this machine joined. Files from these steps aren't overwritten.

    Attributes:
        is_wanted: Whether the loop has asked ``is_mine``.
        is_showing: Whether the loop's current batch stands for another machine's.
    """

    def __init__(
        self,
        job: LoopJob,
        show: Callable[[int], AbstractContextManager[None] | None],
        begin_batch: Callable[[int, bool], None],
        joined_at: int,
    ) -> None:
        self._job = job
        self._show = show
        self._begin_batch = begin_batch
        self._joined_at = joined_at
        self._files = EarlierFiles()
        self._pass = Pass.between(0, job.job.steps, job)
        self._last_batch: list[object] = []
        """The machine's last batch in this pass, if it has had one and may need it."""
        self._lacking = 0
        """How many batches the machine's current step has fewer than the loop expects."""
        self._has_finished_step = False
        self.is_wanted = False
        self.is_showing = False

    @property
    def seen(self) -> int:
        """The steps of the job that the loop has seen, including one of its own that has just begun."""
        return self._pass.seen

    def begin_pass(self, start: int, end: int) -> None:
        """Begin a ``for`` over the steps after ``start``, up to ``end``."""
        self._pass = Pass.between(start, end, self._job)
        self._last_batch = []

    def note_own_batch(self, batch: object) -> None:
        """Keep a batch that the loop is about to train, unless it has shown that it wants no others."""
        if self.is_wanted or not self._has_finished_step:
            self._last_batch = [_copy_container(batch)]

    def before_step(self, step: int, own: int) -> Iterator[object]:
        """Yield the batches that the loop sees before it trains ``own`` batches as the job's ``step``."""
        while self._may_show and not self._pass.is_own_next(step, own):
            yield from self._yield_step()
        self._lacking = self._pass.next_batches - own  # an epoch's short step may come anywhere
        if self._may_show:
            yield from self._yield_batches(step, self._lacking, ends_step=False)
            self._lacking = 0
        self._pass = self._pass.after_step()

    def fill_own_step(self) -> Iterator[object]:
        """Yield the last batch again, to be trained, until the loop's index makes an update.

        That is needed if a pass begins with a short step. Before its first batch, the loop had no loss to count.
        """
        for _ in range(self._lacking if self._may_show else 0):
            yield _copy_container(self._last_batch[0])

    def finish_step(self) -> None:
        """Note that the loop has ended a step of its own."""
        self._has_finished_step = True
        self._lacking = 0
        if not self.is_wanted:
            self._last_batch = []

    def until(self, step: int) -> Iterator[object]:
        """At the end of a pass, yield the batches of the steps up to ``step`` that the loop hasn't seen."""
        while self._may_show and self._pass.seen < min(step, self._pass.end):
            yield from self._yield_step()
        self._last_batch = []

    @property
    def _may_show(self) -> bool:
        return self.is_wanted and bool(self._last_batch)

    def _yield_step(self) -> Iterator[object]:
        """Yield the batches for the next step of the pass, which is another machine's."""
        # A loop that is shown the job's last step may leave, so that number is kept for the machine's own step.
        step = min(self._pass.seen + 1, self._pass.end, self._job.job.steps - 1)
        count = self._pass.next_batches
        self._pass = self._pass.after_step()
        showing = self._show(step)
        if showing is None:
            return
        with showing, ExitStack() as stack:
            if step <= self._joined_at:  # the loop catches up, and would save newer weights under an old step
                self._files.protect()
                stack.callback(self._files.release)
            yield from self._yield_batches(step, count, ends_step=True)

    def _yield_batches(self, step: int, count: int, *, ends_step: bool) -> Iterator[object]:
        """Yield ``count`` batches that the loop doesn't train, from the beginning of the job's ``step``."""
        data = self._job.data
        first_index = (step - 1) % (self._job.job.epoch_steps or self._job.job.steps) * self._job.accumulate
        self.is_showing = True
        try:
            for index in range(first_index, first_index + count):
                self._begin_batch(index, ends_step and index + 1 == first_index + count)
                if isinstance(data, range) and index < len(data):  # the loop uses it as the step's number
                    yield data[index]
                else:
                    yield _copy_container(self._last_batch[0])
        finally:
            self.is_showing = False


def _copy_container(batch: object) -> object:
    """Return a batch whose items the loop may remove or replace, as with ``batch.pop("labels")``, without harm."""
    return copy.copy(batch) if isinstance(batch, MutableMapping | list) else batch
