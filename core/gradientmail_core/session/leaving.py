"""How a session leaves its run: after its last step, after SIGTERM or Ctrl-C, and after an error.

Special cases (Failures):

* After Ctrl-C, a machine has five seconds to upload its last steps, and a second Ctrl-C ends it at once. After an
  exception, or with a sharded model, it uploads nothing.
* After SIGTERM, a long step is interrupted when 40 % of the grace time has passed, and at once under ``torchrun``.
  Lightning finishes its batch. On spot machines of Google Kubernetes Engine, set the grace time to ``12s``.
* If your script handles SIGTERM itself, set a flag there, and call ``session.close(within=20)`` after the step.
* A host whose shutdown ends its ssh server first counts as crashed, unless it reaches the mailbox by itself.
* With MLX, DeepSpeed, several processes or an invitation, a replacement starts with a fresh optimizer. Windows sends no
  SIGTERM, so a machine there can't upload its last steps.
* A single PyTorch process uploads its steps before a long ``session.pause()``, unless you have changed its weights. So
  swap in a moving average inside the pause.
* A large optimizer state is uploaded during training, with at most a fifth of the bandwidth. That happens only on a
  spot machine or with ``GRADIENTMAIL_GRACE``, and only on a CPU or with CUDA.
* If all machines crash while they upload the initial model, start one with the same weights. With other weights, such
  as an unseeded adapter, the run warns you and loses its merges.
"""

import atexit
import math
import os
import sys
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from dataclasses import replace
from typing import Protocol

from gradientmail_core.errors import GradientMailError, MailboxError, SessionFailed
from gradientmail_core.events import NodeInterrupted, NodePreempted, NodeWaiting, join_names, logger
from gradientmail_core.job.ending import Ending, describe_endings, digest_weights, is_sound, read_endings
from gradientmail_core.job.verdict import TIMEOUT_SECONDS
from gradientmail_core.membership.learner_interface import ABORTED, FINISHED, Leaving
from gradientmail_core.node.learner.learner import Learner
from gradientmail_core.node.node_base import LEASE_RELEASE_SECONDS, LEAVE_MARGIN_SECONDS, make_divergence_error
from gradientmail_core.node.step_trials import describe_steps
from gradientmail_core.protocol.strict_json import canonical_json
from gradientmail_core.protocol.training_records import STOPPED
from gradientmail_core.session.admin.shrinking import shrink_own_run
from gradientmail_core.session.driver.session_job import SessionJob
from gradientmail_core.session.runtime.joining import Joined
from gradientmail_core.session.runtime.metrics import find_still_training, summarize
from gradientmail_core.session.runtime.notebook_reruns import note_finished
from gradientmail_core.session.runtime.resuming import Resuming
from gradientmail_core.session.runtime.signals import unfinished_loops
from gradientmail_core.session.runtime.signals.loader_workers import comes_from_loader
from gradientmail_core.session.runtime.signals.program_end import (
    INTERRUPTED_LEAVE_SECONDS,
    can_close_at_exit,
    control_c_enabled,
    ends_by_control_c,
)
from gradientmail_core.session.runtime.signals.short_tracebacks import shorten_tracebacks
from gradientmail_core.session.runtime.signals.sigterm import MAX_STEP_SHARE, TERMINATION, postpone_sigterm
from gradientmail_core.session.runtime.signals.spot_notices import WATCHER
from gradientmail_core.session.runtime.training_thread import Waiting
from gradientmail_core.session.runtime.wiring import Parts
from gradientmail_core.session.state import SessionState
from gradientmail_core.session.trainings.command_history import LATEST, read_visits
from gradientmail_core.session.trainings.earlier_trainings import NewModelGuard
from gradientmail_core.session.trainings.messages import advise_continuing
from gradientmail_core.tensors.kernels import stop_threads
from gradientmail_core.tensors.model import backup_parameters
from gradientmail_core.utils.clock import DeadlineExceeded, SystemClock
from gradientmail_core.utils.launch_environment import LAUNCHED, REPORT

WARNING_BAR = "!" * 79
"""Frames the warnings that a user must not overlook."""


