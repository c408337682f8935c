"""Stores weights that a script has made itself, such as a moving average, for the machines that lack them.

The parts are written first and the record last. The first record wins::

    job/weights/{name}/{owner}-{part:06d}   fp32 values
    job/weights/{name}/record
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

import numpy as np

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
