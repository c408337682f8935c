import asyncio
import copy
import json
import logging
import os
import signal
import threading
import time
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

import gradientmail_core as gm
from gradientmail_core.adapters.torch.checkpoint import TorchCheckpoint
from gradientmail_core.adapters.torch.model import TorchModel
from gradientmail_core.events import NodeWaiting, RemoteCheckpointSaved, RoundCommitted, SessionEnded, SyncerRoleChanged
from gradientmail_core.mailbox import directory, retries_and_timeouts
from gradientmail_core.mailbox.base import Entry
from gradientmail_core.node import node_base
from gradientmail_core.protocol.keys import HeartbeatKey
from gradientmail_core.session.runtime import training_thread, wiring
from gradientmail_core.tensors.model import FlatArray
from gradientmail_core.tensors.schema import FragmentLayout
from tests.core.mailbox.defective import UnconditionalStore
from tests.simulator.node import ToyModel

BARRIER = gm.DiLoCo(
    sync_every=5,
    fragments=1,
    in_flight=1,
    overlap_steps=0,
    follow=False,
    quorum_size=2,
    merge=gm.WeightedMean(),
    outer=gm.Nesterov(lr=0.7, momentum=0.9, warmup=0.0, inner_memory=0.0),
    delta_codec="F32",
)
LOCAL_SGD = gm.DiLoCo.local_sgd(sync_every=5, delta_codec="F32", quorum_size=2)
ROUNDS = 10


def network(seed: int = 0, width: int = 16) -> torch.nn.Module:
    torch.manual_seed(seed)
    return torch.nn.Sequential(torch.nn.Linear(8, width), torch.nn.Tanh(), torch.nn.Linear(width, 8))


def batches(node: int) -> list[torch.Tensor]:
    noise = torch.Generator().manual_seed(node)
    return [torch.randn(4, 8, generator=noise) for _ in range(ROUNDS * BARRIER.sync_every)]


def train_step(module: torch.nn.Module, optimizer: torch.optim.Optimizer, inputs: torch.Tensor) -> None:
    optimizer.zero_grad()
    (module(inputs) - inputs.flip(1)).pow(2).mean().backward()
    optimizer.step()


def plain_diloco(nodes: int, **outer_settings: Any) -> torch.nn.Module:
    """DiLoCo (arXiv 2311.08105, algorithm 1) in one process, with torch's own outer optimizer."""
    shared = network()
    outer = torch.optim.SGD(shared.parameters(), **outer_settings)
    workers = [network() for _ in range(nodes)]
    inner = [torch.optim.AdamW(worker.parameters(), 1e-2) for worker in workers]
    data = [batches(node) for node in range(nodes)]
    for round in range(ROUNDS):
        for worker, optimizer, stream in zip(workers, inner, data, strict=True):
            worker.load_state_dict(shared.state_dict())
            for inputs in stream[round * BARRIER.sync_every : (round + 1) * BARRIER.sync_every]:
                train_step(worker, optimizer, inputs)
        for index, parameter in enumerate(shared.parameters()):
            deltas = [parameter.data - list(worker.parameters())[index].data for worker in workers]
            parameter.grad = torch.stack(deltas).mean(0)
        outer.step()
    return shared


def train_node(number: int, mailbox: gm.Mailbox, module: torch.nn.Module, algorithm: gm.DiLoCo) -> None:
    optimizer = torch.optim.AdamW(module.parameters(), 1e-2)
    with gm.Session(module, mailbox=mailbox, algorithm=algorithm, node=f"n{number}", min_nodes=2) as session:
        for inputs in batches(number):
            train_step(module, optimizer, inputs)
            session.step(len(inputs))


