"""Connects the command line to a run without joining it.

A node waits for its store as long as an outage takes. Commands such as ``gradientmail status`` say after two seconds
what they wait for. They give up after 15 seconds if the store has never answered, and later after half a minute.
"""

import asyncio
import random
import secrets
import sys
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import TypeVar

from gradientmail_core.errors import MailboxUnavailable
from gradientmail_core.events import StoreStalled
from gradientmail_core.inspect.run_reader import list_objects
from gradientmail_core.mailbox import DirectoryMailbox, Mailbox, MeteredMailbox, Usage, open_mailbox
from gradientmail_core.mailbox.protected import ProtectedMailbox
from gradientmail_core.mailbox.retries_and_timeouts import RetryingMailbox, RetryPolicy
from gradientmail_core.mailbox.store_info import StoreInfo, SupportsStoreInfo
from gradientmail_core.membership.run import Host
from gradientmail_core.migrate.older_manifests import read_older_manifest
from gradientmail_core.migrate.tape.converted_mailbox import follow_conversion
from gradientmail_core.protocol.heartbeats_and_node_timeouts import Timeouts
from gradientmail_core.protocol.keys import MANIFEST
from gradientmail_core.session.runtime.signed_objects import protect_mailbox
from gradientmail_core.session.trainings.stage import StoredStage
from gradientmail_core.session.trainings.stored_trainings import StoredTrainings
from gradientmail_core.utils.clock import SystemClock

T = TypeVar("T")

NOTICE_SECONDS = 2.0
"""When a command says that it is still connecting. It usually answers sooner, so its user begins to wonder."""
ANSWER_SECONDS = 15.0
"""Enough to find credentials and to connect on a slow network. A store that has answered before gets two attempts."""


@dataclass(frozen=True, slots=True)
class Connection:
    """A command's connection to the store of a run, without joining the run.

    Attributes:
        host: Use its mailbox for requests to the run's objects.
        store: The bare mailbox, without retries and signatures.
        outer: The whole mailbox, with retries and without signatures.
        meter: Counts the requests.
        store_info: The store's time and settings, as far as it reports them.
        trainings: All trainings in the mailbox.
        stage: The run that ``host`` reads. A mailbox may have several.
        protection: The layer that signs and verifies objects; None if the command has no secret.
    """

    host: Host
    store: Mailbox
    outer: Mailbox
    meter: MeteredMailbox
    store_info: StoreInfo
    trainings: StoredTrainings
    stage: StoredStage
    protection: ProtectedMailbox | None = None

    def now(self) -> float:
        """Return the store's time, or this machine's if the store doesn't report it, in seconds since 1970."""
        return time.time() + (self.store_info.clock_offset or 0.0)

    @property
    def usage(self) -> Usage:
        """Requests so far, without those for the store's time and settings."""
        return self.meter.usage


async def run_connected(
    url: str,
    lease_timeout: float,
    writes: bool,
    work: Callable[[Connection], Awaitable[T]],
    *,
    is_converting: bool = False,
    newest_stage: bool = False,
) -> T:
    """Connect to the mailbox at ``url``, call ``work`` with the connection, close it, and return the result.

    Args:
        lease_timeout: Seconds of silence after which a node counts as gone.
        writes: Whether ``work`` may write. Otherwise a directory isn't asked for its time, which takes a write.
        is_converting: Let ``work`` see an old run beside its converted copy, instead of only that copy.
        newest_stage: Let ``work`` see the run in which training continues, instead of the mailbox's first run.

    Raises:
        MailboxUnavailable: If the store doesn't answer. The errors of :func:`open_mailbox` are passed on, too.
    """
    store = open_mailbox(url, must_exist=True)
    clock = SystemClock()
    meter = MeteredMailbox(store)
    rng = random.Random(secrets.randbits(64))
    protected = protect_mailbox(meter, None, clock, lambda event: None)
    followed = protected if is_converting else follow_conversion(protected)
    mailbox = RetryingMailbox(followed, clock, rng, _FailWhenStalled(store.url), _make_policy())
    notice = asyncio.get_running_loop().call_later(NOTICE_SECONDS, _report_silence, store.url)
    try:
        timeouts = Timeouts(lease_timeout)
        host = Host(
            "visitor",
            secrets.token_hex(8),
            mailbox,
            clock,
            rng,
            timeouts,
            lambda event: None,
            read_older_manifest=read_older_manifest,
        )
        outer = RetryingMailbox(meter, clock, rng, _FailWhenStalled(store.url), _make_policy())
        trainings = StoredTrainings(host, outer, None)
        stage = StoredStage(host)
        if newest_stage:  # either listing fails if the store is down
            stage = await anext(trainings.open_current())
        else:
            await list_objects(host.mailbox, MANIFEST)
        notice.cancel()

        store_info = StoreInfo()
        # A directory needs to write a file to find out its time.
        if isinstance(store, SupportsStoreInfo) and (writes or not isinstance(store, DirectoryMailbox)):
            store_info = await store.read_store_info()
        protection = protected if isinstance(protected, ProtectedMailbox) else None
        return await work(Connection(stage.host, store, outer, meter, store_info, trainings, stage, protection))
    finally:
        notice.cancel()
        await mailbox.close()
        clock.close()


def _make_policy() -> RetryPolicy:
    """Return the retry policy of commands: a first attempt gets 15 s, and the store counts as stalled after 30 s."""
    return RetryPolicy(deadline=ANSWER_SECONDS, report_after=2 * ANSWER_SECONDS, connect_timeout=ANSWER_SECONDS)


def _report_silence(url: str) -> None:
    """Print to stderr that the command is still connecting to ``url``."""
    print(f"Still connecting to {url}, which has not answered yet.", file=sys.stderr, flush=True)


@dataclass(frozen=True, slots=True)
class _FailWhenStalled:
    """A callback for a retrying mailbox that raises :class:`MailboxUnavailable` when the store has stalled.

    That ends the retries, which a node would continue for as long as the outage takes.
    """

    url: str

    def __call__(self, stalled: StoreStalled) -> None:
        """Raise :class:`MailboxUnavailable`, with the duration and the reason of the stall."""
        raise MailboxUnavailable(
            f"{self.url} has not answered for {stalled.seconds:.0f} s: {stalled.reason}",
            "Check the URL, the network, and that the store is up.",
        )
