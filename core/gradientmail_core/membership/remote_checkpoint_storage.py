"""Remote checkpoints: the whole state of a node in the mailbox, for the next process with its name.

    checkpoints/{node}/{number}-{incarnation}/{part}     the state, in parts of at most 64 MiB
    checkpoints/{node}/{number}-{incarnation}/record     the digests of the parts, written last

Older checkpoints are deleted after the record is written. So one complete checkpoint exists wherever a process dies,
and never more than two. Each process writes to its own folder, because the last write of a dead process may arrive
late.
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated

from msgspec import Meta

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.events import RemoteCheckpointSkipped
from gradientmail_core.membership.run import Host
from gradientmail_core.protocol.create_once import bounded_get
from gradientmail_core.protocol.records import FORMAT, MAX_RECORD_BYTES, digest
from gradientmail_core.protocol.saved_state import SavedState, StateReader, decode_state, encode_state
from gradientmail_core.protocol.strict_json import Rejected, Sha256, canonical_json, decode

REMOTE_CHECKPOINTS = "checkpoints/"
PART_BYTES = 64 * 2**20  # takes seconds on a usual connection, so an interrupted upload loses little
MAX_PARTS = 10_000  # keys have four digits for them
MAX_BYTES = 64 * 2**30  # bounds the memory that a false record can make a node allocate
FALLBACK_OLDER = "continuing from the checkpoint before it"
FALLBACK_FRESH = "starting like a new node, from the run's newest parameters"
_KEY = re.compile(r"checkpoints/([^/]+)/(\d{10}-[0-9a-f]{16})/(record|\d{4})\Z", re.ASCII)


@dataclass(frozen=True, slots=True)
class _StoredRecord:
    format: int
    run: str
    node: str
    size: Annotated[int, Meta(ge=0, le=MAX_BYTES)]
    parts: Annotated[tuple[Sha256, ...], Meta(max_length=MAX_PARTS)]


@dataclass(frozen=True, slots=True)
class RemoteCheckpointKey:
    """The parsed key of an object that belongs to a checkpoint in the mailbox.

    Attributes:
        node: The node that saved the checkpoint.
        folder: The name of the checkpoint's folder. These names sort from old to new.
        is_record: Whether the object is the record, which is written last, and not a part of the state.
    """

    node: str
    folder: str
    is_record: bool


def parse_checkpoint_key(key: str) -> RemoteCheckpointKey | None:
    """Parse the key of a remote checkpoint's part or record; return None for any other key."""
    match = _KEY.match(key)
    return None if match is None else RemoteCheckpointKey(match[1], match[2], match[3] == "record")


class RemoteCheckpointStore:
    """Saves one node's training checkpoint in the mailbox, and loads it again after a restart.

    A session with ``remote_checkpoint`` creates it, and runs its coroutines on the engine thread.

    Args:
        run: The run's id. Checkpoints of other runs aren't loaded.
    """

    def __init__(self, host: Host, run: str) -> None:
        self._host = host
        self._run = run
        self._prefix = f"{REMOTE_CHECKPOINTS}{host.node}/"
        self._newest_number: int | None = None

    async def save(self, state: SavedState) -> int:
        """Upload ``state`` as the node's new checkpoint, delete the older ones, and return its size in bytes.

        Raises:
            ConfigurationError: The state is too large or can't be encoded.
        """
        body = await self._host.clock.compute(lambda: encode_state(state))
        if len(body) > min(MAX_BYTES, MAX_PARTS * PART_BYTES):
            raise ConfigurationError(
                f"A remote checkpoint of {len(body):,} bytes is too large.", "Save checkpoints on disk instead."
            )
        folder = f"{self._prefix}{await self._next_number():010d}-{self._host.incarnation}/"
        digests = []
        for index, start in enumerate(range(0, len(body), PART_BYTES)):
            part = body[start : start + PART_BYTES]
            digests.append(digest(part))
            await self._host.mailbox.put(f"{folder}{index:04d}", part)
        record = {"run": self._run, "node": self._host.node, "size": len(body), "parts": digests, "format": FORMAT}
        await self._host.mailbox.put(f"{folder}record", canonical_json(record))
        await self._delete_older(folder)
        return len(body)

    async def load_newest(self, read: StateReader = decode_state) -> SavedState | None:
        """Return the state of the newest complete checkpoint; None if there is none.

        Emits :class:`RemoteCheckpointSkipped` for newer checkpoints that are damaged or incomplete.
        """
        skipped: dict[str, str] = {}
        newest: SavedState | None = None
        for folder in sorted({folder for folder, _ in await self._list_objects()}, reverse=True):
            state = await self._load(folder, read)
            if isinstance(state, SavedState):
                newest = state
                break
            skipped[folder] = state.reason
        for folder, reason in skipped.items():
            fallback = FALLBACK_FRESH if newest is None else FALLBACK_OLDER
            self._host.emit(RemoteCheckpointSkipped(self._host.node, folder.rstrip("/"), reason, fallback))
        return newest

    async def _next_number(self) -> int:
        """Reserve and return the number for the next checkpoint. The first call lists the existing ones."""
        if self._newest_number is None:
            numbers = [self._parse_number(folder) for folder, _ in await self._list_objects()]
            self._newest_number = max(numbers, default=-1)
        self._newest_number += 1
        return self._newest_number

    def _parse_number(self, folder: str) -> int:
        return int(folder.removeprefix(self._prefix).partition("-")[0])

    async def _list_objects(self) -> list[tuple[str, str]]:
        """Return the folder and the key of each object of this node's checkpoints."""
        objects = []
        async for entry in self._host.mailbox.list(self._prefix):
            key = parse_checkpoint_key(entry.key)
            if key is not None and key.node == self._host.node:
                objects.append((f"{self._prefix}{key.folder}/", entry.key))
        return objects

    async def _delete_older(self, newest_folder: str) -> None:
        """Delete the older checkpoints, records first: a checkpoint without a record counts as incomplete."""
        older = [
            key
            for folder, key in await self._list_objects()
            if folder != newest_folder and self._parse_number(folder) <= self._parse_number(newest_folder)
        ]
        for key in sorted(older, key=lambda key: not key.endswith("/record")):
            await self._host.mailbox.delete(key)

    async def _load(self, folder: str, read: StateReader) -> SavedState | Rejected:
        """Download and decode the checkpoint in ``folder``, or return why it is incomplete or damaged."""
        body = await bounded_get(self._host.mailbox, f"{folder}record", MAX_RECORD_BYTES)
        if body is None:
            return Rejected("it was never finished")
        record = decode(body, _StoredRecord, MAX_RECORD_BYTES, format=FORMAT, run=self._run, node=self._host.node)
        if isinstance(record, Rejected):
            return Rejected(f"its record is invalid: {record.reason}")
        state = await self._read_parts(folder, record.size, record.parts)
        return state if isinstance(state, Rejected) else read(state)

    async def _read_parts(self, folder: str, size: int, digests: Sequence[str]) -> bytearray | Rejected:
        """Download and join a checkpoint's parts, or return why they don't match the expected digests and size."""
        body = bytearray()
        for index, expected in enumerate(digests):
            part = await bounded_get(self._host.mailbox, f"{folder}{index:04d}", min(PART_BYTES, size - len(body)))
            if part is None:
                return Rejected(f"its part {index:04d} is missing")
            if digest(part) != expected:
                return Rejected(f"its part {index:04d} is damaged")
            body += part
        return body if len(body) == size else Rejected("its size is not what its record names")
