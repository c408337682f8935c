import pytest

from gradientmail_core.algorithms.job.rate import Scaling
from gradientmail_core.algorithms.job.rules import RULES


@pytest.mark.parametrize(("exponent", "factor"), [(0, 1), (0.25, 2), (0.5, 4), (1, 16)])
def test_factor_is_a_power_of_the_nodes(exponent, factor):
    assert Scaling(16, 16, exponent).choose_rate_factor() == factor
    assert Scaling(1, 1, exponent).choose_rate_factor() == 1


def test_nodes_of_nearly_equal_speed_get_one_factor():
    assert len({Scaling(2, nodes).choose_rate_factor() for nodes in (1.9, 1.97, 2)}) == 1


@pytest.mark.parametrize(("progress", "share"), [(0.0, 0), (0.05, 0.5), (0.3, 1)])
def test_only_a_whole_model_warms_up(progress, share):
    assert RULES.find_warm_up(progress, has_frozen_base=False) == pytest.approx(share)
    assert RULES.find_warm_up(progress, has_frozen_base=True) == 1
