"""Deltas and changes have a checksum only where no secret relies on their sha256, and no older node reads them."""

import asyncio
import hashlib
import struct
from dataclasses import replace

import numpy as np
import pytest

from gradientmail_core.node.aggregator.commit_builder import AggregationResult, write_sections
from gradientmail_core.node.aggregator.rejected_updates import check_snapshot
from gradientmail_core.node.ledger.collected_snapshots import AcceptedSnapshot
from gradientmail_core.node.rounds.fragment_state import OuterState
from gradientmail_core.protocol.committed_payloads import get_section
from gradientmail_core.protocol.records import Conventions
from gradientmail_core.protocol.strict_json import Rejected
from gradientmail_core.tensors import payload
from gradientmail_core.tensors.codec_integer import INT2
from gradientmail_core.tensors.encoded_fragment import encode_fragment
from gradientmail_core.tensors.kernels import SPAN, checksum
from tests.core.membership.parts import make_host, make_snapshot_body
from tests.core.node.rounds.test_snapshots import LATEST, LAYOUT, RUN, SIZE, read_record


class Signer:
    def sign(self, node, text):
        return hashlib.sha256((node + text).encode()).hexdigest()


CASES = {
    "new": (None, {}, True),
    "secret": (Signer(), {}, False),
    "older": (None, {"conventions": Conventions(has_payload_checksums=False)}, False),
}


@pytest.fixture(params=CASES)
def case(request):
    """A host, a run, and a function that returns the digest which a file's data should have there."""
    signer, fields, has_checksum = CASES[request.param]

    def find_digest(body):
        data = bytes(body)[8 + struct.unpack_from("<Q", body)[0] :]
        return checksum(np.frombuffer(data, np.uint8)) if has_checksum else hashlib.sha256(data).hexdigest()

    host = replace(make_host(), signer=signer)
    yield host, replace(RUN, manifest=replace(RUN.manifest, **fields)), find_digest
    host.clock.close()


def flip_last_bit(body):
    return bytes(body[:-1]) + bytes([body[-1] ^ 1])


def test_a_snapshot_is_accepted_unless_it_was_altered(case):
    host, run, find_digest = case
    body = make_snapshot_body(run, LATEST, host, 0.5)
    assert read_record(body).data == find_digest(body)
    assert isinstance(check_snapshot(body, "a", LATEST, run, signer=host.signer), AcceptedSnapshot)
    assert check_snapshot(flip_last_bit(body), "a", LATEST, run, signer=host.signer).reason == "corrupt"


def test_a_change_is_read_unless_it_was_altered(case):
    host, run, find_digest = case
    values = np.ones(SIZE, np.float32)
    result = AggregationResult(values, OuterState(()), None, encode_fragment(INT2, values))

    async def write_and_read():
        parameters, change = await write_sections(host, run, LATEST, result, full=True)
        assert parameters.sha256 == hashlib.sha256(values).hexdigest()
        body = await host.mailbox.get(change.key)
        assert change.sha256 == find_digest(body)
        assert np.array_equal(await get_section(host.mailbox, host.clock, change, LAYOUT), values)
        await host.mailbox.put(change.key, flip_last_bit(body))
        assert isinstance(await get_section(host.mailbox, host.clock, change, LAYOUT), Rejected)

    asyncio.run(write_and_read())


def test_a_forgery_with_the_same_checksum_fails_a_sha256():
    table = np.full((2, 512), 5, np.uint64)
    forged = table.copy()
    forged[:, :2] = [[6, 4], [4, 6]]
    received = payload.Payload({}, (), forged.reshape(-1).view(np.uint8).data)
    assert received.has_digest(checksum(table.reshape(-1).view(np.uint8)))
    assert not received.has_digest(hashlib.sha256(table).hexdigest())


@pytest.mark.parametrize("size", [1, 4097, 4 * SPAN - 1, 4 * SPAN + 4099])
def test_the_checksum_covers_bytes_of_any_number_and_address(size):
    data = np.random.default_rng(0).integers(0, 256, size + 1, np.uint8)[1:]
    intact = checksum(data)
    assert intact == checksum(data.copy())
    for place in (0, size // 2, size - 1):
        data[place] ^= 1
        assert checksum(data) != intact
        data[place] ^= 1


def test_a_node_does_not_hash_its_own_snapshot_again(monkeypatch):
    body = make_snapshot_body(RUN, LATEST, make_host(), 0.5)
    monkeypatch.delattr(payload, "digest_data")
    assert isinstance(check_snapshot(body, "a", LATEST, RUN, is_own=True), AcceptedSnapshot)
