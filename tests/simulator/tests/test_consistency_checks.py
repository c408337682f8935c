"""Checks that nodes agree with the commit log and the store."""

from dataclasses import replace

import numpy as np
import pytest

from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.mailbox import MemoryMailbox
from gradientmail_core.node.aggregator import commit_builder
from gradientmail_core.node.rounds.commit_reader import VersionSource
from gradientmail_core.protocol.fragment_plan import manifest_layouts
from gradientmail_core.tensors.encoded_fragment import InMemoryFragment, encode_fragment
from gradientmail_core.tensors.model import FlatArray
from tests.simulator.consistency_checks import (
    compare_with_store,
    find_diverged_nodes,
    find_lagging_nodes,
    fragments_of,
)
from tests.simulator.node import SimulatedNode
from tests.simulator.stored_run import read_commit_log, read_manifest
from tests.simulator.virtual_time import VirtualClock, VirtualLoop

NARROW = DiLoCo(sync_every=4, fragments=2, master_dtype="BF16", momentum_dtype="BF16", residual_dtype="BF16")
SETTINGS = [NARROW, DiLoCo(sync_every=4, fragments=2), replace(NARROW, commit_codec="INT8", full_every=3)]


async def start_node(clock: VirtualClock, settings: DiLoCo) -> tuple[MemoryMailbox, SimulatedNode]:
    """A node that has trained for ten seconds and continues, and its store."""
    store = MemoryMailbox("run")
    node = SimulatedNode("a", store, settings, clock, seed=1, steps=10**6).launch()
    await clock.sleep(10.0)
    return store, node


async def find_differences(store: MemoryMailbox, node: SimulatedNode) -> list[str]:
    manifest, _ = await read_manifest(store)
    layouts = manifest_layouts(manifest)
    assert isinstance(layouts, tuple)
    sources = [VersionSource(store, node.clock, manifest, layout) for layout in layouts]
    return [difference for source in sources async for difference in compare_with_store(node, source)]


@pytest.mark.parametrize("settings", SETTINGS)
async def test_correct_node_equals_the_store(clock: VirtualClock, settings: DiLoCo) -> None:
    store, node = await start_node(clock, settings)
    assert all(fragment.outer_state is not None and fragment.latest.version > 2 for fragment in fragments_of(node))
    assert await find_differences(store, node) == []
    assert list(find_diverged_nodes([node], await read_commit_log(store))) == []


async def test_different_state_is_found(clock: VirtualClock) -> None:
    store, node = await start_node(clock, NARROW)
    fragment = fragments_of(node)[1]
    fragment.parameters = fragment.parameters + np.float32(1e-3)
    assert fragment.outer_state is not None
    fragment.outer_state.arrays[0][0] += np.float32(1e-3)
    first, second = await find_differences(store, node)
    assert "other parameters" in first and "another outer state" in second


async def test_unrounded_outer_state_is_found(clock: VirtualClock, monkeypatch: pytest.MonkeyPatch) -> None:
    class NeverDecoded(InMemoryFragment):
        def read(self, start: int, stop: int, out: FlatArray) -> FlatArray:
            return out

    monkeypatch.setattr(
        commit_builder,
        "encode_fragment",
        lambda codec, values: NeverDecoded(codec, encode_fragment(codec, values).parts),
    )
    store, node = await start_node(clock, NARROW)
    SimulatedNode("b", store, NARROW, clock, seed=2, steps=10**6).launch()  # a node alone takes no outer steps
    await clock.sleep(60.0)
    assert any("outer state" in difference for difference in await find_differences(store, node))


async def test_lagging_and_diverged_nodes_are_found(clock: VirtualClock) -> None:
    store, node = await start_node(clock, NARROW)
    records = await read_commit_log(store)
    fragment = fragments_of(node)[0]
    version = fragment.latest.version
    assert list(find_lagging_nodes([node], {0: version, 1: 0})) == []
    assert list(find_lagging_nodes([node], {0: version + 1, 1: 0})) == [("a", 0)]
    fragment.latest = replace(fragment.latest, digest="0" * 64)
    (violation,) = find_diverged_nodes([node], records)
    assert "another record" in violation


async def test_node_that_has_not_joined_lags(loop: VirtualLoop) -> None:
    node = SimulatedNode("late", MemoryMailbox(), NARROW, VirtualClock(loop), seed=1, steps=1)
    assert list(find_lagging_nodes([node], {0: 0})) == [("late", 0)] and fragments_of(node) == ()
