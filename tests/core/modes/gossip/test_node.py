"""Whole gossip nodes on virtual time: they join, leave, die, fall behind and lose their connection."""

import asyncio
from dataclasses import replace

import numpy as np
import pytest

from gradientmail_core.algorithms.gossip import FactoredGossip
from gradientmail_core.algorithms.gossip_partners import Nothing, Pair, Peers
from gradientmail_core.errors import ConfigurationError, RunMismatch
from gradientmail_core.events import DisagreementMeasured, GossipRejoined, GossipRoundFinished
from gradientmail_core.mailbox import MemoryMailbox
from gradientmail_core.modes.gossip.node import GossipNode
from gradientmail_core.protocol.gossip_records import RosterKey
from gradientmail_core.protocol.heartbeats_and_node_timeouts import Timeouts
from gradientmail_core.session.runtime.event_counts import SessionStatistics
from tests.core.modes.gossip.parts import EXACT, TIMEOUTS
from tests.simulator.gossip_node import SimulatedGossipNode
from tests.simulator.store import NetworkConditions, SimulatedStore

QUICK = FactoredGossip(sync_every=10, fragments=2, mix2=Pair(), timeout=3.0)


def distance_to_optimum(nodes):
    """The largest distance of any parameter from the optimum, which is 1."""
    return max(float(np.abs(node.model.flatten() - 1.0).max()) for node in nodes)


@pytest.mark.parametrize(
    "settings",
    [
        FactoredGossip.global_m1(10, fragments=2),
        FactoredGossip.global_m1_local_m2(10, fragments=2, mix2_on=("@blocks:2",)),
        FactoredGossip.local_m1_local_m2(10, fragments=2, mixes_per_round=2),
        FactoredGossip.noloco(10, fragments=2),
        FactoredGossip(sync_every=10, mix1=Nothing(), mix2=Peers(2)),
    ],
    ids=["GlobalM1", "GlobalM1LocalM2", "LocalM1LocalM2", "NoLoCo", "only Mix2"],
)
async def test_nodes_train_together_and_end_with_the_mean(gossip, settings):
    nodes = [gossip.launch(f"n{number}", settings, steps=120, min_nodes=3) for number in range(3)]
    await gossip.ended()
    assert min(len(gossip.events(GossipRoundFinished, node.name)) for node in nodes) >= 11
    assert distance_to_optimum(nodes) < 0.25
    parameters = np.stack([node.model.flatten() for node in nodes])
    assert np.ptp(parameters, axis=0).max() < 0.1


@pytest.mark.parametrize("settings", [FactoredGossip.global_m1(10), FactoredGossip.noloco(10)])
async def test_last_round_of_a_leaving_node_is_mixed(gossip, settings):
    for number in range(3):
        gossip.launch(f"n{number}", settings, steps=101 + number, min_nodes=3)
    await gossip.ended()
    last = [gossip.events(GossipRoundFinished, node.name)[-1] for node in gossip.nodes]
    assert all(event.mixed_fragments == settings.fragments for event in last)


async def test_leaving_node_waits_only_for_a_bounded_time(gossip):
    settings = FactoredGossip.global_m1(10, timeout=5.0)
    leaving = gossip.launch("a", settings, steps=41, min_nodes=2)
    other = gossip.launch("b", settings, steps=1000, min_nodes=2)
    while not (leaving.learner and leaving.learner.state.local_step >= 40):
        await asyncio.sleep(0.05)
    await other.kill()
    started = gossip.loop.time()
    await gossip.ended(leaving)
    assert gossip.loop.time() - started < TIMEOUTS.lease + 3 * settings.timeout


async def test_global_m1_never_waits(gossip):
    nodes = [gossip.launch(f"n{n}", FactoredGossip.global_m1(10), steps=100, min_nodes=3) for n in range(3)]
    while not any(node.learner and node.learner.state.local_step >= 99 for node in nodes):
        await asyncio.sleep(0.05)
    waited = [node.stall_seconds for node in nodes]
    await gossip.ended()
    mixed = [event.mixed_fragments for event in gossip.events(GossipRoundFinished)]
    assert waited == [0.0, 0.0, 0.0] and sum(mixed) >= 0.9 * 4 * len(mixed)


async def test_late_node_starts_from_the_mean_and_becomes_a_partner(gossip):
    for number in range(2):
        gossip.launch(f"n{number}", QUICK, steps=400, min_nodes=2)
    await asyncio.sleep(15.0)
    late = gossip.launch("late", QUICK, steps=200)
    while late.learner is None:
        await asyncio.sleep(0.01)
    start = late.model.flatten().copy()
    await gossip.ended()
    partners = {name for event in gossip.events(GossipRoundFinished, "n0") for name in event.partners}
    assert float(np.abs(start - 1.0).max()) < 0.5, "its own initial parameters are all 0"
    assert {"late", "n1"} <= partners and distance_to_optimum([late]) < 0.25