def _compare_endings(parts: Parts, job: SessionJob, waiting: Waiting) -> str:
    """Store a digest of this node's final weights, and compare it with those of the job's other nodes.

    Warns if the nodes have ended differently, or if the job is unfinished and no other node trains. Sets
    ``job.finishers`` to the nodes that have stored their ending.

    Returns:
        A sentence for the job's summary. It is empty if the job isn't over, or continues in another stage.
    """
    host = parts.host
    share = job.share
    if not share.is_open or job.has_next_stage:
        return ""
    if not job.timer.is_over:
        nodes = parts.engine.run_view.nodes
        others = {*waiting.loop.call(nodes.live_trainers)} - nodes.silent - {host.node}
        if not others:
            logger.warning(
                f"{WARNING_BAR}\nGradientMail: THE JOB IS NOT FINISHED, and no other machine trains. The model that "
                f"your script has now contains {len(share.done):,} of the job's {share.job.steps:,} steps. To finish "
                f"it, {_name_way_on(len(share.done))}.\n{WARNING_BAR}"
            )
        return ""

    step = share.job.steps if share.stop_step is None else share.stop_step
    evaluations = job.evaluations
    left_out = {*evaluations.plan.between(share.evaluated_before, step)} - evaluations.decisions.results.keys()
    weights, precision = digest_weights(job.model.read_final())
    own_ending = Ending(host.node, step, weights, precision, len(evaluations.decisions.curve), len(left_out))
    has_taken_part = share.trained > 0 or job.timer.summarize().finished_steps > 0

    async def exchange() -> list[Ending]:
        if not has_taken_part:  # a rerun is no further machine
            stored = await read_endings(host.mailbox, step)
            if any(replace(ending, node=own_ending.node) == own_ending for ending in stored):
                return stored
        await host.mailbox.put(own_ending.key, canonical_json(own_ending))
        return await read_endings(host.mailbox, step)

    try:
        endings = waiting.loop.run(host.clock.within(TIMEOUT_SECONDS, exchange())) or [own_ending]
    except (DeadlineExceeded, MailboxError):
        endings = [own_ending]
    job.finishers = {ending.node for ending in endings}
    if not is_sound(endings):
        logger.warning(f"{WARNING_BAR}\nGradientMail: {describe_endings(endings)}\n{WARNING_BAR}")

    state = f"All {step:,} steps are merged" if share.stop_step is None else f"The job stopped early at step {step:,}"
    if skipped := share.skipped:
        state += f", except for {describe_steps(skipped)}, which gave NaN"
    return f"{state}. {describe_endings(endings)}".rstrip(". ")


def _note_stop(parts: Parts, waiting: Waiting, steps: int) -> None:
    """After Ctrl-C, mark the job as stopped, so that no start continues it unasked, and say how to ask."""
    with suppress(DeadlineExceeded, MailboxError):
        waiting.loop.run(parts.host.clock.within(INTERRUPTED_LEAVE_SECONDS, parts.host.mailbox.put(STOPPED, b"1")))
    if not (LAUNCHED in os.environ and REPORT in os.environ):  # otherwise the launcher has the last word
        atexit.unregister(_advise_resuming)
        atexit.register(_advise_resuming, _name_way_on(steps))


def _advise_resuming(way_on: str) -> None:
    logger.warning("GradientMail: Stopped. To continue the training, %s.", way_on)


def _name_way_on(steps: int) -> str:
    """Return the words that say how to continue this process's latest training, which has merged ``steps``."""
    return advise_continuing(steps, sum(visit.rival_steps for visit in read_visits(LATEST)))


def choose_close_timeout(given: float | None, lease_timeout: float) -> float:
    """Return after how many seconds without progress a node stops waiting for its last merges.

    That is the user's ``given`` value, or by default a little more than ``lease_timeout``.
    """
    # If another node crashes now, this one waits out its lease, and must then claim its round, commit it and leave.
    return lease_timeout + 3 * LEAVE_MARGIN_SECONDS if given is None else given


