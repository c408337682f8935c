"""A job says early what it will cost."""

from dataclasses import replace

import pytest

from benchmarks.merge_rate import make_job
from gradientmail_core import DiLoCo
from gradientmail_core.events import BudgetLimitsMerges, CostExpected
from gradientmail_core.mailbox.prices import R2, S3
from gradientmail_core.node.rounds.job_traffic import advise_on_bill
from gradientmail_core.protocol.run_guard import RunGuard
from gradientmail_core.sinks import Reporter
from gradientmail_core.tools.plan.forecast import describe_traffic
from tests.simulator.job_timing import _JobRun, make_job_fleet
from tests.simulator.virtual_time import run_virtually


def simulate(job, **settings):
    """Return the job's timing, and the events of all nodes with their times."""
    said = []

    class Listening(_JobRun):
        def _start(self, node):
            return super()._start(replace(node, on_event=lambda event: said.append((self.loop.time(), event))))

    fleet = make_job_fleet(job, DiLoCo(**settings))
    return run_virtually(lambda loop: Listening(loop, fleet, job.steps, job.initial_bits).time()), said


@pytest.mark.parametrize(("max_cost", "is_warned"), [(None, False), (5, True)])
def test_job_warns_if_its_budget_leaves_under_half_of_its_merges(max_cost, is_warned):
    """The default budget holds back only the frequent merges of the first steps."""
    job = replace(make_job(2e6, 2, 1000, 0.25, 2000), prices=replace(S3, egress_byte=11 * S3.egress_byte))
    timing, said = simulate(job, max_cost=max_cost)
    assert (timing.merges < 50) == is_warned
    assert sum(isinstance(event, BudgetLimitsMerges) for _, event in said) == 2 * is_warned


def test_each_node_predicts_its_bill_once_within_the_first_merges(caplog):
    timing, said = simulate(replace(make_job(2e6, 2, 20, 2.0, 160), prices=S3.with_provider(0.01, 0.01)))
    used = timing.training_traffic
    _, (seconds, cost) = (one for one in said if isinstance(one[1], CostExpected))
    assert seconds < 20 and not cost.remedy
    assert (2 * cost.bytes_up, 2 * cost.bytes_down) == pytest.approx((used.bytes_up, used.bytes_down), rel=0.3)
    assert 2 * cost.store_dollars == pytest.approx(S3.cost(used.puts + used.lists, used.gets, used.bytes_down), rel=0.3)
    assert cost.provider_dollars == pytest.approx((cost.bytes_up + cost.bytes_down) * 1e-11)
    with caplog.at_level("INFO", "gradientmail"):
        Reporter().write(cost)
    assert "With 2 machines, this one will send about" in caplog.text


def test_checks_of_the_run_are_counted(monkeypatch):
    checks = []
    find_run = RunGuard._find_run
    monkeypatch.setattr(RunGuard, "_find_run", lambda *arguments: checks.append(1) or find_run(*arguments))
    job = make_job(1e6, 2, 100, 300.0, 4)
    timing, _ = simulate(job)
    traffic = describe_traffic(job, DiLoCo().for_size(job.parameters), 1.0)
    assert len(checks) / job.nodes / timing.seconds == pytest.approx(traffic.idle_reads, rel=0.25)
    assert traffic.idle_dollars > job.prices.cost(traffic.idle_writes, 0, 0)


def test_endless_job_is_priced_for_a_week():
    job = make_job(1e6, 2, 100, 1.0, 10**12)
    cost = describe_traffic(job, DiLoCo().for_size(job.parameters), 1.0).predict_cost(0, job.steps / 2)
    assert "next 7 days" in str(cost)


def test_remedy_suits_the_largest_item():
    assert "R2" in advise_on_bill(S3, 4, 3600, 0.3, 0.0)
    assert "max_cost" in advise_on_bill(S3, 4, 3600, 0.3, 0.0)
    assert "max_cost" not in advise_on_bill(S3, 4, 3600, 0.205, 0.0)
    assert "max_cost" not in advise_on_bill(S3, 4, 3600, 0.3, 0.0, is_limited=True)
    assert "free traffic" in advise_on_bill(R2, 4, 3600, 0.05, 0.3)
    assert advise_on_bill(S3, 4, 3600, 0.19, 0.0) == advise_on_bill(S3, 4, 60, 0.1, 0.0) == ""
