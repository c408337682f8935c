"""A round with one bad snapshot of four has the same result as without it."""

from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from gradientmail_core.node.rounds.snapshots import SNAPSHOT_METADATA
from gradientmail_core.protocol.committed_payloads import get_section
from gradientmail_core.protocol.keys import SnapshotKey
from gradientmail_core.protocol.records import Estimates, RoundRecord
from gradientmail_core.protocol.strict_json import Rejected
from gradientmail_core.tensors.codecs import get_codec
from gradientmail_core.tensors.payload import Malformed, encode_payload, parse_payload
from gradientmail_core.tensors.schema import FragmentLayout, Piece
from tests.core.membership.parts import SETTINGS, Bench, Place, make_snapshot_body
from tests.simulator.virtual_time import VirtualLoop
from tests.virtual import in_virtual_time

CLEAN = {"a": 0.5, "b": 0.4, "c": 0.6}
JUNK = b"\x00 garbage"
STEPS = 20
LIMITED = replace(SETTINGS, tokens_per_step_max=8)


async def open_round(place: Place) -> Bench:
    """Return a round with four live nodes and three clean snapshots, in which outliers can be recognized."""
    bench = await Bench.create(place, "a", LIMITED)
    bench.state.latest = replace(bench.state.latest, version=5, estimates=Estimates(delta_norm=1.0))
    bench.state.parameters = bench.state.parameters.copy()
    bench.run_view.open_rounds[0] = bench.state.round.number
    bench.see_heartbeats(*"abcd")
    bench.publish(CLEAN["a"])
    for node in "bc":
        await bench.publish_as(node, CLEAN[node])
    return bench


async def aggregate(bench: Bench) -> tuple[RoundRecord, bytes]:
    """Aggregate the open round; return its record and the bytes of the committed parameters."""
    latest = await bench.run_until_commit(versions=1 - bench.state.latest.version)
    assert latest.record is not None
    section = latest.section("parameters")
    assert section is not None
    parameters = await get_section(bench.place.mailbox, bench.host.clock, section, bench.state.layout)
    assert not isinstance(parameters, Rejected)
    return latest.record, parameters.tobytes()


@in_virtual_time
async def play_round(loop: VirtualLoop, poison: Any = None) -> tuple[RoundRecord, bytes]:
    """Play a round to which the fourth node sends ``poison(bench)``. Without it, that node leaves."""
    place = Place(loop)
    bench = await open_round(place)
    if poison is None:
        bench.see_heartbeats("d", state="x", number=9)
    else:
        await place.mailbox.put(SnapshotKey(bench.state.round.number, "d").path, poison(bench))
    return await aggregate(bench)


def snapshot(delta: Any = 0.5, **changes: Any) -> Any:
    """Make a snapshot of the fourth node with this delta and these fields."""
    return lambda bench: make_snapshot_body(bench.run, bench.state.latest, bench.others["d"], delta, **changes)


def forge(bench: Bench, layout: FragmentLayout, values: Any, tokens: str = "160") -> bytes:
    """Make a valid file with another layout, or with this text as its number of tokens."""
    own, codec = bench.state.layout, get_codec("F32")
    valid = parse_payload(snapshot(tokens=160)(bench), own, codec)
    assert not isinstance(valid, Malformed)
    text = valid.metadata[SNAPSHOT_METADATA].replace('"tokens":160', f'"tokens":{tokens}')
    return bytes(encode_payload(layout, codec, values, lambda _: {SNAPSHOT_METADATA: text}))


def with_tokens(text: str) -> Any:
    """Make a snapshot with this text as its number of tokens, and a matching digest."""
    return lambda bench: forge(bench, bench.state.layout, np.full(bench.state.layout.size, 0.5, np.float32), text)


def with_another_shape(bench: Bench) -> bytes:
    return forge(bench, FragmentLayout(0, (Piece("another", (3, 5), 0),)), np.ones(15, np.float32))


POISON = {
    "nan": (snapshot(np.nan), {"nonfinite"}),
    "inf": (snapshot(np.inf), {"nonfinite"}),
    "1e30": (snapshot(1e30), {"outlier", "nonfinite"}),
    "10000 times the median": (snapshot(5000.0), {"outlier"}),
    "another shape": (with_another_shape, {"schema"}),
    "truncated": (lambda bench: snapshot()(bench)[:-7], {"corrupt"}),
    "no snapshot": (lambda bench: JUNK, {"corrupt"}),
    "zero steps": (snapshot(steps=0), {"zero_steps"}),
    "stale": (snapshot(record_digest="f" * 64), {"stale"}),
    "tokens -1": (with_tokens("-1"), {"run"}),
    "tokens 10**200": (with_tokens(str(10**200)), {"run"}),
    "tokens as text": (with_tokens('"7"'), {"run"}),
    "tokens NaN": (with_tokens("NaN"), {"run"}),
    "tokens 160.0": (with_tokens("160.0"), {"run"}),
}


@pytest.fixture(scope="module")
def clean() -> tuple[RoundRecord, bytes]:
    """The round without a bad snapshot."""
    record, parameters = play_round()
    assert [participant.node for participant in record.participants] == ["a", "b", "c"]
    return record, parameters


@pytest.mark.parametrize("kind", sorted(POISON))
def test_bad_snapshot_is_refused_and_changes_nothing(clean: tuple[RoundRecord, bytes], kind: str) -> None:
    poison, reasons = POISON[kind]
    record, parameters = play_round(poison)
    assert parameters == clean[1]
    assert [participant.node for participant in record.participants] == ["a", "b", "c"]
    assert [refusal.node for refusal in record.refusals] == ["d"]
    assert record.refusals[0].reason in reasons


@pytest.mark.parametrize("tokens", [10**9, 2**53])
def test_huge_token_claim_is_limited(tokens: int) -> None:
    expected, expected_parameters = play_round(snapshot(tokens=STEPS * LIMITED.tokens_per_step_max))
    record, parameters = play_round(snapshot(tokens=tokens))
    assert parameters == expected_parameters
    assert [one.weight for one in record.participants] == [one.weight for one in expected.participants]


def test_node_without_tokens_hardly_counts() -> None:
    record, _ = play_round(snapshot(tokens=0))
    weights = {participant.node: participant.weight for participant in record.participants}
    assert weights["d"] < 1e-3 < weights["a"]
