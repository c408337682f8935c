"""The queue of messages for the training thread. It doesn't grow while that thread evaluates or hangs."""

import threading
from collections.abc import Iterator
from dataclasses import replace

from gradientmail_core.node.learner.counters import count_merged_tokens
from gradientmail_core.node.learner.messages import LoadedCommit, Message


class Inbox:
    """A queue of messages for the learner, in which a message replaces an older one of the same type and fragment.

    Any thread may use it. A commit isn't replaced if it says what became of this node's snapshot. Such commits can't
    pile up, because a node has at most one outstanding snapshot for each fragment.
    """

    def __init__(self) -> None:
        self._messages: list[Message] = []
        self._lock = threading.RLock()  # a signal's handler may close the session

    def __bool__(self) -> bool:
        return bool(self._messages)

    def __iter__(self) -> Iterator[Message]:
        return iter(tuple(self._messages))

    def put(self, message: Message) -> None:
        """Append a message, and remove an older one that it replaces.

        A commit that replaces another one counts it in its ``passed`` and ``passed_tokens``.
        """
        with self._lock:
            older = next((queued for queued in self._messages if _replaces(message, queued)), None)
            if isinstance(older, LoadedCommit) and isinstance(message, LoadedCommit):
                tokens = older.passed_tokens + count_merged_tokens(older.latest.record)
                message = replace(message, passed=older.passed + 1, passed_tokens=tokens)
            self._messages = [*(queued for queued in self._messages if queued is not older), message]

    def take(self) -> Message:
        """Remove and return the oldest message."""
        with self._lock:
            return self._messages.pop(0)

    def has_commit(self, fragment: int) -> bool:
        return any(isinstance(message, LoadedCommit) and message.fragment == fragment for message in self)


def _replaces(newer: Message, older: Message) -> bool:
    """Return whether the ``newer`` message makes the ``older`` one, which is still queued, unnecessary."""
    if type(newer) is not type(older) or newer.fragment != older.fragment:
        return False
    if isinstance(newer, LoadedCommit) and isinstance(older, LoadedCommit):
        concerns_node = older.merged or older.refusal is not None or older.tokens is not None
        return not concerns_node and newer.latest.version > older.latest.version
    return True
