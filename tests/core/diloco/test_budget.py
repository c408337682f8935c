import pytest

from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.diloco.budget import SECONDS_PER_DAY, estimate_merge_cost, find_affordable_interval
from gradientmail_core.mailbox.prices import R2, S3, find_prices
from gradientmail_core.protocol.liveness import Timeouts
from gradientmail_core.protocol.records import Estimates
from gradientmail_core.sim.node import ToyModel
from tests.core.engine.parts import make_run

MODEL = ToyModel(4, 50_000)


def test_more_nodes_download_more() -> None:
    run = make_run(DiLoCo(delta_codec="F32"), MODEL)
    alone, two, many = (estimate_merge_cost(run, nodes, S3) for nodes in (1, 2, 100))
    bytes_down = 4 * 4 * 50_000
    assert alone < two < many == pytest.approx(2 * bytes_down * S3.egress_byte, rel=0.2)
    assert estimate_merge_cost(run, 2, R2) < two


@pytest.mark.parametrize(("url", "is_free"), [("s3://bucket/run", False), ("file:///shared/run", True)])
def test_budget_spaces_merges(url: str, is_free: bool) -> None:
    run = make_run(DiLoCo(max_cost="0.24/hour"), MODEL)
    seconds = find_affordable_interval(run, 2, find_prices(url), Timeouts())
    assert (seconds == 0) is is_free
    if not is_free:
        assert 0.2 * 24 < estimate_merge_cost(run, 2, S3) * SECONDS_PER_DAY / seconds < 0.24 * 24
    assert find_affordable_interval(make_run(DiLoCo(), MODEL), 2, find_prices(url), Timeouts()) == 0


def test_budget_also_holds_for_a_fixed_interval() -> None:
    settings, usual = DiLoCo(sync_every=20, fragments=1, max_cost=5), Estimates(step_seconds=0.1, commit_seconds=0.1)
    assert settings.choose_due_step(100, 0, usual) == 120
    assert settings.choose_due_step(100, 0, usual, least_seconds=10.0) == 200
    assert DiLoCo(fragments=1, max_cost=5).choose_due_step(100, 0, usual, least_seconds=10.0) == 200


@pytest.mark.parametrize("text", ["12/Day", "12 USD/day", "12$/day", "0.5/h", ".5/hour"])
def test_forms_of_a_budget(text: str) -> None:
    assert DiLoCo(max_cost=text) == DiLoCo(max_cost=12)
