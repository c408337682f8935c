"""Keys and records of gossip rounds (:class:`~gradientmail_core.algorithms.gossip.FactoredGossip`).

In round ``t`` each node publishes its *start*, the parameters it begins the round with, and its *outer gradient* at the
end. For each fragment one node, the *averager*, computes the mean over all nodes.

Created once and never changed::

    live/gossip/{t:010d}/roster                                 the nodes that take part in the round
    live/gossip/{t:010d}/mix1-{fragment:03d}                    mean of the starts, as a change to the mean before
    live/gossip/{t:010d}/mean-{fragment:03d}                    the same mean in full, written a little later

Written with a plain put::

    live/gossip/{t:010d}/start-{stage}-{fragment:03d}-{node}    a node's start
    live/gossip/{t:010d}/grad-{stage}-{fragment:03d}-{node}     a node's outer gradient
    live/gossip/{t:010d}/mix2-{fragment:03d}-{node}             mean of the outer gradients

The objects in the second group are called *shares*: safetensors payloads with a :class:`ShareRecord` in their metadata.

All nodes must use the same mean of the starts: the next starts are published as differences to it, and joining nodes
begin with it. Therefore its records are created once, and its payloads are stored under ``blobs/`` and named by their
content. Nodes in the run download only the change; joining nodes need the mean in full.

Nothing else has to be the same for all nodes. If one of the other objects is missing or invalid, a node mixes less in
that round and continues.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Annotated, Literal, TypeAlias, assert_never, cast

from msgspec import Meta

from gradientmail_core.protocol.keys import is_blob_key
from gradientmail_core.protocol.node_names import NODE_PATTERN
from gradientmail_core.protocol.records import FORMAT, MAX_PARTICIPANTS, MAX_RECORD_BYTES, Round, Steps
from gradientmail_core.protocol.strict_json import (
    Count,
    Hex,
    InvalidField,
    Name,
    Number,
    Rejected,
    Sha256,
    Text,
    canonical_json,
    clamped,
    decode,
    matching,
)

GOSSIP = "live/gossip/"
METADATA = "gradientmail"

ShareKind: TypeAlias = Literal["start", "grad", "mix2"]
NodeId: TypeAlias = Annotated[str, matching(NODE_PATTERN)]
FragmentNumber: TypeAlias = Annotated[int, Meta(ge=0, le=999)]  # keys have three digits for it

_ROSTER = re.compile(r"live/gossip/(\d{10})/roster\Z", re.ASCII)
_MEAN = re.compile(r"live/gossip/(\d{10})/(mix1|mean)-(\d{3})\Z", re.ASCII)
_STAGED = re.compile(rf"live/gossip/(\d{{10}})/(start|grad)-(\d)-(\d{{3}})-({NODE_PATTERN})\Z", re.ASCII)
_MIXED = re.compile(rf"live/gossip/(\d{{10}})/mix2-(\d{{3}})-({NODE_PATTERN})\Z", re.ASCII)


@dataclass(frozen=True, slots=True)
class RosterKey:
    """The mailbox key of a gossip round's roster, the record that lists the nodes that take part."""

    round: int

    @property
    def path(self) -> str:
        return f"{gossip_prefix(self.round)}roster"


@dataclass(frozen=True, slots=True)
class MeanKey:
    """The mailbox key of the record for the mean of the parameters with which nodes start a gossip round.

    Attributes:
        full: True for the record of the complete mean, and False for that of its change since the mean before.
    """

    round: int
    fragment: int
    full: bool = False

    @property
    def path(self) -> str:
        return f"{gossip_prefix(self.round)}{'mean' if self.full else 'mix1'}-{self.fragment:03d}"


