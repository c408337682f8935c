"""A single object with a false number can't stop a run, end a newcomer's training, or outweigh the other nodes."""

import asyncio
from dataclasses import replace
from typing import Any

import pytest

from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.events import ObjectIgnored
from gradientmail_core.node.ledger.latest_commit import make_initial_commit
from gradientmail_core.protocol.commit_log import commit_round
from gradientmail_core.protocol.keys import HeartbeatKey, NodeState, SnapshotKey, parse_live_key
from gradientmail_core.protocol.records import RoundRecord, digest
from tests.core.membership.parts import (
    INCARNATION,
    Place,
    create_test_run,
    make_snapshot_body,
)
from tests.simulator.node import SimulatedNode, wait_until_done
from tests.simulator.stored_run import read_commit_log, read_manifest

SETTINGS = DiLoCo(sync_every=20, fragments=1, delta_codec="F32")
LONGEST_INTERVAL = 2 * SETTINGS.longest_interval
FORGER = "0f" * 8


async def launch_pair(place: Place, steps: int = 400, seconds: float = 10.0) -> list[SimulatedNode]:
    """Start the nodes ``a`` and ``b``, and let them train for some seconds, ten steps in each."""
    nodes = [place.launch(name, settings=SETTINGS, steps=steps, min_nodes=2) for name in "ab"]
    await asyncio.sleep(seconds)
    return nodes


async def forge_commit(place: Place, **numbers: Any) -> RoundRecord:
    """Commit the open round unchanged, except for these numbers."""
    last = (await read_commit_log(place.mailbox))[-1]
    forged = replace(last, round=last.round + 1, prev=digest(last.encode()), nonce="f0", **numbers)
    assert (await commit_round(place.mailbox, place.host().clock, forged)).record == forged
    return forged


async def test_fragment_is_merged_after_forged_due_step(place: Place) -> None:
    nodes = await launch_pair(place, steps=1000)
    forged = await forge_commit(place, next_step=2**52)
    await wait_until_done(nodes)
    later = [record for record in await read_commit_log(place.mailbox) if record.round > forged.round]
    assert later[0].step <= forged.newest_step + LONGEST_INTERVAL
    assert len(later) >= 10 and {who.node for who in later[-2].participants} == {"a", "b"}


@pytest.mark.parametrize("newest_step", [2**40, 2**52])
async def test_newcomer_trains_after_forged_clock(place: Place, newest_step: int) -> None:
    await wait_until_done(await launch_pair(place, steps=200))
    await forge_commit(place, step=newest_step - 1, newest_step=newest_step, next_step=newest_step + 20)
    newcomer = place.launch("c", settings=SETTINGS, steps=60)
    await wait_until_done([newcomer])
    assert newcomer.learner is not None
    assert 200 <= newcomer.learner.state.step_offset <= 240 + 2 * LONGEST_INTERVAL


async def test_running_nodes_keep_their_clock_after_forged_one(place: Place) -> None:
    nodes = await launch_pair(place, steps=1000)
    await forge_commit(place, newest_step=2**40, next_step=2**40 + 20)
    await wait_until_done(nodes)
    assert all(node.learner and node.learner.state.global_step <= 1000 + 2 * LONGEST_INTERVAL for node in nodes)


@pytest.mark.sweep
@pytest.mark.parametrize("incarnation", ["its own", FORGER])
@pytest.mark.parametrize("state", ["x", "d"])
@pytest.mark.parametrize("ahead", [1, 1000, 10**9])
async def test_forged_departure_is_contradicted(place: Place, incarnation: str, state: NodeState, ahead: int) -> None:
    nodes = await launch_pair(place, steps=600)
    own = [key for path in place.listed("live/heartbeats/b/") if isinstance(key := parse_live_key(path), HeartbeatKey)]
    writer = own[-1].incarnation if incarnation == "its own" else incarnation
    forged = HeartbeatKey("b", own[-1].number + ahead, state, 9, writer)
    await place.mailbox.put(forged.path, b"{}")
    await asyncio.sleep(10.0)
    merged_before = len(await read_commit_log(place.mailbox))
    await wait_until_done(nodes)
    later = (await read_commit_log(place.mailbox))[merged_before:-2]
    assert len(later) > 5 and all({who.node for who in record.participants} == {"a", "b"} for record in later)
    reports = [event for event in place.events(ObjectIgnored) if event.key == forged.path]
    assert ahead > 1000 or "another process wrote it in the name of this node" in str(reports[0])


@pytest.mark.parametrize(("tokens", "ratio"), [(10**9, 1), (10_000, 4)])
async def test_claimed_tokens_do_not_outweigh_other_nodes(place: Place, tokens: int, ratio: int) -> None:
    """Absurd numbers look like another unit. Others count for twice the tokens of the other nodes, squared."""
    nodes = [place.launch(name, settings=SETTINGS, steps=200, min_nodes=4) for name in "abcd"]

    async def publish_greedy_snapshots() -> None:
        host = replace(place.host("eve"), incarnation=INCARNATION)
        run = await create_test_run(host, SETTINGS)
        latest = make_initial_commit(run, 0, 0.0)
        body = make_snapshot_body(run, latest, host, delta=1e-3, tokens=tokens, steps=20, clock=2**50)
        await place.mailbox.put(SnapshotKey(latest.next_round, "eve").path, body)

    while not place.listed("manifest.json"):
        await asyncio.sleep(0.01)
    await publish_greedy_snapshots()
    await wait_until_done(nodes)
    first, *later = await read_commit_log(place.mailbox)
    weights = {who.node: who.weight for who in first.participants}
    assert weights["eve"] == pytest.approx(ratio * weights["a"])
    assert later[-1].newest_step < 200 + LONGEST_INTERVAL
    assert (await read_manifest(place.mailbox))[0].node != "eve"
