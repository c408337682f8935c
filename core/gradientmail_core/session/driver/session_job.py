"""Passes the calls of a shared job from the training thread of rank 0 to the engine thread, and waits for them."""

import sys
import time
from collections.abc import Callable, Coroutine, Sequence
from contextlib import AbstractContextManager, suppress
from typing import Any, Protocol, TypeVar

from gradientmail_core.adapters.framework_choice import framework_of
from gradientmail_core.errors import ConfigurationError, MailboxError
from gradientmail_core.events import NodeWaiting
from gradientmail_core.job.job_log import JobLog
from gradientmail_core.job.newcomers import Newcomers
from gradientmail_core.job.position import Interval
from gradientmail_core.job.script_weights import ObjectStore
from gradientmail_core.job.shard_log import ShardLog
from gradientmail_core.job.share import JobShare, Step, Work
from gradientmail_core.job.verdict import TIMEOUT_SECONDS
from gradientmail_core.membership.run import Host
from gradientmail_core.node.job_worker import JobWorker
from gradientmail_core.node.learner.learner import Learner
from gradientmail_core.node.node import Node
from gradientmail_core.protocol.job_records import Job
from gradientmail_core.protocol.order_records import agree_on_bytes
from gradientmail_core.protocol.step_sets import StepSet
from gradientmail_core.session.driver.buffers import JobBuffers
from gradientmail_core.session.driver.pauses import JobPauses
from gradientmail_core.session.driver.scored_model import ScoredModel
from gradientmail_core.session.driver.step_rates import StepRates
from gradientmail_core.session.driver.timer import JobTimer
from gradientmail_core.session.runtime.joining import Joined
from gradientmail_core.session.runtime.signals.sigterm import TERMINATION
from gradientmail_core.session.runtime.training_thread import next_report
from gradientmail_core.session.runtime.wiring import Parts
from gradientmail_core.utils.clock import DeadlineExceeded
from gradientmail_core.utils.polling import PAID

T = TypeVar("T")

UNPAUSED_SECONDS = 1.0
"""A newcomer that waits longer for another node pauses, so that no merge waits for it."""


class FirstOverflows:
    """Decides whether to repeat a step that fp16's loss scaling has skipped before the node's first update.

    A loss scale starts too high, and fp16 skips steps until it fits. One machine loses the job's first steps in this
    way. Each further machine would lose as many of its own, so it repeats them. Later overflows stay skipped: they are
    as frequent as on one machine, and a batch that always overflows would drive the scale to zero.
    """

    def __init__(self, adapter: Any) -> None:
        self._is_adjusting: Callable[[], bool] | None = None
        self._next_step = 0
        self._has_jumped = False
        if "torch" in sys.modules:  # the core has to work without it, and MLX has no loss scale
            from gradientmail_core.adapters.torch.loss_scales import LossScales

            optimizers = adapter._optimizers if framework_of(adapter) == "torch" else None
            self._is_adjusting = LossScales(optimizers).is_adjusting

    def begin_step(self, number: int) -> None:
        """Record that the job's step ``number`` begins, and whether the node has left the order 0, 1, 2, ..."""
        self._has_jumped |= number != self._next_step
        self._next_step = number + 1

    def note_update(self) -> None:
        """Record that the optimizer has made an update. From then on, no skipped step is repeated."""
        self._is_adjusting = None

    def should_repeat(self) -> bool:
        """Return whether the step that has ended was skipped, although one machine would have trained it."""
        return self._has_jumped and self._is_adjusting is not None and self._is_adjusting()


class RunOnLoop(Protocol):
    """A function that runs a coroutine on the engine thread's event loop, waits for it, and returns its result."""

    def __call__(self, work: Coroutine[object, None, T], /) -> T: ...


