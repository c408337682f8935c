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
import math
import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Annotated, Protocol, runtime_checkable

from msgspec import Meta

from gradientmail_core.events import HandoverSkipped
from gradientmail_core.membership.remote_checkpoint_storage import MAX_BYTES, MAX_PARTS, PART_BYTES
from gradientmail_core.membership.run import Host
from gradientmail_core.protocol.create_once import Created, bounded_get, create_once
from gradientmail_core.protocol.parallel_transfers import PARALLEL_TRANSFERS
from gradientmail_core.protocol.records import FORMAT, MAX_RECORD_BYTES, digest
from gradientmail_core.protocol.saved_state import Array, SavedState, StateReader, decode_state, encode_state
from gradientmail_core.protocol.strict_json import Count, Rejected, Sha256, canonical_json, decode
from gradientmail_core.utils.clock import read_device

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
class StoredPart:
    """An uploaded part of an optimizer's state: the number in its key, its size in bytes, and its SHA-256."""

    number: int
    size: int
    digest: str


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


def group_parameters(sizes: Mapping[str, int], max_bytes: int) -> tuple[tuple[str, ...], ...]:
    """Divide parameter names into groups of at most ``max_bytes``. A larger parameter is a group of its own.

    Small parameters come first, so that an interrupted upload has saved as many as possible.

    Args:
        sizes: The bytes of each parameter's optimizer state.
    """
    groups: list[list[str]] = []
    group_bytes = max_bytes
    for name in sorted(sizes, key=lambda name: (sizes[name], name)):
        if group_bytes + sizes[name] > max_bytes:
            groups.append([])
            group_bytes = 0
        groups[-1].append(name)
        group_bytes += sizes[name]
    return tuple(tuple(group) for group in groups)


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
        self._parts: dict[tuple[str, ...], StoredPart] = {}
        self._next_number = 0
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
            group = self._sort_oldest_first(group_parameters(sizes, self._part_bytes))[0]
            outdated = self._parts.get(group)
            started_at = clock.now()
            await self._upload(group)
            if outdated is not None:
                await self._host.mailbox.delete(self._make_key(outdated))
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
        groups = self._sort_oldest_first(group_parameters(self._read_sizes(), self._part_bytes))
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
        clock = self._host.clock
        assert optimizer is not None, "without an optimizer there are no groups"
        body = await read_device(clock, lambda: encode_state(optimizer.read_optimizer(group)))
        part = StoredPart(self._next_number, len(body), digest(body))
        self._next_number += 1
        await self._host.uploader.upload(self._host.mailbox, clock, self._make_key(part), body)
        self._parts[group] = part

    async def _write_record(self) -> None:
        """Write or replace the handover's record, which lists the uploaded parts and the position in the data."""
        parts = [[part.number, part.size, part.digest] for part in self._parts.values()]
        key, position = self._record
        record = {"format": FORMAT, "run": self._run, "parts": parts, "position": position}
        await self._host.mailbox.put(key, canonical_json(record))

    def _make_key(self, part: StoredPart) -> str:
        return f"{self._folder}{part.number:06d}"


async def take_handover(host: Host, run: str, read: StateReader = decode_state) -> Handover | None:
    """Claim and download the state that a preempted node has left, and delete it from the mailbox.

    A handover of this node's own name comes first, and otherwise the newest one. A handover that can't be read is
    deleted, reported and skipped.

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
        handover = await _load_handover(host, run, record_key, read)
        for key in (record_key, *(key for key in keys if key.startswith(f"{folder}/") and key != record_key)):
            await host.mailbox.delete(key)
        await host.mailbox.delete(f"{folder}/claim")
        if isinstance(handover, Handover):
            return handover
        host.emit(HandoverSkipped(str(parse_handover_key(record_key)), handover.reason))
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


async def _load_handover(host: Host, run: str, key: str, read: StateReader) -> Handover | Rejected:
    """Download the handover whose record is at ``key``, or return why that record can't be used.

    Missing and damaged parts of the optimizer's state are left out.
    """
    body = await bounded_get(host.mailbox, key, MAX_RECORD_BYTES)
    if body is None:
        return Rejected("its record is missing")
    record = decode(body, _StoredRecord, MAX_RECORD_BYTES, format=FORMAT, run=run)
    if isinstance(record, Rejected):
        return Rejected(f"its record is invalid: {record.reason}")
    arrays: dict[str, Array] = {}
    plain: dict[str, object] = {}
    for number, size, expected in record.parts:
        content = await bounded_get(host.mailbox, f"{key.rpartition('/')[0]}/{number:06d}", size)
        state = read(content) if content is not None and digest(content) == expected else None
        if isinstance(state, SavedState):  # without a part, the optimizer starts fresh for some parameters
            arrays.update(state.arrays)
            plain.update(state.plain)
    step = int(key.rpartition("/")[2].removeprefix(RECORD))
    return Handover(str(parse_handover_key(key)), step, SavedState(arrays, plain) if plain else None, record.position)


@dataclass(frozen=True, slots=True)
class _StoredRecord:
    format: int
    run: str
    parts: Annotated[
        tuple[tuple[Count, Annotated[int, Meta(ge=0, le=MAX_BYTES)], Sha256], ...], Meta(max_length=MAX_PARTS)
    ]
    position: Mapping[str, object]