@pytest.mark.parametrize(
    ("algorithm", "outer"),
    [(BARRIER, {"lr": 0.7, "momentum": 0.9, "nesterov": True}), (LOCAL_SGD, {"lr": 1.0})],
    ids=["DiLoCo", "Local SGD"],
)
def test_session_reproduces_published_algorithms(algorithm: gm.DiLoCo, outer: dict[str, Any]) -> None:
    mailbox = gm.MemoryMailbox()
    results = [network() for _ in range(2)]  # before the threads, which share torch's generator
    threads = [
        threading.Thread(target=train_node, args=(number, mailbox, results[number], algorithm)) for number in range(2)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    expected = plain_diloco(2, **outer)
    for module in results:
        for ours, plain in zip(module.parameters(), expected.parameters(), strict=True):
            torch.testing.assert_close(ours, plain, rtol=1e-5, atol=1e-6)
    first, second = (list(result.parameters()) for result in results)
    assert all(torch.equal(one, other) for one, other in zip(first, second, strict=True))


async def test_works_inside_a_running_event_loop() -> None:
    module = network()
    with gm.Session(module, mailbox=gm.MemoryMailbox(), algorithm=gm.DiLoCo(sync_every=2, fragments=1)) as session:
        for _ in range(6):
            session.step()
    assert session.rounds_seen >= 1


def list_keys(mailbox: gm.MemoryMailbox) -> list[str]:
    return [entry.key for entry in mailbox._list_entries("", "")]


def test_exception_aborts_the_session() -> None:
    events: list[gm.Event] = []
    mailbox = gm.MemoryMailbox()
    settings = gm.DiLoCo(sync_every=20, fragments=2)  # nothing is due at the first step
    session = gm.Session(network(), mailbox=mailbox, algorithm=settings, node="a", callbacks=[events.append])
    with pytest.raises(ZeroDivisionError), session:
        session.step()
        before = list_keys(mailbox)
        raise ZeroDivisionError("bad batch")
    new = set(list_keys(mailbox)) - set(before)
    assert [key.split("-")[1][0] for key in sorted(new) if key.startswith("live/heartbeats/a/")][-1:] == ["x"]
    assert all(key.startswith("live/heartbeats/a/") for key in new), "no snapshot is published"
    assert any(isinstance(event, SessionEnded) and "bad batch" in event.reason for event in events)
    with pytest.raises(gm.SessionClosed):
        session.step()


async def test_close_stops_waiting_for_a_merge() -> None:
    events: list[gm.Event] = []
    mailbox = gm.MemoryMailbox()
    await mailbox.put(HeartbeatKey("b", 0, "t", 0, "0a" * 8).path, b"{}")  # it is up, but never merges
    session = gm.Session(
        network(), mailbox=mailbox, algorithm=gm.DiLoCo(sync_every=2, fragments=1), role="learner",
        close_timeout=0.5, callbacks=[events.append],
    )  # fmt: skip
    with session:
        for _ in range(4):
            session.step()
    assert any(isinstance(event, NodeWaiting) and "leaving without" in event.reason for event in events)
    assert [event.reason for event in events if isinstance(event, SessionEnded)] == [""]


class SlowMailbox(gm.MemoryMailbox):
    """Writes one payload at a time, and slowly."""

    def __init__(self) -> None:
        super().__init__()
        self._connection = asyncio.Lock()

    async def put(self, key: str, body: Any) -> None:
        if memoryview(body).nbytes >= training_thread.MIN_PROGRESS_BYTES:
            async with self._connection:
                await asyncio.sleep(0.25)
        await super().put(key, body)


async def test_close_waits_while_payloads_are_uploaded() -> None:
    mailbox, module = SlowMailbox(), torch.nn.Sequential(*(torch.nn.Linear(256, 128) for _ in range(8)))
    await mailbox.put(HeartbeatKey("b", 0, "t", 0, "0a" * 8).path, b"{}")  # it is up, but never merges
    settings = gm.DiLoCo(sync_every=100, fragments=8)
    session = gm.Session(
        module, mailbox=mailbox, algorithm=settings, node="a", role="learner", close_timeout=0.5, callbacks=[]
    )
    with session:
        session.step()
    assert len([key for key in list_keys(mailbox) if key.startswith("live/deltas/")]) == 8


def test_last_learner_merges_its_own_steps() -> None:
    module, mailbox = network(), gm.MemoryMailbox()
    session = gm.Session(
        module, mailbox=mailbox, algorithm=gm.DiLoCo(sync_every=2, fragments=1), role="learner", callbacks=[]
    )
    with session:
        for _ in range(4):
            train_step(module, torch.optim.SGD(module.parameters(), 0.1), batches(0)[0])
            session.step()
        trained = [parameter.detach().clone() for parameter in module.parameters()]
    merged = network()
    gm.load_latest(merged, mailbox=mailbox)
    for expected, ended, stored in zip(trained, module.parameters(), merged.parameters(), strict=True):
        assert torch.allclose(ended, expected, atol=1e-3) and torch.equal(ended, stored)


def test_session_knows_whether_it_is_joined() -> None:
    session = gm.Session(network(), mailbox=gm.MemoryMailbox(), algorithm=gm.DiLoCo())
    assert isinstance(session.model, TorchModel)
    states = [(session.is_joined, session.has_ended)]
    with session:
        states.append((session.is_joined, session.has_ended))
    states.append((session.is_joined, session.has_ended))
    assert states == [(False, False), (True, False), (False, True)]


def run_session(mailbox: gm.Mailbox, algorithm: gm.DiLoCo | None = None, module: torch.nn.Module | None = None) -> None:
    session = gm.Session(module or network(), mailbox=mailbox, algorithm=algorithm or gm.DiLoCo(), callbacks=[])
    with session:
        session.step()


def test_other_model_is_refused_with_the_difference() -> None:
    mailbox = gm.MemoryMailbox()
    run_session(mailbox)
    with pytest.raises(gm.SchemaMismatch) as refusal:
        run_session(mailbox, module=network(width=17))
    assert "0.weight" in str(refusal.value) and "[16, 8]" in str(refusal.value) and "[17, 8]" in str(refusal.value)


def test_other_settings_are_refused_with_the_difference() -> None:
    mailbox = gm.MemoryMailbox()
    run_session(mailbox)
    with pytest.raises(gm.RunMismatch, match="sync_every: 50 here, 0 in the run"):
        run_session(mailbox, gm.DiLoCo(sync_every=50))


def test_prefix_with_other_objects_is_refused() -> None:
    mailbox = gm.MemoryMailbox()
    asyncio.run(mailbox.put("photos/cat.jpg", b"..."))
    with pytest.raises(gm.RunMismatch, match="holds other objects"):
        run_session(mailbox)


def test_foreign_manifest_is_refused() -> None:
    mailbox = gm.MemoryMailbox()
    asyncio.run(mailbox.put("manifest.json", b'{"name": "a web app"}'))
    with pytest.raises(gm.RunMismatch, match="is not a manifest"):
        run_session(mailbox)


def test_other_frozen_parameters_are_refused() -> None:
    def half_frozen(seed: int) -> torch.nn.Module:
        module = network(seed)
        module[0].requires_grad_(False)  # type: ignore[index]  # a layer
        return module

    mailbox = gm.MemoryMailbox()
    run_session(mailbox, module=half_frozen(0))
    with pytest.raises(gm.RunMismatch, match="frozen"):
        run_session(mailbox, module=half_frozen(1))


def test_file_in_place_of_the_mailbox_is_refused(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("not a directory")
    with pytest.raises(gm.GradientMailError, match="file"):
        gm.Session(network(), mailbox=str(tmp_path / "file"), algorithm=gm.DiLoCo())


def test_training_continues_while_the_directory_is_not_mounted(tmp_path: Path) -> None:
    mailbox, elsewhere = tmp_path / "run", tmp_path / "elsewhere"
    algorithm = gm.DiLoCo(sync_every=2, fragments=1)
    with gm.Session(network(), mailbox=str(mailbox), algorithm=algorithm) as session:

        def train_until(condition: Callable[[], bool]) -> None:
            while not condition():
                session.step()
                time.sleep(0.01)

        train_until(lambda: session.rounds_seen >= 1)
        mailbox.rename(elsewhere)
        back_at = time.monotonic() + 1.0
        train_until(lambda: time.monotonic() > back_at)
        assert not mailbox.exists()
        elsewhere.rename(mailbox)
        rounds = session.rounds_seen
        train_until(lambda: session.rounds_seen > rounds + 2)


def test_program_that_ends_in_the_middle_of_a_step_leaves_at_once() -> None:
    """As if the handler of a signal had called ``sys.exit()`` while the parameters were copied."""

    class Model(ToyModel):
        def read(self, layout: FragmentLayout, out: FlatArray) -> None:
            if is_ending:
                raise SystemExit(7)
            super().read(layout, out)

    is_ending = False
    session = gm.Session(Model(), mailbox="memory://ending", algorithm=gm.DiLoCo(sync_every=2), callbacks=[])
    session.join()
    is_ending = True
    with pytest.raises(SystemExit):
        for _ in range(2):
            session.step()
    started_at = time.monotonic()
    session.participant._exit.leave_at_exit()
    assert time.monotonic() - started_at < 5 and not session.merged_tokens


def test_invalid_url_is_refused() -> None:
    with pytest.raises(gm.ConfigurationError):
        gm.Session(network(), mailbox="gopher://somewhere/run", algorithm=gm.DiLoCo())


def test_more_fragments_than_steps_are_refused() -> None:
    with pytest.raises(gm.ConfigurationError, match="fragments=8 is more than sync_every=4"):
        gm.DiLoCo(sync_every=4, fragments=8)


def test_frozen_model_is_refused() -> None:
    frozen = network().requires_grad_(False)
    with pytest.raises(gm.GradientMailError, match="trainable"):
        gm.Session(frozen, mailbox=gm.MemoryMailbox(), algorithm=gm.DiLoCo()).join()


def test_attached_session_closes_at_the_end_of_a_with_block() -> None:
    model = network()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with gm.Session(model, mailbox=gm.MemoryMailbox(), callbacks=[]).attach(optimizer) as session:
        optimizer.step()
        assert session.global_step == 1
    assert session.has_ended
    with pytest.raises(gm.SessionClosed), session:
        pass


def test_closed_session_cannot_join() -> None:
    session = gm.Session(network(), mailbox=gm.MemoryMailbox(), algorithm=gm.DiLoCo(), callbacks=[])
    with session:
        session.step()
    with pytest.raises(gm.SessionClosed):
        session.join()


def test_repeated_nonfinite_values_end_the_session() -> None:
    mailbox = gm.MemoryMailbox()
    settings = gm.DiLoCo(sync_every=2, fragments=1, in_flight=1, overlap_steps=0, follow=False)
    module = network()
    started = [parameter.detach().clone() for parameter in module.parameters()]
    session = gm.Session(module, mailbox=mailbox, algorithm=settings, callbacks=[])
    session.join()
    with pytest.raises(gm.SessionFailed, match="3 times in a row to values that can't be merged"):
        for _ in range(20):
            with torch.no_grad():
                next(module.parameters()).fill_(float("nan"))
            session.step()
    for before, after in zip(started, module.parameters(), strict=True):
        assert torch.equal(before, after), "the model has the merged parameters again"
    other = network(seed=3)
    gm.load_latest(other, mailbox=mailbox)
    for before, committed in zip(started, other.parameters(), strict=True):
        assert torch.equal(before, committed), "no NaN was merged"


@pytest.mark.parametrize("algorithm", [
    gm.DiLoCo(sync_every=2, fragments=1, in_flight=1, overlap_steps=0, follow=False), gm.FactoredGossip.global_m1(2)
])  # fmt: skip
def test_one_nonfinite_batch_costs_one_round(algorithm: gm.DiLoCo | gm.FactoredGossip) -> None:
    module = network()
    optimizer = torch.optim.AdamW(module.parameters(), lr=0.01)
    with gm.Session(module, mailbox=gm.MemoryMailbox(), algorithm=algorithm, callbacks=[]) as session:
        for step in range(30):
            optimizer.zero_grad()
            inputs = torch.full((4, 8), float("nan") if step == 5 else 1.0)
            module(inputs).square().sum().backward()
            optimizer.step()
            session.step(4)
    assert all(torch.isfinite(parameter).all() for parameter in module.parameters())
    assert session.token_accounting.merged >= 80


def test_samples_must_be_an_integer() -> None:
    with gm.Session(network(), mailbox=gm.MemoryMailbox(), algorithm=gm.DiLoCo(sync_every=2, fragments=1)) as session:
        session.step(np.int64(4))  # type: ignore[arg-type]  # an integer type
        session.step(torch.tensor(4))  # type: ignore[arg-type]  # an integer type
        for wrong in (3.7, -5, "4"):
            with pytest.raises(gm.ConfigurationError, match="number of samples"):
                session.step(wrong)  # type: ignore[arg-type]  # invalid


def test_second_process_ends_the_first_one() -> None:
    mailbox = gm.MemoryMailbox()
    settings = gm.DiLoCo(sync_every=2, fragments=1)
    older = gm.Session(network(), mailbox=mailbox, algorithm=settings, node="a", lease_timeout=1.2, callbacks=[])
    older.join()
    with (
        gm.Session(network(), mailbox=mailbox, algorithm=settings, node="a", lease_timeout=1.2, callbacks=[]) as newer,
        pytest.raises(gm.SessionFailed, match="Another process runs as node 'a'") as failed,
    ):
        for _ in range(100):
            newer.step()
            older.step()
            time.sleep(0.05)
    assert str(failed.value).count(failed.value.remedy) == 1


def test_invalid_algorithm_or_mailbox_is_refused() -> None:
    with pytest.raises(gm.ConfigurationError, match="no algorithm"):
        gm.Session(network(), mailbox=gm.MemoryMailbox(), algorithm="DiLoCo")  # type: ignore[arg-type]  # invalid
    with pytest.raises(gm.ConfigurationError, match="no mailbox"):
        gm.Session(network(), ranks=2)  # alone, it would train on one part of the data


async def test_missing_payloads_are_reported() -> None:
    mailbox = gm.MemoryMailbox()
    run_session(mailbox, gm.DiLoCo(sync_every=1, fragments=1))
    for key in [entry.key async for entry in mailbox.list("blobs/")]:
        await mailbox.delete(key)
    late = gm.Session(
        network(), mailbox=mailbox, algorithm=gm.DiLoCo(sync_every=1, fragments=1), lease_timeout=1.0, callbacks=[]
    )
    with pytest.raises(gm.RunMismatch, match="cannot be read"):
        late.join()


ALONE = replace(BARRIER, quorum_size=1, sync_every=4)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float64])
def test_global_model_is_temporary(dtype: torch.dtype) -> None:
    mailbox, module = gm.MemoryMailbox(), network().to(dtype)
    with gm.Session(module, mailbox=mailbox, algorithm=ALONE, callbacks=[]) as session:
        for _ in range(6):
            with torch.no_grad():
                for parameter in module.parameters():
                    parameter.add_(torch.full_like(parameter, 1 / 3))
            session.step()
        local = [parameter.detach().clone() for parameter in module.parameters()]
        committed = network(seed=5).to(dtype)
        gm.load_latest(committed, mailbox=mailbox)
        with pytest.raises(KeyboardInterrupt), session.global_model() as step:
            assert step == 6
            for global_value, expected in zip(module.parameters(), committed.parameters(), strict=True):
                assert torch.equal(global_value, expected)
            with pytest.raises(gm.SessionClosed, match="paused"):
                session.step()
            raise KeyboardInterrupt
        for before, after in zip(local, module.parameters(), strict=True):
            assert torch.equal(before, after)