class SessionJob:
    """A session's part in a shared job. It exists only on rank 0, where the other processes' requests are run.

    The session creates it when it joins a run with ``split_work``, and the ``Driver`` calls it on the training thread.
    It passes each call to its :class:`JobShare` on the engine thread, and blocks while the node has no work. For each
    step, the order is :meth:`wait_for_work`, :meth:`begin_step`, :meth:`count_step` (from ``session.step()``) and
    :meth:`finish_step`.

    Args:
        run: Runs a coroutine on the engine thread, and returns its result.
        wait_for_news: Waits a moment for merges and loads them, or leaves the run after SIGTERM.
        started_at: When the session began to join, by ``time.monotonic``.
        pause: Returns a context in which no other node waits for this one.
    """

    def __init__(
        self,
        parts: Parts,
        joined: Joined,
        run: RunOnLoop,
        wait_for_news: Callable[[], None],
        started_at: float,
        pause: Callable[[], AbstractContextManager[None]],
    ) -> None:
        engine = parts.engine
        learner = joined.learner
        assert isinstance(engine, Node) and isinstance(learner, Learner), "find_obstacle allows only DiLoCo"
        worker = JobWorker(engine, learner, joined.waiting.loop.call_soon)
        adapter = getattr(parts.model, "mirrored", parts.model)
        self._worker = worker
        self.claims = worker.pace.claims
        self._learner = learner
        self._rates = learner.rates
        self.host = engine.host
        self.run_id = engine.run_id
        self.nodes = engine.run_view.nodes
        self._statistics = parts.statistics
        self._waiting = joined.waiting
        self._run = run
        self._wait_for_news = wait_for_news
        self.pause = pause
        self.call = joined.waiting.loop.call
        """Runs a plain function on the engine thread, and returns its result."""

        self.share = JobShare(worker)
        """Decides what the node does next."""
        self.evaluations = self.share.evaluations
        self._overflows = FirstOverflows(adapter)
        self.pauses = JobPauses(parts, engine, learner, joined.waiting)
        self._first_heartbeats = self.nodes.known.heartbeats
        """The nodes' heartbeats when this one joined."""
        self.step_rates = StepRates(adapter)
        self.shards = ShardLog(engine.host.mailbox, engine.host.clock, engine.add_background_task)
        self.objects = ObjectStore(engine.host, engine.add_background_task)
        self.timer = JobTimer(parts, self.share, worker.pace, started_at)
        self.model = ScoredModel(parts, joined.waiting, self.timer, pause)
        self._model = parts.model
        self.newcomers = Newcomers(engine.run_view, self.claims)
        self.buffers = JobBuffers(
            engine.host,
            self.wait_for,
            lambda work: joined.waiting.loop.call_soon(lambda: engine.add_background_task(work)),
            lambda: self.claims.is_resting,
        )
        nodes = self.nodes
        overtaken = self.claims.others.overtaken
        self.log = JobLog(
            engine.host, engine.add_background_task, lambda: {*nodes.live_trainers()} - nodes.silent - overtaken
        )

        self.on_leave: Callable[[SessionJob, float], None] | None = SessionJob._store_last
        """Called with the seconds that remain, when the node has published its last steps."""
        self.leave_log: Callable[[SessionJob, float], None] | None = None
        """Makes the last report to the job's log at that time, unless the trainer has made it."""
        self.leave_state: Callable[[SessionJob, float], None] | None = None
        """Stores the script's state at that time."""
        self.has_next_stage = False
        """Whether the node leaves only to continue in the next stage."""
        self.finishers: set[str] = set()
        """After a finished job, the nodes that are known to have ended it."""
        self._wait_progress: tuple[float, float] | None = None
        """For a wait that ``FOLLOW`` has interrupted: when it began, and after how many seconds it is reported next."""
        self._followed_from: float | None = None
        """When the position first moved since the last own step, by the timer's busy clock."""
        self._followed_seconds = 0.0
        """The time that the trainer has spent on other nodes' steps before the current own one."""
        self._is_step_awaited: Callable[[], bool] = lambda: False

    def open(self, job: Job, earlier: StepSet, position: int, intervals: Sequence[Interval]) -> None:
        """Join the run's job, or create it, and start timing the steps. The arguments are those of ``JobShare.open``.

        Raises:
            ConfigurationError: This session has opened a job already.
            RunMismatch: The run has another job.
        """
        if self.share.is_open:
            raise ConfigurationError(
                "This session already shares a job.",
                "Call split() once, before the loop over the epochs: loader = session.split(loader, epochs=3).",
            )
        self._run(self.share.open(job, earlier, position, intervals))
        self.call(self.timer.note_engine)
        self.timer.start(self.timer.read_background_clock())

    def leave_after_step_if(self, is_awaited: Callable[[], bool]) -> None:
        """Register a function that says whether the script has to see the current step's end before SIGTERM ends it."""
        self._is_step_awaited = is_awaited

    @property
    def leaves_after_step(self) -> bool:
        """Whether a node that got SIGTERM leaves only after the script has seen the end of the current step.

        That holds for trainers, whose hooks run there, and for a loop that saves there.
        """
        return self.share.follows or self._is_step_awaited()

    def _store_last(self, seconds: float) -> None:
        """Store the model's buffers, the script's state, and the node's last logs, within ``seconds`` for all."""
        ends_at = time.monotonic() + seconds
        if body := self.buffers.read_news():
            self.ask_briefly(lambda _: self.buffers.upload(body), seconds)
        for store in (self.leave_state, self.leave_log):
            if store is not None:
                store(self, max(ends_at - time.monotonic(), 0.0))

    def list_others(self) -> list[str]:
        """Return the sorted names of the other nodes that work on the job now."""
        return sorted(self.call(self.claims.others.find_working_nodes))

    def has_others(self) -> bool:
        """On the engine thread, return whether another node is in the run, and shows signs of life."""
        return bool(self.nodes.present_nodes() - self.nodes.silent - {self.host.node})

    def read_company(self) -> tuple[bool, str]:
        """Return whether another node has ever been in the run with this one, and which tensors no merge contains."""
        return self.nodes.has_met_others, getattr(self._model, "unmerged_notice", "")

    def wait_for_elders(self, name: str, founder: str) -> None:
        """Before this node's first step, wait until a node that was there before has stored a value under ``name``."""
        if not self.wait_for(self.newcomers.wait_for(name, founder, UNPAUSED_SECONDS)):
            with self.pause():
                self.wait_for(self.newcomers.wait_for(name, founder))
        self.call(self.share.renew_position)

    def forget_predecessors(self) -> None:
        """Remove the nodes that had crashed before this one joined from the statistics for its summaries."""
        for node in self.nodes.crashed_nodes():
            if self.nodes.known.heartbeats.get(node) == self._first_heartbeats.get(node):
                self._statistics.other_nodes.pop(node, None)

    def find_elders(self) -> dict[str, str]:
        """Return the incarnations (process ids) of the working nodes that began before this one, by their names.

        Call it before this node's first step.
        """
        return self.call(self.claims.others.find_elders)

    def find_incarnations(self) -> dict[str, str]:
        """Return the incarnation (process id) of each node's latest known process, by the node's name."""
        return self.call(self.claims.others.find_incarnations)

    def name_final_weights(self) -> str:
        """Return the name under which the script's own final weights are stored, unique to this run and job length."""
        return f"final-{self.claims.assignment.run}-{self.share.job.steps}"

    def end_stage(self) -> None:
        """Give back this node's untrained steps, and wait a limited time until the other nodes' steps are merged.

        Call it before the node leaves this run to continue the job in the next one, its next *stage*.
        """
        deadline = self.wait_for(self.share.give_all_back())
        self.has_next_stage = True
        self.rest_until(lambda: self.share.next_until_all_stopped(deadline), self.share.publish)

    def wait_for(self, work: Coroutine[object, None, T]) -> T:
        """Run the coroutine on the engine thread and return its result. The time counts as waiting, not as training."""
        with self.timer.waiting():
            return self._run(work)

    def ask(self, request: Callable[[Host], Coroutine[object, None, T]]) -> T:
        """Run a mailbox ``request`` on the engine thread, and return its result. It gets the node's ``Host``."""
        return self.wait_for(request(self.host))

    def agree(self, name: str, proposal: bytes, *, compresses: bool = True) -> bytes:
        """Propose bytes under ``name``, and return the first proposal of any node. Empty bytes only look that up."""
        return self.ask(lambda host: agree_on_bytes(host.mailbox, host.clock, name, proposal, compresses=compresses))

    def ask_briefly(self, request: Callable[[Host], Coroutine[object, None, object]], seconds: float) -> None:
        """While the node leaves, run an optional mailbox ``request`` for at most ``seconds``, or 5 s if that is less.

        A timeout and errors of the store are ignored.
        """
        with suppress(DeadlineExceeded, MailboxError):
            self._waiting.loop.run(self.host.clock.within(min(seconds, TIMEOUT_SECONDS), request(self.host)))

    def wait_for_work(self) -> Work:
        """Block until this node has other work than ``REST``, and return it. After SIGTERM, leave the run."""
        if TERMINATION.is_requested:
            self._wait_for_news()  # leaves the run
        position = self.share.position
        work = self.rest_until(self._find_next_work, self.share.rest)
        if self._followed_from is None and self.share.position > position:
            self._followed_from = self.timer.read_busy_clock()
        return work

    async def _find_next_work(self) -> Work:
        """Choose the node's next work. In an ordinary step, this is the only call of the engine thread."""
        self.timer.note_engine()
        return await self.share.next_work()

    def rest_until(self, find_work: Callable[[], Coroutine[object, None, Work]], rest: Callable[[], bool]) -> Work:
        """Block until ``find_work`` returns something else than ``REST``, and return that. Long waits are reported.

        Args:
            find_work: Makes the coroutine that chooses the next work on the engine thread.
            rest: Called after each ``REST``, to publish and load merges. Returns whether to pause before asking again.
        """
        started_at, report_after = self._wait_progress or (time.monotonic(), next_report(0.0))
        with self.timer.waiting():
            while (work := self._run(find_work())) is Work.REST:
                if not self._waiting.update_model(rest):
                    continue
                self._wait_for_news()
                waited = time.monotonic() - started_at
                if waited >= report_after:
                    report_after = next_report(waited)
                    self._report_wait(waited)
        self._wait_progress = (started_at, report_after) if work is Work.FOLLOW else None
        return work

    def rest_once(self) -> bool:
        """Publish what was trained, wait a moment for merges, and load them. Return False if the job is complete."""
        if not self._waiting.update_model(self.share.rest):
            return False
        self._wait_for_news()
        self.wait_for(self.claims.refresh(PAID.floor))
        return True

    def publish(self) -> None:
        """Publish everything that the node has trained. If it is worth the time, wait until all of it is uploaded.

        Some steps can only be uploaded after the current merge.
        """
        self._waiting.update_model(self.share.publish)
        self.pauses.publish()

    def begin_step(self) -> Step:
        """Begin this node's next step, prepare the model for it, and return it. Call it after the work ``TRAIN``."""
        since = self._followed_from
        self._followed_from = None
        self._followed_seconds = 0.0 if since is None else self.timer.read_busy_clock() - since
        step = self.share.begin_step()
        self._overflows.begin_step(step.number)
        self.timer.times.time_copies(self.share.prepare_step)
        self.pauses.is_between_steps = False
        return step

    def count_step(self) -> None:
        """Record that the optimizer has made an update, with its learning rate. ``session.step()`` calls this.

        Raises:
            ConfigurationError: No job is open, because the loop doesn't take its data from the session.
        """
        if not self.share.is_open:
            raise ConfigurationError(
                "split_work is on, but the loop doesn't take its data from the session, so nothing is shared.",
                "Add this before the loop: loader = session.split(loader, epochs=...).",
            )
        self._rates.add(self.step_rates.find_rate())
        self._statistics.learning_rate = self.step_rates.find_learning_rate()
        self.share.mark_begun_as_trained()
        self._overflows.note_update()
        self._learner.defers_merges = self.share.continues_block
        self.pauses.note_step()

    def finish_step(self) -> None:
        """End the current step: record its duration, and publish if the job needs an extra merge now.

        A step that fp16's first overflows have skipped may be marked to be trained again.
        """
        # A step of a block can't come again without the others, whose completions it shares.
        if self.claims.blocks.size == 1 and self._overflows.should_repeat():
            self._worker.repeat_step()
        seconds = self.timer.measure_step()
        self.share.finish_step(seconds)
        self.buffers.note_step(self.share.position)
        self.timer.add_step(seconds, self._followed_seconds, self.timer.read_background_clock())
        if self.share.should_publish:
            self._waiting.update_model(self._learner.publish_trained)

    def _report_wait(self, seconds: float) -> None:
        """Emit ``NodeWaiting`` with the reason for a wait of ``seconds``: an evaluation, a rest or the last merges."""
        share = self.share
        claims = share.evaluations.decisions.open_claims
        if claims and (share.is_complete or share.stop_step is not None):
            whose = f"{claims[0].node} to evaluate step {claims[0].step:,}"
            self.host.emit(NodeWaiting(f"the training is over; this machine has waited {seconds:.0f} s for {whose}"))
            return
        if self.share.is_held_back:
            reason = "at this point of the job, one more machine could make the model worse"
            self.host.emit(NodeWaiting(f"this machine has rested for {seconds:.0f} s: {reason}"))
            return
        missing = self.share.job.steps - len(self.share.done)
        text = f"no step is left for this machine; it has waited {seconds:.0f} s for the merge of the last {missing:,}"
        holders = self._run(self.share.describe_wait())
        self.host.emit(NodeWaiting(f"{text}, from {holders}" if holders else text))


class OnLeader(Protocol):
    """A function that runs ``work`` on rank 0 with its :class:`SessionJob`, and returns the result on all processes.

    It is collective: all processes of the node must call it together.
    """

    def __call__(self, work: Callable[[SessionJob], T], /) -> T: ...
