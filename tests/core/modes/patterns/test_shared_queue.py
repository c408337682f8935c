import threading
import time
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import pytest

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.mailbox import MemoryMailbox
from gradientmail_core.modes.patterns.node_context import NodeContext
from gradientmail_core.modes.patterns.shared_queue import SharedQueue
from gradientmail_core.modes.patterns.unit_claims import UnitClaims
from gradientmail_core.session.runtime.background_thread import BackgroundLoop
from gradientmail_core.utils.clock import SystemClock

PERIOD = 0.02


class QueueNodes:
    """Nodes with one queue each on a shared mailbox."""

    def __init__(self) -> None:
        self.mailbox = MemoryMailbox("nodes")
        self.dead: set[str] = set()
        self.pauses = 0
        self.loops: list[BackgroundLoop] = []

    def pause(self) -> AbstractContextManager[None]:
        self.pauses += 1
        return nullcontext()

    def queue(self, node: str, units: int, load=lambda unit: unit, *, block: int = 2, ahead: int = 2) -> SharedQueue:
        context = NodeContext(
            run="5a" * 16, node=node, incarnation="0f", mailbox=self.mailbox, clock=SystemClock(), poll_seconds=PERIOD,
            make_nonce=lambda: f"{time.monotonic_ns():x}", is_alive=lambda name, since: name not in self.dead,
            emit=lambda event: None,
        )  # fmt: skip
        self.loops.append(BackgroundLoop())
        return SharedQueue(UnitClaims(context, "q", units, block), self.loops[-1], load, ahead=ahead, pause=self.pause)

    def list_keys(self) -> list[str]:
        return [entry.key for entry in self.mailbox._list_entries("units/", "")]


@pytest.fixture
def nodes():
    created = QueueNodes()
    yield created
    for loop in created.loops:
        loop.stop()


def test_units_are_loaded_ahead(nodes: QueueNodes) -> None:
    threads: set[str] = set()
    loaded = threading.Semaphore(0)

    def load(unit: int) -> str:
        threads.add(threading.current_thread().name)
        loaded.release()
        return f"unit {unit}"

    taken = iter(nodes.queue("a", 9, load, ahead=3))
    first = next(taken)
    for _ in range(4):
        assert loaded.acquire(timeout=30), "three units are ready and one is being loaded"
    assert [first, *taken] == [f"unit {unit}" for unit in range(9)]
    assert threads == {"gradientmail-units"}
    assert nodes.list_keys() == [f"units/q/{block:08d}/done" for block in range(5)]


def test_leaving_the_loop_releases_units(nodes: QueueNodes) -> None:
    taken: Any = iter(nodes.queue("a", 8, block=4))
    assert [next(taken) for _ in range(3)] == [0, 1, 2]
    taken.close()
    assert list(nodes.queue("b", 8, block=4)) == [2, 3, 4, 5, 6, 7], "2 was not finished"


def test_load_errors_are_raised_in_the_loop(nodes: QueueNodes) -> None:
    def load(unit: int) -> int:
        return 1 // (unit - 2)

    with pytest.raises(ZeroDivisionError):
        list(nodes.queue("a", 5, load))


def test_waiting_loop_pauses_the_node(nodes: QueueNodes) -> None:
    holder = iter(nodes.queue("a", 2, block=2))
    next(holder)
    results: list[list[int]] = []
    waiting = threading.Thread(target=lambda: results.append(list(nodes.queue("b", 2, block=2))))
    waiting.start()
    deadline = time.monotonic() + 30
    while not nodes.pauses and time.monotonic() < deadline:
        time.sleep(0.01)
    assert nodes.pauses == 1 and not results
    assert list(holder) == [1]
    waiting.join(30)
    assert results == [[]]


def test_checkpoint_continues_within_a_block(nodes: QueueNodes) -> None:
    first = nodes.queue("a", 6, block=6, ahead=1)
    taken = iter(first)
    assert [next(taken) for _ in range(4)] == [0, 1, 2, 3]
    state = first.state_dict()
    first.stop()
    nodes.dead.add("a")
    again = nodes.queue("c", 6, block=6)
    again.load_state_dict(state)
    assert list(again) == [3, 4, 5]


def test_taking_several_units(nodes: QueueNodes) -> None:
    queue = nodes.queue("a", 4)
    units = [unit for unit in (queue.take() for _ in range(3)) if unit is not None]
    assert [unit.value for unit in units] == [0, 1, 2]
    for unit in units:
        queue.mark_trained(unit)
    assert queue.state_dict() == {"1": 1} and not queue.is_finished
    queue.release()
    assert [key.rpartition("/")[2] for key in nodes.list_keys()] == ["done", "claim-0000", "release-0000"]


def test_invalid_ahead(nodes: QueueNodes) -> None:
    with pytest.raises(ConfigurationError):
        nodes.queue("a", 4, ahead=0)
