"""Retries reading an object that must be in the store, until it counts as lost."""

from collections.abc import Awaitable, Callable
from typing import TypeVar

from gradientmail_core.membership.run import Host
from gradientmail_core.protocol.strict_json import Rejected

MIN_FAILED_READS = 5  # any single request may fail on a store that works; five in a row hardly do

T = TypeVar("T")


async def read_until_lost(
    host: Host,
    read: Callable[[], Awaitable[T | Rejected]],
    retry_seconds: float,
    *,
    jitter: bool = False,
    on_first_failure: Callable[[Rejected], Awaitable[None]] | None = None,
) -> T | Rejected:
    """Call ``read`` until it succeeds, or until the object that it reads counts as lost.

    An object is lost after at least ``MIN_FAILED_READS`` failed reads, the last of which began a lease timeout or more
    after the first one failed.

    Args:
        read: Returns the object, or :class:`Rejected` if it is missing or invalid.
        retry_seconds: The pause between two reads.
        jitter: Whether to vary each pause randomly by up to a tenth.
        on_first_failure: Awaited once, after the first failed read.

    Returns:
        The object, or the last :class:`Rejected` if it is lost.
    """
    # Time alone proves nothing. If the process was suspended, or one request took longer than the time-out, then the
    # object was looked for only once, and another node may have restored it since.
    failed_reads = 0
    deadline = 0.0
    while True:
        started_at = host.clock.now()
        result = await read()
        if not isinstance(result, Rejected):
            return result
        if not failed_reads:
            if on_first_failure is not None:
                await on_first_failure(result)
            deadline = host.clock.now() + host.timeouts.lease
        failed_reads += 1
        if started_at >= deadline and failed_reads >= MIN_FAILED_READS:
            return result
        await host.clock.sleep(host.add_jitter(retry_seconds) if jitter else retry_seconds)