def test_global_model_before_the_first_merge() -> None:
    module = network()
    bias = next(parameter for name, parameter in module.named_parameters() if name == "0.bias")
    with gm.Session(module, mailbox=gm.MemoryMailbox(), algorithm=ALONE, callbacks=[]) as session:
        with torch.no_grad():
            bias.fill_(5.0)
        with session.global_model() as step:
            assert step is None and bool((bias == 5.0).all())


def test_global_model_of_a_plain_model() -> None:
    toy = ToyModel()
    with gm.Session(toy, mailbox=gm.MemoryMailbox(), algorithm=ALONE, callbacks=[]) as session:
        for _ in range(5):
            toy.train(np.random.default_rng(0))
            session.step()
        local = {name: values.copy() for name, values in toy.values.items()}
        with session.global_model():
            assert not all(np.array_equal(local[name], values) for name, values in toy.values.items())
        assert all(np.array_equal(local[name], values) for name, values in toy.values.items())


def test_heartbeats_show_a_pause() -> None:
    mailbox = gm.MemoryMailbox()

    def newest_state() -> str:
        keys = sorted(entry.key for entry in mailbox._list_entries("live/heartbeats/", ""))
        return keys[-1].rsplit("/", 1)[1].split("-")[1][0]

    def becomes(state: str) -> bool:
        deadline = time.monotonic() + 30
        while newest_state() != state and time.monotonic() < deadline:
            time.sleep(0.01)
        return newest_state() == state

    with gm.Session(network(), mailbox=mailbox, algorithm=gm.DiLoCo(), callbacks=[]) as session:
        assert becomes("t")
        with session.pause(), session.global_model():
            assert becomes("e")
        assert becomes("t")


