"""The keys under which a run stores its main objects in the mailbox, and the functions that build and parse them.

Created once and never changed::

    manifest.json                                           the definition of the run
    creation/{n}                                            n-th claim to create the run
    commits/{round // 10000:06d}/{round:010d}-{slot}        the commit of a round; never deleted
    live/claims/{round:010d}/{n:03d}                        n-th claim to aggregate a round in another node's place
    syncer/{term:06d}                                       which node was elected syncer

Written with a plain put::

    live/heartbeats/{node}/{n:010d}-{state}{step}-{tag}     n-th heartbeat; the key contains all that nodes read
    live/deltas/{round:010d}/{node}                         a snapshot: a node's delta for a round
    live/members/{member}/{n:06d}                           odd n: the member was invited; even n: it was expelled
    live/latest/{fragment:03d}/{round:010d}                 hint: this round of the fragment is committed
    live/missing/{round:010d}                               request: a payload of this round can't be read
    live/wanted/{fragment:03d}                              request: a joining node waits for a new full copy
    blobs/{round:010d}/{node}-{sha256}.safetensors[.zst]    a committed payload, named by its content
    blobs/{round:010d}/{node}-{sha256}.json                 participants of a round that are too many for its record
    base/{sha256}.safetensors                               a part of the initial parameters
    base/{sha256}.wanted                                    request: a joining node waits for this part

The round ``version * P + p`` creates ``version`` of fragment ``p``, where ``P`` is the number of fragments. Version 0
is the manifest, so the initial parameters of fragment ``p`` are stored under ``blobs/{p:010d}/``.

Numbers have a fixed width, so keys sort in numerical order. Keys that match no pattern are ignored.
"""

import re
from dataclasses import dataclass
from functools import lru_cache
from typing import Literal, TypeAlias, cast

from gradientmail_core.protocol.node_names import NODE_PATTERN

MANIFEST = "manifest.json"
CREATION = "creation/"
LIVE = "live/"
HEARTBEATS = "live/heartbeats/"
SNAPSHOTS = "live/deltas/"
BLOBS = "blobs/"
BASE = "base/"
COMMITS = "commits/"
FULL = "full/"
MEMBERS = "live/members/"
SYNCERS = "syncer/"
JOB = "job/"
ROUNDS_PER_DIRECTORY = 10_000
MAX_ROUND = 10**10
# Keys have three digits for the number of a claim, and for that of a fragment.
MAX_CLAIMS = 1000
MAX_FRAGMENTS = 1000

NodeState: TypeAlias = Literal["j", "t", "w", "e", "l", "v", "p", "s", "d", "x"]
"""The letter in a heartbeat's key that gives the node's current activity:

* ``j``: joining the run
* ``t``: training
* ``w``: waiting for other nodes
* ``e``: paused by its trainer, for example during validation
* ``l``, ``v``, ``p``: the same as ``t``, ``w`` and ``e``, for a node that never aggregates
* ``s``: only aggregating (a syncer)
* ``d``: leaving
* ``x``: has left
"""

_PAYLOAD = re.compile(rf"blobs/\d{{10}}/{NODE_PATTERN}-[0-9a-f]{{64}}\.(safetensors(\.zst)?|json)\Z", re.ASCII)
_HEARTBEAT = re.compile(
    rf"live/heartbeats/({NODE_PATTERN})/(\d{{10}})-([jtwelvpsdx])(0|[1-9]\d{{0,14}})-([0-9a-f]{{16}})\Z", re.ASCII
)
_COMMIT_HINT = re.compile(r"live/latest/(\d{3})/(\d{10})\Z", re.ASCII)
_MISSING_PAYLOAD = re.compile(r"live/missing/(\d{10})\Z", re.ASCII)
_WANTED_COPY = re.compile(r"live/wanted/(\d{3})\Z", re.ASCII)
_CLAIM = re.compile(r"live/claims/(\d{10})/(\d{3})\Z", re.ASCII)
_COMMIT = re.compile(r"commits/\d{6}/(\d{10})-\d+\Z", re.ASCII)
_BLOB = re.compile(r"blobs/(\d{10})/")
_SYNCER = re.compile(r"syncer/(\d{6})\Z", re.ASCII)
_SNAPSHOT = re.compile(rf"live/deltas/(\d{{10}})/({NODE_PATTERN})\Z", re.ASCII)


@dataclass(frozen=True, slots=True)
class HeartbeatKey:
    """The mailbox key of a heartbeat, which shows that a node is up. The key itself holds the node's state.

    Attributes:
        number: Counts the node's heartbeats.
        state: A letter for the node's activity, such as ``t`` for training.
        step: The node's own optimizer steps.
        incarnation: The random id of the node's process, which changes with each restart.
    """

    node: str
    number: int
    state: NodeState
    step: int
    incarnation: str

    @property
    def path(self) -> str:
        return f"{HEARTBEATS}{self.node}/{self.number:010d}-{self.state}{self.step}-{self.incarnation}"


