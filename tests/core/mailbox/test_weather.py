import asyncio
import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from gradientmail_core.errors import MailboxUnavailable
from gradientmail_core.events import StoreStalled
from gradientmail_core.mailbox import RetryingMailbox, RetryPolicy
from gradientmail_core.protocol.create_once import AlreadyExists, Created, create_once
from gradientmail_core.utils.clock import SystemClock
from tests.core.mailbox.proxy import Proxy, Weather, proxied
from tests.core.mailbox.servers import S3Server

POLICY = RetryPolicy(
    deadline=1.0, first_wait=0.01, max_wait=0.1, retry_burst=1000, retries_per_second=1000.0, report_after=0.5
)


@asynccontextmanager
async def behind(
    proxy: Proxy, server: S3Server, prefix: str, events: list[StoreStalled]
) -> AsyncIterator[RetryingMailbox]:
    """A retrying mailbox behind the proxy."""
    inner = S3Server(proxy.url, server.bucket).mailbox(prefix)
    try:
        yield RetryingMailbox(inner, SystemClock(), random.Random(0), events.append, POLICY)
    finally:
        await inner.close()


@pytest.mark.sweep
@pytest.mark.parametrize(
    "weather",
    [
        Weather(refuse=0.3, busy=0.3),
        Weather(cut=0.15),
        Weather(cut_answer=0.3),
        Weather(latency=0.02, bandwidth=20e6),
    ],
    ids=["busy", "cuts", "lost-responses", "slow"],
)
async def test_bad_connections(moto_server: S3Server, weather: Weather) -> None:
    body = random.Random(1).randbytes(200_000)
    prefix = f"weather-{id(weather)}"
    with proxied(moto_server.endpoint_url) as proxy:
        proxy.weather = weather
        clock, events = SystemClock(), list[StoreStalled]()
        async with behind(proxy, moto_server, prefix, events) as mailbox:
            await asyncio.gather(*(mailbox.put(f"k/{n}", body) for n in range(8)))
            races = [create_once(mailbox, clock, f"race/{n % 4}", b"racer %d" % n) for n in range(16)]
            outcomes = await asyncio.gather(*races)
            for race in range(4):
                found = await mailbox.get(f"race/{race}")
                won = [n for n in range(race, 16, 4) if isinstance(outcomes[n], Created)]
                assert len(won) == 1 and found == b"racer %d" % won[0]
                assert {outcome.body for outcome in outcomes[race::4] if isinstance(outcome, AlreadyExists)} == {found}
            assert await asyncio.gather(*(mailbox.get(f"k/{n}") for n in range(8))) == [body] * 8
            assert len([entry async for entry in mailbox.list("")]) == 12


async def test_outage_is_reported_and_survived(moto_server: S3Server) -> None:
    events: list[StoreStalled] = []
    with proxied(moto_server.endpoint_url) as proxy:
        async with behind(proxy, moto_server, "silence", events) as mailbox:
            await mailbox.put("before", b"1")
            proxy.weather = Weather(silent=True)
            call = asyncio.ensure_future(mailbox.put("during", b"2"))
            while not events:
                await asyncio.sleep(0.05)
            proxy.weather = Weather()
            await call
            assert await mailbox.get("during") == b"2"
    assert "No response" in events[0].reason


async def test_faults_without_retries(moto_server: S3Server) -> None:
    with proxied(moto_server.endpoint_url) as proxy:
        mailbox = S3Server(proxy.url, moto_server.bucket).mailbox("once")
        for weather in (Weather(busy=1.0), Weather(refuse=1.0), Weather(cut=1.0), Weather(cut_answer=1.0)):
            proxy.weather = weather
            with pytest.raises(MailboxUnavailable):
                await mailbox.put("a", b"x")
        await mailbox.close()
