from dataclasses import replace

import numpy as np
import pytest

from gradientmail_core.modes.gossip.context import MeanCache, MeanValues
from gradientmail_core.modes.gossip.shares import (
    DecodedShare,
    UnknownBase,
    decode_share,
    encode_full_mean,
    encode_mean,
    encode_share,
    load_mean,
    read_share,
)
from gradientmail_core.protocol.gossip_records import MeanKey, MeanRecord, ShareKey
from gradientmail_core.protocol.strict_json import Rejected
from tests.core.modes.gossip.parts import EXACT

LOSSY = replace(EXACT, delta_codec="INT4", mean_codec="BF16")


def decoded(share):
    out = np.empty(64, np.float32)
    share.decode(0, out.size, out)
    return out


def encode_start(context, values, base=None):
    """The key and the object of a start of fragment 0, as a difference to ``base`` or to the newest mean."""
    key, layout = ShareKey(3, "start", 0, context.host.node), context.run.layouts[0]
    values = np.asarray(np.broadcast_to(np.float32(values), (layout.size,)))
    return key, encode_share(context, key, layout, values, base or context.means.newest(0), 20, 160)


def make_record(context, encoded, full=False):
    base, payload = (None, encoded.full) if full else (context.means.newest(0).name, encoded.change)
    mean = encoded.mean
    return MeanRecord(context.run.id, mean.round, 0, "a", "0f", ("a",), mean.name, payload, base, 0.0, mean.tokens)


async def test_start_arrives_with_its_tokens(gossip):
    sender, reader = await gossip.join("a"), await gossip.join("b")
    key, body = encode_start(sender, 2.5)
    await gossip.mailbox.put(key.path, body)
    share = await read_share(reader, key, reader.run.layouts[0], sender.host.incarnation)
    assert isinstance(share, DecodedShare) and share.tokens == 160
    assert (decoded(share) == 2.5).all()


async def test_lossy_codec_rounds_only_the_difference(gossip):
    context = await gossip.join("a", LOSSY)
    step = np.linspace(-1e-3, 1e-3, 64, dtype=np.float32)
    key, body = encode_start(context, 2.0 + step)
    share = decode_share(context, key, context.run.layouts[0], context.host.incarnation, body)
    assert np.abs(decoded(share) - 2.0 - step).max() < 2e-4


async def test_merged_buffers_stay_exact(gossip):
    context = await gossip.join("a", replace(LOSSY, mean_codec="INT4"))
    layout = context.run.layouts[0]
    pieces = (replace(layout.pieces[0], role="buffer"), *layout.pieces[1:])
    layout, count = replace(layout, pieces=pieces), pieces[0].elements
    context = replace(context, run=replace(context.run, layouts=(layout, *context.run.layouts[1:])))
    exact = np.linspace(0.1, 300.0, layout.size, dtype=np.float32)
    key, body = encode_start(context, exact)
    share = decode_share(context, key, layout, context.host.incarnation, body)
    encoded = encode_mean(context, 3, 0, exact.copy(), context.means.newest(0), 160)
    for values in (decoded(share), encoded.mean.values):
        assert values[:count] == pytest.approx(exact[:count], rel=1e-6)
        assert not np.allclose(values[count:], exact[count:], rtol=1e-3)


async def test_unknown_base_is_downloaded(gossip):
    sender, reader = await gossip.join("a"), await gossip.join("b")
    encoded = encode_mean(sender, 2, 0, np.full(64, 7.0, np.float32), sender.means.newest(0), 9)
    await gossip.mailbox.put(encoded.full.key, encoded.full_body)
    await gossip.mailbox.create(MeanKey(2, 0, full=True).path, make_record(sender, encoded, full=True).encode())
    key, body = encode_start(sender, 7.5, encoded.mean)
    await gossip.mailbox.put(key.path, body)
    share = await read_share(reader, key, reader.run.layouts[0], None)
    assert (decoded(share) == 7.5).all() and reader.means.newest(0).round == 2
    assert await read_share(reader, replace(key, round=9), reader.run.layouts[0], None) is None