def choose_for_close(now: float, within: float | None) -> Leaving:
    """Return how a session leaves in ``close()``: as finished, or with a deadline after SIGTERM or with ``within``.

    Args:
        now: The time on the node's clock.
        within: The seconds that the caller allows, or None.
    """
    if within is None and TERMINATION.is_requested:
        within = TERMINATION.seconds_left
    return FINISHED if within is None else Leaving("preempted", now + within)


def choose_for_abort(now: float, *, can_publish: bool, is_interrupted: bool) -> Leaving:
    """Return how a session leaves after an exception: at once, or by a deadline after SIGTERM or Ctrl-C.

    Only these two signals leave the model worth publishing.

    Args:
        now: The time on the node's clock.
        can_publish: Whether the model is intact, and the node still works.
        is_interrupted: Whether the exception comes from Ctrl-C.
    """
    if can_publish and TERMINATION.is_requested:
        return Leaving("preempted", now + TERMINATION.seconds_left)
    if can_publish and is_interrupted:
        return Leaving("interrupted", now + INTERRUPTED_LEAVE_SECONDS)
    return ABORTED


def finish(parts: Parts, joined: Joined, timeout: float, pause: Callable[[], AbstractContextManager[None]]) -> None:
    """Leave the run after the last step: publish the last steps, wait for their merges, and load the merged model.

    Args:
        parts: The session's parts.
        joined: The parts that the session has got by joining.
        timeout: Seconds without progress after which the node stops waiting.
        pause: The session's ``pause``, used while the node stays only to aggregate for others.
    """
    keep_unreported = _save_unreported_training(parts, joined)
    _aggregate_for_others(parts, joined, pause)
    _publish_and_leave(parts, joined, FINISHED, timeout)
    _load_merged(parts, joined)
    if keep_unreported is not None:
        joined.waiting.update_model(keep_unreported)
    note_finished(parts.model, parts.engine.run_id, joined.first_processes)


def hurry(parts: Parts, joined: Joined, resuming: Resuming, leaving: Leaving, timeout: float) -> None:
    """After SIGTERM or Ctrl-C, publish the last steps, and leave the run by the deadline in ``leaving``.

    The node waits for their merges, and loads the merged model, only if no other node would merge them. A preempted
    node also saves its state for a replacement. ``timeout`` is the most seconds to wait without progress.
    """
    host = parts.host
    waiting = joined.waiting
    seconds = leaving.seconds_left(host.clock.now())
    if leaving.mode == "preempted":
        TERMINATION.begin_leaving()
        host.emit(NodePreempted(host.node, round(seconds, 1)))
        resuming.begin_handover(joined.learner.state.global_step, joined.patterns.data_order)
    else:
        host.emit(NodeInterrupted(host.node, round(seconds, 1)))
    leaving = replace(leaving, others_merge=waiting.loop.call(lambda: parts.engine.can_others_merge))
    _publish_and_leave(parts, joined, leaving, min(timeout, seconds))
    if leaving.mode == "preempted":
        waiting.run(resuming.finish_handover(leaving.seconds_left(host.clock.now()) - LEASE_RELEASE_SECONDS))
    if not leaving.others_merge:
        _load_merged(parts, joined)


def _publish_and_leave(parts: Parts, joined: Joined, leaving: Leaving, timeout: float) -> None:
    """Publish the last steps, wait for their merges, give back all claims, and leave the run.

    With ``leaving.others_merge``, it waits only for the uploads. One limit of ``timeout`` seconds without progress
    holds for all these waits together, so that a store that is down can't use up each of them.
    """
    engine = parts.engine
    now = parts.host.clock.now
    learner = joined.learner
    waiting = joined.waiting
    waiting.update_model(lambda: learner.finish(leaving))
    waiting.loop.call_soon(lambda: engine.prepare_to_leave(leaving))

    def is_done() -> bool:
        return not learner.outstanding or (leaving.others_merge and waiting.loop.call(lambda: engine.has_published_all))

    reserve = timeout / 10  # for giving back the claims and the lease
    _, progressed_at = waiting.wait_for_merges(learner, is_done, timeout - reserve, leaving.deadline - reserve)

    deadline = min(progressed_at + timeout, leaving.deadline) - LEASE_RELEASE_SECONDS
    shortest = min(timeout, 10.0)  # a store that answers again gets a chance, even if the time is used up
    joined.patterns.release(max(deadline - now(), shortest) / 4)
    seconds = max(deadline - now(), 0.0)
    waiting.run(engine.leave_or_abort(min(max(seconds, shortest) / 2, parts.host.timeouts.lease), seconds))


