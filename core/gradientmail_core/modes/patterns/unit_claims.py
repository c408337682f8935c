"""Distributes the units of a shared queue among nodes, in blocks.

A node claims a block by creating an object, so two running nodes never hold the same block. (On a store with the
guarantee ``racy``, they may do so for a short time.) When the holder has stopped responding or released the block,
another node can claim it with the next number. For a finished block, one record remains and its claims are deleted. If
a slow node and its successor both finish a block, its units were processed twice, but no unit is ever lost.
"""

from collections import defaultdict
from dataclasses import dataclass, field

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.modes.patterns.node_context import NodeContext
from gradientmail_core.protocol.create_once import Created, bounded_get, create_once
from gradientmail_core.protocol.pattern_records import (
    MAX_UNITS,
    UnitKey,
    UnitRecord,
    check_name,
    parse_unit_key,
    parse_unit_record,
)
from gradientmail_core.protocol.records import MAX_RECORD_BYTES, Claim, parse_claim
from gradientmail_core.protocol.strict_json import Rejected
from gradientmail_core.utils.arithmetic import ceil_div
from gradientmail_core.utils.polling import LISTING, Polling

MAX_CLAIMS = 9999
POLLING = Polling(LISTING.share, floor=1.0)
"""Other nodes need at least seconds to finish their blocks."""


@dataclass(frozen=True, slots=True)
class ClaimedBlock:
    """A block of consecutive units of a shared queue that this node has claimed.

    Attributes:
        index: The number of the block.
        claim_number: How many claims of this block came before this one.
        first: The block's first unit.
        last: The unit after the block's last one.
        done: How many units are finished, counted from ``first``.
    """

    index: int
    claim_number: int
    first: int
    last: int
    done: int = 0

    @property
    def units(self) -> range:
        """The numbers of the block's units that aren't finished yet."""
        return range(self.first + self.done, self.last)


@dataclass(frozen=True, slots=True)
class BlockState:
    """The claims and releases of one unfinished block of a shared queue, as this node has read them from the store.

    Attributes:
        claims: The block's claims by their numbers; None for an unreadable one.
        releases: For each claim that was released, how many units were finished by then.
        first_seen: When this node first looked at the block. A holder without any heartbeat counts as silent since
            then.
    """

    claims: dict[int, Claim | None] = field(default_factory=dict)
    releases: dict[int, int] = field(default_factory=dict)
    first_seen: float = 0.0