async def test_missing_base_is_rejected(gossip):
    sender, reader = await gossip.join("a"), await gossip.join("b")
    key, body = encode_start(sender, 7.5, MeanValues(0, 2, "9" * 64, np.zeros(64, np.float32)))
    await gossip.mailbox.put(key.path, body)
    assert isinstance(await read_share(reader, key, reader.run.layouts[0], None), Rejected)


@pytest.mark.parametrize("value", [np.nan, np.inf, -np.inf])
async def test_share_that_is_not_finite_is_rejected(gossip, value):
    context = await gossip.join("a")
    key, body = encode_start(context, value)
    assert isinstance(decode_share(context, key, context.run.layouts[0], None, body), Rejected)


async def test_share_of_another_process_is_rejected(gossip):
    context = await gossip.join("a")
    key, body = encode_start(context, 2.5)
    assert isinstance(decode_share(context, key, context.run.layouts[0], "0b" * 8, body), Rejected)


async def test_damaged_share_is_rejected(gossip):
    context = await gossip.join("a")
    (key, body), layout = encode_start(context, 2.5), context.run.layouts[0]
    flipped = bytearray(body)
    flipped[-3] ^= 1
    for damaged in (flipped, body[:-4], b"garbage"):
        assert isinstance(decode_share(context, key, layout, None, damaged), Rejected)
    assert isinstance(decode_share(context, replace(key, kind="grad"), layout, None, body), Rejected)


async def test_other_codec_is_rejected(gossip):
    sender, reader = await gossip.join("a"), await gossip.join("b", LOSSY)
    key, body = encode_start(sender, 2.5)
    assert isinstance(decode_share(reader, key, reader.run.layouts[0], None, body), Rejected)


async def test_share_names_a_base_that_is_not_held(gossip):
    context = await gossip.join("a")
    key, body = encode_start(context, 2.5)
    reader = replace(context, means=MeanCache())
    assert decode_share(reader, key, context.run.layouts[0], None, body) == UnknownBase(context.means.newest(0).name)


async def test_full_mean_and_change_have_the_same_values(gossip):
    context = await gossip.join("a", LOSSY)
    newcomer = replace(context, means=MeanCache())
    exact = (2.0 + np.random.default_rng(0).standard_normal(64) * 1e-2).astype(np.float32)
    encoded = encode_mean(context, 2, 0, exact.copy(), context.means.newest(0), 9)
    await gossip.mailbox.put(encoded.change.key, encoded.change_body)
    await gossip.mailbox.put(encoded.full.key, encoded.full_body)
    change, full = make_record(context, encoded), make_record(context, encoded, full=True)
    from_change, from_full = await load_mean(context, change), await load_mean(newcomer, full)
    assert from_change.values.tobytes() == from_full.values.tobytes() == encoded.mean.values.tobytes()
    assert from_change.name == from_full.name == encoded.full.sha256 and from_change.tokens == 9
    assert 0 < np.abs(from_change.values - exact).max() < 1e-3
    assert encode_full_mean(context, from_change)[0] == encoded.full


async def test_mean_without_base_or_payload_is_rejected(gossip):
    context = await gossip.join("a")
    newcomer = replace(context, means=MeanCache())
    encoded = encode_mean(context, 2, 0, np.full(64, 3.0, np.float32), context.means.newest(0), 9)
    assert isinstance(await load_mean(newcomer, make_record(context, encoded)), Rejected)
    assert isinstance(await load_mean(newcomer, make_record(context, encoded, full=True)), Rejected)


async def test_held_mean_is_not_downloaded(gossip):
    context = await gossip.join("a")
    encoded = encode_mean(context, 2, 0, np.full(64, 3.0, np.float32), context.means.newest(0), 9)
    record = make_record(context, encoded)
    context.means.add(encoded.mean)
    mean = await load_mean(context, replace(record, round=4, tokens=12))  # no payload was written
    assert (mean.values == 3.0).all() and (mean.round, mean.tokens) == (4, 12)