async def test_killed_partner_costs_at_most_the_timeout(gossip):
    *survivors, victim = [gossip.launch(f"n{number}", QUICK, steps=400, min_nodes=3) for number in range(3)]
    await asyncio.sleep(12.0)
    await victim.kill()
    await gossip.ended(*survivors)
    assert max(event.wait_seconds for event in gossip.events(GossipRoundFinished)) <= QUICK.timeout + 0.5
    assert all("n2" not in event.partners for event in gossip.events(GossipRoundFinished, "n0")[-5:])
    assert distance_to_optimum(survivors) < 0.25


@pytest.mark.parametrize("killed_at", [3.0, 5.3])
async def test_survivors_dont_count_on_a_killed_node_whose_lease_still_holds(gossip, caplog, killed_at):
    settings, timeouts = FactoredGossip(sync_every=10, timeout=3.0), Timeouts(lease=120.0)
    nodes = [gossip.launch(f"n{number}", settings, 55, min_nodes=3, timeouts=timeouts) for number in range(3)]
    while not (nodes[2].learner and nodes[2].learner.state.local_step >= 10 * killed_at):
        await asyncio.sleep(0.01)
    await nodes[2].kill()
    await gossip.ended(*nodes[:2])
    assert [node.engine.run_view.nodes.silent for node in nodes[:2]] == [{"n2"}, {"n2"}]
    assert caplog.text.count("The last average is without n2") == 2


async def test_leaving_node_counts_on_those_that_train(gossip):
    settings = FactoredGossip(sync_every=10)
    nodes = [gossip.launch(f"n{number}", settings, steps, min_nodes=3) for number, steps in enumerate((35, 90, 90))]
    await gossip.ended()
    assert not any(node.engine.run_view.nodes.silent for node in nodes)


