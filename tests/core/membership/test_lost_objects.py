"""When a missing object counts as lost."""

import asyncio

import pytest

from gradientmail_core.membership.lost_objects import MIN_FAILED_READS, read_until_lost
from gradientmail_core.protocol.strict_json import Rejected
from tests.core.membership.parts import TIMEOUTS, Place

MISSING = Rejected("missing")


class Reads:
    """Fails ``failures`` times, then returns 7; read number n takes ``seconds[n]``, or no time."""

    def __init__(self, failures: int = 10**6, seconds: tuple[float, ...] = ()) -> None:
        self.failures = failures
        self.seconds = dict(enumerate(seconds))
        self.count = 0

    async def __call__(self) -> int | Rejected:
        await asyncio.sleep(self.seconds.get(self.count, 0.0))
        self.count += 1
        return MISSING if self.count <= self.failures else 7


async def test_present_object_is_read_once(place: Place) -> None:
    reads = Reads(failures=0)
    assert await read_until_lost(place.host(), reads, 1.0) == 7 and reads.count == 1


async def test_object_that_reappears_is_returned(place: Place) -> None:
    assert await read_until_lost(place.host(), Reads(failures=4), 1.0) == 7


async def test_object_is_lost_after_lease_timeout(place: Place) -> None:
    assert await read_until_lost(place.host(), Reads(), 0.5) == MISSING
    assert TIMEOUTS.lease <= place.loop.time() <= TIMEOUTS.lease + 1.0


@pytest.mark.parametrize("seconds", [(2 * TIMEOUTS.lease,), (0.0, 2 * TIMEOUTS.lease)])
async def test_long_read_alone_loses_no_object(place: Place, seconds: tuple[float, ...]) -> None:
    reads = Reads(seconds=seconds)
    assert await read_until_lost(place.host(), reads, 0.5) == MISSING
    assert reads.count >= MIN_FAILED_READS


async def test_first_failure_is_reported_once(place: Place) -> None:
    reported = []

    async def report(rejected: Rejected) -> None:
        reported.append(rejected)

    await read_until_lost(place.host(), Reads(), 1.0, on_first_failure=report)
    assert reported == [MISSING]
