import asyncio
from collections.abc import Callable

import numpy as np
import pytest

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.events import RemoteCheckpointSkipped
from gradientmail_core.mailbox import MemoryMailbox
from gradientmail_core.mailbox.base import Body
from gradientmail_core.membership import remote_checkpoint_storage
from gradientmail_core.membership.remote_checkpoint_storage import FALLBACK_FRESH, FALLBACK_OLDER, RemoteCheckpointStore
from gradientmail_core.protocol.saved_state import SavedState
from tests.core.membership.parts import Place
from tests.core.protocol.saved_states import is_same_state, make_state

RUN = "5a" * 16


@pytest.fixture(autouse=True)
def small_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(remote_checkpoint_storage, "PART_BYTES", 256)


async def test_new_checkpoint_replaces_the_older_one(place: Place) -> None:
    store = RemoteCheckpointStore(place.host("a"), RUN)
    assert await store.load_newest() is None
    for value in (1.0, 2.0, 3.0):
        await store.save(make_state(value))
    assert is_same_state(await store.load_newest(), make_state(3.0))
    keys = place.listed("checkpoints/a/")
    assert len({key.rsplit("/", 1)[0] for key in keys}) == 1 and len(keys) == 3, "two parts and a record"


@pytest.mark.parametrize("arrays", [{}, {"none": np.zeros(0)}, make_state(1.0).arrays])
async def test_loaded_arrays_can_be_trained_in_place(place: Place, arrays) -> None:
    store = RemoteCheckpointStore(place.host("a"), RUN)
    await store.save(SavedState(arrays, {"epoch": 2}))
    loaded = await store.load_newest()
    assert is_same_state(loaded, SavedState(arrays, {"epoch": 2}))
    assert all(array.flags.writeable and array.flags.aligned for array in loaded.arrays.values())


@pytest.mark.parametrize(("arrays", "plain"), [({"large": np.zeros(999, complex)}, {}), ({}, {"epoch": object()})])
async def test_state_that_cannot_be_encoded_leaves_nothing(place: Place, arrays, plain) -> None:
    with pytest.raises(ConfigurationError):
        await RemoteCheckpointStore(place.host("a"), RUN).save(SavedState({**make_state(1.0).arrays, **arrays}, plain))
    assert not place.listed("checkpoints/")


async def test_checkpoint_belongs_to_one_node_and_run(place: Place) -> None:
    await RemoteCheckpointStore(place.host("a"), RUN).save(make_state(1.0))
    restarted = RemoteCheckpointStore(place.host("a"), RUN)
    assert is_same_state(await restarted.load_newest(), make_state(1.0))
    assert await RemoteCheckpointStore(place.host("a-1"), RUN).load_newest() is None
    assert await RemoteCheckpointStore(place.host("a"), "6b" * 16).load_newest() is None
    await restarted.save(make_state(2.0))
    assert is_same_state(await RemoteCheckpointStore(place.host("a"), RUN).load_newest(), make_state(2.0))


async def test_older_checkpoint_replaces_a_damaged_one(place: Place) -> None:
    older, newer = RemoteCheckpointStore(place.host("a"), RUN), RemoteCheckpointStore(place.host("a"), RUN)
    await older.save(make_state(1.0))
    older_objects = {key: await place.mailbox.get(key) for key in place.listed("checkpoints/")}
    await newer.save(make_state(2.0))
    damaged_key = next(key for key in place.listed("checkpoints/") if key.endswith("/000001"))
    await place.mailbox.put(damaged_key, b"junk")
    assert await newer.load_newest() is None
    for key, body in older_objects.items():
        await place.mailbox.put(key, body or b"")
    assert is_same_state(await newer.load_newest(), make_state(1.0))


def truncate(body: bytes) -> bytes:
    return body[: len(body) // 2]


def flip_bit(body: bytes) -> bytes:
    return body[:10] + bytes([body[10] ^ 1]) + body[11:]


@pytest.mark.parametrize("has_older", [False, True])
@pytest.mark.parametrize(
    ("part", "damage", "reason"),
    [
        ("000001", truncate, "its part 1 is damaged"),
        ("000001", flip_bit, "its part 1 is damaged"),
        ("000001", None, "its part 1 is missing"),
        ("record", truncate, "its record is"),
        ("record", flip_bit, "its record is"),
        ("record", None, "never finished"),
    ],
)
async def test_skipped_checkpoint_is_reported(
    place: Place, part: str, damage: Callable[[bytes], bytes] | None, reason: str, has_older: bool
) -> None:
    host = place.host("a")
    await RemoteCheckpointStore(host, RUN).save(make_state(1.0))
    older = {key: await place.mailbox.get(key) or b"" for key in place.listed("checkpoints/")}
    await RemoteCheckpointStore(host, RUN).save(make_state(2.0))
    assert not place.events(RemoteCheckpointSkipped)
    damaged_key = next(key for key in place.listed("checkpoints/") if key.endswith(part))
    body = await place.mailbox.get(damaged_key) or b""
    await place.mailbox.delete(damaged_key)
    if damage is not None:
        await place.mailbox.put(damaged_key, damage(body))
    for key, older_body in older.items() if has_older else ():
        await place.mailbox.put(key, older_body)
    state = await RemoteCheckpointStore(host, RUN).load_newest()
    assert state is None if not has_older else is_same_state(state, make_state(1.0))
    events = place.events(RemoteCheckpointSkipped)
    assert [(event.node, event.checkpoint) for event in events] == [("a", damaged_key.rsplit("/", 1)[0])]
    assert reason in events[0].reason
    assert events[0].fallback == (FALLBACK_OLDER if has_older else FALLBACK_FRESH)


class DyingMailbox(MemoryMailbox):
    """Ends its process before or after the ``after``-th write."""

    def __init__(self, inner: MemoryMailbox, after: int) -> None:
        super().__init__("dying")
        self._inner, self._left = inner, after
        self.list, self.get = inner.list, inner.get  # type: ignore[method-assign]  # reads never fail

    def _count_down(self) -> None:
        self._left -= 1
        if self._left < 0:
            raise asyncio.CancelledError

    async def put(self, key: str, body: Body) -> None:
        self._count_down()
        await self._inner.put(key, body)
        self._count_down()

    async def delete(self, key: str) -> None:
        self._count_down()
        await self._inner.delete(key)
        self._count_down()


async def test_one_complete_checkpoint_survives_any_crash(place: Place) -> None:
    for after in range(60):
        place.mailbox = MemoryMailbox("run")
        await RemoteCheckpointStore(place.host("a"), RUN).save(make_state(1.0))
        dying = place.host("a", DyingMailbox(place.mailbox, after))
        has_died = False
        try:
            await RemoteCheckpointStore(dying, RUN).save(make_state(2.0))
        except asyncio.CancelledError:
            has_died = True
        restarted = RemoteCheckpointStore(place.host("a"), RUN)
        state = await restarted.load_newest()
        assert state is not None and state.plain["rate"] in (1.0, 2.0)
        assert is_same_state(state, make_state(1.0 if state.plain["rate"] == 1.0 else 2.0))
        await restarted.save(make_state(3.0))
        assert is_same_state(await restarted.load_newest(), make_state(3.0))
        assert len({key.rsplit("/", 1)[0] for key in place.listed("checkpoints/")}) == 1
        if not has_died:
            return
    raise AssertionError("saving never succeeded")
