"""A session's part in a shared job, with the requests made on the node's own loop."""

import time
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Protocol, TypeVar

from gradientmail_core.algorithms.speed_up_estimate import LEAST_SPEED_UP, estimate_equivalent_part
from gradientmail_core.clock import SystemClock
from gradientmail_core.diloco.learner import Learner
from gradientmail_core.diloco.node import Node
from gradientmail_core.diloco.split_work_driver import JobShare
from gradientmail_core.engine.run import Host
from gradientmail_core.errors import ConfigurationError
from gradientmail_core.events import JobSummary, NodeWaiting
from gradientmail_core.protocol.job_records import Job, agree_on_order
from gradientmail_core.protocol.step_sets import StepSet
from gradientmail_core.session.event_counts import SessionStatistics
from gradientmail_core.session.joining import Joined
from gradientmail_core.session.split_work.time_alone import StepTimes, is_on_processor
from gradientmail_core.session.training_thread import next_report
from gradientmail_core.session.wiring import Parts

T = TypeVar("T")


class RunOnLoop(Protocol):
    """Runs a coroutine on the node's loop, and returns its result."""

    def __call__(self, work: Coroutine[object, None, T], /) -> T: ...


class SessionJob:
    """The steps of one session. Only the training thread uses it.

    ``rest`` calls that of the ``share``, and ``wait_for_news`` waits a moment for commits. Waits are added to the
    ``statistics``. The session began to join at ``started_at``. The model has so many ``fragments``.
    """

    def __init__(
        self,
        share: JobShare,
        host: Host,
        run: RunOnLoop,
        rest: Callable[[], None],
        wait_for_news: Callable[[], None],
        statistics: SessionStatistics,
        started_at: float,
        fragments: int,
        times: StepTimes,
    ) -> None:
        self.share, self.times = share, times
        self._host, self._run, self._rest, self._wait_for_news = host, run, rest, wait_for_news
        self._statistics, self._started_at, self._fragments = statistics, started_at, fragments
        self._stepped_at = 0.0
        self._done_before = 0

    @property
    def is_open(self) -> bool:
        return self.share.job.steps > 0

    def open(self, job: Job, earlier: StepSet) -> int:
        """Take part in ``job``, or begin it without the ``earlier`` steps. Return how many steps were trained."""
        if self.is_open:
            raise ConfigurationError(
                "This session already shares a job.",
                "Call split() once, before the loop over the epochs: loader = session.split(loader, epochs=3).",
            )
        self._run(self.share.open(job, earlier))
        self._stepped_at = self._read_training_clock()
        self.times.start(self._run(self._read_background_clock()))
        self._done_before = len(self.share.done)
        return job.steps if self.share.is_complete else min(self._run(self.share.estimate_position()), job.steps - 1)

    def take(self) -> int | None:
        """Return a step for this node; None if there is none now."""
        return self._run_as_wait(self.share.take())

    def wait_for_step(self) -> int | None:
        """Return a step for this node. If there is none, wait for one, or for the end of the job: then None."""
        started_at, report_after = time.monotonic(), next_report(0.0)
        while (step := self._run(self.share.take())) is None:
            self._rest()
            if self.share.is_complete:
                break
            self._wait_for_news()
            if (waited := time.monotonic() - started_at) >= report_after:
                missing, report_after = self.share.job.steps - len(self.share.done), next_report(waited)
                self._host.emit(
                    NodeWaiting(
                        f"no step is left for this node; it has waited {waited:.0f} s for the merge of the last "
                        f"{missing:,}. If a node has crashed, the others train its steps once it has been silent for "
                        f"{self._host.timeouts.lease:g} s (lease_timeout)"
                    )
                )
        self._statistics.stall_seconds += time.monotonic() - started_at
        return step

    def count_step(self) -> None:
        """Note that the optimizer has made a step."""
        if not self.is_open:
            raise ConfigurationError(
                "split_work is on, but the loop doesn't take its data from the session, so nothing is shared.",
                "Add this before the loop: loader = session.split(loader, epochs=...).",
            )
        self.share.count_begun()

    def finish_step(self) -> int:
        """Note that a step has ended. Return how many steps all nodes have probably trained."""
        before, self._stepped_at = self._stepped_at, self._read_training_clock()
        seconds = max(self._stepped_at - before, 1e-6)

        async def finish() -> tuple[int, float]:
            return await self.share.finish_step(seconds), await self._read_background_clock()

        position, background_seconds = self._run(finish())
        self.times.add(seconds, background_seconds)
        return position

    def agree(self, name: str, proposal: str) -> str:
        """Return what the first node has proposed under this name."""
        return self._run_as_wait(agree_on_order(self._host.mailbox, self._host.clock, name, proposal))

    def summarize(self) -> JobSummary:
        """Return what the job has bought so far."""
        share, done = self.share, len(self.share.done)
        finished, seconds = done - self._done_before, time.monotonic() - self._started_at
        alone_seconds = self.times.estimate_alone(finished)
        others = max(len(self._statistics.other_nodes.keys() - {self._host.node}), 1)
        most_steps = max(share.trained, (finished - share.trained) / others, 1)
        merges = self._statistics.shared_merges / self._fragments
        equivalent = estimate_equivalent_part(finished, most_steps, merges, done)
        return JobSummary(
            steps=share.job.steps,
            finished_steps=finished,
            missing_steps=share.job.steps - done,
            own_steps=share.trained,
            seconds=seconds,
            alone_seconds=alone_seconds,
            equivalent_steps=round(equivalent),
            is_worth_it=alone_seconds * equivalent >= LEAST_SPEED_UP * seconds * finished,
            lost_nodes=tuple(self._statistics.lost_nodes),
        )

    def _run_as_wait(self, work: Coroutine[object, None, T]) -> T:
        started_at = time.monotonic()
        result = self._run(work)
        self._statistics.stall_seconds += time.monotonic() - started_at
        return result

    async def _read_background_clock(self) -> float:
        """Return for how many seconds the node's loop and its computations have worked."""
        clock = self._host.clock
        return time.thread_time() + (clock.busy_seconds if isinstance(clock, SystemClock) else 0.0)

    def _read_training_clock(self) -> float:
        """Return a time in seconds that stands still while training waits for the run."""
        return time.monotonic() - self._statistics.stall_seconds


def make_job(
    parts: Parts, joined: Joined, run: RunOnLoop, wait_for_news: Callable[[], None], started_at: float
) -> SessionJob:
    """Return the part in the shared job of a session that has just joined."""
    engine, learner, waiting = parts.engine, joined.learner, joined.waiting
    assert isinstance(engine, Node) and isinstance(learner, Learner), "check_splitting allows only DiLoCo"
    share = JobShare(engine, learner, waiting.loop.call_soon)
    rest = partial(waiting.update_model, share.rest)
    times = StepTimes(on_processor=is_on_processor(parts.model))
    return SessionJob(
        share, engine.host, run, rest, wait_for_news, parts.statistics, started_at, len(engine.layouts), times
    )
