"""Shares and means: how parameters and gradients travel through the mailbox.

Each node publishes *shares* in a round: the parameters it starts with, and its outer gradient. A *mean* is the average
of all starts of a round.

Starts are uploaded as differences to a mean that sender and reader both hold. The difference is one outer step and some
noise, so few bits are enough, and rounding errors don't add up over the rounds. All nodes use the decoded values, the
sender included. So nodes that average the same shares get the same bytes, and a mean over pairs doesn't move the mean
over all.

Nothing that is read is trusted. A share or mean that belongs to another round or process, or that is malformed or not
finite, is :class:`Rejected` as a whole.
"""

from dataclasses import dataclass, replace
from functools import partial

import numpy as np

from gradientmail_core.algorithms.gossip import FactoredGossip
from gradientmail_core.algorithms.gossip_partners import Decode
from gradientmail_core.errors import ConfigurationError
from gradientmail_core.mailbox.base import Body
from gradientmail_core.modes.gossip.context import GossipContext, GossipRun, MeanValues
from gradientmail_core.protocol.committed_payloads import content_digest, encode_section
from gradientmail_core.protocol.create_once import bounded_get, get_payload
from gradientmail_core.protocol.gossip_records import (
    METADATA,
    MeanKey,
    MeanRecord,
    PayloadReference,
    ShareKey,
    ShareRecord,
    parse_mean,
    parse_share,
)
from gradientmail_core.protocol.keys import blob_key
from gradientmail_core.protocol.records import MAX_RECORD_BYTES
from gradientmail_core.protocol.strict_json import Rejected
from gradientmail_core.tensors import kernels
from gradientmail_core.tensors.codec_buffers import wire_codec
from gradientmail_core.tensors.codecs import get_codec
from gradientmail_core.tensors.model import FlatArray
from gradientmail_core.tensors.payload import Malformed, encode_payload, max_payload_bytes, parse_payload, read_metadata
from gradientmail_core.tensors.schema import FragmentLayout
from gradientmail_core.utils import large_arrays

MAX_METADATA_BYTES = 2**16
"""The room for a share's record when the size of a download is limited."""
ROUNDS_SEARCHED_FOR_BASE = 3
"""How many rounds are searched for the mean that a share is a difference to. Older rounds are usually deleted."""


@dataclass(frozen=True, slots=True, eq=False)
class DecodedShare:
    """One node's uploaded parameters or gradient of a fragment, checked and ready to be averaged.

    The values stay encoded: ``decode(start, stop, out)`` decodes a range when it is needed.
    """

    node: str
    decode: Decode
    tokens: int
    """The tokens that the node trained on in its previous round."""


@dataclass(frozen=True, slots=True)
class UnknownBase:
    """The outcome that a share can't be decoded yet: it is a difference to a mean that this node doesn't hold.

    ``name`` is the sha256 of that mean.
    """

    name: str


# -- shares ------------------------------------------------------------------------------------------------


def encode_share(
    context: GossipContext,
    key: ShareKey,
    layout: FragmentLayout,
    values: FlatArray,
    base: MeanValues | None,
    steps: int,
    tokens: int,
) -> Body:
    """Encode this node's parameters or gradient of a fragment, and return the bytes to upload.

    Args:
        context: The node and its run.
        key: The share's round, kind and fragment. The kind decides the number format.
        layout: The tensors in ``values``.
        values: The parameters or the gradient.
        base: A mean to subtract first, so that only the difference is rounded. None encodes the values themselves.
        steps: The steps that the node trained in its previous round.
        tokens: The tokens of those steps.
    """
    codec = wire_codec(layout, _codec_name(context.run.settings, key, base is not None))
    if base is not None:
        difference = large_arrays.empty(layout.size)
        kernels.subtract(values, base.values, difference)
        values = difference

    def describe(data_sha256: str) -> dict[str, str]:
        record = ShareRecord(
            run=context.run.id,
            round=key.round,
            kind=key.kind,
            fragment=key.fragment,
            node=key.node,
            incarnation=context.host.incarnation,
            base="" if base is None else base.name,
            base_round=0 if base is None else max(base.round, 0),
            data=data_sha256,
            codec=codec.name,
            steps=steps,
            tokens=tokens,
        )
        return {METADATA: record.encode()}

    return encode_payload(layout, codec, values, describe)


def _codec_name(settings: FactoredGossip, key: ShareKey, has_base: bool) -> str:
    """Return the number format of a share of this kind. Parameters are fp32, unless they are a difference to a base."""
    match key.kind:
        case "start":
            return settings.delta_codec if has_base else "F32"
        case "grad":
            return settings.delta_codec
        case "mix2":
            return settings.mean_codec