def test_elected_node_pauses_training() -> None:
    mailbox, settings, elected = (gm.MemoryMailbox(), gm.DiLoCo(sync_every=4, fragments=1), threading.Event())
    roles: list[bool] = []

    def watch(event: Any) -> None:
        if isinstance(event, SyncerRoleChanged):
            roles.append(event.is_syncer)
            elected.set()

    def train_other_node() -> None:
        options: dict[str, Any] = {"node": "a", "lease_timeout": 1.2, "callbacks": []}
        with gm.Session(ToyModel(), mailbox=mailbox, algorithm=settings, **options) as session:
            while not elected.wait(0.02):
                session.step()
            for _ in range(8):
                session.step()
                time.sleep(0.02)

    candidate = gm.Session(
        ToyModel(), mailbox=mailbox, algorithm=settings, node="b", role="either", lease_timeout=1.2, callbacks=[watch]
    )
    thread = threading.Thread(target=train_other_node)
    with candidate:
        thread.start()
        deadline = time.monotonic() + 60
        while len(roles) < 2 and time.monotonic() < deadline:
            candidate.step()
            time.sleep(0.02)
        thread.join()
    assert roles == [True, False]


def test_run_joins_trains_and_closes() -> None:
    module, optimizer = network(), None
    mailbox = gm.MemoryMailbox()
    session = gm.Session(module, mailbox=mailbox, algorithm=ALONE, callbacks=[])
    optimizer = torch.optim.AdamW(module.parameters(), 1e-2)
    session.run(lambda batch: train_step(module, optimizer, batch), [torch.ones(3, 8)] * 9)
    assert session.rounds_seen == 3 and session.merged_tokens == 9 * 3
    with pytest.raises(gm.SessionClosed):
        session.step()


