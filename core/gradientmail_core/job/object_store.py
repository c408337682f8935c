"""Stores the large states of a loop's objects, such as a moving average, beside the training.

Each state is uploaded like a script's own weights, to ``job/weights/object-{number:010d}-{digest}/``. The ``number``
says when it was taken, and grows with the job.
"""

import asyncio
import re
from collections.abc import Callable, Collection, Coroutine
from typing import Final

import numpy as np
from numpy.typing import NDArray

from gradientmail_core.job.script_weights import WEIGHTS, ScriptWeights
from gradientmail_core.mailbox.base import list_all
from gradientmail_core.membership.run import Host
from gradientmail_core.protocol.strict_json import Rejected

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
