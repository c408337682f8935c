"""Sessions on real object stores, also over bad connections, lose nothing.

The nodes are threads of this process, each with its own session and connections.
"""

import asyncio
import dataclasses
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager

import numpy as np
import pytest

from gradientmail_core import DiLoCo, Session, open_mailbox
from gradientmail_core.errors import MailboxUnsupported
from gradientmail_core.events import Event, SnapshotRefused, StoreStalled
from gradientmail_core.mailbox import Mailbox
from gradientmail_core.protocol.records import RoundRecord
from tests.core.mailbox.proxy import Proxy, Weather, proxied
from tests.core.mailbox.servers import ACCESS_KEY, SECRET_KEY, S3Server, restartable_seaweedfs
from tests.simulator.node import ToyModel
from tests.simulator.stored_run import find_broken_links, read_commit_log

SETTINGS = DiLoCo(sync_every=10, fragments=2, quorum_size=3, overlap_steps=0, follow=False, delta_codec="F32")
"""Each round waits for all nodes, and training waits for the round, so the result doesn't depend on timing."""
STEPS = 40
STEP_SECONDS = 0.02


@pytest.fixture(autouse=True)
def keys(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", ACCESS_KEY)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", SECRET_KEY)


@dataclasses.dataclass
class TrainingResult:
    """The final parameters of a node, its number of steps, and its events."""

    values: np.ndarray
    steps: int
    events: list[Event]


def train(url: str, name: str, steps: int, on_step: Callable[[int], None]) -> TrainingResult:
    """Run a node whose steps all change the parameters by the same amount."""
    model, events, taken = ToyModel(), list[Event](), 0
    with Session(
        model, mailbox=url, algorithm=SETTINGS, node=name, min_nodes=2, lease_timeout=120.0, callbacks=[events.append]
    ) as session:
        for _ in range(steps):
            model._flat -= 1e-3
            time.sleep(STEP_SECONDS)
            session.step(8)
            taken += 1
            on_step(taken)
    return TrainingResult(model._flat.copy(), taken, events)


class Fleet:
    """Two nodes in training. ``step`` is that of the first."""

    def __init__(self, url: str, steps: int = STEPS) -> None:
        self.url, self.steps, self.step = url, steps, 0
        self._moved = threading.Condition()
        self._pool = ThreadPoolExecutor(2)
        self.nodes: list[Future[TrainingResult]] = [
            self._pool.submit(train, url, name, steps, self._reached if name == "a" else lambda step: None)
            for name in "ab"
        ]

    def _reached(self, step: int) -> None:
        with self._moved:
            self.step = step
            self._moved.notify_all()

    def wait_for(self, step: int) -> None:
        with self._moved:
            assert self._moved.wait_for(lambda: self.step >= step or any(node.done() for node in self.nodes), 60.0)
        for node in self.nodes:
            assert not node.done() or node.result().steps

    def results(self, timeout: float = 90.0) -> list[TrainingResult]:
        return [node.result(timeout) for node in self.nodes]


async def read_run(url: str) -> tuple[list[RoundRecord], list[int]]:
    """Return every record of the run, and the rounds that fork."""
    mailbox: Mailbox = open_mailbox(url)
    try:
        return await read_commit_log(mailbox), await find_broken_links(mailbox)
    finally:
        await mailbox.close()


