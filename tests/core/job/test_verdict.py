import asyncio
import re
import time
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

from gradientmail_core import Session
from gradientmail_core.events import JobSummary
from gradientmail_core.job.verdict import TIMEOUT_SECONDS, Verdict, agree_on_verdict, read_verdict
from gradientmail_core.mailbox import MemoryMailbox
from gradientmail_core.sinks import Reporter
from tests.simulator.node import ToyModel
from tests.simulator.virtual_time import VirtualClock

GOOD, POOR = Verdict(100, 100, 1.9), Verdict(100, 100, 0.4)


async def test_late_node_takes_the_verdict_of_one_that_saw_the_job(loop):
    store = MemoryMailbox(), VirtualClock(loop)
    assert await asyncio.gather(agree_on_verdict(*store, POOR, 5), agree_on_verdict(*store, GOOD, 100)) == [GOOD, GOOD]
    extended = Verdict(200, 200, 1.5)
    assert await agree_on_verdict(*store, extended, 100) == extended


async def test_verdict_of_a_replacement_does_not_stand_for_the_whole_job(loop):
    store = MemoryMailbox(), VirtualClock(loop)
    last_part = Verdict(100, 100, 1.9, untimed_steps=70)
    assert await agree_on_verdict(*store, last_part, 30) == last_part
    assert await agree_on_verdict(*store, Verdict(100, 100, 1.7, untimed_steps=80), 20) == last_part
    assert await agree_on_verdict(*store, POOR, 100) == POOR
    assert str(last_part).endswith("as the fastest one in the last 30 steps")


async def test_verdict_of_an_older_version_is_for_the_whole_job(loop):
    mailbox = MemoryMailbox()
    await mailbox.put(GOOD.key, b'{"steps":100,"equivalent_steps":100,"speed_up":1.9}')
    assert await agree_on_verdict(mailbox, VirtualClock(loop), POOR, 100) == GOOD


@pytest.mark.parametrize(
    "body",
    [
        b"\xff",
        b'{"steps":7,"equivalent_steps":7,"speed_up":2}',
        b'{"steps":100,"equivalent_steps":101,"speed_up":2}',
        b'{"steps":100,"equivalent_steps":100,"speed_up":-1}',
        b'{"steps":100,"equivalent_steps":100,"speed_up":2,"untimed_steps":100}',
    ],
)
async def test_invalid_verdict_is_ignored(loop, body):
    mailbox = MemoryMailbox()
    await mailbox.put(GOOD.key, body)
    assert await agree_on_verdict(mailbox, VirtualClock(loop), GOOD, 100) is None


async def test_store_that_is_down_does_not_hold_the_node(loop):
    class Down(MemoryMailbox):
        async def create(self, key, body):
            await asyncio.sleep(1000)

    assert await agree_on_verdict(Down(), VirtualClock(loop), GOOD, 100) is None
    assert loop.time() == pytest.approx(TIMEOUT_SECONDS)


@pytest.mark.parametrize(
    ("verdict", "text"),
    [
        (GOOD, r"1\.9 times as fast as the fastest one$"),
        (Verdict(100, 100, 1.1, untimed_steps=90), "in the last 10 steps$"),
        (POOR, "fastest one, so they were slower than it is alone"),
        (Verdict(100, 55, 1.9), "about 55 steps alone, so they saved little or no time"),
    ],
)
def test_verdict_replaces_the_judgement_of_one_machine(verdict, text):
    summary = str(JobSummary(100, 100, 0, 50, 130.0, 113.0, verdict=str(verdict)))
    assert re.search(text, summary) and "saved no time" not in summary


def test_slow_hooks_are_named_only_if_they_have_cost_the_speed_up():
    assert "callbacks" in POOR.describe(0.4) and "40% of this one's time" in POOR.describe(0.4)
    assert "link" in POOR.describe(0.05) and GOOD.describe(0.4) == str(GOOD)


def test_machine_that_leaves_early_gives_no_verdict():
    assert "saved" not in str(JobSummary(100, 20, 80, 10, 130.0, 113.0, is_worth_it=False))


@pytest.mark.parametrize("secret", [None, "correct horse battery staple"])
def test_fast_and_slow_machine_agree_and_speak_of_no_fault(secret, tmp_path, capsys, caplog):
    """The slow one alone would have needed far longer, and the fast one hardly."""
    caplog.set_level("INFO", "gradientmail")

    def train(node, seconds):
        model, events = ToyModel(), []
        options = {"node": node, "min_nodes": 2, "secret": secret, "callbacks": [events.append, Reporter()]}
        with Session(model, mailbox=tmp_path, split_work=True, sigterm=False, **options) as session:
            for step in session.split(list(range(60)), epochs=1):
                time.sleep(seconds)
                model.train(np.random.default_rng(step))
                session.step()
        return next(event for event in events if isinstance(event, JobSummary))

    with ThreadPoolExecutor(2) as pool:
        fast, slow = pool.map(train, "ab", (0.02, 0.2))
    assert (fast.verdict, fast.is_worth_it) == (slow.verdict, slow.is_worth_it)
    said = capsys.readouterr().err + caplog.text
    assert fast.verdict and said.count(fast.verdict) == 2
    assert not re.search("crash|is down|stopped responding", said)


async def test_status_reads_the_verdict_on_the_longest_job(loop):
    mailbox = MemoryMailbox()
    assert await read_verdict(mailbox) is None
    longer = Verdict(200, 200, 0.7)
    for verdict in (longer, GOOD):
        await agree_on_verdict(mailbox, VirtualClock(loop), verdict, verdict.steps)
    assert await read_verdict(mailbox) == longer and "were slower than it is alone" in str(longer)
