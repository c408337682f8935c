import threading
import time

import pytest

import gradientmail_core as gm
from tests.simulator.node import ToyModel

SETTINGS = gm.DiLoCo(sync_every=4, fragments=2)


def join_session(mailbox: gm.Mailbox, node: str, **options) -> gm.Session:
    session = gm.Session(ToyModel(), mailbox=mailbox, algorithm=SETTINGS, node=node, callbacks=[], **options)
    session.join()
    return session


def test_nodes_share_units_and_a_barrier() -> None:
    mailbox = gm.MemoryMailbox()
    trained: dict[str, list[int]] = {"a": [], "b": []}
    has_started = threading.Event()
    is_ahead = threading.Event()

    def run_node(node: str) -> None:
        with gm.Session(ToyModel(), mailbox=mailbox, algorithm=SETTINGS, node=node, callbacks=[]) as session:
            session.barrier("start", 2, timeout=60)
            if node == "a":
                has_started.wait(60)
            for unit in session.shared_queue(units=24, block=2):
                trained[node].append(unit)
                has_started.set()
                if len(trained["a"]) > 12:
                    is_ahead.set()
                if node == "b":  # the slow node
                    is_ahead.wait(30)
                session.step()

    threads = [threading.Thread(target=run_node, args=[node]) for node in trained]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    assert sorted(trained["a"] + trained["b"]) == list(range(24))
    assert len(trained["a"]) > len(trained["b"]) > 0


def test_released_rank_is_taken_again() -> None:
    mailbox = gm.MemoryMailbox()
    first = join_session(mailbox, "a", ranks=2)
    second = join_session(mailbox, "b", ranks=2, lease_timeout=0.6)
    assert (first.rank, second.rank) == (0, 1)
    first.close()
    third = join_session(mailbox, "c", ranks=2, lease_timeout=0.6)
    assert third.rank == 0
    third.abort()
    second.abort()


def test_rank_returns_to_its_slow_holder() -> None:
    mailbox = gm.MemoryMailbox()
    slow = join_session(mailbox, "slow", ranks=1, lease_timeout=600)
    seems_dead = threading.Event()
    taker = gm.Session(ToyModel(), mailbox=mailbox, algorithm=SETTINGS, node="taker", callbacks=[], lease_timeout=0.5)
    taker.join()
    assert taker.participant._state.joined is not None
    context = taker.participant._state.joined.patterns._context
    object.__setattr__(context, "is_alive", lambda node, since: not seems_dead.is_set() or node != "slow")
    seems_dead.set()
    assert taker.participant._state.joined.patterns.take_rank(1) == 0
    taker.step()
    seems_dead.clear()
    with pytest.raises(gm.RankLost, match="Rank 0 went back"):
        for _ in range(600):
            time.sleep(0.02)
            taker.step()
    assert taker.rank is None
    taker.step()
    taker.abort()
    slow.abort()


def test_seeds_depend_on_the_number_of_nodes_and_not_on_names() -> None:
    def draw_seeds(names: str) -> list[int]:
        mailbox = gm.MemoryMailbox()
        sessions = [join_session(mailbox, name) for name in names]
        seeds = [session.data_seed(42) for session in sessions]
        assert seeds == [session.data_seed(42) for session in sessions]
        for session in sessions:
            session.abort()
        return seeds

    seeds = draw_seeds("abc")
    assert seeds == draw_seeds("zyx")
    assert seeds[0] == 42
    assert len(set(seeds)) == 3


def test_resumed_node_keeps_the_order_of_its_data() -> None:
    mailbox = gm.MemoryMailbox()
    first, second = join_session(mailbox, "a"), join_session(mailbox, "b")
    seeds = [session.data_seed(42) for session in (first, second)]
    state = second.state_dict()
    second.close()
    first.close()
    resumed = gm.Session(ToyModel(), mailbox=mailbox, algorithm=SETTINGS, node="c", callbacks=[])
    resumed.load_state_dict(state)
    resumed.join()
    assert resumed.data_seed(42) == seeds[1]
    newcomer = join_session(mailbox, "d")
    assert newcomer.data_seed(42) == seeds[0]
    newcomer.abort()
    resumed.abort()


def test_session_without_ranks() -> None:
    session = join_session(gm.MemoryMailbox(), "a")
    assert session.rank is None
    with pytest.raises(gm.ConfigurationError, match="no ranks"):
        session.take_rank()
    session.close()
    with pytest.raises(gm.SessionClosed):
        session.barrier("late", 1)
