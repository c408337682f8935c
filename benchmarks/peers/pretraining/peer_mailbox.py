"""Connects the peer to the simulated store on which this library is measured."""

import asyncio
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

import zstandard

from gradientmail_core.mailbox.base import Body, CreateOutcome
from gradientmail_core.utils.clock import Clock
from tests.simulator.store import SimulatedStore


def count_bytes(scale: float, key: str, body: Body) -> int:
    """Return an object's size for a model with ``scale`` times the parameters. Records and headers don't grow."""
    if not key.endswith(".safetensors.zst"):
        return len(body)
    content = zstandard.decompress(bytes(body))
    header = len(zstandard.compress(content[: 8 + int.from_bytes(content[:8], "little")], 1))
    return header + round(scale * (len(body) - header))


@dataclass(frozen=True, slots=True)
class PeerMailbox:
    """The interface that the peer asks of a store."""

    store: SimulatedStore
    store_clock: Clock

    async def put_if_absent(self, key: str, data: bytes) -> bool:
        return await self.store.create(key, data) is CreateOutcome.CREATED

    async def get(self, key: str) -> bytes | None:
        return await self.store.get(key)

    async def list(self, prefix: str, *, after: str = "") -> Sequence[str]:
        return sorted(entry.key for entry in await self.store.list_all(prefix) if entry.key > after)

    async def delete(self, keys: Iterable[str]) -> None:
        await asyncio.gather(*map(self.store.delete, keys))

    def clock(self) -> Clock:
        return self.store_clock
