"""Stores a node's training state in a folder of the mailbox. Remote checkpoints and handovers both have this layout::

    {folder}/{number:06d}    a part: a safetensors file with some of the state's values
    {folder}/{name}          the record: the number, size and digest of each part

Each part can be read by itself. So only one at a time is encoded in memory, and a handover can do without some.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Annotated, Final, NamedTuple

from msgspec import Meta

from gradientmail_core.membership.run import Host
from gradientmail_core.protocol.create_once import bounded_get, get_payload
from gradientmail_core.protocol.records import FORMAT, MAX_RECORD_BYTES, digest
from gradientmail_core.protocol.saved_state import Array, SavedState, StateReader, decode_state, encode_state
from gradientmail_core.protocol.strict_json import Count, Rejected, Sha256, canonical_json, decode
from gradientmail_core.utils.clock import read_device

PART_BYTES: Final = 64 * 2**20  # takes seconds on a usual connection, so an interrupted upload loses little
MAX_BYTES: Final = 64 * 2**30  # bounds the memory that a false record can make a node allocate


class Part(NamedTuple):
    """An uploaded part of a state: the number in its key, its size in bytes, and its SHA-256."""

    number: Count
    size: Annotated[int, Meta(ge=0, le=MAX_BYTES)]
    digest: Sha256

    def key(self, folder: str) -> str:
        return f"{folder}{self.number:06d}"


@dataclass(frozen=True, slots=True)
class _Record:
    format: int
    run: str
    parts: tuple[Part, ...]
    position: Mapping[str, object]


@dataclass(frozen=True, slots=True)
class LoadedState:
    """The ``state`` in all usable parts, the record's ``position``, and why each other part can't be used."""

    state: SavedState
    position: Mapping[str, object]
    losses: tuple[Rejected, ...]


def group_by_size(sizes: Mapping[str, int], max_bytes: int) -> tuple[tuple[str, ...], ...]:
    """Divide names into groups of at most ``max_bytes``, given the bytes of each. A larger one is a group of its own.

    Small ones come first, so that an interrupted upload has saved as many as possible.
    """
    groups: list[list[str]] = []
    group_bytes = 0
    for name in sorted(sizes, key=lambda name: (sizes[name], name)):
        if not groups or group_bytes + sizes[name] > max_bytes:
            groups.append([])
            group_bytes = 0
        groups[-1].append(name)
        group_bytes += sizes[name]
    return tuple(tuple(group) for group in groups)


async def upload_part(host: Host, folder: str, number: int, read: Callable[[], SavedState]) -> Part:
    """Upload the values that ``read`` returns. It is called on a thread on which it may wait for a GPU."""

    def encode() -> tuple[memoryview, Part]:
        body = encode_state(read())
        return body, Part(number, len(body), digest(body))

    body, part = await read_device(host.clock, encode)
    await host.uploader.upload(host.mailbox, host.clock, part.key(folder), body)
    return part


async def write_record(host: Host, key: str, run: str, parts: Iterable[Part], position: Mapping[str, object]) -> None:
    """Write or replace the record of the uploaded ``parts``. ``position`` is plain JSON, which needs no part."""
    await host.mailbox.put(key, canonical_json(_Record(FORMAT, run, tuple(parts), position)))


async def load_state(host: Host, key: str, run: str, read: StateReader = decode_state) -> LoadedState | Rejected:
    """Download the state whose record is at ``key``, or return why that record can't be used."""
    body = await bounded_get(host.mailbox, key, MAX_RECORD_BYTES)
    if body is None:
        return Rejected("it was never finished")
    record = decode(body, _Record, MAX_RECORD_BYTES, format=FORMAT, run=run)
    if isinstance(record, Rejected):
        return Rejected(f"its record is invalid: {record.reason}")
    arrays: dict[str, Array] = {}
    plain: dict[str, object] = {}
    losses = []
    for part in record.parts:
        content = await get_payload(host.mailbox, part.key(f"{key.rpartition('/')[0]}/"), part.size)
        if content is None or digest(content) != part.digest:
            losses.append(Rejected(f"its part {part.number} is {'missing' if content is None else 'damaged'}"))
        elif isinstance(state := read(bytearray(content)), Rejected):  # a trainer may train in these arrays
            losses.append(state)
        else:
            arrays.update(state.arrays)
            plain.update(state.plain)
    return LoadedState(SavedState(arrays, plain), record.position, tuple(losses))