async def read_share(
    context: GossipContext, key: ShareKey, layout: FragmentLayout, incarnation: str | None
) -> DecodedShare | Rejected | None:
    """Download and check another node's parameters or gradient. Return None if they aren't there yet.

    If they are a difference to a mean that this node lacks, that mean is downloaded and cached too. The result is
    :class:`Rejected` if the share is invalid, or from another process than ``incarnation`` (None accepts any).
    """
    host = context.host
    codecs = ("F32", _codec_name(context.run.settings, key, True))
    max_bytes = max(max_payload_bytes(layout, wire_codec(layout, codec)) for codec in codecs) + MAX_METADATA_BYTES
    body = await get_payload(host.mailbox, key.path, max_bytes)
    if body is None:
        return None
    share = await host.clock.compute(lambda: decode_share(context, key, layout, incarnation, body))
    if not isinstance(share, UnknownBase):
        return share

    base = await _download_base(context, key, share.name)
    if base is None:
        return Rejected("a difference to a mean that cannot be read")
    context.means.add(base)
    share = await host.clock.compute(lambda: decode_share(context, key, layout, incarnation, body))
    return Rejected("a difference to an older mean") if isinstance(share, UnknownBase) else share


def decode_share(
    context: GossipContext, key: ShareKey, layout: FragmentLayout, incarnation: str | None, body: Body
) -> DecodedShare | UnknownBase | Rejected:
    """Check the bytes of a share (a node's parameters or gradient), and return an object that decodes its values.

    Args:
        context: The node and its run.
        key: Where the share was stored. Its record must say the same.
        layout: The tensors that it must have.
        incarnation: The id of the process that must have written it; None for any.
        body: The stored bytes.

    Returns:
        The share, :class:`UnknownBase` if it is a difference to a mean that this node lacks, or :class:`Rejected`.
    """
    metadata = read_metadata(body)
    if isinstance(metadata, Malformed):
        return Rejected(metadata.reason)
    record = parse_share(metadata, context.run.id, key, incarnation)
    if isinstance(record, Rejected):
        return record
    if record.codec != get_codec(_codec_name(context.run.settings, key, bool(record.base))).name:
        return Rejected(f"of another codec, {record.codec[:40]!r}")

    base = context.means.find(key.fragment, record.base) if record.base else None
    if record.base and key.kind != "start":
        return Rejected("a difference where none is used")
    if record.base and base is None:
        return UnknownBase(record.base)

    codec = wire_codec(layout, record.codec)
    payload = parse_payload(body, layout, codec)
    if isinstance(payload, Malformed):
        return Rejected(payload.reason)
    if payload.sha256 != record.data:
        return Rejected("its data is not what its record names")

    decode: Decode = partial(codec.decode, payload.parts)
    if base is not None:
        decode = _add_base(decode, base.values)
    return DecodedShare(key.node, decode, record.tokens) if _is_finite(decode, layout.size) else Rejected("not finite")


def _add_base(decode: Decode, base: FlatArray) -> Decode:
    """Return a decoder that adds ``base`` to the differences that ``decode`` gives."""

    def decode_sum(start: int, stop: int, out: FlatArray) -> None:
        decode(start, stop, out)
        np.add(out, base[start:stop], out=out)

    return decode_sum


def _is_finite(decode: Decode, size: int) -> bool:
    """Return whether all ``size`` values that ``decode`` gives are finite. They are decoded block by block."""
    bad_blocks: list[int] = []

    def check_block(start: int, stop: int) -> None:
        values = kernels.scratch("share", stop - start, np.float32)
        decode(start, stop, values)
        if not kernels.is_finite(values):
            bad_blocks.append(start)

    kernels.for_blocks(size, check_block)
    return not bad_blocks


async def _download_base(context: GossipContext, key: ShareKey, name: str) -> MeanValues | None:
    """Download the mean with the sha256 ``name``, which the share at ``key`` is a difference to.

    It is looked for in the share's round and the two before it. Returns None if it is missing or invalid.
    """
    for round in range(key.round, max(key.round - ROUNDS_SEARCHED_FOR_BASE, -1), -1):
        record = await read_mean(context, MeanKey(round, key.fragment, full=True))
        if isinstance(record, MeanRecord) and record.name == name:
            mean = await load_mean(context, record)
            return None if isinstance(mean, Rejected) else mean
    return None


# -- means -------------------------------------------------------------------------------------------------


def make_initial_mean(run: GossipRun, fragment: int, parameters: FlatArray) -> MeanValues:
    """Return a fragment's initial parameters as the mean of round -1, so that the first uploads have a base."""
    return MeanValues(fragment, -1, run.manifest.parameters[fragment].sha256, parameters)


async def read_mean(context: GossipContext, key: MeanKey) -> MeanRecord | Rejected | None:
    """Download a mean's record, without its values. Return None if there is none yet, and ``Rejected`` if invalid."""
    body = await bounded_get(context.host.mailbox, key.path, MAX_RECORD_BYTES)
    return None if body is None else parse_mean(body, context.run.id, key)