class KillableSession(gm.Session):
    """A session that can end as after SIGKILL, without writing anything more."""

    def kill(self) -> None:
        participant = self.participant
        assert participant is not None and participant._state.waiting is not None
        participant._state.waiting.loop.run(participant._engine.stop())
        participant._exit._shut_down()


def save_checkpoint(session: gm.Session, module: torch.nn.Module, optimizer: torch.optim.Optimizer) -> dict[str, Any]:
    state = json.loads(json.dumps(session.state_dict()))
    return copy.deepcopy({"session": state, "model": module.state_dict(), "optimizer": optimizer.state_dict()})


LOSSY = replace(ALONE, delta_codec="INT2", error_feedback=0.95)


@pytest.mark.parametrize(
    "settings",
    [ALONE, LOSSY, replace(LOSSY, residual_dtype="BF16", fragments=2, commit_codec="INT4", alignment=gm.Adaptive())],
    ids=["plain", "lossy with feedback", "lossy with a narrow residual"],
)
def test_restored_training_is_bit_identical(settings: gm.DiLoCo) -> None:
    data = batches(3)
    uninterrupted = network()
    optimizer = torch.optim.AdamW(uninterrupted.parameters(), 1e-2)
    with gm.Session(uninterrupted, mailbox=gm.MemoryMailbox(), algorithm=settings, node="a", callbacks=[]) as session:
        for inputs in data[:44]:
            train_step(uninterrupted, optimizer, inputs)
            session.step(len(inputs))
    expected = session.token_accounting

    mailbox, module = gm.MemoryMailbox(), network()
    optimizer, position = torch.optim.AdamW(module.parameters(), 1e-2), 0
    checkpoint: dict[str, Any] | None = None
    for kill_at in (1, 3, 4, 9, 14, 15, 22, 29, 35, 42, 44):
        session = KillableSession(module, mailbox=mailbox, algorithm=settings, node="a", callbacks=[])
        if checkpoint is not None:
            session.load_state_dict(checkpoint["session"])
        session.join()
        while position < kill_at:
            train_step(module, optimizer, data[position])
            session.step(len(data[position]))
            position += 1
        if kill_at == 44:
            session.close()
            break
        checkpoint = save_checkpoint(session, module, optimizer)
        session.kill()
        module = network(seed=99)
        optimizer = torch.optim.AdamW(module.parameters(), 1e-2)
        module.load_state_dict(checkpoint["model"])
        optimizer.load_state_dict(checkpoint["optimizer"])
    for expected_values, values in zip(uninterrupted.parameters(), module.parameters(), strict=True):
        assert torch.equal(expected_values, values)
    assert session.token_accounting.is_balanced and session.token_accounting.fragments == expected.fragments


