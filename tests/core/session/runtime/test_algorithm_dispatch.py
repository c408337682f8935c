"""Sessions of gossip runs. The tests of the other modules use DiLoCo."""

import threading
import time
from dataclasses import replace

import numpy as np
import pytest

import gradientmail_core as gm
from gradientmail_core.events import GossipRoundFinished, SessionEnded
from gradientmail_core.protocol.gossip_records import RosterKey
from tests.simulator.gossip_node import NoisyQuadratic

SETTINGS = gm.FactoredGossip(
    sync_every=5, fragments=2, mix2=gm.All(), timeout=20.0, follow=False, global_batch_size=7, delta_codec="F32"
)


def train(session, model, steps, seed=0, pause=0.005):
    noise = np.random.default_rng(seed)
    for _ in range(steps):
        model.train(noise)
        session.step(8)
        time.sleep(pause)


def run_nodes(count, work, settings=SETTINGS):
    """Run ``work(number, session, model)`` on several nodes at once. Returns their models and the mailbox."""
    mailbox, failures = gm.MemoryMailbox(), []
    models = [NoisyQuadratic() for _ in range(count)]

    def run_node(number):
        try:
            options = {"algorithm": settings, "node": f"n{number}", "min_nodes": count, "callbacks": []}
            with gm.Session(models[number], mailbox=mailbox, lease_timeout=6.0, **options) as session:
                work(number, session, models[number])
        except BaseException as failure:
            failures.append(failure)

    threads = [threading.Thread(target=run_node, args=(number,)) for number in range(count)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert not failures, failures
    return models, mailbox


def test_nodes_end_with_the_mean():
    results = {}

    def work(number, session, model):
        train(session, model, 25, seed=number)
        share = session.batch_size
        train(session, model, 25, seed=10 + number)
        results[number] = (share, session.rounds_seen, session.versions, session.metrics())

    models, mailbox = run_nodes(3, work)
    flats = [model.flatten() for model in models]
    assert flats[0].tobytes() == flats[1].tobytes() == flats[2].tobytes()
    share, rounds, versions, metrics = results[1]
    assert (share, rounds, versions) == (3, 10, (10, 10))
    assert metrics["round"] == 10.0 and metrics["merged_tokens"] > 0
    other = NoisyQuadratic()
    assert gm.load_latest(other, mailbox=mailbox) == 50
    assert other.flatten().tobytes() == flats[0].tobytes()


def test_global_model_is_temporary():
    global_models = {}

    def work(number, session, model):
        train(session, model, 23, seed=number)
        before = model.flatten()
        with session.global_model() as step:
            global_models[number] = step, model.flatten()
        assert model.flatten().tobytes() == before.tobytes()

    run_nodes(2, work)
    assert global_models[0][0] == 23 and np.abs(global_models[0][1] - global_models[1][1]).max() < 1.0


def test_restored_node_starts_from_the_mean():
    mailbox, model = gm.MemoryMailbox(), NoisyQuadratic()
    with gm.Session(model, mailbox=mailbox, algorithm=SETTINGS, node="a", callbacks=[]) as session:
        train(session, model, 12)
        saved = session.state_dict()
    trained = model.flatten()
    restored = NoisyQuadratic()
    session = gm.Session(restored, mailbox=mailbox, algorithm=SETTINGS, node="a", callbacks=[])
    session.load_state_dict(saved)
    session.join()
    assert restored.flatten().tobytes() == trained.tobytes() and session.rounds_seen == saved["round"] + 1
    session.abort()


def test_exception_aborts_the_session():
    mailbox, events = gm.MemoryMailbox(), []
    with (
        pytest.raises(RuntimeError, match="the loop failed"),
        gm.Session(NoisyQuadratic(), mailbox=mailbox, algorithm=SETTINGS, node="a", callbacks=[events.append]),
    ):
        raise RuntimeError("the loop failed")
    assert [event.reason for event in events if isinstance(event, SessionEnded)] == ["RuntimeError: the loop failed"]
    assert any("-x" in entry.key for entry in mailbox._list_entries("live/heartbeats/", ""))


def test_without_mix2_a_step_never_waits(tmp_path):
    events, model = [], NoisyQuadratic()
    settings = replace(SETTINGS, mix2=gm.Nothing())
    with gm.Session(model, mailbox=tmp_path, algorithm=settings, callbacks=[events.append]) as session:
        for round in range(12):
            while not (tmp_path / RosterKey(round).path).exists():  # a round that ends before that is numbered again
                time.sleep(0.005)
            train(session, model, 5, seed=round)
        assert session.metrics()["stall_seconds"] == 0.0
    assert [event.round for event in events if isinstance(event, GossipRoundFinished)] == list(range(12))


def test_repeated_nonfinite_values_end_the_session():
    class BrokenModel(NoisyQuadratic):
        def train(self, noise):
            for value in self.values.values():
                value += np.float32(np.nan)

    model = BrokenModel()
    with (
        pytest.raises(gm.SessionFailed, match="3 times in a row to values that can't be merged"),
        gm.Session(model, mailbox=gm.MemoryMailbox(), algorithm=SETTINGS, callbacks=[]) as session,
    ):
        train(session, model, 60)


def test_token_accounting_balances():
    settings = gm.FactoredGossip.global_m1(sync_every=2)
    with gm.Session(NoisyQuadratic(), mailbox=gm.MemoryMailbox(), algorithm=settings, callbacks=[]) as session:
        for _ in range(5):
            session.step(samples=3)
        accounting = session.token_accounting
        assert accounting.is_balanced and accounting.processed == 15 and accounting.merged >= 12


def test_queue_is_shared_in_a_gossip_run():
    with gm.Session(NoisyQuadratic(), mailbox=gm.MemoryMailbox(), algorithm=SETTINGS, callbacks=[]) as session:
        assert list(session.shared_queue(5)) == [0, 1, 2, 3, 4]


def test_options_without_meaning_are_refused():
    for options in ({"role": "learner"}, {"syncer": "a"}):
        with pytest.raises(gm.ConfigurationError, match="no aggregators"):
            gm.Session(NoisyQuadratic(), mailbox=gm.MemoryMailbox(), algorithm=SETTINGS, **options)