def check_nothing_was_lost(results: list[TrainingResult], url: str, unmerged_steps: int = 0) -> None:
    """Check that all rounds were committed, no snapshot was refused, and every step was merged.

    After a long wait, nodes publish earlier than usual. So up to ``unmerged_steps`` of the last steps may be missing.
    """
    records, forked = asyncio.run(read_run(url))
    assert forked == [] and [node.steps for node in results] == [STEPS] * 2
    assert len(records) >= 2 * STEPS // SETTINGS.sync_every
    assert not [refusal for record in records for refusal in record.refusals]
    assert not [event for node in results for event in node.events if isinstance(event, SnapshotRefused)]
    for fragment, due in ((0, STEPS - SETTINGS.sync_every // 2), (1, STEPS)):
        for node in "ab":
            parts = [part for record in records if record.round % 2 == fragment for part in record.participants]
            merged = sum(part.steps for part in parts if part.node == node)
            assert due - unmerged_steps <= merged <= STEPS, (fragment, node)


@pytest.fixture(scope="module")
def directory_results(tmp_path_factory: pytest.TempPathFactory) -> list[TrainingResult]:
    """The results of the same nodes with a directory."""
    url = tmp_path_factory.mktemp("mailbox").as_uri()
    trained = Fleet(url).results()
    check_nothing_was_lost(trained, url)
    return trained


def check_same_parameters(trained: list[TrainingResult], expected: list[TrainingResult]) -> None:
    for node, reference in zip(trained, expected, strict=True):
        assert np.array_equal(node.values, reference.values)


def test_object_store_gives_same_result_as_directory(
    s3_server: S3Server, directory_results: list[TrainingResult]
) -> None:
    url = s3_server.url("same")
    trained = Fleet(url).results()
    check_nothing_was_lost(trained, url)
    check_same_parameters(trained, directory_results)


@pytest.mark.slow
@pytest.mark.soak
def test_nothing_is_lost_when_server_restarts() -> None:
    with restartable_seaweedfs() as restartable:
        url = restartable.server.url("restarted")
        fleet = Fleet(url)
        fleet.wait_for(STEPS // 3)
        restartable.kill()
        time.sleep(2.0)
        restartable.start()
        trained = fleet.results()
        check_nothing_was_lost(trained, url, SETTINGS.sync_every // 2)


@contextmanager
def proxy_before(server: S3Server, prefix: str) -> Iterator[tuple[Proxy, str]]:
    """Start a proxy before ``server``; return it and the URL that uses it."""
    with proxied(server.endpoint_url) as proxy:
        yield proxy, S3Server(proxy.url, server.bucket).url(prefix)


@pytest.mark.parametrize("seconds", [1.0, pytest.param(60.0, marks=pytest.mark.soak)])
@pytest.mark.timeout(240)
def test_nothing_is_lost_while_server_is_busy(s3_server: S3Server, seconds: float) -> None:
    with proxy_before(s3_server, f"busy-{seconds:.0f}") as (proxy, url):
        fleet = Fleet(url)
        fleet.wait_for(STEPS // 3)
        proxy.weather = Weather(busy=1.0)
        time.sleep(seconds)
        proxy.weather = Weather()
        trained = fleet.results()
        check_nothing_was_lost(trained, url, SETTINGS.sync_every // 2)
        stalls = [event for node in trained for event in node.events if isinstance(event, StoreStalled)]
        assert seconds < 30.0 or stalls, "a long outage is reported"


def test_nothing_is_lost_over_bad_connection(s3_server: S3Server) -> None:
    with proxy_before(s3_server, "connection") as (proxy, url):
        proxy.weather = Weather(latency=0.005, bandwidth=5e6, refuse=0.05, cut=0.02, cut_answer=0.02)
        fleet = Fleet(url)
        fleet.wait_for(STEPS // 2)
        proxy.weather = Weather(silent=True)
        time.sleep(2.0)
        proxy.weather = Weather(latency=0.005)
        trained = fleet.results()
        check_nothing_was_lost(trained, url, SETTINGS.sync_every // 2)


def test_gateway_without_conditional_writes_is_detected(moto_server: S3Server) -> None:
    with proxy_before(moto_server, "unconditional") as (proxy, url):
        proxy.weather = Weather(unconditional=True)
        with pytest.raises(MailboxUnsupported) as caught:
            train(url, "a", 1, lambda step: None)
        assert "overwrote" in caught.value.cause and "gradientmail doctor" in caught.value.remedy


def test_node_behind_such_gateway_is_refused(moto_server: S3Server) -> None:
    direct = moto_server.url("joined")
    with proxy_before(moto_server, "joined") as (proxy, url):
        proxy.weather = Weather(unconditional=True)
        fleet = Fleet(direct)
        fleet.wait_for(1)
        with pytest.raises(MailboxUnsupported, match="overwrites the existing one"):
            train(url, "c", 1, lambda step: None)
        check_nothing_was_lost(fleet.results(), direct)
