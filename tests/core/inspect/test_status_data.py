import asyncio

import pytest

from gradientmail_core.inspect.status_data import FragmentStatus, NodeStatus, RunStatus, format_age, read_status
from gradientmail_core.mailbox.prices import Prices
from gradientmail_core.protocol.keys import NodeState
from gradientmail_core.tools.cli.status_text import format_status
from tests.core.inspect.simulated_runs import LEASE, InspectedStore, wait_until_ended
from tests.simulator.node import wait_until_done


async def get_status(store: InspectedStore) -> RunStatus:
    status = await read_status(store.host(), store.loop.time(), LEASE)
    assert status is not None
    return status


async def test_status_during_and_after_training(store: InspectedStore) -> None:
    nodes = [store.node(name, steps=300, min_nodes=2) for name in "ab"]
    await asyncio.sleep(20)
    status = await get_status(store)
    assert status.summary.startswith("2 machines are training. Last merge: version ") and status.summary.endswith(
        " s ago."
    )
    assert [(node.name, node.state, node.is_alive) for node in status.nodes] == [("a", "t", True), ("b", "t", True)]
    assert all(node.step > 100 and node.tokens for node in status.nodes)
    newest = status.rounds[0]
    assert {node for node, steps in newest.participants if steps} == {"a", "b"} and newest.refusals == ()
    assert newest.step >= status.rounds[-1].step and len(status.rounds) == 12
    assert status.tokens > 0 and status.unit == "version" and status.parameters == 128
    await wait_until_done(nodes)
    assert (await get_status(store)).summary.startswith("No machine is training. Last merge: version 1")
    await asyncio.sleep(3600)
    assert not any(node.is_alive for node in (await get_status(store)).nodes)


async def test_refused_snapshots_are_shown(store: InspectedStore) -> None:
    nodes = [store.node(name, steps=120, min_nodes=2) for name in "ab"]
    await asyncio.sleep(5)
    nodes[1].model.poison(float("nan"))
    await asyncio.sleep(4)
    status = await get_status(store)
    assert ("b", "nonfinite") in {refusal for round in status.rounds for refusal in round.refusals}


async def test_killed_node_counts_as_gone(store: InspectedStore) -> None:
    nodes = [store.node(name, steps=3000, min_nodes=2) for name in "ab"]
    await asyncio.sleep(10)
    await nodes[1].kill()
    await asyncio.sleep(2 * LEASE)
    alive = {node.name: node.is_alive for node in (await get_status(store)).nodes}
    assert alive == {"a": True, "b": False}
    await nodes[0].kill()


async def test_gossip_run(store: InspectedStore) -> None:
    nodes = [store.gossip(name, steps=300, min_nodes=2) for name in "ab"]
    await asyncio.sleep(15)
    status = await get_status(store)
    assert status.summary.startswith("2 machines are training. Last merge: round ")
    assert {node for round in status.rounds for node, _ in round.participants} == {"a", "b"}
    assert status.tokens > 0 and "gossip" in status.stored
    await wait_until_ended(nodes)


@pytest.mark.parametrize(
    ("seconds", "text"),
    [(8.4, "8 s ago"), (149.0, "2 min ago"), (7300.0, "2 h ago"), (1e6, "12 d ago"), (None, "at an unknown time")],
)
def test_format_age(seconds: float | None, text: str) -> None:
    assert format_age(seconds) == text


def summarize(*nodes: NodeStatus, versions: tuple[int, ...] = (0,)) -> str:
    fragments = tuple(FragmentStatus(version, 8.4) for version in versions)
    return RunStatus("r", "u", {}, 1, "version", nodes, fragments, (), 0, {}).summary


def test_summaries() -> None:
    states: tuple[NodeState, ...] = ("t", "j", "w", "e", "s", "d")
    nodes = [NodeStatus("a", state, 0, 1.0, True) for state in states]
    assert summarize(nodes[0], versions=(119, 120)) == "1 machine is training. Last merge: version 120, 8 s ago."
    assert summarize(nodes[1], nodes[2]) == "2 machines are starting or waiting. Nothing was merged yet."
    assert summarize(nodes[3]) == "1 machine is preparing, evaluating or resting. Nothing was merged yet."
    assert summarize(nodes[3], nodes[0]).startswith(
        "1 machine is training, 1 machine is preparing, evaluating or resting. "
    )
    assert summarize(nodes[4], nodes[5], versions=(3,)) == "No machine is training. Last merge: version 3, 8 s ago."
    assert summarize(NodeStatus("a", "t", 0, 1e6, False)) == "No machine is training. Nothing was merged yet."


def test_last_merge_of_a_job_is_that_of_any_fragment() -> None:
    fragments = (FragmentStatus(13, 2.0), FragmentStatus(16, 6.0), FragmentStatus(0, 1.0))
    status = RunStatus("r", "u", {}, 1, "version", (), fragments, (), 0, {}, job=(74, 600))
    assert status.summary.endswith("Last merge: 2 s ago.")


async def test_status_shows_what_merges_cost(store: InspectedStore, monkeypatch: pytest.MonkeyPatch) -> None:
    await wait_until_done([store.node(name, steps=100, min_nodes=2) for name in "ab"])
    assert "$" not in "".join(format_status(await get_status(store)))
    monkeypatch.setattr(
        "gradientmail_core.inspect.status_data.find_prices", lambda url: Prices("Shop", egress_byte=1.0)
    )
    status = await get_status(store)
    merges = sum(fragment.version for fragment in status.fragments) / len(status.fragments)
    assert status.dollars == pytest.approx(merges * status.parameters * (2 + 4))  # a delta and a commit
    assert "at the list prices of Shop" in "".join(format_status(status))
