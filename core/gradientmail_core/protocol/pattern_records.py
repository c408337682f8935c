"""Keys and records of shared queues, ranks and barriers (:mod:`gradientmail_core.modes.patterns`).

Created once and never changed::

    units/{queue}/{block:08d}/claim-{n:04d}      n-th claim on a block of work units; the last claim holds it
    units/{queue}/{block:08d}/release-{n:04d}    the n-th claim was given up, with this many units finished
    units/{queue}/{block:08d}/done               the block is finished
    ranks/{rank:04d}/{term:06d}                  a node took a rank; of the nodes that are up, the lowest term holds it
    orders/{number:04d}/{term:06d}               a node took an order of the data; here the highest term holds it
    barriers/{barrier}/open                      the barrier is open

Written with a plain put::

    barriers/{barrier}/node-{node}               this node has arrived

Keys that match no pattern are ignored.
"""

import re
from dataclasses import dataclass
from typing import Annotated, Literal, TypeAlias, cast

from msgspec import Meta

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.protocol.records import FORMAT, MAX_RECORD_BYTES
from gradientmail_core.protocol.strict_json import Hex, Name, Rejected, canonical_json, decode

MAX_UNITS = 10**8

UnitAction: TypeAlias = Literal["claim", "release", "done"]
RankKind: TypeAlias = Literal["ranks", "orders"]

_NAME = re.compile(r"[a-z0-9](?:[a-z0-9._-]{0,62}[a-z0-9])?\Z")
_UNIT = re.compile(r"units/([^/]+)/(\d{8})/(claim|release|done)(?:-(\d{4}))?\Z", re.ASCII)
_RANK = re.compile(r"(ranks|orders)/(\d{4})/(\d{6})\Z", re.ASCII)
_ARRIVAL = re.compile(r"barriers/([^/]+)/node-([a-z0-9._-]{1,64})\Z")


def check_name(name: str, kind: str) -> str:
    """Return the name of a queue or barrier, or raise :class:`ConfigurationError` if it can't be used in keys.

    Args:
        kind: The word for the named thing in the message, such as ``"queue"``.
    """
    if not _NAME.match(name):
        raise ConfigurationError(
            f"The {kind} name {name[:80]!r} can't be used in the keys of objects.",
            "Use 1 to 64 lowercase letters, digits, '.', '_' or '-', starting and ending with a letter or digit.",
        )
    return name


@dataclass(frozen=True, slots=True)
class UnitKey:
    """The mailbox key of a claim on a block of a shared work queue, of its release, or of the block's completion.

    Attributes:
        number: Counts the claims on the block. A release has the number of its claim, and ``done`` has 0.
    """

    queue: str
    block: int
    action: UnitAction
    number: int = 0

    @property
    def path(self) -> str:
        name = self.action if self.action == "done" else f"{self.action}-{self.number:04d}"
        return f"units/{self.queue}/{self.block:08d}/{name}"


def parse_unit_key(key: str) -> UnitKey | None:
    """Parse a key under ``units/``; None if it matches no pattern."""
    match = _UNIT.match(key)
    if match is None or (match[3] == "done") != (match[4] is None):
        return None
    return UnitKey(match[1], int(match[2]), cast(UnitAction, match[3]), int(match[4] or 0))


@dataclass(frozen=True, slots=True)
class RankKey:
    """The mailbox key of a node's claim on a rank, or on one of the orders in which nodes read the data.

    Attributes:
        rank: The rank, or the number of the order.
        term: Counts the claims on this rank or order.
    """

    rank: int
    term: int
    kind: RankKind = "ranks"

    @property
    def path(self) -> str:
        return f"{self.kind}/{self.rank:04d}/{self.term:06d}"


def parse_rank_key(key: str) -> RankKey | None:
    """Parse a key under ``ranks/`` or ``orders/``; None if it matches no pattern."""
    match = _RANK.match(key)
    return RankKey(int(match[2]), int(match[3]), cast(RankKind, match[1])) if match else None


def barrier_arrival_key(barrier: str, node: str) -> str:
    """Return the key that says that a node has arrived at a barrier."""
    return f"barriers/{barrier}/node-{node}"


def barrier_open_key(barrier: str) -> str:
    """Return the key that says that a barrier is open."""
    return f"barriers/{barrier}/open"


def parse_arrival(key: str) -> str | None:
    """Return the node's name in a key that marks its arrival at a barrier; None for other keys."""
    match = _ARRIVAL.match(key)
    return match[2] if match else None


@dataclass(frozen=True, slots=True)
class UnitRecord:
    """The content of a claim, release or completion in a shared work queue (the objects under ``units/``).

    Attributes:
        incarnation: The random id of the node's process that wrote it.
        finished: How many work units of the block that process has finished.
    """

    run: str
    node: Name
    incarnation: Hex
    finished: Annotated[int, Meta(ge=0, le=MAX_UNITS)]
    format: Literal[1] = FORMAT

    def encode(self) -> bytes:
        return canonical_json(self)


def parse_unit_record(body: bytes, run: str) -> UnitRecord | Rejected:
    """Parse the record of a block in a shared work queue; reject it if it is invalid or of another run."""
    return decode(body, UnitRecord, MAX_RECORD_BYTES, run=run)
