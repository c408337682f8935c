"""A request that never gets an answer is repeated, whichever it is, and also while the nodes leave."""

import asyncio

import pytest

from gradientmail_core.mailbox.retries_and_timeouts import RetryPolicy
from gradientmail_core.protocol.job_records import Job
from tests.core.node.large_runs import LargeRun
from tests.simulator.node import wait_until_done
from tests.simulator.virtual_time import run_virtually


async def time_leaving(loop, unanswered=None):
    """Return the seconds and the requests of a node from its last step on. One request gets no answer."""
    run, requests = LargeRun(loop), []
    nodes = [run.start(name, min_nodes=2, job=Job(12)) for name in "ab"]
    while nodes[0].engine is None or nodes[0].engine.run_view.resting_since is None:
        await asyncio.sleep(0.01)
    started, receive = loop.time(), nodes[0].mailbox._receive_response

    async def receive_unless_lost(size=0):
        requests.append(size)
        if len(requests) == unanswered:
            await asyncio.Event().wait()
        await receive(size)

    nodes[0].mailbox._receive_response = receive_unless_lost
    await wait_until_done(nodes)
    assert await run.exports(*nodes)
    return loop.time() - started, len(requests)


@pytest.mark.parametrize("stride", [11, pytest.param(1, marks=pytest.mark.soak)])
def test_unanswered_request_delays_the_end_by_one_deadline(stride):
    usual, requests = run_virtually(time_leaving)
    delays = [
        run_virtually(lambda loop, number=number: time_leaving(loop, number))[0] - usual
        for number in range(requests, 0, -stride)
    ]
    assert RetryPolicy().deadline - 1 < max(delays) < RetryPolicy().deadline + 10
