"""Random gossip runs and their checks."""

from dataclasses import replace

import numpy as np
import pytest

from gradientmail_core.modes.gossip import garbage_collection, round
from gradientmail_core.modes.gossip.round import GossipRound
from tests.simulator.gossip_node import NoisyQuadratic
from tests.simulator.random_gossip_runs import Fault, draw_scenario, run_scenario

SEEDS = range(8)


@pytest.mark.sweep(first=3)
@pytest.mark.parametrize("seed", SEEDS)
def test_random_runs_hold_all_invariants(seed):
    result = run_scenario(draw_scenario(seed))
    assert not result.violations and result.rounds > 5


def test_run_is_reproducible():
    assert draw_scenario(3) == draw_scenario(3) != draw_scenario(4)
    assert run_scenario(draw_scenario(3)) == run_scenario(draw_scenario(3))


def three_nodes(seed=5):
    """A scenario of three nodes without faults."""
    scenario = draw_scenario(seed)
    settings = replace(scenario.settings, mixes_per_round=1, timeout=0.5, fragments=2)
    return replace(
        scenario, settings=settings, step_seconds=(0.1,) * 3, join_times=(0.0,) * 3, clock_rates=(1.0,) * 3, faults=()
    )


@pytest.mark.soak
def test_endless_wait_is_found(monkeypatch):
    async def never(self, ended):
        await self._host.clock.sleep(1e9)

    monkeypatch.setattr(GossipRound, "exchange_gradients", never)
    scenario = three_nodes()
    scenario = replace(scenario, settings=replace(scenario.settings, mix2=round.All()))
    assert any("finished no round" in violation for violation in run_scenario(scenario).violations)


def test_divergence_is_found(monkeypatch):
    monkeypatch.setattr(
        NoisyQuadratic, "train", lambda self, noise: [np.add(v, 0.01, out=v) for v in self.values.values()]
    )
    assert any("from the minimum" in violation for violation in run_scenario(three_nodes()).violations)


def test_payload_deleted_too_early_is_found(monkeypatch):
    monkeypatch.setattr(garbage_collection, "ROUNDS_KEPT", -3)
    monkeypatch.setattr(garbage_collection, "payload_number", lambda round, fragment, fragments: 10**9)
    scenario = three_nodes()
    scenario = replace(scenario, faults=(Fault("kill", 20.0, 1, None),))
    assert any("misses a payload" in violation for violation in run_scenario(scenario).violations)
