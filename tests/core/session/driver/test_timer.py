import asyncio
from types import SimpleNamespace
from unittest.mock import MagicMock, Mock

import pytest
import torch

from gradientmail_core.adapters import adapt_model
from gradientmail_core.mailbox import MemoryMailbox
from gradientmail_core.protocol.job_records import Job
from gradientmail_core.protocol.keys import HeartbeatKey
from gradientmail_core.session.driver import timer as job_timer
from gradientmail_core.session.driver.timer import StepTimes, is_on_cpu
from tests.simulator.node import ToyModel
from tests.simulator.virtual_time import VirtualClock


@pytest.mark.parametrize(
    ("on_processor", "training", "copying"),
    [
        pytest.param(True, (1.2, 1.0), (0.3, 0.2), id="training, copies and merges share a core"),
        pytest.param(False, (0.1, 0.1), (0.9, 0.9), id="the copy waits for a GPU"),
    ],
)
def test_time_alone_is_that_of_training(on_processor, training, copying, monkeypatch):
    clocks = [5.0, 7.0]

    def spend(seconds, thread_seconds):
        clocks[:] = clocks[0] + seconds, clocks[1] + thread_seconds

    monkeypatch.setattr(job_timer, "time", SimpleNamespace(monotonic=lambda: clocks[0], thread_time=lambda: clocks[1]))
    times = StepTimes(on_processor=on_processor)
    times.start(background=3.0)
    for step in range(1, 11):
        spend(*training)
        times.time_copies(lambda: spend(*copying))
        times.add(training[0] + copying[0], background=3.0 + 0.4 * step)
    assert times.estimate_alone(20) == pytest.approx(20.0)


def test_only_models_without_another_device_are_on_the_processor():
    assert is_on_cpu(adapt_model(torch.nn.Linear(2, 2))) and is_on_cpu(ToyModel())
    assert not is_on_cpu(SimpleNamespace(root=torch.nn.Linear(2, 2, device="meta")))
    assert not is_on_cpu(SimpleNamespace(module=SimpleNamespace(parameters=lambda: {"weight": 0})))


async def judge_replacement(loop, monkeypatch, trained, shared_merges, followed=0.0, other_step=75.0):
    """When it comes, 20 of 36 steps are merged, and 26 are trained."""
    monkeypatch.setattr(job_timer, "time", SimpleNamespace(monotonic=loop.time, thread_time=lambda: 0.0))
    parts = MagicMock(model=ToyModel(), host=Mock(node="c", mailbox=MemoryMailbox(), clock=VirtualClock(loop)))
    parts.engine.layouts = [None]
    parts.engine.fragments = [Mock(**{"state.latest.newest_step": 10})]
    heartbeats = {node: HeartbeatKey(node, 1, "t", step, "0") for node, step in (("a", 16), ("crashed", 12))}
    parts.engine.run_view.nodes.configure_mock(**{"known.heartbeats": heartbeats}, silent={"crashed"})
    parts.statistics = Mock(stall_seconds=0.0, other_nodes={"a": 1}, shared_merges=shared_merges, lost_nodes=())
    share = Mock(job=Job(36), done=range(20), stop_step=None, evaluations=Mock(seconds=0.0))
    own, other = Mock(node="c", step_seconds=75.0 + followed), Mock(node="a", step_seconds=other_step)
    pace = Mock(**{"claims.find_capacity.return_value": Mock(own=own, others=[other]), "claims.is_alone": False})
    timer = job_timer.JobTimer(parts, share, pace, loop.time())
    timer.start(0.0)
    for _ in range(trained):
        timer.add_step(75.0 + followed, followed, 0.0)
        timer.note_engine()
    await asyncio.sleep(500)
    share.configure_mock(done=range(36), trained=trained)
    await timer.agree_on_verdict()
    return timer.summarize().verdict


async def test_replacement_gets_no_credit_for_steps_that_were_trained_before_it_came(loop, monkeypatch):
    verdict = await judge_replacement(loop, monkeypatch, trained=5, shared_merges=1)
    assert verdict.endswith("1.5 times as fast as the fastest one in the last 10 steps")


@pytest.mark.parametrize(("other_step", "speed_up"), [(75.0, 1.5), (150.0, 1.5), (50.0, 1.0)])
async def test_hooks_for_the_steps_of_others_make_no_machine_the_slower_one(loop, monkeypatch, other_step, speed_up):
    verdict = await judge_replacement(loop, monkeypatch, 5, 1, followed=25.0, other_step=other_step)
    assert f"about {speed_up} times as fast" in verdict


async def test_replacement_that_trains_all_the_rest_reports_no_speed_up(loop, monkeypatch):
    assert await judge_replacement(loop, monkeypatch, trained=16, shared_merges=0) == ""
