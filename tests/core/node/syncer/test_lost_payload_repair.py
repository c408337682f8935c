"""Restoring committed payloads that the store has lost."""

import asyncio
from dataclasses import replace
from typing import Any

import pytest

from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.events import CommitSkipped, PayloadRestored
from gradientmail_core.protocol.keys import MissingPayloadKey
from gradientmail_core.protocol.records import RoundRecord
from tests.core.membership.parts import SETTINGS, Place
from tests.simulator.node import SimulatedNode
from tests.simulator.stored_run import find_broken_links, read_commit_log

SLOW = replace(SETTINGS, fragments=1, sync_every=100)
CHANGES = replace(SLOW, commit_codec="INT8", full_every=4)


async def wait_for_commits(place: Place, count: int) -> RoundRecord:
    """Return the newest record once there are ``count``."""
    while len(place.listed("commits/")) < count:
        await asyncio.sleep(0.1)
    return (await read_commit_log(place.mailbox))[-1]


async def delete_sections(place: Place, record: RoundRecord, *names: str) -> None:
    """Delete the payloads of these sections."""
    for section in record.sections:
        if section.name in names:
            await place.mailbox.delete(section.key)


def launch_alone(place: Place, settings: DiLoCo) -> SimulatedNode:
    return place.launch("a", settings=settings, steps=10**6)


@pytest.mark.parametrize("names", [("parameters",), ("parameters", "outer_state")])
async def test_lost_payload_is_restored(place: Place, names: tuple[str, ...]) -> None:
    holder = launch_alone(place, SLOW)
    record = await wait_for_commits(place, 2)
    await delete_sections(place, record, *names)
    joiner = place.launch("b", settings=SLOW, steps=10**6)
    while joiner.learner is None:
        await asyncio.sleep(0.1)
    assert joiner.learner.versions == (record.round,), "the lost version was restored"
    assert place.events(CommitSkipped) == []
    written = {event.key for event in place.events(PayloadRestored)}
    assert written == {section.key for section in record.sections}, "all that the record names"
    assert not place.listed("live/missing/") and not await find_broken_links(place.mailbox)
    for node in (holder, joiner):
        await node.kill()


async def test_lost_change_makes_next_version_full(place: Place) -> None:
    """No node keeps a change, so a new node waits for the next version, which is a full one."""
    holder = launch_alone(place, CHANGES)
    record = await wait_for_commits(place, 2)
    assert [section.name for section in record.sections if section.name != "outer_state"][:1] == ["change"]
    await delete_sections(place, record, "change")
    joiner = place.launch("b", settings=CHANGES, steps=10**6)
    while joiner.learner is None:
        await asyncio.sleep(0.1)
    assert joiner.learner.versions == (record.round + 1,)
    following = (await read_commit_log(place.mailbox))[-1]
    assert following.round == record.round + 1 and following.skipped is None
    assert any(section.name == "parameters" for section in following.sections)
    for node in (holder, joiner):
        await node.kill()


@pytest.mark.parametrize("settings", [SLOW, CHANGES])
async def test_unrestorable_version_is_skipped(place: Place, settings: Any) -> None:
    first = place.launch("a", settings=settings, steps=250)
    assert first.task is not None
    await first.task
    record = (await read_commit_log(place.mailbox))[-1]
    await delete_sections(place, record, "parameters", "change", "outer_state")
    second = place.launch("b", settings=settings, steps=10**6)
    following = await wait_for_commits(place, record.round + 1)
    assert following.skipped == record.round and following.prev
    assert any(section.name == "parameters" for section in following.sections), (
        "a full version, since the one before is lost"
    )
    assert [event.round for event in place.events(CommitSkipped)] == [record.round]
    third = place.launch("c", settings=settings, steps=10**6)
    while third.learner is None:
        await asyncio.sleep(0.1)
    assert third.learner.versions[0] >= following.round
    for node in (second, third):
        await node.kill()


async def test_wrong_values_are_not_written(place: Place) -> None:
    holder = launch_alone(place, SLOW)
    record = await wait_for_commits(place, 2)
    assert holder.engine is not None
    state = holder.engine.fragments[0].state
    state.parameters = state.parameters + 1
    await delete_sections(place, record, "parameters")
    await place.mailbox.put(MissingPayloadKey(record.round).path, b"{}")
    await asyncio.sleep(6)
    assert record.sections[0].key not in place.listed("blobs/")
    await holder.kill()
