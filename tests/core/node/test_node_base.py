import asyncio
from typing import Any

import pytest

from gradientmail_core.events import SessionEnded
from gradientmail_core.membership.learner_interface import Leaving
from gradientmail_core.membership.run_view import RunView
from gradientmail_core.node.node_base import LEAVE_MARGIN_SECONDS, NodeBase
from tests.core.membership.parts import Place


class IdleNode(NodeBase[Any]):
    """A node without an algorithm, whose store may be silent."""

    rounds_seen = 3  # type: ignore[assignment]  # a plain number does here
    leaving_seconds = 0.0

    async def leave(self, patience: float) -> None:
        await asyncio.sleep(self.leaving_seconds)


IdleNode.__abstractmethods__ = frozenset()


def idle_node(place: Place) -> Any:
    host = place.host("a")
    return IdleNode(host, RunView(host))  # type: ignore[abstract]  # the rest of a node is not called


async def fail_after(seconds: float) -> None:
    await asyncio.sleep(seconds)
    raise OSError(f"after {seconds}")


async def test_first_failure_is_kept_and_reported_once(place: Place) -> None:
    node, reported = idle_node(place), list[BaseException]()
    node._on_failure = reported.append
    for seconds in (2.0, 1.0):
        node.add_background_task(fail_after(seconds))
    other_task = node._start_task(asyncio.sleep(1e6))
    await asyncio.sleep(5.0)
    assert [str(failure) for failure in reported] == ["after 1.0"] and node.failure is reported[0]
    assert not other_task.done()
    await node.stop()
    assert other_task.cancelled() and not node._tasks


async def test_abort_releases_the_lease(place: Place) -> None:
    node = idle_node(place)
    await node.abort("enough")
    assert [key.split("-")[1][0] for key in place.listed("live/heartbeats/a/")] == ["x"]
    assert place.events(SessionEnded) == [SessionEnded("a", 3, "enough")]


async def test_abort_does_not_wait_for_a_silent_store(place: Place, monkeypatch: Any) -> None:
    monkeypatch.setattr(place.mailbox, "put", lambda key, body: asyncio.sleep(1e6))
    await idle_node(place).abort("enough")
    assert place.loop.time() < 5.0 and len(place.events(SessionEnded)) == 1


async def test_leaving_is_aborted_if_it_takes_too_long(place: Place) -> None:
    node = idle_node(place)
    await node.leave_or_abort(1.0)
    assert not place.events(SessionEnded)
    node.leaving_seconds = 1e6
    await node.leave_or_abort(1.0)
    assert "did not answer while leaving" in place.events(SessionEnded)[0].reason
    assert place.loop.time() <= 2.0 + LEAVE_MARGIN_SECONDS


@pytest.mark.parametrize("is_hurried", [False, True])
async def test_leaving_continues_while_rounds_end(place: Place, is_hurried: bool) -> None:
    node = idle_node(place)
    node.leaving_seconds, node.run_view.leaving = 100.0, Leaving("preempted" if is_hurried else "finished")
    leaving = asyncio.ensure_future(node.leave_or_abort(1.0))
    while not leaving.done():
        node.rounds_seen += 1
        await asyncio.sleep(1.0)
    assert any(event.reason for event in place.events(SessionEnded)) == is_hurried