def test_remote_checkpoint_makes_restarts_bit_identical() -> None:
    data, settings = batches(0) * 3, replace(ALONE, overlap_steps=0)
    uninterrupted = network()
    optimizer = torch.optim.AdamW(uninterrupted.parameters(), 1e-2)
    with gm.Session(uninterrupted, mailbox=gm.MemoryMailbox(), algorithm=settings, callbacks=[]) as session:
        for inputs in data[:44]:
            train_step(uninterrupted, optimizer, inputs)
            session.step(len(inputs))

    class Position:
        at = 0

        def state_dict(self) -> dict[str, Any]:
            return {"at": self.at}

        def load_state_dict(self, state_dict: dict[str, Any]) -> None:
            self.at = state_dict["at"]

    mailbox, ends = gm.MemoryMailbox(), [*range(4, 44, 4), 44]
    for process, end in enumerate(ends):
        module, position, is_saved = (network(seed=process), Position(), threading.Event())
        optimizer = torch.optim.AdamW(module.parameters(), 1e-2)

        def watch(event: Any, is_saved: threading.Event = is_saved) -> None:
            if isinstance(event, RemoteCheckpointSaved):
                is_saved.set()

        session = KillableSession(
            module, mailbox=mailbox, algorithm=settings, node="a", callbacks=[watch],
            remote_checkpoint=TorchCheckpoint(module, optimizer, data=position), remote_checkpoint_every=4,
        )  # fmt: skip
        if process == 0:
            module.load_state_dict(network().state_dict())
        session.join()
        assert position.at == end - 4
        for inputs in data[position.at : end]:
            train_step(module, optimizer, inputs)
            position.at += 1
            session.step(len(inputs))
        if end == ends[-1]:
            session.close()
        else:
            assert is_saved.wait(30)
            session.kill()
    for expected_values, values in zip(uninterrupted.parameters(), module.parameters(), strict=True):
        assert torch.equal(expected_values, values)


def test_remote_checkpoint_needs_a_node_name() -> None:
    options: dict[str, Any] = {"mailbox": gm.MemoryMailbox(), "remote_checkpoint": TorchCheckpoint(network())}
    with pytest.raises(gm.ConfigurationError, match="fixed node name"):
        gm.Session(network(), algorithm=gm.DiLoCo(), **options)
    with pytest.raises(gm.ConfigurationError, match="remote_checkpoint_every"):
        gm.Session(network(), algorithm=gm.DiLoCo(), node="a", remote_checkpoint_every=0, **options)


def test_checkpoint_interval_needs_something_to_save() -> None:
    with pytest.raises(gm.ConfigurationError, match="remote_checkpoint_every=500 saves nothing without"):
        gm.Session(network(), mailbox=gm.MemoryMailbox(), node="a", remote_checkpoint_every=500)


def test_state_of_another_run_is_ignored() -> None:
    events: list[gm.Event] = []
    first = gm.Session(network(), mailbox=gm.MemoryMailbox(), algorithm=ALONE, callbacks=[])
    with first:
        state = first.state_dict()
    second = gm.Session(network(), mailbox=gm.MemoryMailbox(), algorithm=ALONE, callbacks=[events.append])
    second.load_state_dict(state)
    with second:
        assert second.global_step == 0
        with pytest.raises(gm.SessionClosed, match="after join"):
            second.load_state_dict(state)
    assert any("another run" in str(event) for event in events)


def test_signal_handler_may_interrupt_a_wait() -> None:
    sender = threading.Timer(0.3, os.kill, (os.getpid(), signal.SIGTERM))

    def send_when_it_waits(event: gm.Event) -> None:
        if isinstance(event, NodeWaiting) and sender.ident is None:
            sender.start()

    def handler(number: int, frame: object) -> None:
        raise SystemExit(143)

    options = {"algorithm": BARRIER, "min_nodes": 2, "callbacks": [send_when_it_waits]}
    session = gm.Session(network(), mailbox=gm.MemoryMailbox(), **options)
    previous = signal.signal(signal.SIGTERM, handler)
    try:
        with pytest.raises(SystemExit):
            session.join()
    finally:
        sender.cancel()
        signal.signal(signal.SIGTERM, previous)
    assert session.has_ended


def test_single_node_has_the_whole_batch() -> None:
    settings = gm.DiLoCo(global_batch_size=65)
    with gm.Session(network(), mailbox=gm.MemoryMailbox(), algorithm=settings) as session:
        assert session.batch_size == 65