def _load_merged(parts: Parts, joined: Joined) -> None:
    """Tell the model's adapter that training has ended, and write the newest merged parameters into the model."""
    joined.waiting.update_model(getattr(parts.model, "end_training", lambda: None))
    joined.waiting.update_model(joined.learner.load_newest)


def _save_unreported_training(parts: Parts, joined: Joined) -> Callable[[], None] | None:
    """Before the node leaves, deal with changes to the model that no ``step()`` has reported.

    Without ``split_work`` they count as one more step, and so get published. They are kept only locally if the job is
    complete already, or if the session never heard of a step.

    Returns:
        In these two cases, a function that writes the changed parameters back after the last merge. Otherwise None.
    """
    if not getattr(parts.model, "has_unreported_changes", bool)():
        return None
    job = joined.learner.job if isinstance(joined.learner, Learner) else None
    if job is not None and all(map(job.is_complete, range(len(parts.engine.layouts)))):
        return backup_parameters(parts.model, parts.engine.layouts)  # a hook has changed the job's result
    if joined.learner.state.local_step:
        if not parts.host.splits_work:
            joined.waiting.update_model(lambda: joined.learner.step(1))
        return None
    logger.warning(
        "The model has changed, but the session heard of no step. It keeps its own parameters, and the run gets "
        "nothing. Call session.step() after steps that no optimizer hook reports, as in a CUDA graph."
    )
    return backup_parameters(parts.model, parts.engine.layouts)


def _aggregate_for_others(parts: Parts, joined: Joined, pause: Callable[[], AbstractContextManager[None]]) -> None:
    """After the last step, stay in the run as long as other nodes train that have no other node to merge for them."""
    if not (others := parts.engine.dependent_nodes):
        return
    joined.learner.publish_trained()
    parts.host.emit(
        NodeWaiting(f"finished training; waiting for {join_names(others)}, because no other machine can merge")
    )
    with pause():
        while parts.engine.dependent_nodes:
            joined.waiting.wait_for_news(joined.learner)


class _Session(Protocol):
    """The methods of a :class:`Participant` that :class:`Exit` calls. They also end its loop and its job."""

    def close(self) -> None: ...

    def abort(self, reason: str) -> None: ...

    def pause(self) -> AbstractContextManager[None]: ...

    def _end_own_order(self) -> None: ...


