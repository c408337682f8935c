"""Stores weights that a script has made itself, such as a moving average, for the machines that lack them.

The parts are written first and the record last. The first record wins::

    job/weights/{name}/{owner}-{part:06d}   fp32 values
    job/weights/{name}/record

The large states of a loop's objects are stored in the same way, under the name ``object-{number:010d}-{digest}``. The
``number`` says when a state was taken, and grows with the job.
"""

import asyncio
import re
from collections.abc import Callable, Collection, Coroutine, Sequence
from dataclasses import dataclass
from typing import Final

import numpy as np
from numpy.typing import NDArray

from gradientmail_core.mailbox.base import list_all
from gradientmail_core.membership.run import Host
from gradientmail_core.protocol.create_once import Created, bounded_get, create_once
from gradientmail_core.protocol.keys import JOB
from gradientmail_core.protocol.records import MAX_MANIFEST_BYTES, digest
from gradientmail_core.protocol.strict_json import Hex, Rejected, Text, canonical_json, decode
from gradientmail_core.tensors.model import FlatArray
from gradientmail_core.utils import large_arrays
from gradientmail_core.utils.polling import LISTING

WEIGHTS: Final = f"{JOB}weights/"
PART_VALUES: Final = 4 << 20
"""The values in one part. 16 MB take seconds on a slow link, so a reader that waits sees the upload grow."""


@dataclass(frozen=True, slots=True)
class WeightsRecord:
    """The record that completes an upload of a script's own weights, and says which parts belong to it.

    Attributes:
        owner: The random id of the upload, with which the keys of its parts begin.
        tensors: The names of the tensors, one per line.
        digest: The digest of the parts' digests.
    """

    owner: Hex
    tensors: str
    digest: Text


class ScriptWeights:
    """Uploads, downloads and deletes one named set of weights that no merge contains, such as a moving average.

    Several nodes may upload under the same ``name``. The first complete upload counts.
    """

    def __init__(self, host: Host, name: str) -> None:
        self._host = host
        self._folder = f"{WEIGHTS}{name}/"
        self.key = f"{self._folder}record"

    def part_key(self, owner: str, start: int) -> str:
        """Return the mailbox key of the part that begins at index ``start``, in the upload with the id ``owner``."""
        return f"{self._folder}{owner}-{start // PART_VALUES:06d}"

    async def offer(self, values: FlatArray, tensors: Sequence[str] = ()) -> bool:
        """Upload ``values`` in parts, with the names of their ``tensors``, and return whether this upload counts.

        If another node completes its upload first, this one stops and deletes its own parts.
        """
        host = self._host
        owner = self._host.new_nonce()
        digests = []
        for start in range(0, len(values), PART_VALUES):
            if await self.is_stored():
                break
            body = values[start : start + PART_VALUES].tobytes()
            await host.mailbox.put(self.part_key(owner, start), body)
            digests.append(digest(body))
        else:
            record = canonical_json(WeightsRecord(owner, "\n".join(tensors), digest("".join(digests))))
            if isinstance(await create_once(host.mailbox, host.clock, self.key, record), Created):
                return True
        await self.delete(owner)
        return False

    async def is_stored(self) -> bool:
        """Return whether some node has completed an upload of these weights."""
        return await bounded_get(self._host.mailbox, self.key, MAX_MANIFEST_BYTES) is not None

    async def wait(self, may_come: Callable[[], bool] = lambda: True) -> None:
        """Wait until the weights are stored. Give up if no part is added for a lease, or ``may_come`` returns False."""
        host = self._host
        count = 0
        started_at = grown_at = host.clock.now()
        while may_come() and host.clock.now() < grown_at + host.timeouts.lease and not await self.is_stored():
            await host.clock.sleep(LISTING.pause(host.clock.now() - started_at, host.timeouts.heartbeat_interval))
            listed = len(await list_all(host.mailbox, self._folder))
            if listed > count:
                count = listed
                grown_at = host.clock.now()

    async def load(self, count_values: Callable[[list[str]], int]) -> tuple[list[str], FlatArray] | Rejected:
        """Download and verify the weights. Return the tensors' names and all values, or the reason for a failure.

        Args:
            count_values: Takes the stored names, and returns how many values this node's model has for them.
        """
        body = await bounded_get(self._host.mailbox, self.key, MAX_MANIFEST_BYTES)
        if body is None:
            return Rejected("no machine has uploaded these weights")
        record = decode(body, WeightsRecord, MAX_MANIFEST_BYTES)
        if isinstance(record, Rejected):
            return record

        tensors = record.tensors.splitlines()
        values = large_arrays.empty(count_values(tensors))
        digests = []
        for start in range(0, len(values), PART_VALUES):
            target = values[start : start + PART_VALUES]
            part = await bounded_get(self._host.mailbox, self.part_key(record.owner, start), target.nbytes) or b""
            if len(part) != target.nbytes:
                return Rejected("a part is missing, or has another size")
            target[:] = np.frombuffer(part, np.float32)
            digests.append(digest(part))
        return (tensors, values) if digest("".join(digests)) == record.digest else Rejected("they are damaged")

    async def delete(self, owner: str = "") -> None:
        """Delete the parts of the upload with the id ``owner``; without one, all parts and the record."""
        for entry in await list_all(self._host.mailbox, self._folder):
            if entry.key.startswith(self._folder + owner):
                await self._host.mailbox.delete(entry.key)


