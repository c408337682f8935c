"""Handovers: what a node whose machine is taken away leaves for its replacement.

    handovers/{node}-{incarnation}/{number:06d}    a part of the optimizer's state
    handovers/{node}-{incarnation}/step-{step:012d}   what the parts are, and the node's position
    handovers/{node}-{incarnation}/claim           created by the node that continues from it

The replacement may have another name and run on another machine. It takes the parameters from the run, because the node
has published its last steps. So a handover only holds what can't be merged.

A machine may disappear at any moment. So the record is written first, and again after each part that has arrived. If
the whole state is too large for the time that is left, its parts are uploaded all the time while the node trains. The
record then names the newest version of each part. Parts of different age fit together well enough: the state of an
optimizer consists of averages over many steps.
"""

import asyncio
import itertools
import math
import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Protocol, runtime_checkable

from gradientmail_core.events import HandoverSkipped
from gradientmail_core.membership.run import Host
from gradientmail_core.membership.state_parts import (
    PART_BYTES,
    Part,
    group_by_size,
    load_state,
    upload_part,
    write_record,
)
from gradientmail_core.protocol.create_once import Created, create_once
from gradientmail_core.protocol.parallel_transfers import PARALLEL_TRANSFERS
from gradientmail_core.protocol.saved_state import SavedState, StateReader, decode_state
from gradientmail_core.protocol.strict_json import Rejected, canonical_json

HANDOVERS = "handovers/"
RECORD = "step-"
FIRST_REFRESH_SECONDS = 60.0  # an optimizer that has run for less is quickly rebuilt
REFRESH_CYCLE_SECONDS = 900.0  # a state of this age still fits: it averages over many steps
MAX_REFRESH_SHARE = 0.2
"""The largest share of its time that a node spends on keeping its handover up to date."""
_REQUEST_BYTES_PER_SECOND = 20e6  # a store gives one request this speed or more
_ASSUMED_BYTES_PER_SECOND = 1e9  # for a connection whose speed wasn't measured yet
_KEY = re.compile(rf"{HANDOVERS}([^/]+)-[0-9a-f]+/(claim|\d{{6}}|{RECORD}\d{{12}})", re.ASCII)


@runtime_checkable
class OptimizerAccess(Protocol):
    """Reads and writes the state of a model's optimizer, so that a replacement node can continue with it.

    A model adapter implements it. The methods that read may be called on any thread, also while the model trains.
    """

    def optimizer_bytes(self) -> Mapping[str, int]:
        """Return the bytes of optimizer state for each parameter name; empty if there is no state yet."""
        ...

    def read_optimizer(self, names: Collection[str]) -> SavedState:
        """Return a copy of the optimizer's state for these parameters."""
        ...

    def write_optimizer(self, state: SavedState) -> bool:
        """Load the state of another node's optimizer into this one. Return False if there is no optimizer yet.

        Called on the training thread. Raises :class:`ConfigurationError` if the state doesn't fit.
        """
        ...


@dataclass(frozen=True, slots=True)
class Handover:
    """The state that a preempted node has left in the mailbox for its replacement.

    Attributes:
        node: The name of the preempted node.
        step: The run's step at which it stopped.
        optimizer: Its optimizer's state, as far as that was saved; None if no part was.
        position: Its position in the data, such as which order of the data it read.
    """

    node: str
    step: int
    optimizer: SavedState | None
    position: Mapping[str, object] = field(default_factory=dict)


