"""Remote checkpoints: the whole state of a node in the mailbox, for the next process with its name.

    checkpoints/{node}/{number}-{incarnation}/{part}     a part of the state, as ``state_parts.py`` stores it
    checkpoints/{node}/{number}-{incarnation}/record     the digests of the parts, written last

Older checkpoints are deleted after the record is written. So one complete checkpoint exists wherever a process dies,
and never more than two. Each process writes to its own folder, because the last write of a dead process may arrive
late.
"""

import re
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import TypeAlias

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.events import RemoteCheckpointSkipped
from gradientmail_core.membership.run import Host
from gradientmail_core.membership.state_parts import (
    MAX_BYTES,
    PART_BYTES,
    group_by_size,
    load_state,
    upload_part,
    write_record,
)
from gradientmail_core.protocol.saved_state import SavedState, describe_array
from gradientmail_core.protocol.strict_json import Rejected

REMOTE_CHECKPOINTS = "checkpoints/"
FALLBACK_OLDER = "continuing from the checkpoint before it"
FALLBACK_FRESH = "starting like a new node, from the run's newest parameters"
_KEY = re.compile(r"checkpoints/([^/]+)/(\d{10}-[0-9a-f]{16})/(record|\d{4,6})\Z", re.ASCII)

Loader: TypeAlias = Callable[[Host, str, str], Awaitable[SavedState | Rejected]]
""":func:`load_checkpoint`, or a function of ``migrate`` that also loads the checkpoints of earlier releases."""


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


async def load_checkpoint(host: Host, folder: str, run: str) -> SavedState | Rejected:
    """Download the checkpoint in ``folder``, or return why it is incomplete or damaged."""
    loaded = await load_state(host, f"{folder}record", run)
    return loaded if isinstance(loaded, Rejected) else next(iter(loaded.losses), loaded.state)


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
        sizes = {name: array.nbytes for name, array in state.arrays.items()}
        if (size := sum(sizes.values())) > MAX_BYTES:
            raise ConfigurationError(
                f"A remote checkpoint of {size:,} bytes is too large.", "Save checkpoints on disk instead."
            )
        for name, array in state.arrays.items():
            describe_array(name, array)  # a checkpoint that can never be finished must leave no parts
        folder = f"{self._prefix}{await self._next_number():010d}-{self._host.incarnation}/"
        parts = []
        for number, names in enumerate(group_by_size(sizes, PART_BYTES) or [()]):
            values = partial(SavedState, {name: state.arrays[name] for name in names}, {} if number else state.plain)
            parts.append(await upload_part(self._host, folder, number, values))
        await write_record(self._host, f"{folder}record", self._run, parts, {})
        await self._delete_older(folder)
        return sum(part.size for part in parts)

    async def load_newest(self, load: Loader = load_checkpoint) -> SavedState | None:
        """Return the state of the newest complete checkpoint; None if there is none.

        Emits :class:`RemoteCheckpointSkipped` for newer checkpoints that are damaged or incomplete.
        """
        skipped: dict[str, str] = {}
        newest: SavedState | None = None
        for folder in sorted({folder for folder, _ in await self._list_objects()}, reverse=True):
            state = await load(self._host, folder, self._run)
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
