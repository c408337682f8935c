"""Committed payloads are read back exactly, or rejected with a reason."""

from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from gradientmail_core.mailbox import MemoryMailbox
from gradientmail_core.protocol.commit_log import (
    CommittedRound,
    read_round,
)
from gradientmail_core.protocol.committed_payloads import (
    get_section,
    load_participants,
    put_section,
    store_participants,
)
from gradientmail_core.protocol.create_once import Created, create_once
from gradientmail_core.protocol.keys import commit_key, is_blob_key, participants_key
from gradientmail_core.protocol.records import (
    Participant,
    Refusal,
    RoundRecord,
    Section,
    digest,
    encode_participants,
    restore_participants,
    shorten_record,
)
from gradientmail_core.protocol.strict_json import Rejected
from gradientmail_core.tensors.model import FlatArray
from gradientmail_core.tensors.schema import FragmentLayout, Piece
from gradientmail_core.tensors.zstd_compression import compress
from gradientmail_core.utils.clock import Clock
from tests.core.protocol.records import ROUND
from tests.simulator.virtual_time import VirtualClock

LAYOUT = FragmentLayout(0, (Piece("w", (3, 4), 0), Piece("v", (5,), 12)))

VALUES: FlatArray = np.linspace(-1, 1, 17, dtype=np.float32)
BIG_LAYOUT = FragmentLayout(0, (Piece("w", (300, 512), 0),))
BIG_VALUES = np.random.default_rng(0).standard_normal(BIG_LAYOUT.size).astype(np.float32) * np.float32(1e-3)


async def test_section_round_trip(mailbox: MemoryMailbox, clock: Clock) -> None:
    section = await put_section(mailbox, clock, "parameters", 7, "a", LAYOUT, VALUES)
    values = await get_section(mailbox, clock, section, LAYOUT)
    assert not isinstance(values, Rejected)
    assert values.tobytes() == VALUES.tobytes()
    assert section.sha256 in section.key and section.key.startswith("blobs/0000000007/a-")


async def test_equal_values_have_equal_keys(mailbox: MemoryMailbox, clock: Clock) -> None:
    one = await put_section(mailbox, clock, "parameters", 7, "a", LAYOUT, VALUES)
    assert one == await put_section(mailbox, clock, "parameters", 7, "a", LAYOUT, VALUES.copy())
    other = await put_section(mailbox, clock, "parameters", 7, "a", LAYOUT, -VALUES)
    assert other.sha256 != one.sha256


@pytest.mark.parametrize("damage", ["missing", "empty", "short", "long", "flipped", "garbage", "codec", "layout"])
async def test_damaged_sections_are_rejected(mailbox: MemoryMailbox, clock: Clock, damage: str) -> None:
    section, layout = await put_section(mailbox, clock, "parameters", 7, "a", LAYOUT, VALUES), LAYOUT
    body = await mailbox.get(section.key) or b""
    match damage:
        case "missing":
            await mailbox.delete(section.key)
        case "codec":
            section = replace(section, codec="BF16")
        case "layout":
            layout = replace(LAYOUT, pieces=LAYOUT.pieces[:1])
        case _:
            damaged = {
                "empty": b"",
                "short": body[:-1],
                "long": body + bytes(2**21),
                "flipped": body[:-1] + bytes([body[-1] ^ 1]),
                "garbage": b"\xff" * len(body),
            }
            await mailbox.put(section.key, damaged[damage])
    found = await get_section(mailbox, clock, section, layout)
    assert isinstance(found, Rejected) and found.reason


async def test_sections_with_equal_values_have_different_keys(mailbox: MemoryMailbox, clock: Clock) -> None:
    layout = FragmentLayout(0, (Piece("w", (4,), 0),))
    state_layout = FragmentLayout(0, (Piece("momentum/w", (4,), 0),))
    zeros = np.zeros(4, np.float32)
    first = await put_section(mailbox, clock, "parameters", 7, "a", layout, zeros)
    second = await put_section(mailbox, clock, "outer_state", 7, "a", state_layout, zeros)
    for section, expected in ((first, layout), (second, state_layout)):
        assert not isinstance(await get_section(mailbox, clock, section, expected), Rejected)


