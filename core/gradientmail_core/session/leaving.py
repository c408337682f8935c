"""How a session leaves its run: after its last step, after SIGTERM or Ctrl-C, and after an error."""

import logging
import math
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import replace

from gradientmail_core.engine.learner_interface import ABORTED, FINISHED, Leaving
from gradientmail_core.engine.node_base import LEASE_RELEASE_SECONDS, LEAVE_MARGIN_SECONDS
from gradientmail_core.events import NodeInterrupted, NodePreempted, NodeWaiting, join_names
from gradientmail_core.session.ctrl_c import INTERRUPTED_LEAVE_SECONDS
from gradientmail_core.session.joining import Joined
from gradientmail_core.session.notebook_reruns import note_finished
from gradientmail_core.session.resuming import Resuming
from gradientmail_core.session.sigterm import MAX_STEP_SHARE, TERMINATION
from gradientmail_core.session.wiring import Parts
from gradientmail_core.tensors.model import backup_parameters

logger = logging.getLogger("gradientmail")


def choose_close_timeout(given: float | None, lease_timeout: float) -> float:
    """Return after how many seconds without progress a node stops waiting for its last merges."""
    # If another node crashes now, this one waits out its lease, and must then claim its round, commit it and leave.
    return lease_timeout + 3 * LEAVE_MARGIN_SECONDS if given is None else given


def choose_for_close(now: float, within: float | None) -> Leaving:
    """Return how a session leaves when its script closes it."""
    if within is None and TERMINATION.is_requested:
        within = TERMINATION.seconds_left
    return FINISHED if within is None else Leaving("preempted", now + within)


def choose_for_abort(now: float, *, can_publish: bool, is_interrupted: bool) -> Leaving:
    """Return how a session leaves after an exception. Only a signal leaves the model worth publishing."""
    if can_publish and TERMINATION.is_requested:
        return Leaving("preempted", now + TERMINATION.seconds_left)
    if can_publish and is_interrupted:
        return Leaving("interrupted", now + INTERRUPTED_LEAVE_SECONDS)
    return ABORTED


def estimate_notice(parts: Parts, resuming: Resuming) -> float:
    """Return how many seconds a session needs to end its step, to publish everything and to hand over."""
    speed = parts.host.uploader.bytes_per_second
    if speed is None:
        return 0.0
    delta_bytes = 2 * sum(math.prod(tensor.shape) for tensor in parts.model.schema.tensors)
    return (delta_bytes / speed + resuming.estimate_seconds()) / (1 - MAX_STEP_SHARE)


def finish(parts: Parts, joined: Joined, timeout: float, pause: Callable[[], AbstractContextManager[None]]) -> None:
    """Leave after the last step, with the merged model. Gives up after ``timeout`` seconds without progress."""
    keep_unreported = _save_unreported_training(parts, joined)
    _aggregate_for_others(parts, joined, pause)
    _publish_and_leave(parts, joined, FINISHED, timeout)
    _load_merged(parts, joined)
    if keep_unreported is not None:
        joined.waiting.update_model(keep_unreported)
    note_finished(parts.model, parts.engine.run_id, joined.first_processes)


def hurry(parts: Parts, joined: Joined, resuming: Resuming, leaving: Leaving, timeout: float) -> None:
    """Publish the last steps and leave by the deadline. Waits for their merges only if no other node makes them."""
    host, waiting = parts.host, joined.waiting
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
    """One time limit holds for all the waits together, so that a store that is down can't use up each of them."""
    engine, now, learner, waiting = parts.engine, parts.host.clock.now, joined.learner, joined.waiting
    waiting.update_model(lambda: learner.finish(leaving))
    waiting.loop.call_soon(lambda: engine.prepare_to_leave(leaving))

    def is_done() -> bool:
        return not learner.outstanding or (leaving.others_merge and waiting.loop.call(lambda: engine.has_published_all))

    reserve = timeout / 10  # for giving back the claims and the lease
    _, progressed_at = waiting.for_merges(learner, is_done, timeout - reserve, leaving.deadline - reserve)
    deadline = min(progressed_at + timeout, leaving.deadline) - LEASE_RELEASE_SECONDS
    shortest = min(timeout, 10.0)  # a store that answers again gets a chance, even if the time is used up
    joined.patterns.release(max(deadline - now(), shortest) / 4)
    seconds = max(deadline - now(), 0.0)
    waiting.run(engine.leave_or_abort(min(max(seconds, shortest) / 2, parts.host.timeouts.lease), seconds))


def _load_merged(parts: Parts, joined: Joined) -> None:
    joined.waiting.update_model(getattr(parts.model, "end_training", lambda: None))
    joined.waiting.update_model(joined.learner.load_newest)


def _save_unreported_training(parts: Parts, joined: Joined) -> Callable[[], None] | None:
    """Publish changes that no step has reported. Without any step, return a function that writes them back."""
    if not getattr(parts.model, "has_unreported_changes", bool)():
        return None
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
    """After the last step, stay until the nodes have finished for which only this one can aggregate."""
    if not (others := parts.engine.dependent_nodes):
        return
    joined.learner.publish_trained()
    parts.host.emit(
        NodeWaiting(f"finished training; waiting for {join_names(others)}, because no other node can aggregate")
    )
    with pause():
        while parts.engine.dependent_nodes:
            joined.waiting.for_news(joined.learner)
