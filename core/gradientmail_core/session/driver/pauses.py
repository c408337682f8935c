"""Publishes a node's training before it pauses, so that the job needs neither to wait for it nor to repeat it."""

import time
from collections.abc import Callable
from typing import Final

from gradientmail_core.job.lateness import LEAST_PATIENCE
from gradientmail_core.node.learner.learner import Learner
from gradientmail_core.node.node import Node
from gradientmail_core.session.runtime.training_thread import Waiting
from gradientmail_core.session.runtime.wiring import Parts

PUBLISHING_SHARE: Final = 0.03
"""Publishing may wait for a round. A script whose pauses are all short spends at most this part of its time on that."""


class JobPauses:
    """Uploads a node's trained steps before it pauses, as for an evaluation, so that the job needn't wait for them.

    While all pauses are short, it limits the time spent on that. Only the training thread uses it.
    """

    def __init__(self, parts: Parts, node: Node, learner: Learner, waiting: Waiting) -> None:
        self._parts = parts
        self._node = node
        self._learner = learner
        self._waiting = waiting
        # A model of several processes lacks this, and one of them may pause without the others.
        self._note_values: Callable[[], None] | None = getattr(parts.model, "note_values", None)
        self._pause_began_at = 0.0
        self._longest_pause = 0.0
        self._affordable_at = 0.0
        """From this time on, publishing again stays within ``PUBLISHING_SHARE``."""
        self.is_between_steps = False
        """Whether a step beside other nodes is over. Within a step, a merge would spoil the backward pass."""

    def note_step(self) -> None:
        """Record that the optimizer has made a step, and mark the model's values, so that later changes are noticed."""
        self.is_between_steps = self._node.run_view.nodes.has_met_others
        if self.is_between_steps and self._note_values is not None:
            self._note_values()

    def begin(self) -> None:
        """Start a pause: publish the trained steps if that is safe, and start timing it.

        It isn't safe within a step, or if the script may have put other values into the model, such as a moving
        average.
        """
        is_watched = self.is_between_steps and self._note_values is not None
        has_unreported_changes = getattr(self._parts.model, "has_unreported_changes", lambda: False)
        if is_watched and not has_unreported_changes():
            self.publish()
        self._pause_began_at = time.monotonic()

    def end(self) -> None:
        """End a pause, and remember its duration if it is the longest so far."""
        self._longest_pause = max(self._longest_pause, time.monotonic() - self._pause_began_at)

    def publish(self) -> None:
        """Upload everything that was trained, and wait for that for at most half a lease.

        It does nothing if the node is alone, or if all pauses were short and publishing has used up its share of the
        time. The model must hold the node's own parameters.
        """
        learner = self._learner
        waiting = self._waiting
        node = self._node
        started_at = time.monotonic()
        is_worth_it = self._longest_pause > LEAST_PATIENCE or started_at >= self._affordable_at
        if learner.job is None or not is_worth_it:
            return

        def must_wait() -> bool:
            """Return whether other nodes are up, and this one still has steps to upload."""
            others = node.run_view.nodes.present_nodes() - {node.host.node}
            return bool(others) and not node.has_published_all

        while waiting.loop.call(must_wait) and time.monotonic() - started_at < node.host.timeouts.lease / 2:
            waiting.update_model(learner.publish_trained)
            waiting.wait_for_news(learner)
        seconds = time.monotonic() - started_at
        self._parts.statistics.stall_seconds += seconds
        self._affordable_at = started_at + seconds / PUBLISHING_SHARE