class UnitClaims:
    """Claims, releases and finishes the blocks of a queue that the nodes share, through objects in the mailbox.

    A ``SharedQueue`` calls the coroutines on the engine thread.

    Args:
        name: The name of the queue.
        units: The number of units of work, which are numbered from 0.
        block: The number of units in a block.
    """

    def __init__(self, context: NodeContext, name: str, units: int, block: int) -> None:
        if not (0 <= units <= MAX_UNITS and block >= 1):
            raise ConfigurationError(
                f"The queue has {units!r} units in blocks of {block!r}.",
                f"Use 0 to {MAX_UNITS:,} units and blocks of 1 or more.",
            )
        context.require_exclusive_claims("Shared queues")
        self._context = context
        self._name = check_name(name, "queue")
        self._units = units
        self._block = block
        self._states: defaultdict[int, BlockState] = defaultdict(lambda: BlockState(first_seen=context.clock.now()))
        self._finished: set[int] = set()
        self._progress: dict[int, int] = {}

    @property
    def blocks(self) -> int:
        """The number of blocks in the queue. The last one may be shorter than the others."""
        return ceil_div(self._units, self._block)

    @property
    def is_finished(self) -> bool:
        """True once every block is known to be finished."""
        return len(self._finished) >= self.blocks

    def restore_progress(self, progress: dict[int, int]) -> None:
        """Continue from the numbers of finished units that an earlier process of this node saved, by block."""
        self._progress = dict(progress)

    async def claim(self, *, wait: bool = True) -> ClaimedBlock | None:
        """Claim the next block, or return None if all are finished.

        While other nodes hold all remaining blocks, this waits, or without ``wait`` returns None.
        """
        clock = self._context.clock
        started = clock.now()
        while True:
            await self.refresh()
            for index in range(self.blocks):
                if index in self._finished:
                    continue
                block = await self._try_claim(index)
                if block is not None:
                    return block
            if self.is_finished or not wait:
                return None
            await clock.sleep(POLLING.pause(clock.now() - started, self._context.poll_seconds))

    async def refresh(self) -> None:
        """Read the claims, releases and finished blocks that are new since the last call."""
        keys = [parse_unit_key(entry.key) async for entry in self._context.mailbox.list(f"units/{self._name}/")]
        known = [key for key in keys if key is not None]
        self._finished.update(key.block for key in known if key.action == "done" and key.block < self.blocks)
        for key in sorted((key for key in known if key.block not in self._finished), key=lambda key: key.path):
            await self._record_key(key)

    async def _record_key(self, key: UnitKey) -> None:
        """Read the claim or release under ``key`` into its block's state, unless it is known already."""
        state = self._states[key.block]
        match key.action:
            case "claim" if key.number not in state.claims:
                state.claims[key.number] = await self._read_claim(key)
            case "release" if key.number not in state.releases:
                body = await bounded_get(self._context.mailbox, key.path, MAX_RECORD_BYTES) or b""
                record = parse_unit_record(body, self._context.run)
                state.releases[key.number] = 0 if isinstance(record, Rejected) else record.finished
            case _:
                pass

    async def _read_claim(self, key: UnitKey) -> Claim | None:
        """Download and parse the claim under ``key``; None if it is missing or invalid."""
        body = await bounded_get(self._context.mailbox, key.path, MAX_RECORD_BYTES) or b""
        claim = parse_claim(body, self._context.run)
        return claim if isinstance(claim, Claim) else None

    async def _try_claim(self, index: int) -> ClaimedBlock | None:
        """Try to claim block ``index``, and return it with the progress of its previous holder or of a checkpoint.

        Returns None if a node holds the block, if another node is quicker, or if the block turns out to be finished.
        """
        state = self._states[index]
        newest = max(state.claims, default=-1)
        if newest >= MAX_CLAIMS or (newest >= 0 and self._is_held(state, newest)):
            return None

        key = UnitKey(self._name, index, "claim", newest + 1)
        claim = self._context.make_claim()
        outcome = await create_once(self._context.mailbox, self._context.clock, key.path, claim.encode())
        if not isinstance(outcome, Created):
            state.claims[key.number] = await self._read_claim(key)
            return None
        state.claims[key.number] = claim
        if await self._was_finished(index, key):
            return None

        first = index * self._block
        last = min(first + self._block, self._units)
        done = min(max(state.releases.get(newest, 0), self._progress.pop(index, 0)), last - first)
        return ClaimedBlock(index, key.number, first, last, done)

    async def _was_finished(self, index: int, claimed: UnitKey) -> bool:
        """Check in the store whether block ``index`` is finished. If so, note that, and delete ``claimed``."""
        done = UnitKey(self._name, index, "done")
        if await bounded_get(self._context.mailbox, done.path, MAX_RECORD_BYTES) is None:
            return False
        self._finished.add(index)
        await self._context.mailbox.delete(claimed.path)
        return True

    def _is_held(self, state: BlockState, number: int) -> bool:
        """Return whether claim ``number`` of a block is still in force.

        It is if it is readable and not released, and comes from this process or from another node that may be running.
        """
        holder = state.claims[number]
        if holder is None or number in state.releases or self._context.is_own_earlier_claim(holder):
            return False
        return holder.node == self._context.node or self._context.is_alive(holder.node, state.first_seen)

    async def finish(self, block: ClaimedBlock) -> None:
        """Record that a block is finished, and delete its claims."""
        record = UnitRecord(self._context.run, self._context.node, self._context.incarnation, block.last - block.first)
        done = UnitKey(self._name, block.index, "done")
        await create_once(self._context.mailbox, self._context.clock, done.path, record.encode())
        self._finished.add(block.index)
        state = self._states.pop(block.index, BlockState())
        obsolete = [UnitKey(self._name, block.index, "claim", number) for number in state.claims]
        obsolete += [UnitKey(self._name, block.index, "release", number) for number in state.releases]
        for key in obsolete:
            await self._context.mailbox.delete(key.path)

    async def release(self, block: ClaimedBlock) -> None:
        """Release a block and record how many of its units are finished."""
        record = UnitRecord(self._context.run, self._context.node, self._context.incarnation, block.done)
        key = UnitKey(self._name, block.index, "release", block.claim_number)
        await create_once(self._context.mailbox, self._context.clock, key.path, record.encode())
        self._states[block.index].releases[block.claim_number] = block.done