def test_metrics_are_plain_numbers() -> None:
    with gm.Session(network(), mailbox=gm.MemoryMailbox(), algorithm=gm.DiLoCo(sync_every=1, fragments=1)) as session:
        for _ in range(3):
            session.step()
        figures = session.metrics()
    assert all(np.isfinite(value) for value in figures.values())
    assert figures["bytes_up"] > 0


def test_status_before_joining() -> None:
    session = gm.Session(network(), mailbox=gm.MemoryMailbox(), algorithm=gm.DiLoCo(), callbacks=[])
    assert (session.rounds_seen, session.merged_tokens, session.global_step, session.versions) == (0, 0, 0, ())
    assert not session.is_joined and not session.has_ended
    assert session.metrics()["live_nodes"] == 0


def test_token_accounting() -> None:
    settings = gm.DiLoCo(sync_every=2, fragments=2, overlap_steps=0)
    session = gm.Session(network(), mailbox=gm.MemoryMailbox(), algorithm=settings, node="a", callbacks=[])
    assert session.token_accounting.processed == 0 and session.token_accounting.is_balanced
    with session:
        for _ in range(5):
            session.step(samples=3)
        accounting = session.token_accounting
        assert accounting.processed == 15 and accounting.is_balanced and accounting.merged >= 9
        assert [tokens.processed for tokens in accounting.fragments] == [15, 15]
        assert accounting.merged_by_node == {"a": sum(tokens.merged for tokens in accounting.fragments)}
        assert [decision.merged for decision in accounting.decisions if decision.fragment == 0] == [3, 6, 6]
    left = session.token_accounting
    assert left.is_balanced
    assert left.in_flight == left.carried == 0
    assert session.token_accounting.processed == 15 and session.token_accounting.dropped.keys() <= {"left"}


def test_named_syncer_finishes_last() -> None:
    mailbox, events, steps = UnconditionalStore(), list[gm.Event](), {"a": 10, "b": 60}

    def train(node: str) -> None:
        options: dict[str, Any] = {"node": node, "syncer": "a", "min_nodes": 2, "lease_timeout": 3.0}
        if node == "a":
            options["callbacks"] = [events.append]
        with gm.Session(ToyModel(), mailbox=mailbox, algorithm=LOCAL_SGD, **options) as session:
            for _ in range(steps[node]):
                session.step()

    threads = [threading.Thread(target=train, args=(node,), daemon=True) for node in steps]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(30)
    assert not any(thread.is_alive() for thread in threads)
    waits = [str(event) for event in events if isinstance(event, NodeWaiting)]
    assert "finished training; waiting for b, because no other machine can merge" in waits
    committed = [event.participants for event in events if isinstance(event, RoundCommitted)]
    assert committed[-1] == ("b",)


def test_samples_beside_tokens_are_noticed_at_the_first_merge(caplog: pytest.LogCaptureFixture) -> None:
    mailbox = gm.MemoryMailbox()

    def train(node: str, count: int) -> None:
        with gm.Session(ToyModel(), mailbox=mailbox, algorithm=LOCAL_SGD, node=node, min_nodes=2) as session:
            for _ in range(LOCAL_SGD.sync_every):
                session.step(count)

    threads = [threading.Thread(target=train, args=node) for node in (("a", 8), ("b", 8 * 1024))]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    warnings = [record.getMessage() for record in caplog.records if record.levelno == logging.WARNING]
    assert warnings == 2 * [
        "Node a counts 8 per step and node b 8,192: one of them probably counts samples, and the other tokens. "
        "Count the same on every node; until then, merges weight the nodes by their steps."
    ]


class FullMailbox(gm.MemoryMailbox):
    """Never finishes a write after ``is_full`` is set, as on a full disk."""

    is_full = threading.Event()

    async def put(self, key: str, *arguments: Any, **options: Any) -> Any:
        if self.is_full.is_set():
            await asyncio.Event().wait()
        return await super().put(key, *arguments, **options)


