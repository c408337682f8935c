import numpy as np
import pytest

from gradientmail_core.algorithms.gossip_partners import (
    All,
    Nothing,
    Pair,
    Peers,
    choose_partners,
    compute_mean,
    mean_squared_distance,
    parse_mix,
    shuffle_nodes,
)
from gradientmail_core.errors import ConfigurationError
from gradientmail_core.tensors.kernels import BLOCK
from tests.core.algorithms.mixing_theory import contraction_factor, mixing_matrix

MIXES = (All(), Nothing(), Pair(), Peers(1), Peers(3))


def names(count):
    return tuple(f"node-{number:02}" for number in range(count))


def decoder(values):
    return lambda start, stop, out: np.copyto(out, values[start:stop])


@pytest.mark.parametrize("mix", MIXES)
def test_settings_survive_json(mix):
    assert parse_mix(mix.settings()) == mix


@pytest.mark.parametrize("settings", [{"name": "Ring"}, {"name": "Peers", "k": 0}, {"name": "Peers", "k": "2"}, {}])
def test_unknown_mix_is_refused(settings):
    with pytest.raises(ConfigurationError):
        parse_mix(settings)


def test_order_depends_on_seed_stage_and_names():
    nodes = names(9)
    assert shuffle_nodes("5a", 0, nodes) == shuffle_nodes("5a", 0, nodes[::-1])
    assert sorted(shuffle_nodes("5a", 0, nodes)) == sorted(nodes)
    assert len({shuffle_nodes(seed, stage, nodes) for seed in ("5a", "5b") for stage in (0, 1)}) == 4


@pytest.mark.parametrize("count", [1, 2, 5, 8])
@pytest.mark.parametrize("mix", MIXES)
def test_rows_and_columns_sum_to_one(mix, count):
    weights = mixing_matrix(mix, names(count), "seed")
    assert np.allclose(weights.sum(1), 1.0)
    assert np.allclose(weights.sum(0), 1.0)
    assert (np.diag(weights) > 0).all()


def test_pairs_are_mutual():
    nodes = names(7)
    chosen = {node: choose_partners(Pair(), node, nodes, "seed") for node in nodes}
    assert sorted(len(others) for others in chosen.values()) == [0, 1, 1, 1, 1, 1, 1]
    assert all(chosen[others[0]] == (node,) for node, others in chosen.items() if others)


def test_peers_are_k_other_nodes():
    assert len(choose_partners(Peers(3), "node-00", names(8), "seed")) == 3
    assert choose_partners(Peers(9), "node-01", names(3), "seed") == ("node-00", "node-02")
    assert choose_partners(Peers(2), "stranger", names(3), "seed") == ()


@pytest.mark.sweep
@pytest.mark.parametrize("count", [4, 7, 8, 16])
@pytest.mark.parametrize("mix", [Pair(), Peers(1), Peers(2), Peers(3)])
def test_contraction_matches_measurement(mix, count):
    rng, nodes, ratios = np.random.default_rng(count), names(count), []
    for draw in range(800):
        deviations = rng.standard_normal(count)
        deviations -= deviations.mean()
        mixed = mixing_matrix(mix, nodes, f"{draw:x}") @ deviations
        ratios.append(float(mixed @ mixed) / float(deviations @ deviations))
    assert np.mean(ratios) == pytest.approx(
        contraction_factor(mix, count), abs=4 * np.std(ratios) / np.sqrt(800) + 1e-12
    )


def test_mean_is_summed_in_fp64():
    vectors = [np.full(BLOCK + 3, value, np.float32) for value in (1e8, 1.0, -1e8)]
    out = np.empty(BLOCK + 3, np.float32)
    compute_mean([decoder(values) for values in vectors], out)
    assert (out == np.float32(1 / 3)).all()


def test_squared_distance_is_averaged_over_vectors():
    vectors = [np.array([1, 3], np.float32), np.array([3, 5], np.float32)]
    mean = np.array([2, 4], np.float32)
    assert mean_squared_distance([decoder(values) for values in vectors], mean) == pytest.approx(2.0)
    assert mean_squared_distance([], mean) == 0.0
