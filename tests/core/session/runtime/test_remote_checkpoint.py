import asyncio
import threading
from typing import Any, ClassVar

import numpy as np
import pytest

import gradientmail_core as gm
from gradientmail_core.events import (
    RemoteCheckpointFailed,
    RemoteCheckpointIncomplete,
    RemoteCheckpointSaved,
    RunResumed,
    log_event,
)
from gradientmail_core.mailbox.base import list_all
from gradientmail_core.membership.remote_checkpoint_storage import RemoteCheckpointStore
from gradientmail_core.protocol.saved_state import SavedState
from tests.simulator.node import ToyModel

SETTINGS = gm.DiLoCo(sync_every=4, fragments=1)


class CountingTrainer:
    """Its state is how often it was saved."""

    def __init__(self) -> None:
        self.saves = 0
        self.loaded: SavedState | None = None

    def save(self) -> SavedState:
        self.saves += 1
        return SavedState({"saves": np.array([self.saves])}, {"saves": self.saves})

    def load(self, state: SavedState) -> bool | None:
        self.loaded = state
        return None


def make_session(mailbox: gm.MemoryMailbox, trainer: CountingTrainer, callback: Any, node: str = "a") -> gm.Session:
    return gm.Session(
        ToyModel(),
        mailbox=mailbox,
        algorithm=SETTINGS,
        node=node,
        remote_checkpoint=trainer,
        remote_checkpoint_every=2,
        callbacks=[callback],
    )


def save_one_checkpoint(mailbox: gm.MemoryMailbox) -> list[RemoteCheckpointSaved]:
    """Train node ``a`` for two steps, and return its events."""
    is_saved, events = threading.Event(), list[RemoteCheckpointSaved]()

    def watch(event: Any) -> None:
        if isinstance(event, RemoteCheckpointSaved):
            events.append(event)
            is_saved.set()

    trainer = CountingTrainer()
    with make_session(mailbox, trainer, watch) as session:
        session.step()
        assert trainer.saves == 0
        session.step()
        assert trainer.saves == 1 and is_saved.wait(30)
    return events


def test_next_process_of_the_node_continues() -> None:
    mailbox = gm.MemoryMailbox()
    assert [(event.node, event.step) for event in save_one_checkpoint(mailbox)] == [("a", 2)]
    for node, expected in (("a", {"saves": 1}), ("b", None)):
        trainer = CountingTrainer()
        with make_session(mailbox, trainer, lambda event: None, node):
            assert (trainer.loaded.plain if trainer.loaded is not None else None) == expected


@pytest.mark.parametrize("plain", [{"trainer": {}, "session": {}}, {"trainer": {}}, {}])
def test_checkpoint_without_session_state_is_skipped(plain: dict[str, object]) -> None:
    mailbox, messages = gm.MemoryMailbox(), list[str]()
    save_one_checkpoint(mailbox)
    with make_session(mailbox, CountingTrainer(), lambda event: None, "b") as other:
        assert other.participant._state.waiting is not None and other.participant._engine is not None
        other.participant._state.waiting.loop.run(
            RemoteCheckpointStore(other.participant._host, other.participant._engine.run_id).save(SavedState({}, plain))
        )
    trainer = CountingTrainer()
    with make_session(mailbox, trainer, lambda event: messages.append(str(event)), "b"):
        assert trainer.loaded is None
    assert any("skipped a remote checkpoint of node b" in line for line in messages)


async def damage_checkpoint(mailbox: gm.MemoryMailbox) -> str:
    key = next(entry.key for entry in await list_all(mailbox, "checkpoints/") if entry.key.endswith("/000000"))
    await mailbox.put(key, b"junk")
    return key


def test_damaged_checkpoint_is_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    mailbox = gm.MemoryMailbox()
    save_one_checkpoint(mailbox)
    key = asyncio.run(damage_checkpoint(mailbox))
    trainer = CountingTrainer()
    with make_session(mailbox, trainer, log_event):
        assert trainer.loaded is None
    warnings = [record.message for record in caplog.records if record.levelname == "WARNING"]
    name = key.rsplit("/", 1)[0]
    assert [line for line in warnings if name in line and "part 0 is damaged" in line and "newest parameters" in line]


def test_omitted_parts_are_reported_once() -> None:
    class IncompleteTrainer(CountingTrainer):
        omitted: ClassVar[dict[str, str]] = {"the place in the data": "its loader does not tell"}

        def save(self) -> SavedState:
            self.saves += 1
            return SavedState({}, {"no JSON": object()})

    events, failed = list[gm.Event](), threading.Event()

    def watch(event: gm.Event) -> None:
        events.append(event)
        if isinstance(event, RemoteCheckpointFailed):
            failed.set()

    with make_session(gm.MemoryMailbox(), IncompleteTrainer(), watch) as session:
        for _ in range(6):
            session.step()
            assert session.is_joined
        assert failed.wait(30)
    assert [(event.part, event.reason) for event in events if isinstance(event, RemoteCheckpointIncomplete)] == [
        ("the place in the data", "its loader does not tell")
    ]


def test_loaded_state_has_priority() -> None:
    mailbox = gm.MemoryMailbox()
    save_one_checkpoint(mailbox)
    trainer = CountingTrainer()
    session = make_session(mailbox, trainer, lambda event: None)
    with make_session(mailbox, CountingTrainer(), lambda event: None, "b") as other:
        state = other.state_dict()
    session.load_state_dict(state)
    with session:
        assert trainer.loaded is None


def test_trainer_may_decline_a_checkpoint() -> None:
    mailbox = gm.MemoryMailbox()
    save_one_checkpoint(mailbox)

    class DecliningTrainer(CountingTrainer):
        def load(self, state: SavedState) -> bool:
            return False

    events = list[gm.Event]()
    with make_session(mailbox, DecliningTrainer(), events.append):
        assert not [event for event in events if isinstance(event, RunResumed)]