@dataclass(frozen=True, slots=True)
class CommitHintKey:
    """The key of a hint that a fragment's round is committed. It saves nodes the search for the latest commit."""

    fragment: int
    round: int

    @property
    def path(self) -> str:
        return f"live/latest/{self.fragment:03d}/{self.round:010d}"


@dataclass(frozen=True, slots=True)
class ClaimKey:
    """The key of a claim to aggregate a round in place of its assigned node. ``number`` counts these claims."""

    round: int
    number: int

    @property
    def path(self) -> str:
        return f"live/claims/{self.round:010d}/{self.number:03d}"


@dataclass(frozen=True, slots=True)
class SnapshotKey:
    """The mailbox key of a snapshot: the update that a node uploads for a round."""

    round: int
    node: str

    @property
    def path(self) -> str:
        return f"live/deltas/{self.round:010d}/{self.node}"


@dataclass(frozen=True, slots=True)
class MissingPayloadKey:
    """The key of a request to upload a committed round's payloads again, because a node could not read them."""

    round: int

    @property
    def path(self) -> str:
        return f"live/missing/{self.round:010d}"


@dataclass(frozen=True, slots=True)
class WantedCopyKey:
    """The key of a joining node's request for a new full copy of a fragment's parameters.

    The node that has stored such a copy deletes the request.
    """

    fragment: int

    @property
    def path(self) -> str:
        return f"live/wanted/{self.fragment:03d}"


LiveKey: TypeAlias = HeartbeatKey | CommitHintKey | ClaimKey | SnapshotKey | MissingPayloadKey | WantedCopyKey


@lru_cache(maxsize=1 << 14)  # most keys of a listing were in the previous one
def parse_live_key(key: str) -> LiveKey | None:
    """Parse a key under ``live/``; None if it matches no pattern."""
    if match := _HEARTBEAT.match(key):
        node, number, state, step, incarnation = match.groups()
        return HeartbeatKey(node, int(number), cast(NodeState, state), int(step), incarnation)
    if match := _COMMIT_HINT.match(key):
        return CommitHintKey(int(match[1]), int(match[2]))
    if match := _CLAIM.match(key):
        return ClaimKey(int(match[1]), int(match[2]))
    if match := _MISSING_PAYLOAD.match(key):
        return MissingPayloadKey(int(match[1]))
    if match := _WANTED_COPY.match(key):
        return WantedCopyKey(int(match[1]))
    if match := _SNAPSHOT.match(key):
        return SnapshotKey(int(match[1]), match[2])
    return None


def snapshot_prefix(round: int) -> str:
    """Return the key prefix under which the nodes upload their snapshots (updates) for a round."""
    return f"live/deltas/{round:010d}/"


def creation_key(number: int) -> str:
    """Return the key of the ``number``-th claim to create the run."""
    return f"{CREATION}{number}"


def syncer_key(term: int) -> str:
    """Return the key of the election record for a term. It names the node that aggregates for all others.

    Terms count the elections, from 0.
    """
    return f"{SYNCERS}{term:06d}"


def parse_syncer_key(key: str) -> int | None:
    """Return the election's number (term) in a key under ``syncer/``; None for any other key."""
    match = _SYNCER.match(key)
    return int(match[1]) if match else None


def commit_key(round: int, slot: int) -> str:
    """Return the key of a round's commit. Slots after 0 are used only if an earlier one holds something invalid."""
    return f"{COMMITS}{round // ROUNDS_PER_DIRECTORY:06d}/{round:010d}-{slot}"


def parse_commit_round(key: str) -> int | None:
    """Return the round in the key of a commit; None if it matches no pattern."""
    match = _COMMIT.match(key)
    return int(match[1]) if match else None


def blob_prefix(round: int) -> str:
    """Return the prefix of all committed payloads of a round."""
    return f"{BLOBS}{round:010d}/"


def parse_blob_round(key: str) -> int | None:
    """Return the round in the key of a committed payload; None if it matches no pattern."""
    match = _BLOB.match(key)
    return int(match[1]) if match else None


def blob_key(round: int, node: str, sha256: str, *, compressed: bool = False) -> str:
    """Return the key of a committed safetensors payload, given the node that uploads it.

    ``sha256`` comes from :func:`committed_payloads.content_digest`. A compressed payload's key ends in ``.zst``.
    """
    return f"{blob_prefix(round)}{node}-{sha256}.safetensors{'.zst' if compressed else ''}"


def base_key(sha256: str, *, wanted: bool = False) -> str:
    """Return the key of the part of the initial parameters that has this digest.

    Args:
        wanted: Return the key of a joining node's request for the part instead.
    """
    return f"{BASE}{sha256}.{'wanted' if wanted else 'safetensors'}"


def participants_key(round: int, node: str, sha256: str) -> str:
    """Return the key of a round's complete list of participants and refusals."""
    return f"{blob_prefix(round)}{node}-{sha256}.json"


def is_blob_key(key: str) -> bool:
    """Return whether ``key`` has the form of a committed payload's key, or that of a list of participants."""
    return _PAYLOAD.match(key) is not None