@pytest.mark.parametrize("steps", [7, 40])
async def test_summary_counts_the_averages_of_parameters(gossip, steps):
    for name in "ab":
        gossip.launch(name, FactoredGossip(sync_every=10), steps, min_nodes=2)
    await gossip.ended()
    statistics = SessionStatistics("a")
    for event in gossip.events(object, "a"):
        statistics.add_event(event)
    assert statistics.merges == statistics.shared_merges == -(-steps // 10)


async def test_node_that_was_alone_averages_with_a_late_one(gossip):
    settings = FactoredGossip(sync_every=10)
    first = gossip.launch("first", settings, steps=200)
    await asyncio.sleep(5.5)
    late = gossip.launch("late", settings, steps=60)
    await gossip.ended()
    others = [event.averaged_with for event in gossip.events(GossipRoundFinished, "first")]
    assert others[:5] == [()] * 5 and others.count(("late",)) >= 4 and others[-1] == ()
    assert distance_to_optimum([first, late]) < 0.25


async def test_restarted_node_becomes_a_partner_again(gossip):
    *others, victim = [gossip.launch(f"n{number}", QUICK, steps=500, min_nodes=3) for number in range(3)]
    await asyncio.sleep(12.0)
    await victim.kill()
    await asyncio.sleep(2.0)
    restarted = gossip.launch("n2", QUICK, steps=200)
    await gossip.ended(*others, restarted)
    later = [event for time, name, event in gossip.log if name == "n0" and time > 20.0]
    assert any("n2" in event.partners for event in later if isinstance(event, GossipRoundFinished))
    assert distance_to_optimum([restarted]) < 0.25


async def test_slow_node_trains_fewer_steps_in_a_round(gossip):
    fast = [gossip.launch(f"n{number}", QUICK, steps=300, min_nodes=3) for number in range(2)]
    slow = gossip.launch("slow", QUICK, steps=60, min_nodes=3, step_seconds=0.5)
    await gossip.ended(*fast)
    await gossip.ended(slow)
    steps = [event.steps for event in gossip.events(GossipRoundFinished, "slow")[2:20]]
    assert max(steps) < 8 and any("slow" in event.partners for event in gossip.events(GossipRoundFinished, "n0"))
    assert fast[0].stall_seconds < 0.6 * 300 * 0.1


async def test_suspended_node_joins_the_others_again(gossip):
    nodes = [gossip.launch(f"n{number}", QUICK, steps=600, min_nodes=3) for number in range(3)]
    await asyncio.sleep(12.0)
    nodes[2].clock.freeze()
    await asyncio.sleep(15.0)
    nodes[2].clock.thaw()
    nodes[2].steps = nodes[2].learner.state.local_step + 100
    await gossip.ended()
    assert gossip.events(GossipRejoined, "n2") and not gossip.events(GossipRejoined, "n0")
    assert distance_to_optimum(nodes) < 0.25


async def test_disconnected_node_takes_the_round_number_of_the_others(gossip):
    settings = replace(QUICK, mix2=Nothing())
    nodes = [gossip.launch(f"n{n}", settings, steps=600, min_nodes=3) for n in range(2)]
    nodes.append(gossip.launch("n2", settings, steps=9000, min_nodes=3, step_seconds=0.05))
    await asyncio.sleep(12.0)
    gossip.stores["n2"].up = False
    await asyncio.sleep(20.0)
    gossip.stores["n2"].up = True
    await asyncio.sleep(25.0)
    rounds = [node.learner.state.round for node in nodes]
    for node in nodes:
        node.steps = 0
    await gossip.ended()
    assert max(rounds) - min(rounds) <= 2 and not gossip.events(GossipRejoined, "n0")
    assert distance_to_optimum(nodes) < 0.25


async def test_outage_does_not_stop_training(gossip):
    nodes = [gossip.launch(f"n{n}", FactoredGossip.global_m1(10, fragments=2), 300, min_nodes=3) for n in range(3)]
    await asyncio.sleep(12.0)
    before = [node.learner.state.local_step for node in nodes]
    for store in gossip.stores.values():
        store.up = False
    await asyncio.sleep(10.0)
    after = [node.learner.state.local_step for node in nodes]
    for store in gossip.stores.values():
        store.up = True
    await gossip.ended()
    assert min(np.subtract(after, before)) >= 95 and distance_to_optimum(nodes) < 0.25


async def test_mailbox_does_not_grow(gossip):
    nodes = [gossip.launch(f"n{number}", QUICK, steps=600, min_nodes=3) for number in range(3)]
    counts = []
    while not all(node.task.done() for node in nodes):
        await asyncio.sleep(1.0)
        counts.append((len(gossip.listed("live/")), len(gossip.listed("blobs/"))))
    early, late = max(counts[10:20]), max(counts[-15:-5])
    assert late[0] <= early[0] + 10 and late[1] <= early[1] + 8


async def test_invalid_roster_costs_one_round_of_mixing(gossip):
    nodes = [gossip.launch(f"n{number}", QUICK, steps=100, min_nodes=2) for number in range(2)]
    await gossip.mailbox.create(RosterKey(3).path, b"not a record")
    await gossip.ended()
    partners = {event.round: event.partners for event in gossip.events(GossipRoundFinished, "n0")}
    assert partners[3] == () and partners[4] != () and distance_to_optimum(nodes) < 0.25


async def test_other_settings_are_refused(gossip):
    await gossip.ended(gossip.launch("a", EXACT, steps=5))
    with pytest.raises(RunMismatch, match="mix1"):
        await gossip.ended(gossip.launch("b", replace(EXACT, mix1=Peers(1)), steps=5))


async def test_roles_are_refused(gossip):
    host = (await gossip.join("a")).host
    for options in ({"role": "learner"}, {"syncer": "a"}):
        with pytest.raises(ConfigurationError, match="no aggregators"):
            GossipNode(host, EXACT, **options)


async def test_abandoned_run_can_be_continued(gossip):
    nodes = [gossip.launch(f"a{number}", QUICK, steps=100, min_nodes=2) for number in range(2)]
    await gossip.ended(*nodes)
    await asyncio.sleep(1000.0)
    late = gossip.launch("b", QUICK, steps=1)
    await gossip.ended(late)
    assert late.learner.state.round >= len(gossip.events(GossipRoundFinished, "a0"))
    assert distance_to_optimum([late]) < 0.3


async def test_full_mixes_keep_all_nodes_equal(gossip):
    nodes = [gossip.launch(f"n{number}", EXACT, steps=100, min_nodes=3) for number in range(3)]
    await gossip.ended()
    assert len({node.model.flatten().tobytes() for node in nodes}) == 1
    assert {event.distance for event in gossip.events(DisagreementMeasured)} == {0.0}


@pytest.mark.parametrize(("bandwidth", "warnings"), [(1e6, 0), (500.0, 2)])
async def test_nodes_say_once_that_their_link_is_too_slow_and_keep_their_training(clock, caplog, bandwidth, warnings):
    store, link = MemoryMailbox("run"), NetworkConditions(0.01, bandwidth, ordered=True)
    settings = FactoredGossip(sync_every=20, fragments=4)
    nodes = [
        SimulatedGossipNode(
            f"n{seed}", SimulatedStore(store, clock, seed, link), settings, clock, seed, 200, min_nodes=2
        )
        for seed in range(2)
    ]
    await asyncio.gather(*(node.run() for node in nodes))
    assert caplog.text.count("Most averages came too late") == warnings
    assert distance_to_optimum(nodes) < 0.25
