"""Checks that payloads are kept for joining nodes."""

import json

from gradientmail_core.protocol.keys import HeartbeatKey
from tests.simulator.deletion_checks import (
    MAX_HEARTBEAT_GAP_SECONDS,
    NOTICE_SECONDS,
    PROTECTION_SECONDS,
    DeletionChecker,
)

BLOB = "blobs/0000000004/a-00.safetensors"


def send_heartbeat(checker: DeletionChecker, now: float, state: str = "j", tag: str = "0" * 16) -> None:
    checker.on_write(HeartbeatKey("z", int(now), state, 0, tag).path, b"{}", now)  # type: ignore[arg-type]  # a letter of a state


def commit(checker: DeletionChecker, round: int, now: float, key: str = "") -> None:
    body = json.dumps({"round": round, "sections": [{"key": key}] if key else []})
    checker.on_write(f"commits/{round:010d}-0", body.encode(), now)


def join_for(seconds: float, step: float = 1.0, superseded: float = 3.0) -> DeletionChecker:
    """A node starts to join at 1 s and sends heartbeats for ``seconds``.

    Round 4 is the latest commit of fragment 0 until ``superseded``.
    """
    checker = DeletionChecker(fragments=2)
    commit(checker, 4, 0.0, BLOB)
    now = 1.0
    while now <= 1.0 + seconds:
        send_heartbeat(checker, now)
        now += step
    commit(checker, 6, superseded)
    return checker


def test_deletion_for_a_known_joiner_is_a_violation() -> None:
    now = NOTICE_SECONDS + 2.0
    assert join_for(now).check_deletion(BLOB, now) == "a payload of round 4 was deleted while z may be loading it"


def test_new_joiner_may_be_unknown() -> None:
    now = NOTICE_SECONDS / 2
    assert join_for(now).check_deletion(BLOB, now) is None


def test_joiner_with_a_heartbeat_gap_may_be_unknown() -> None:
    now = NOTICE_SECONDS + 2.0
    assert join_for(now, step=MAX_HEARTBEAT_GAP_SECONDS + 1.0).check_deletion(BLOB, now) is None


def test_older_versions_may_be_deleted() -> None:
    now = NOTICE_SECONDS + 2.0
    assert join_for(now, superseded=0.5).check_deletion(BLOB, now) is None


def test_uncommitted_payloads_may_be_deleted() -> None:
    now = NOTICE_SECONDS + 2.0
    assert join_for(now).check_deletion("blobs/0000000004/b-00.safetensors", now) is None


def test_joined_node_needs_no_protection() -> None:
    now = NOTICE_SECONDS + 2.0
    checker = join_for(now)
    send_heartbeat(checker, now, "t")
    send_heartbeat(checker, now)
    assert checker.check_deletion(BLOB, now) is None


def test_protection_ends() -> None:
    assert join_for(PROTECTION_SECONDS + 2.0).check_deletion(BLOB, PROTECTION_SECONDS + 1.5) is None


def test_earliest_join_ignores_old_joins() -> None:
    checker = join_for(10.0)
    send_heartbeat(checker, 12.0, "t")
    assert (checker.earliest_join(11.0), checker.earliest_join(11.5)) == (1.0, float("inf"))
