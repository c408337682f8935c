"""The speed-up of the closing line is at most what a stopwatch around the command shows."""

import asyncio
import re
from types import SimpleNamespace
from unittest.mock import MagicMock, Mock

import pytest

from gradientmail_core.job.stopwatch import estimate_from_quiet_steps
from gradientmail_core.job.verdict import Verdict
from gradientmail_core.mailbox import MemoryMailbox
from gradientmail_core.protocol.job_records import Job
from gradientmail_core.session.driver import timer as job_timer
from gradientmail_core.utils.launch_environment import HOSTS, LAUNCHED, SCRIPT_FOLDER
from gradientmail_core.utils.launcher_time import LAUNCHER_SECONDS
from tests.simulator.node import ToyModel
from tests.simulator.virtual_time import VirtualClock


@pytest.fixture
def judge(loop, monkeypatch):
    """Gives the verdict of a job of 100 steps of 2 s, of which this computer has trained half. Joining takes 2 s."""
    clocks = SimpleNamespace(monotonic=loop.time, time=loop.time, thread_time=lambda: 0.0)
    monkeypatch.setattr(job_timer, "time", clocks)
    monkeypatch.setattr(job_timer, "find_process_start", lambda: 0.0)
    monkeypatch.setattr(job_timer, "read_queued_seconds", lambda: 0.0)
    monkeypatch.setattr(job_timer.JobTimer, "_has_timed_start", False)

    async def judge(script_seconds, mailbox=None):
        host = Mock(node="a", mailbox=mailbox or MemoryMailbox(), clock=VirtualClock(loop))
        parts = MagicMock(model=ToyModel(), host=host)
        parts.engine.layouts = [None]
        parts.engine.fragments = [Mock(**{"state.latest.newest_step": 0})]
        parts.statistics = Mock(stall_seconds=0.0, other_nodes={"b": 1}, shared_merges=20, lost_nodes=())
        share = Mock(job=Job(100), done=(), stop_step=None, evaluations=Mock(seconds=0.0))
        await asyncio.sleep(script_seconds)
        timer = job_timer.JobTimer(parts, share, Mock(), loop.time())
        await asyncio.sleep(2)
        timer.start(0.0)
        for _ in range(50):
            await asyncio.sleep(2)
            timer.add_step(2.0, 0.0, 0.0)
        share.configure_mock(done=range(100), trained=50)
        await timer.agree_on_verdict()
        return timer.summarize().verdict

    return judge


@pytest.mark.parametrize(("variable", "script_seconds"), [(LAUNCHED, 21.5), (SCRIPT_FOLDER, 41.5)], ids=["run", "on"])
async def test_start_and_end_count(judge, loop, monkeypatch, variable, script_seconds):
    """Alone, 20 s of loading and 200 s of steps. Shared, 20 s for the launcher, 21.5 + 2 + 100 s, and the end."""
    monkeypatch.setenv(variable, "somewhere")
    monkeypatch.setenv(LAUNCHER_SECONDS, "20")
    assert re.search(r"about 1\.5 times as fast .* about 7\d s sooner$", await judge(script_seconds))
    assert (await judge(1000)).endswith("about 1.9 times as fast as the fastest one"), "a later job of the script"


async def test_age_of_a_notebook_does_not_count(judge, loop):
    assert (await judge(10_000)).endswith("about 1.9 times as fast as the fastest one")


async def test_long_start_is_named_as_the_cause(judge, loop, monkeypatch):
    monkeypatch.setenv(LAUNCHED, "somewhere")
    assert (await judge(896)).endswith("no time. Starting and ending took 90% of the time, so a longer job gains more")


async def test_host_that_ends_first_does_not_speak_for_the_command(judge, loop, monkeypatch):
    monkeypatch.setenv(HOSTS, "1")
    mailbox = MemoryMailbox()
    await mailbox.put(Verdict(100, 100, 2.0).key, b'{"steps":100,"equivalent_steps":100,"speed_up":2.0}')
    assert "about 1.9 times" in await judge(0, mailbox)


def test_speed_up_is_never_rounded_up():
    assert "about 1.6 times" in str(Verdict(100, 100, 1.69)) and "about 1.7 times" in str(Verdict(100, 100, 1.7))


@pytest.mark.parametrize(
    ("seconds", "background", "expected"),
    [
        pytest.param([1.0, 1.3] * 10, [0.0, 0.5] * 10, 100, id="merging slows every other step"),
        pytest.param([1.0, 3.0] * 8, [0.0] * 16, 200, id="batches differ in length"),
        pytest.param([1.0, 3.0] * 8, [0.1] * 16, 200, id="the quiet steps are the long ones"),
        pytest.param([1.0, 1.3] * 9 + [1.0, 50.0], [0.0, 0.5] * 9 + [0, 0], 141.7, id="an evaluation"),
        pytest.param([1.0, 2.0], [0.0, 0.5], 150, id="too few steps"),
    ],
)
def test_time_alone_is_that_of_the_steps_without_merging(seconds, background, expected):
    assert estimate_from_quiet_steps(seconds, background, 100) == pytest.approx(expected, rel=0.01)