@dataclass(frozen=True, slots=True)
class ShareKey:
    """The mailbox key of a *share*: the values of a fragment that a node uploads in a gossip round.

    Attributes:
        kind: ``"start"`` for the node's parameters at the round's start, ``"grad"`` for its outer gradient, and
            ``"mix2"`` for the mean of the outer gradients.
        stage: If a round mixes several times, this counts them from 0.
    """

    round: int
    kind: ShareKind
    fragment: int
    node: str
    stage: int = 0

    @property
    def path(self) -> str:
        return gossip_prefix(self.round) + self._name

    @property
    def _name(self) -> str:
        """The last part of the key, after the prefix of the round."""
        match self.kind:
            case "start" | "grad":
                return f"{self.kind}-{self.stage}-{self.fragment:03d}-{self.node}"
            case "mix2":
                return f"mix2-{self.fragment:03d}-{self.node}"
            case _:
                assert_never(self.kind)


GossipKey: TypeAlias = RosterKey | MeanKey | ShareKey


def gossip_prefix(round: int) -> str:
    """Return the key prefix of all objects of a gossip round."""
    return f"{GOSSIP}{round:010d}/"


def parse_gossip_key(key: str) -> GossipKey | None:
    """Parse a key under ``live/gossip/``; None if it matches no pattern."""
    if match := _STAGED.match(key):
        return ShareKey(int(match[1]), cast(ShareKind, match[2]), int(match[4]), match[5], int(match[3]))
    if match := _MEAN.match(key):
        return MeanKey(int(match[1]), int(match[3]), match[2] == "mean")
    if match := _MIXED.match(key):
        return ShareKey(int(match[1]), "mix2", int(match[2]), match[3])
    if match := _ROSTER.match(key):
        return RosterKey(int(match[1]))
    return None


@dataclass(frozen=True, slots=True)
class Member:
    """A node in the roster of a gossip round.

    Attributes:
        incarnation: The random id of the node's process.
        silent: If True, other nodes don't wait for this node.
    """

    node: NodeId
    incarnation: Hex
    silent: bool = False


@dataclass(frozen=True, slots=True)
class RosterRecord:
    """The record that lists the nodes of a gossip round. The first node that starts the round writes it.

    * ``run``, ``round``: the round.
    * ``node``, ``nonce``: the node that wrote it, and random hex that makes this attempt's bytes unique.
    * ``seed``: random hex from which all nodes derive the same partners.
    * ``members``: the nodes that take part.
    * ``averagers``: for each fragment, the node that computes the means.
    * ``mean``: in this round, the starts are averaged over all nodes.
    """

    run: Hex
    round: Round
    node: NodeId
    nonce: Hex
    seed: Hex
    members: Annotated[tuple[Member, ...], Meta(max_length=MAX_PARTICIPANTS)]
    averagers: tuple[NodeId, ...]
    mean: bool
    format: Literal[1] = FORMAT

    def check(self) -> None:
        if len({member.node for member in self.members}) != len(self.members):
            raise InvalidField("it contains a member twice")

    def encode(self) -> bytes:
        return canonical_json(self)

    @property
    def active(self) -> tuple[str, ...]:
        """The sorted names of the members that aren't silent. Other nodes wait for these."""
        return tuple(sorted(member.node for member in self.members if not member.silent))


@dataclass(frozen=True, slots=True)
class PayloadReference:
    """A record's reference to a payload: its key under ``blobs/``, the sha256 of its data, and its codec's name."""

    key: Text
    sha256: Sha256
    codec: Name

    def check(self) -> None:
        if not is_blob_key(self.key):
            raise InvalidField("the key of the payload is invalid")