@pytest.mark.parametrize("algorithm", [gm.DiLoCo(sync_every=2, fragments=1), gm.FactoredGossip.global_m1(sync_every=2)])
def test_close_ends_on_a_full_store(algorithm: gm.DiLoCo | gm.FactoredGossip, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(node_base, "LEAVE_MARGIN_SECONDS", 0.2)
    monkeypatch.setattr(node_base, "LEASE_RELEASE_SECONDS", 0.2)
    events: list[gm.Event] = []
    mailbox, module = FullMailbox(), torch.nn.Linear(4, 4)
    mailbox.is_full = threading.Event()
    session = gm.Session(
        module, mailbox=mailbox, algorithm=algorithm, node="a", close_timeout=0.3, callbacks=[events.append]
    )
    with session:
        session.step()
        mailbox.is_full.set()
        session.step(), session.step()
    reasons = [event.reason for event in events if isinstance(event, SessionEnded)]
    assert len(reasons) == 1 and "did not answer while leaving" in reasons[0]


class SilentMailbox(gm.MemoryMailbox):
    """Answers no request after ``is_down`` is set, and can't even be closed."""

    def __init__(self) -> None:
        super().__init__("silent")
        self.is_down = threading.Event()

    async def _answer(self) -> None:
        if self.is_down.is_set():
            await asyncio.Event().wait()

    async def put(self, *arguments: Any, **options: Any) -> Any:
        await self._answer()
        return await super().put(*arguments, **options)

    async def get(self, *arguments: Any, **options: Any) -> Any:
        await self._answer()
        return await super().get(*arguments, **options)

    async def create(self, *arguments: Any, **options: Any) -> Any:
        await self._answer()
        return await super().create(*arguments, **options)

    async def delete(self, *arguments: Any, **options: Any) -> Any:
        await self._answer()
        return await super().delete(*arguments, **options)

    async def close(self) -> None:
        await self._answer()


def test_close_ends_on_a_silent_store(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(node_base, "LEAVE_MARGIN_SECONDS", 0.2)
    monkeypatch.setattr(node_base, "LEASE_RELEASE_SECONDS", 0.2)
    monkeypatch.setattr(retries_and_timeouts, "CLOSE_SECONDS", 0.2)
    mailbox, module = SilentMailbox(), torch.nn.Linear(4, 4)
    session = gm.Session(
        module, mailbox=mailbox, algorithm=gm.DiLoCo(sync_every=50), node="a", ranks=2, close_timeout=0.3, callbacks=()
    )
    with session:
        units = session.shared_queue(8, block=2)
        for _ in range(3):
            unit = units.take()
            assert unit is not None
            units.mark_trained(unit)
            session.step()
        mailbox.is_down.set()
        started = time.monotonic()
    assert time.monotonic() - started < 20


def test_close_ends_on_a_blocked_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Operations block forever, as on a hard mount whose file server is down."""
    monkeypatch.setattr(node_base, "LEAVE_MARGIN_SECONDS", 0.2)
    monkeypatch.setattr(node_base, "LEASE_RELEASE_SECONDS", 0.2)
    monkeypatch.setattr(directory, "CLOSE_SECONDS", 0.2)
    is_blocked, is_over = threading.Event(), threading.Event()

    class BlockedDirectory(gm.DirectoryMailbox):
        def _translate_errors(self, work: Any) -> Any:
            if is_blocked.is_set():
                is_over.wait()
            return super()._translate_errors(work)

    session = gm.Session(
        torch.nn.Linear(4, 4),
        mailbox=BlockedDirectory(tmp_path),
        algorithm=gm.DiLoCo(sync_every=2, fragments=1),
        node="a",
        close_timeout=0.3,
        callbacks=(),
    )
    try:
        with session:
            session.step()
            is_blocked.set()
            session.step(), session.step()
            started = time.monotonic()
        assert time.monotonic() - started < 20
    finally:
        is_over.set()


def test_all_waits_of_close_share_one_time_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    """With a rank, claimed units and a round in progress, each wait used to take the whole limit for itself."""
    monkeypatch.setattr(node_base, "LEAVE_MARGIN_SECONDS", 0.2)
    monkeypatch.setattr(node_base, "LEASE_RELEASE_SECONDS", 0.2)
    monkeypatch.setattr(retries_and_timeouts, "CLOSE_SECONDS", 0.2)
    mailbox, algorithm = SilentMailbox(), gm.DiLoCo(sync_every=2, fragments=1)
    session = gm.Session(
        torch.nn.Linear(4, 4), mailbox=mailbox, algorithm=algorithm, node="a", ranks=2, close_timeout=3, callbacks=()
    )
    with session:
        session.shared_queue(8, block=2).take()
        session.step()
        mailbox.is_down.set()
        session.step(), session.step()
        began = time.monotonic()
    assert time.monotonic() - began < 6


def test_dead_endpoint_is_an_error_with_its_address(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(wiring, "CONNECT_SECONDS", 0.5)

    class DeadMailbox(gm.MemoryMailbox):
        async def list(self, prefix: str, *, after: str = "") -> AsyncIterator[Entry]:
            raise gm.MailboxUnavailable("Connection refused.")
            yield

    session = gm.Session(torch.nn.Linear(4, 4), mailbox=DeadMailbox("typo"), algorithm=gm.DiLoCo(), callbacks=())
    with pytest.raises(gm.MailboxUnavailable) as caught:
        session.join()
    assert str(caught.value).startswith("Could not connect to memory://typo for ")
    assert str(caught.value).endswith(" s: Connection refused. Check the address, the bucket's name and the network.")


def test_reported_loss_is_in_the_commits(tmp_path: Path) -> None:
    model = ToyModel()
    with gm.Session(model, mailbox=tmp_path, algorithm=replace(LOCAL_SGD, quorum_size=1), node="a") as session:
        session.report_loss(torch.tensor(2.5, requires_grad=True))
        for _ in range(10):
            model._flat -= 1e-3
            session.step()
    commits = [json.loads(path.read_text()) for path in sorted((tmp_path / "commits").rglob("*-0"))]
    assert commits and all(commit["participants"][0]["loss"] == 2.5 for commit in commits)
