"""Checks that no node deletes a payload that a joining node may be loading.

A node that deletes payloads learns of joining nodes from listings, which may be late or incomplete. A deletion is
therefore a violation only if the joining node has sent heartbeats without a gap for more than :data:`NOTICE_SECONDS`.
Payloads are protected for at most :data:`PROTECTION_SECONDS` after a node's first heartbeat.
"""

import json
import math
from dataclasses import dataclass

from gradientmail_core.protocol.keys import BLOBS, HeartbeatKey, parse_live_key
from tests.simulator.node import NodeProcess

NOTICE_SECONDS = 10.0  # several listings, one of which may miss the node
MAX_HEARTBEAT_GAP_SECONDS = 3.0  # half a lease timeout; after a longer gap the node may soon be declared dead
PROTECTION_SECONDS = 50.0  # a little less than ten lease timeouts, because clocks drift


@dataclass(frozen=True, slots=True)
class JoinProgress:
    """The times at which a node that is still joining the run has sent heartbeats.

    Attributes:
        first: The time of its first heartbeat.
        unbroken_since: The time of its first heartbeat after the last long gap.
        last: The time of its latest heartbeat.
    """

    first: float
    unbroken_since: float
    last: float

    def after_heartbeat(self, now: float) -> "JoinProgress":
        """Return a copy that includes a heartbeat at ``now``. After a long gap, ``unbroken_since`` starts again."""
        is_unbroken = now - self.last <= MAX_HEARTBEAT_GAP_SECONDS
        return JoinProgress(self.first, self.unbroken_since if is_unbroken else now, now)

    def is_noticed(self, now: float) -> bool:
        """Return whether the other nodes must know of the joining node by now, and must still keep payloads for it."""
        is_protected = now - self.last <= MAX_HEARTBEAT_GAP_SECONDS and now - self.first < PROTECTION_SECONDS
        return is_protected and now - self.unbroken_since > NOTICE_SECONDS


class DeletionChecker:
    """Finds deletions of payloads that a joining node may still need, by watching heartbeats and commits."""

    def __init__(self, fragments: int) -> None:
        self._fragments = fragments
        self._joins: dict[NodeProcess, JoinProgress] = {}
        self._joined: set[NodeProcess] = set()
        self._payload_rounds: dict[str, int] = {}
        self._superseded_at: dict[int, float] = {}  # by round: when its fragment's next round was committed

    def on_write(self, key: str, body: bytes, now: float) -> None:
        """Take note of an object that was written to the store, if it is a heartbeat or a commit."""
        heartbeat = parse_live_key(key)
        if isinstance(heartbeat, HeartbeatKey):
            self._on_heartbeat(heartbeat, now)
        elif key.startswith("commits/"):
            self._on_commit(body, now)

    def check_deletion(self, key: str, now: float) -> str | None:
        """Return a message if deleting ``key`` removes a payload that a joining node may be loading; otherwise None."""
        round = self._payload_rounds.get(key) if key.startswith(BLOBS) else None
        if round is None:
            return None
        for process, joining in self._joins.items():
            is_noticed = process not in self._joined and joining.is_noticed(now)
            if is_noticed and self._superseded_at.get(round, math.inf) > joining.unbroken_since:
                return f"a payload of round {round} was deleted while {process.node} may be loading it"
        return None

    def earliest_join(self, since: float) -> float:
        """Return the earliest start of the joins that were in progress at or after ``since``; ``inf`` if none was."""
        return min((joining.first for joining in self._joins.values() if joining.last >= since), default=math.inf)

    def _on_heartbeat(self, heartbeat: HeartbeatKey, now: float) -> None:
        """Update the progress of a process that is joining, or note that the process has joined."""
        process = NodeProcess(heartbeat.node, heartbeat.incarnation)
        if heartbeat.state == "j":  # joining
            self._joins[process] = self._joins.get(process, JoinProgress(now, now, now)).after_heartbeat(now)
        else:
            self._joined.add(process)

    def _on_commit(self, body: bytes, now: float) -> None:
        """Note which payloads a commit record names, and that it supersedes its fragment's previous round.

        Garbage under a commit's key is ignored.
        """
        try:
            record = json.loads(body)
        except ValueError:
            return
        if isinstance(record, dict) and "sections" in record:
            self._superseded_at.setdefault(record["round"] - self._fragments, now)
            self._payload_rounds.update((section["key"], record["round"]) for section in record["sections"])
