"""Random scenarios."""

from typing import get_args

from gradientmail_core.algorithms.diloco import DiLoCo, parse_diloco
from tests.simulator.scenario import DELTA_CODECS, Fault, draw_scenario

SCENARIOS = [draw_scenario(seed) for seed in range(300)]


def test_scenario_is_reproducible() -> None:
    assert draw_scenario(7) == draw_scenario(7)
    assert draw_scenario(7) != draw_scenario(8)


def test_all_faults_are_drawn() -> None:
    faults = [fault for scenario in SCENARIOS for fault in scenario.faults]
    assert {type(fault) for fault in faults} == set(get_args(Fault))
    assert {len(scenario.step_seconds) for scenario in SCENARIOS} == {1, 2, 3, 4, 5}
    for chance in (
        "request_lost",
        "write_delayed",
        "create_conflict",
        "throttled",
        "request_hangs",
        "get_misses",
        "listing_stale",
    ):
        assert any(getattr(scenario.network, chance) > 0 for scenario in SCENARIOS), chance
    assert any(max(scenario.latency_factors) > 1 for scenario in SCENARIOS)
    assert any(scenario.full_calm for scenario in SCENARIOS)


def test_all_settings_are_drawn() -> None:
    settings = [scenario.settings for scenario in SCENARIOS]
    assert {drawn.overlap_steps for drawn in settings} >= {None, 0}
    assert {drawn.follow for drawn in settings} == {None, False, 1, 2}
    assert {drawn.share for drawn in settings} == {"equal", "speed"}
    assert {drawn.delta_codec for drawn in settings} == {*DELTA_CODECS, DiLoCo().delta_codec}
    assert {drawn.full_every for drawn in settings} == {0, 1, 2, 5}
    assert len({type(drawn.alignment) for drawn in settings}) == 5
    assert {role for scenario in SCENARIOS for role in scenario.roles} == {"both", "either"}


def test_manifest_can_hold_all_settings() -> None:
    for scenario in SCENARIOS:
        shared = scenario.settings.shared_settings()
        assert parse_diloco(shared).shared_settings() == shared


def test_faults_are_sorted_and_hit_existing_nodes() -> None:
    for scenario in SCENARIOS:
        assert list(scenario.faults) == sorted(scenario.faults, key=lambda fault: fault.at)
        assert all(getattr(fault, "node", 0) < len(scenario.step_seconds) for fault in scenario.faults)
        assert (
            len(scenario.step_seconds)
            == len(scenario.join_times)
            == len(scenario.clock_rates)
            == len(scenario.latency_factors)
        )
