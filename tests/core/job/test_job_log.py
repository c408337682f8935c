import asyncio
import json
import math
import random

import pytest

from gradientmail_core.errors import MailboxError
from gradientmail_core.job.job_log import PATIENCE_SECONDS, JobLog
from gradientmail_core.job.log_history import LogHistory
from gradientmail_core.mailbox.base import list_all
from gradientmail_core.mailbox.memory import MemoryMailbox
from gradientmail_core.membership.run import Host
from gradientmail_core.protocol.heartbeats_and_node_timeouts import Timeouts
from gradientmail_core.protocol.log_reports import MAX_ITEMS, REPORTS, Count, NodeLog, Report, parse_report, report_key
from gradientmail_core.protocol.logged_numbers import LOGS, merge_curves, parse_numbers
from gradientmail_core.protocol.strict_json import Rejected
from tests.simulator.virtual_time import VirtualClock

REPORT = Report(
    "a", "0", 2, 2, 1.5, (NodeLog(2, "log", {"z": math.inf, "a": 1}, 2, {"a": "tokens"}),), (Count(0, 2, {"x": 1}),)
)


@pytest.fixture
def nodes(loop):
    class Nodes:
        def __init__(self):
            self.mailbox = MemoryMailbox()
            self.events = []
            self.up = set()
            self.tasks = []

        async def join(self, name, *trackers):
            host = Host(name, name, self.mailbox, VirtualClock(loop), random.Random(0), Timeouts(), self.events.append)
            log = JobLog(host, lambda work: self.tasks.append(asyncio.ensure_future(work)), lambda: self.up)
            self.up.add(name)
            await log.open(0.0)
            await log.set_trackers(trackers)
            return log

    nodes = Nodes()
    yield nodes
    for task in nodes.tasks:
        task.cancel()


def log_loss(log, position, loss, weight=1):
    log.add([NodeLog(position, "log", {"loss": loss}, weight)], [], position, 0)


def test_report_keeps_the_order_of_values_and_infinity():
    parsed = parse_report(REPORT.encode())
    assert parsed == REPORT and list(parsed.logs[0].values) == ["z", "a"]


@pytest.mark.parametrize(
    "change",
    [
        {"seconds": -1},
        {"trackers": [[]]},
        {"counts": [{"start": 1, "stop": 1, "amounts": {}}]},
        {"counts": [{"start": 0, "stop": 1, "amounts": {"x": 10**400}}]},
        *({"values": values} for values in ([["a"]], [[1, 1]], [["a", ["x"]]], [["a", {}]], [["a", 10**400]])),
        {"totals": {"a": []}},
    ],
)
def test_invalid_report_is_rejected(change):
    stored = json.loads(REPORT.encode())
    (stored if change.keys() <= stored.keys() else stored["logs"][0]).update(change)
    assert isinstance(parse_report(json.dumps(stored).encode()), Rejected)


def test_totals_count_a_repeated_step_once_and_estimate_a_lost_one():
    def find_total(position, *counts):
        history = LogHistory()
        log = NodeLog(position, "log", {"seen": 1}, 1, {"seen": "tokens"})
        counts = tuple(Count(step, step + 1, {"tokens": tokens}) for step, tokens in counts)
        history.add(Report("a", "0", position, position, logs=(log,), counts=counts))
        return history.entries[0].values["seen"]

    assert find_total(2, (0, 10), (1, 30), (1, 30)) == 40
    assert find_total(3, (0, 10), (2, 30)) == 60


async def test_all_get_the_mean_and_a_common_tracker_gets_it_once(nodes):
    first = await nodes.join("a", "cc", "aa")
    second = await nodes.join("b", "cc")
    for position in range(1, 601):
        log_loss(first, position, 1.0, weight=3)
        log_loss(second, position, 5.0)
        await asyncio.sleep(1)
    await asyncio.gather(first.leave(is_last=True), second.leave(is_last=True))

    entries = first.take_entries(600)
    assert [entry.position for entry in entries] == list(range(1, 601))
    assert {entry.values["loss"] for entry in entries[3:]} == {2.0}
    assert second.take_entries(600) == (await nodes.join("late")).take_entries(600) == entries
    unwritten = first.take_unwritten()
    assert unwritten["aa"] == sorted(unwritten["cc"] + second.take_unwritten()["cc"]) == entries
    assert len(await list_all(nodes.mailbox, REPORTS)) < 120


async def test_curves_are_stored_each_minute_and_at_the_end(nodes):
    async def read_curve():
        return merge_curves([parse_numbers(bytes(await nodes.mailbox.get(f"{LOGS}a")))])["loss"]

    log = await nodes.join("a")
    for position, weight, seconds in ((1, 1, 2), (2, 1, 30), (3, 0, 0)):
        log.add_to_curves(NodeLog(position, "log", {}, weight), {"loss": position / 2}, 3)
        await asyncio.sleep(seconds)
        assert await read_curve() == ((1, 0.5),)
    await log.leave(is_last=True)
    assert await read_curve() == ((1, 0.5), (2, 1.0))


async def test_stuck_node_only_delays_entries(nodes):
    first = await nodes.join("a")
    log_loss(await nodes.join("stuck"), 1, 1.0)
    await asyncio.sleep(5)
    log_loss(first, 2, 1.0)
    await asyncio.sleep(10)
    assert [entry.position for entry in first.take_entries(2)] == [1]
    await asyncio.sleep(2 * PATIENCE_SECONDS)
    assert [entry.position for entry in first.take_entries(2)] == [2]


async def test_damaged_report_is_skipped_and_many_logs_fit(nodes):
    await nodes.mailbox.put(report_key(0), b"{")
    log = await nodes.join("a")
    for position in range(MAX_ITEMS + 5):
        log_loss(log, position, 1.0)
    await log.leave(is_last=True)

    assert [event.key for event in nodes.events] == [report_key(0)]
    assert len((await nodes.join("b")).take_entries(MAX_ITEMS + 5)) == MAX_ITEMS + 5


async def test_last_logs_reach_the_trainer_although_the_store_fails(nodes, monkeypatch):
    async def fail(*_):
        raise MailboxError("The store is down.", "Wait.")

    log = await nodes.join("a")
    monkeypatch.setattr(nodes.mailbox, "create", fail)
    log_loss(log, 1, 1.0)
    await asyncio.sleep(5)
    await log.leave(is_last=True)
    assert [entry.values for entry in log.take_entries(1)] == [{"loss": 1.0}]