@dataclass(frozen=True, slots=True)
class MeanRecord:
    """The record for a fragment's mean over the nodes' *starts*, their parameters at the start of a gossip round.

    It points to a payload with the complete mean, or with the change since an earlier mean.

    * ``run``, ``round``, ``fragment``: the round and the fragment that were averaged.
    * ``node``, ``nonce``: the node that wrote it, and random hex that makes this attempt's bytes unique.
    * ``participants``: the nodes whose starts it contains.
    * ``name``: sha256 of the complete mean's data. It identifies the mean in both forms.
    * ``payload``: the mean, or the change.
    * ``base``: ``name`` of the earlier mean that the change applies to; None for the complete mean.
    * ``spread``: mean squared distance of the participants' starts from the mean.
    * ``tokens``: tokens that all nodes had trained on before this round, as far as known.
    """

    run: Hex
    round: Round
    fragment: FragmentNumber
    node: NodeId
    nonce: Hex
    participants: Annotated[tuple[NodeId, ...], Meta(max_length=MAX_PARTICIPANTS)]
    name: Sha256
    payload: PayloadReference
    base: Sha256 | None
    spread: Annotated[Number, clamped(0.0)]
    tokens: Count
    format: Literal[1] = FORMAT

    def encode(self) -> bytes:
        return canonical_json(self)


@dataclass(frozen=True, slots=True)
class ShareRecord:
    """The metadata of a *share*: the parameters, gradient or mean gradient that a node uploads in a gossip round.

    * ``run``, ``round``, ``kind``, ``fragment``, ``node``, ``incarnation``: which share it is, and the process that
      published it.
    * ``base``: ``name`` of the mean that the values are a difference to; empty if they are complete.
    * ``base_round``: the round of that mean; 0 also for the initial parameters.
    * ``data``: sha256 of the payload's data.
    * ``codec``: the format of its numbers.
    * ``steps``, ``tokens``: what the node trained since its previous start.
    """

    run: Hex
    round: Round
    kind: ShareKind
    fragment: FragmentNumber
    node: NodeId
    incarnation: Hex
    base: Annotated[str, matching("([0-9a-f]{64})?")]
    base_round: Round
    data: Sha256
    codec: Name
    steps: Steps
    tokens: Count
    format: Literal[1] = FORMAT

    def encode(self) -> str:
        """Return the record as canonical JSON text, for the metadata of the share's payload."""
        return canonical_json(self).decode()


def parse_roster(body: bytes, run: str, round: int, fragments: int) -> RosterRecord | Rejected:
    """Parse the record that lists a gossip round's nodes; reject it if invalid, or of another run or round.

    Args:
        fragments: How many fragments the model has. The roster must name an averager for each.
    """
    roster = decode(body, RosterRecord, MAX_RECORD_BYTES, run=run, round=round)
    if isinstance(roster, RosterRecord) and len(roster.averagers) != fragments:
        return Rejected("it has another number of fragments")
    return roster


def parse_mean(body: bytes, run: str, key: MeanKey) -> MeanRecord | Rejected:
    """Parse the record of a gossip round's mean parameters, or return why it is invalid.

    The record must belong to the run, and have the round, fragment and form (complete or change) of its ``key``.
    """
    mean = decode(body, MeanRecord, MAX_RECORD_BYTES, run=run, round=key.round, fragment=key.fragment)
    if isinstance(mean, Rejected):
        return mean
    if key.full != (mean.base is None) or (key.full and mean.payload.sha256 != mean.name):
        return Rejected("its key is for the other form of the mean")
    return mean


def parse_share(
    metadata: Mapping[str, str], run: str, key: ShareKey, incarnation: str | None
) -> ShareRecord | Rejected:
    """Parse the record in the metadata of a node's gossip upload, or return why it is invalid.

    The record must belong to the run, and have the round, kind, fragment and node of its ``key``.

    Args:
        incarnation: The id of the node's process that must have written the share; None accepts any process.
    """
    share = decode(metadata.get(METADATA, ""), ShareRecord, MAX_RECORD_BYTES, run=run)
    if isinstance(share, Rejected):
        return share
    if (share.round, share.kind, share.fragment, share.node) != (key.round, key.kind, key.fragment, key.node):
        return Rejected("it belongs to another key")
    if incarnation is not None and share.incarnation != incarnation:
        return Rejected("it was written by another process of that node")
    return share
