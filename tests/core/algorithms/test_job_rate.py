import numpy as np
import pytest

from gradientmail_core.algorithms.job_rate import MERGE_MEMORY, Scaling, compute_noise_cosine


@pytest.mark.parametrize(("trend", "factor"), [(None, 4), (0.0, 4), (1 / 6, 8), (1.0, 16), (-1 / 6, 2), (-1.0, 1)])
def test_factor_follows_the_trend_from_one_to_the_nodes(trend, factor):
    assert Scaling(16, 16, trend).choose_rate_factor() == factor
    assert Scaling(1, 1, trend).choose_rate_factor() == 1


@pytest.mark.parametrize(("momentum", "steps", "rounding"), [(0, 1, 0), (0.81, 1, 0), (0.43, 1, 0.12), (0.66, 5, 0.12)])
def test_noise_has_the_predicted_cosine(momentum, steps, rounding):
    draw, size, cosines = np.random.default_rng(0).standard_normal, 4000, []
    average, earlier, error = np.zeros((3, size))
    for _ in range(60):
        delta = np.zeros(size)
        for _ in range(steps):
            average = momentum * average + draw(size)
            delta += average
        before, error = error, delta.std() * rounding**0.5 * draw(size)
        delta += error - before
        cosines.append(delta @ earlier / (np.linalg.norm(delta) * np.linalg.norm(earlier) or 1))
        earlier = MERGE_MEMORY * earlier + delta
    assert np.mean(cosines[30:]) == pytest.approx(compute_noise_cosine(momentum, steps, rounding=rounding), abs=0.01)


def test_factor_warms_up():
    assert [Scaling(16, 16, warm_up=share).choose_rate_factor() for share in (0, 0.5, 1)] == [1, 2, 4]


def test_trend_corrects_few_nodes_as_much_as_eight():
    factors = [Scaling(nodes, nodes, 1 / 12).choose_rate_factor() for nodes in (1, 2, 8)]
    assert factors == [1, 2, 4]