class Exit:
    """Takes a session out of its run, and then stops its threads and prints its summary.

    A :class:`Participant` has one, and calls it on the training thread: for ``close()`` and ``abort()``, after a
    failure of the node, and when the program ends with the session still open.

    Args:
        session: The session that leaves.
        state: Its life cycle, in which this object sets ``has_ended``.
        parts: Its engine, mailbox and model.
        resuming: Saves the node's state for a replacement.
        new_model: Remembers the finished training for later sessions of this process.
        clock: The node's clock, which is closed at the end.
        close_timeout: Seconds without progress after which the node stops waiting for its last merges.
    """

    def __init__(
        self,
        session: _Session,
        state: SessionState,
        parts: Parts,
        resuming: Resuming,
        new_model: NewModelGuard,
        clock: SystemClock,
        close_timeout: float,
    ) -> None:
        self._session = session
        self._state = state
        self._parts = parts
        self._resuming = resuming
        self._new_model = new_model
        self._clock = clock
        self._started_at = clock.now()
        self._close_timeout = close_timeout
        self._leaving: Leaving | None = None
        self._is_interrupted = False
        self._ends_on_sigterm = False
        self._restore_tracebacks: Callable[[], None] = lambda: None

    def watch_signals(self, grace: float) -> None:
        """From now on, leave the run after SIGTERM, or when the cloud announces that it takes the machine away.

        ``grace`` is the number of seconds from SIGTERM to the end of the process.
        """
        self._ends_on_sigterm = TERMINATION.handle_signal(self)
        TERMINATION.grace = grace
        self._restore_tracebacks = shorten_tracebacks()  # a loop without `with` learns of Ctrl-C only at the exit
        WATCHER.start()

    def close(self, within: float | None) -> None:
        """Leave the run after the last step. Does nothing more than end the session if that isn't in a run.

        Args:
            within: The most seconds that this may take. With None, it waits for the merged model.

        Raises:
            SessionFailed: The node has failed.
            SystemExit: The process had got SIGTERM. The node has left by then.
        """
        if self._state.has_ended or self._state.joined is None:
            self._state.has_ended = True
            return
        self.raise_failure()
        is_terminated = TERMINATION.is_requested
        self._leave(choose_for_close(self._clock.now(), within))
        if is_terminated:
            TERMINATION.exit()

    def abort(self, reason: str, *, is_interrupted: bool) -> None:
        """Leave the run at once. After SIGTERM or Ctrl-C, publish the last steps before, if the model is intact.

        Args:
            reason: Why the node leaves, for the log.
            is_interrupted: Whether Ctrl-C is the cause.
        """
        self._is_interrupted |= is_interrupted
        if is_interrupted or sys.exception() is not None:
            self._restore_tracebacks = lambda: None  # the exception is still on its way
            shorten_tracebacks()
        if self._state.has_ended or self._state.waiting is None:
            self._state.has_ended = True
            return
        leaving = choose_for_abort(self._clock.now(), can_publish=self._can_publish, is_interrupted=is_interrupted)
        if leaving.mode == "preempted":
            self._leave(leaving)
            if comes_from_loader(sys.exception()):  # the signal has ended its workers
                TERMINATION.exit()
        elif leaving.mode == "interrupted":
            # Whatever goes wrong now, the first KeyboardInterrupt ends the program.
            with suppress(Exception, KeyboardInterrupt), control_c_enabled():
                self._leave(leaving)
        else:
            self._leaving = leaving
            self._state.has_ended = True
            try:
                # If one rank fails, its launcher terminates the others just when they release the lease.
                with postpone_sigterm():
                    if self._state.joined is not None:
                        self._state.joined.patterns.stop()
                    self._state.waiting.loop.run(self._parts.engine.abort(reason))
            finally:
                self._shut_down()

    def _leave(self, leaving: Leaving) -> None:
        """Publish the last steps and leave in the way that ``leaving`` says, then shut down. Aborts if that fails."""
        assert self._state.joined is not None, "the run was joined"
        self._leaving = leaving
        check = ""
        try:
            if leaving.is_hurried:
                hurry(self._parts, self._state.joined, self._resuming, leaving, self._close_timeout)
            else:
                finish(self._parts, self._state.joined, self._close_timeout, self._session.pause)
                self._new_model.finish()
                if self._state.job is not None:
                    self._state.job.forget_predecessors()
                    self._state.joined.waiting.loop.run(self._state.job.timer.agree_on_verdict())
                    check = _compare_endings(self._parts, self._state.job, self._state.joined.waiting)
            if (job := self._state.job) is not None and job.on_leave is not None:
                job.on_leave(job, leaving.seconds_left(self._clock.now()))
            is_run_over = job is not None and job.share.is_open and (job.timer.is_over or job.has_next_stage)
            if is_run_over and not (leaving.is_hurried or self._parts.is_invited):
                seconds = self._clock.now() - self._started_at
                self._state.joined.waiting.loop.run(shrink_own_run(self._parts.host, seconds))
        except BaseException as error:
            self._session.abort(f"{type(error).__name__} while closing")
            raise
        self._shut_down(check)

    def estimate_notice(self) -> float:
        """Return how many seconds before its process ends the session must be warned, to leave in good order.

        That covers ending the step, publishing all deltas, and saving the state for a replacement. It is 0 while the
        upload speed is unknown.
        """
        if (speed := self._parts.host.uploader.bytes_per_second) is None:
            return 0.0
        delta_bytes = 2 * sum(math.prod(tensor.shape) for tensor in self._parts.model.schema.tensors)
        return (delta_bytes / speed + self._resuming.estimate_seconds()) / (1 - MAX_STEP_SHARE)

    @property
    def _can_publish(self) -> bool:
        """Whether the model holds what this node has trained, and the node can still publish it."""
        joined = self._state.joined
        if joined is None or self._parts.engine.failure is not None:
            return False
        if self._leaving is not None and self._leaving.is_hurried:  # it has tried already
            return False
        return not (joined.waiting.is_model_torn or getattr(self._parts.model, "is_sharded", False))

    def raise_failure(self) -> None:
        """If the node's engine has failed, abort the session and raise :class:`SessionFailed`."""
        failure = self._parts.engine.failure
        if failure is None:
            return
        self._session.abort(f"{type(failure).__name__}: {failure}")
        if isinstance(failure, GradientMailError):
            raise SessionFailed(f"The session can't continue: {failure.cause}", failure.remedy) from failure
        raise SessionFailed(
            f"The session can't continue: {failure}", "This is a defect; please report it."
        ) from failure

    def fail_poisoned(self) -> None:
        """Abort the session and raise an error, because its training keeps giving NaN or huge values."""
        learner = self._state.require_joined().learner
        step_error = learner.step_error if isinstance(learner, Learner) else None
        error = step_error or make_divergence_error(self._parts.host.node)
        self._session.abort(error.cause)
        raise error

    def _shut_down(self, check: str = "") -> None:
        """End the session: emit its summaries, release its signal handler, close the mailbox, and stop its threads.

        Args:
            check: A sentence on how the job has ended, for the job's summary.
        """
        self._state.has_ended = True
        self._session._end_own_order()
        if self._state.joined is not None:
            if TERMINATION.is_requested:  # which is forgotten with the last session
                unfinished_loops.note_end(self._parts.meter.url)
            TERMINATION.end_session(self.estimate_notice)
            job = self._state.job if self._state.job is not None and self._state.job.share.is_open else None
            if job is not None:
                job.step_rates.end_step(is_last=True)  # a step may have begun
                job.forget_predecessors()
                continues = job.has_next_stage and self._leaving is FINISHED
                summary = job.timer.summarize()
                # A signal may have come between the optimizer's update and the job's count of that step.
                own_steps = max(summary.own_steps, self._state.joined.learner.state.local_step)
                self._parts.host.emit(replace(summary, own_steps=own_steps, check=check, has_next_stage=continues))

            is_complete = job is not None and job.timer.is_over
            joined = self._state.joined
            leaving = self._leaving or ABORTED
            seconds = math.inf if leaving is ABORTED else leaving.seconds_left(self._clock.now())
            others = () if is_complete else joined.waiting.loop.run(find_still_training(self._parts, seconds))
            self._parts.host.emit(summarize(self._parts, joined.learner, others))
            if self._is_interrupted and self._parts.host.splits_work and not is_complete:
                _note_stop(self._parts, joined.waiting, joined.learner.state.global_step)

        TERMINATION.release_signal(self)
        self._restore_tracebacks()
        if self._state.waiting is not None:
            try:
                self._state.waiting.loop.run(self._parts.host.mailbox.close())
            finally:
                self._state.waiting.loop.stop()
        stop_threads()
        self._clock.close()

    def leave_at_exit(self) -> None:
        """When the program ends with the session still open, close it, or abort it after an error or a signal."""
        if self._state.has_ended:
            return
        is_torn = self._state.waiting is not None and self._state.waiting.is_model_torn
        if can_close_at_exit(self._parts.model, ends_on_sigterm=self._ends_on_sigterm, is_model_torn=is_torn):
            # multiprocessing would turn the SystemExit of SIGTERM into exit code 1, and Python would print a traceback.
            with suppress(SystemExit, KeyboardInterrupt):
                self._session.close()
        else:
            self.abort("the program ended before close()", is_interrupted=ends_by_control_c())