async def load_mean(context: GossipContext, record: MeanRecord) -> MeanValues | Rejected:
    """Return the averaged parameters that ``record`` names. They are downloaded only if this node doesn't hold them.

    The result is :class:`Rejected` if they are missing or invalid, or a change to a mean that this node lacks.
    """
    held = context.means.find(record.fragment, record.name)
    if held is not None:
        return replace(held, round=record.round, tokens=record.tokens)
    base = None if record.base is None else context.means.find(record.fragment, record.base)
    if record.base is not None and base is None:
        return Rejected("a change to a mean that this node does not hold")
    values = await _download_payload(context, record.payload, context.run.layouts[record.fragment])
    if isinstance(values, Rejected):
        return values
    if base is not None:
        kernels.add(base.values, values, values)
    return MeanValues(record.fragment, record.round, record.name, values, record.tokens)


async def _download_payload(
    context: GossipContext, payload: PayloadReference, layout: FragmentLayout
) -> FlatArray | Rejected:
    """Download and decode the file of a mean. Return ``Rejected`` if it is missing, corrupt or not finite."""
    try:
        codec = wire_codec(layout, payload.codec)
    except ConfigurationError:
        return Rejected(f"of an unknown codec, {payload.codec[:40]!r}")
    body = await get_payload(context.host.mailbox, payload.key, max_payload_bytes(layout, codec))
    if body is None:
        return Rejected("missing")

    def decode() -> FlatArray | Rejected:
        parsed = parse_payload(body, layout, codec)
        if isinstance(parsed, Malformed):
            return Rejected(parsed.reason)
        if parsed.sha256 != payload.sha256:
            return Rejected("its data is not what the record names")
        values = large_arrays.empty(layout.size)
        kernels.for_blocks(layout.size, lambda start, stop: codec.decode(parsed.parts, start, stop, values[start:stop]))
        return values if kernels.is_finite(values) else Rejected("not finite")

    return await context.host.clock.compute(decode)


def payload_number(round: int, fragment: int, fragments: int) -> int:
    """Return the number in the keys of a mean's files, which is unique for each round and fragment and grows with both.

    Numbers below ``fragments`` are those of the initial parameters.
    """
    return (round + 1) * fragments + fragment


@dataclass(frozen=True, slots=True, eq=False)
class EncodedMean:
    """A fragment's averaged parameters, encoded for upload both as a change to an earlier mean and in full.

    Attributes:
        mean: The values as all nodes decode them.
        change: The key, digest and format of the change, which the nodes in the run download.
        change_body: The bytes of the change.
        full: The key, digest and format of the complete values, which joining nodes download.
        full_body: The bytes of the complete values.
    """

    mean: MeanValues
    change: PayloadReference
    change_body: Body
    full: PayloadReference
    full_body: Body


def encode_mean(
    context: GossipContext, round: int, fragment: int, values: FlatArray, base: MeanValues, tokens: int
) -> EncodedMean:
    """Encode a fragment's averaged parameters as a rounded change to the mean ``base``, and in full.

    ``values`` are overwritten with what the other nodes will decode. ``tokens`` is the run's total so far.
    """
    run = context.run
    layout = run.layouts[fragment]
    codec = wire_codec(layout, run.settings.mean_codec)
    difference = large_arrays.empty(layout.size)
    kernels.subtract(values, base.values, difference)
    change_body, change_sha256 = encode_section("change", layout, codec, difference)

    # Decode the change again, so that the full mean has the same bits as base plus change.
    payload = parse_payload(change_body, layout, codec)
    assert not isinstance(payload, Malformed), payload
    kernels.for_blocks(
        layout.size, lambda start, stop: codec.decode(payload.parts, start, stop, difference[start:stop])
    )
    kernels.add(base.values, difference, values)

    full, full_body = encode_full_mean(context, MeanValues(fragment, round, "", values))
    number = payload_number(round, fragment, len(run.layouts))
    return EncodedMean(
        MeanValues(fragment, round, full.sha256, values, tokens),
        PayloadReference(
            blob_key(number, context.host.node, content_digest("change", change_sha256)), change_sha256, codec.name
        ),
        change_body,
        full,
        full_body,
    )


def encode_full_mean(context: GossipContext, mean: MeanValues) -> tuple[PayloadReference, Body]:
    """Encode a mean's complete values in fp32, and return the reference for its record and the bytes to upload.

    Any node that holds the mean can do this.
    """
    codec = get_codec("F32")
    number = payload_number(mean.round, mean.fragment, len(context.run.layouts))
    body, sha256 = encode_section("parameters", context.run.layouts[mean.fragment], codec, mean.values)
    return PayloadReference(blob_key(number, context.host.node, sha256), sha256, codec.name), body