class HandoverWriter:
    """Uploads a node's optimizer state and data position, so that a replacement can continue after a preemption.

    The session creates it when training starts, and runs its coroutines on the engine thread: :meth:`keep_up_to_date`
    during training, and :meth:`begin` and :meth:`save_optimizer` once the node is preempted.

    Args:
        run: The run's id.
        optimizer: Reads the optimizer's state. With None, only the position is saved.
        part_bytes: The size limit for the state of one group of parameters, which is uploaded as one object.
    """

    def __init__(self, host: Host, run: str, optimizer: OptimizerAccess | None, part_bytes: int = PART_BYTES) -> None:
        self._host = host
        self._run = run
        self._optimizer = optimizer
        self._part_bytes = part_bytes
        self._folder = f"{HANDOVERS}{host.node}-{host.incarnation}/"
        self._parts: dict[tuple[str, ...], Part] = {}
        self._numbers = itertools.count()
        self._record: tuple[str, Mapping[str, object]] = "", {}

    def estimate_seconds(self) -> float:
        """Return the seconds needed to upload the optimizer's whole state; 0 while the upload speed is unknown."""
        speed = self._host.uploader.bytes_per_second
        return sum(self._read_sizes().values()) / speed if speed else 0.0

    async def keep_up_to_date(self, seconds: float) -> None:
        """Keep a recent copy of a large optimizer state in the mailbox, by uploading part after part, forever.

        Nothing is uploaded while the whole state would take less than half of ``seconds``.

        Args:
            seconds: The time that the node will have left after it is told of its preemption.
        """
        clock = self._host.clock
        await clock.sleep(FIRST_REFRESH_SECONDS)
        while True:
            sizes = self._read_sizes()
            if self.estimate_seconds() < seconds / 2:
                await clock.sleep(FIRST_REFRESH_SECONDS)
                continue
            group = self._sort_oldest_first(group_by_size(sizes, self._part_bytes))[0]
            outdated = self._parts.get(group)
            started_at = clock.now()
            await self._upload(group)
            if outdated is not None:
                await self._host.mailbox.delete(outdated.key(self._folder))
            share = sum(sizes[name] for name in group) / sum(sizes.values())
            pause = max((clock.now() - started_at) / MAX_REFRESH_SHARE, REFRESH_CYCLE_SECONDS * share)
            await clock.sleep(pause)

    async def begin(self, step: int, position: Mapping[str, object]) -> None:
        """Write the handover's record, so that another node can take over with the parts uploaded so far.

        Args:
            step: The run's step at which this node stops.
            position: This node's position in the data, as plain JSON.
        """
        self._record = f"{self._folder}{RECORD}{step:012d}", position
        await self._write_record()

    async def save_optimizer(self) -> None:
        """Upload the optimizer's whole state, after :meth:`begin`. If this is cancelled, the arrived parts count."""
        groups = self._sort_oldest_first(group_by_size(self._read_sizes(), self._part_bytes))
        self._parts = {group: part for group, part in self._parts.items() if group in groups}
        waiting = list(reversed(groups))

        async def upload_next() -> None:
            while waiting:
                await self._upload(waiting.pop())
                await self._write_record()

        # Parts that share a slow connection would all arrive late, so only a fast one gets several requests.
        speed = self._host.uploader.bytes_per_second or _ASSUMED_BYTES_PER_SECOND
        parallel_uploads = math.ceil(speed / _REQUEST_BYTES_PER_SECOND)
        await asyncio.gather(*(upload_next() for _ in range(min(parallel_uploads, PARALLEL_TRANSFERS))))

    def _sort_oldest_first(self, groups: Sequence[tuple[str, ...]]) -> list[tuple[str, ...]]:
        """Sort groups of parameters by their last upload, oldest first. Groups never uploaded come before all."""
        return sorted(groups, key=lambda group: self._parts[group].number if group in self._parts else -1)

    def _read_sizes(self) -> Mapping[str, int]:
        """Return the bytes of optimizer state for each parameter name; empty without an optimizer."""
        return self._optimizer.optimizer_bytes() if self._optimizer is not None else {}

    async def _upload(self, group: tuple[str, ...]) -> None:
        """Read the optimizer's state of these parameters, and upload it as the group's newest part."""
        optimizer = self._optimizer
        assert optimizer is not None, "without an optimizer there are no groups"
        read = partial(optimizer.read_optimizer, group)
        self._parts[group] = await upload_part(self._host, self._folder, next(self._numbers), read)

    async def _write_record(self) -> None:
        key, position = self._record
        await write_record(self._host, key, self._run, self._parts.values(), position)


async def take_handover(host: Host, run: str, read: StateReader = decode_state) -> Handover | None:
    """Claim and download the state that a preempted node has left, and delete it from the mailbox.

    A handover of this node's own name comes first, and otherwise the newest one. A handover that can't be read is
    deleted, reported and skipped. If only a part is lost, the optimizer starts fresh for that part's parameters.

    Args:
        run: The run's id.

    Returns:
        The handover; None if there is no usable one that no other node has taken.
    """
    keys = [entry.key async for entry in host.mailbox.list(HANDOVERS)]
    for record_key in find_free_handovers(keys, host.node):
        folder = record_key.rpartition("/")[0]
        claim = canonical_json({"node": host.node, "incarnation": host.incarnation, "nonce": host.new_nonce()})
        if not isinstance(await create_once(host.mailbox, host.clock, f"{folder}/claim", claim), Created):
            continue
        loaded = await load_state(host, record_key, run, read)
        for key in (record_key, *(key for key in keys if key.startswith(f"{folder}/") and key != record_key)):
            await host.mailbox.delete(key)
        await host.mailbox.delete(f"{folder}/claim")
        node = str(parse_handover_key(record_key))
        if not isinstance(loaded, Rejected):
            step = int(record_key.removeprefix(f"{folder}/{RECORD}"))
            return Handover(node, step, loaded.state if loaded.state.plain else None, loaded.position)
        host.emit(HandoverSkipped(node, loaded.reason))
    return None


def parse_handover_key(key: str) -> str | None:
    """Return the name of the node whose handover contains the object at ``key``; None for any other key."""
    match = _KEY.fullmatch(key)
    return match[1] if match is not None else None


def find_free_handovers(keys: Iterable[str], node: str) -> list[str]:
    """Return the keys of the records of all handovers that no node has claimed, from a listing's ``keys``.

    The handovers that ``node`` itself has left come first, and then those of the newest step.
    """
    keys = list(keys)
    taken = {key.rpartition("/")[0] for key in keys if key.endswith("/claim")}
    records = [key for key in keys if f"/{RECORD}" in key and parse_handover_key(key) is not None]
    free = [key for key in records if key.rpartition("/")[0] not in taken]
    return sorted(free, key=lambda key: (parse_handover_key(key) == node, key.rpartition("/")[2], key), reverse=True)