def make_record(count: int) -> RoundRecord:
    """A record with ``count`` participants and some refusals."""
    participants = tuple(
        Participant(f"node-{number:05d}", f"{number:016x}", digest(str(number)), 20, 160, 1 / count)
        for number in range(count)
    )
    refusals = tuple(Refusal(f"bad-{number}", "0a", digest(f"bad {number}"), "stale") for number in range(count // 3))
    return replace(ROUND, participants=participants, refusals=refusals, merged_tokens=160 * count)


@pytest.mark.parametrize(("count", "has_section"), [(1, False), (64, False), (65, True), (3000, True)])
async def test_thousands_of_participants_round_trip(
    mailbox: MemoryMailbox, clock: Clock, count: int, has_section: bool
) -> None:
    record = make_record(count)
    short = await store_participants(mailbox, record)
    assert (short.participants_section is not None) == has_section and len(short.encode()) < 2**16
    assert isinstance(await create_once(mailbox, clock, commit_key(record.round, 0), short.encode()), Created)
    found = await read_round(mailbox, record.run, record.round)
    assert isinstance(found, CommittedRound) and found.record.participant_count == count and not found.record.is_void
    full = await load_participants(mailbox, found.record)
    assert isinstance(full, RoundRecord)
    assert (full.participants, full.refusals) == (record.participants, record.refusals)


@pytest.mark.parametrize("forged", [None, b"", b"{}", b"not json"])
async def test_missing_or_forged_participant_lists_are_rejected(mailbox: MemoryMailbox, forged: bytes | None) -> None:
    short = await store_participants(mailbox, make_record(100))
    assert short.participants_section is not None
    await mailbox.delete(short.participants_section.key)
    if forged is not None:
        await mailbox.put(short.participants_section.key, forged)
    assert isinstance(await load_participants(mailbox, short), Rejected)


def test_participant_lists_must_match_record() -> None:
    fewer = encode_participants(make_record(99))
    short = shorten_record(
        make_record(100), Section("participants", participants_key(ROUND.round, "a", "0" * 64), digest(fewer), "JSON")
    )
    assert isinstance(restore_participants(short, fewer), Rejected)


@pytest.mark.parametrize("codec", ["F32", "BF16", "INT4"])
async def test_compression_does_not_change_section(loop: Any, codec: str) -> None:
    mailbox, clock = MemoryMailbox("run"), VirtualClock(loop)
    found = []
    for compression in (None, "zstd"):
        section = await put_section(
            mailbox, clock, "parameters", 3, "a", BIG_LAYOUT, BIG_VALUES, codec=codec, compression=compression  # type: ignore[arg-type]  # names of settings, as given
        )  # fmt: skip
        assert section.key.endswith(".zst") == (compression is not None) and is_blob_key(section.key)
        values = await get_section(mailbox, clock, section, BIG_LAYOUT)
        assert not isinstance(values, Rejected)
        found.append((values.tobytes(), section.sha256))
    assert found[0] == found[1]


async def test_decompression_bombs_are_rejected(loop: Any) -> None:
    mailbox, clock = MemoryMailbox("run"), VirtualClock(loop)
    section = await put_section(
        mailbox, clock, "parameters", 3, "a", BIG_LAYOUT, BIG_VALUES, codec="BF16", compression="zstd"
    )
    body = await mailbox.get(section.key) or b""
    await mailbox.put(section.key, compress(bytes(2**26), 2))
    result = await get_section(mailbox, clock, section, BIG_LAYOUT)
    assert isinstance(result, Rejected) and "are allowed" in result.reason
    await mailbox.put(section.key, body[:-3])
    assert isinstance(await get_section(mailbox, clock, section, BIG_LAYOUT), Rejected)