NAME: Final = re.compile(r"object-(\d{10,})-([0-9a-f]{64})")
_MAX_COUNT_DIGITS: Final = 11
"""400 GB are more than any state, so a larger size in a record is damage."""


def name_state(number: int, digest: str) -> str:
    """Return the name under which the state with this ``digest`` is stored."""
    return f"object-{number:010d}-{digest}"


class ObjectStore:
    """Uploads, downloads and deletes the states of a job's objects. It is used on the engine thread of rank 0.

    Args:
        start_task: Runs a coroutine in the background.
    """

    def __init__(self, host: Host, start_task: Callable[[Coroutine[object, object, None]], None]) -> None:
        self._host = host
        self._start_task = start_task
        self._idle = asyncio.Event()
        self._idle.set()

    async def is_busy(self) -> bool:
        """Return whether an upload is still running."""
        return not self._idle.is_set()

    async def flush(self) -> None:
        """Wait until the running upload is complete."""
        await self._idle.wait()

    async def start_upload(self, name: str, state: NDArray[np.uint8]) -> None:
        """Begin to upload a state, unless it is stored. This waits for the previous one, so that memory holds two."""

        async def upload() -> None:
            try:
                await self._offer(name, state)
            finally:
                self._idle.set()

        await self.flush()
        self._idle.clear()
        self._start_task(upload())

    async def load(
        self, name: str, may_come: Callable[[], bool], instead: NDArray[np.uint8] | None = None
    ) -> NDArray[np.uint8] | Rejected:
        """Download a state, or return why that has failed. It waits while another node is uploading the state.

        Args:
            may_come: Returns whether such a node may be up.
            instead: This node's own state. It takes the place of an upload that was never completed.
        """
        stored = ScriptWeights(self._host, name)
        if not await stored.is_stored():
            if any(_find_number(other) > _find_number(name) for other in await self._list_names()):
                return Rejected("the job has gone on, and has deleted it")
            await stored.wait(may_come)
            if instead is not None:
                await self._offer(name, instead)
        try:
            loaded = await stored.load(_read_count)
        except (ValueError, MemoryError):
            return Rejected("its record has no valid size")
        return loaded if isinstance(loaded, Rejected) else loaded[1].view(np.uint8)

    async def sweep(self, before: int, needed: Collection[str]) -> None:
        """Delete the states whose number is below ``before``, except the ``needed`` ones."""
        for name in await self._list_names():
            if _find_number(name) < before and name not in needed:
                await ScriptWeights(self._host, name).delete()

    async def _offer(self, name: str, state: NDArray[np.uint8]) -> None:
        """Upload a state as if its bytes were fp32 values. The record names their count in place of any tensors."""
        values = state.view(np.float32)
        await ScriptWeights(self._host, name).offer(values, [str(len(values))])

    async def _list_names(self) -> set[str]:
        """Return the names of all states that are stored, completely or in part."""
        entries = await list_all(self._host.mailbox, WEIGHTS)
        folders = {entry.key.removeprefix(WEIGHTS).partition("/")[0] for entry in entries}
        return set(filter(NAME.fullmatch, folders))


def _find_number(name: str) -> int:
    return int(name.split("-")[1])


def _read_count(lines: list[str]) -> int:
    """Return the count of fp32 values that a record names. Raises :class:`ValueError` if it names none."""
    if len(lines) != 1 or len(lines[0]) > _MAX_COUNT_DIGITS or not lines[0].isdigit():
        raise ValueError(lines)
    return int(lines[0])
