import pytest

from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.mailbox.prices import R2, S3, find_prices
from gradientmail_core.node.rounds.merge_cost import MergeCost
from gradientmail_core.protocol.heartbeats_and_node_timeouts import Timeouts
from gradientmail_core.protocol.records import Estimates


def make_cost(nodes, codec="INT2", parameters=2**24, **settings):
    return MergeCost(DiLoCo(**settings).for_size(parameters), parameters, nodes, codec)


def test_more_nodes_download_more() -> None:
    alone, two, many = (make_cost(nodes, "F32").count_dollars(S3) for nodes in (1, 2, 100))
    assert alone < two < many == pytest.approx(2 * 4 * 2**24 * S3.egress_byte, rel=0.2)
    assert make_cost(2, "F32").count_dollars(R2) < two


def test_two_nodes_move_two_bits_each_way():
    assert 8 * make_cost(2).bytes_down / 2**24 == 8 * make_cost(2).link_bytes / 2**24 == 2.125
    assert 8 * make_cost(4).link_bytes / 2**24 == 1.5 * 2.125


@pytest.mark.parametrize(("max_cost", "dollars"), [("0.24/hour", 0.24 * 24), (None, 25.0), (100, 100.0)])
def test_budget_spaces_merges(max_cost, dollars) -> None:
    cost = make_cost(2, max_cost=max_cost)
    seconds = cost.find_affordable_interval(S3, Timeouts())
    assert cost.find_daily_cost(seconds, S3, Timeouts()) == pytest.approx(0.9 * dollars)
    assert cost.find_affordable_interval(find_prices("file:///shared/run"), Timeouts()) == 0


def test_budget_counts_the_machines_own_provider():
    cost = make_cost(2)
    added = cost.count_dollars(R2.with_provider(0.09, 0.0)) - cost.count_dollars(R2)
    assert added == pytest.approx(0.09 * cost.bytes_up / 1e9)


def test_job_buys_no_more_bits_with_a_fast_link():
    costs = make_cost(2), make_cost(2, parameters=10**6), make_cost(2, sync_every=50), make_cost(2, delta_codec="INT4")
    assert [one.choose_job_codec(100.0, 1e9, S3, Timeouts()) for one in costs] == ["INT2", "INT8", "INT8", "INT4"]
    assert make_cost(2, parameters=10**5).choose_job_codec(100.0, 1e9, S3, Timeouts()) == "BF16"


def test_fixed_interval_has_no_default_budget():
    assert make_cost(2, sync_every=10).find_affordable_interval(S3, Timeouts()) == 0


def test_budget_also_holds_for_a_fixed_interval() -> None:
    settings, usual = DiLoCo(sync_every=20, fragments=1, max_cost=5), Estimates(step_seconds=0.1, commit_seconds=0.1)
    assert settings.choose_due_step(100, 0, usual) == 120
    assert settings.choose_due_step(100, 0, usual, least_seconds=10.0) == 200
    assert DiLoCo(fragments=1, max_cost=5).choose_due_step(100, 0, usual, least_seconds=10.0) == 200


@pytest.mark.parametrize("text", ["12/Day", "12 USD/day", "12$/day", "0.5/h", ".5/hour"])
def test_forms_of_a_budget(text: str) -> None:
    assert DiLoCo(max_cost=text) == DiLoCo(max_cost=12)


def test_copies_count_the_outer_state_in_its_own_format():
    cost = MergeCost(DiLoCo().for_size(10**8), 10**8, 1, "INT2")
    assert cost.bytes_up / 10**8 == pytest.approx(2.125 / 8 + (4 + 0.5) / 28.6, rel=0.02)
