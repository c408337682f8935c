"""Exchanges a node's logs with those of the job's other nodes, in the background."""

import asyncio
import math
from collections import deque
from collections.abc import Callable, Collection, Coroutine, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Final

from gradientmail_core.errors import MailboxError
from gradientmail_core.events import ObjectIgnored
from gradientmail_core.job.log_history import Entry, LogHistory, Totals
from gradientmail_core.mailbox.base import list_all
from gradientmail_core.membership.run import Host
from gradientmail_core.protocol.create_once import Created, bounded_get, create_once
from gradientmail_core.protocol.log_reports import (
    MAX_ITEMS,
    MAX_REPORT_BYTES,
    REPORTS,
    Count,
    NodeLog,
    Report,
    parse_report,
    report_key,
)
from gradientmail_core.protocol.logged_numbers import LOGS, LoggedNumbers
from gradientmail_core.protocol.parallel_transfers import transfer_each
from gradientmail_core.protocol.strict_json import MAX_COUNT, Rejected
from gradientmail_core.utils.clock import DeadlineExceeded
from gradientmail_core.utils.polling import PAUSED, Polling

PAUSES: Final = Polling(share=0.1, floor=1.0)
LONGEST_PAUSE_SECONDS: Final = 30.0
"""The first losses appear soon. Later, a node reports less often than it sends heartbeats."""
PATIENCE_SECONDS: Final = 4 * LONGEST_PAUSE_SECONDS
"""A log becomes an entry after this time, even if a node that is up hasn't got there, as during an evaluation."""
LAST_WAIT_SECONDS: Final = 2.0
"""The longest wait for the others' last logs. All get the last merge at about the same time."""
STORE_SECONDS: Final = 5.0
"""How long a node that leaves gives the store for its last report."""
CURVES_SECONDS: Final = 60.0
"""The least time between two writes of the curves. They then cost a fraction of the requests that heartbeats do."""


class JobLog:
    """Reports this node's logs and counts to the run now and then, and collects the entries of the job's log.

    It also stores a summary of its logs as curves. ``gradientmail status`` reads these, because a day of training has
    thousands of reports for each node.

    All methods run on the engine thread.

    Args:
        start_task: Runs a coroutine in the background, until the node stops.
        list_trainers: Returns the names of the nodes that are up and train.
    """

    def __init__(
        self,
        host: Host,
        start_task: Callable[[Coroutine[object, object, None]], object],
        list_trainers: Callable[[], Collection[str]],
    ) -> None:
        self._host = host
        self._start_task = start_task
        self._list_trainers = list_trainers
        self._lock = asyncio.Lock()
        self._history = LogHistory()
        self._next_number = 0
        self._clock_start = 0.0
        """When the job would have begun, on this node's clock, if it had never paused."""

        # What this node has yet to report.
        self._logs: list[NodeLog] = []
        self._counts: list[Count] = []
        self._position = 0
        self._has_left = False
        self._earlier_positions: deque[tuple[float, int]] = deque()
        self._overdue_position = 0
        self._curves = LoggedNumbers()
        self._stored_curves = self._curves
        self._curves_stored_at = -math.inf

        # What its trainer has yet to get.
        self._taken = 0
        self._held: list[Entry] = []
        self._unwritten: dict[str, list[Entry]] = {}
        self._shown: set[tuple[int, str]] = set()

        self.trackers: tuple[str, ...] = ()
        """The digests of the tracker runs that this node writes to, and that other nodes may write to as well."""
        self.totals = Totals()
        """The totals of all reports, and of this node's steps since its last one."""
        self.closed_by_others = -1
        """The last position that a report of another process has closed; -1 if there is no such report."""

    async def open(self, seconds: float) -> None:
        """Read the log so far, and begin to report. The job has run for ``seconds`` in its earlier stages."""
        stored = len(await list_all(self._host.mailbox, REPORTS))
        for body in await transfer_each([*map(report_key, range(stored))], self._get):
            if body is None:
                break
            self._add_stored(body)
        self._clock_start = self._host.clock.now() - max(seconds, self._history.seconds)
        self._start_task(self._keep_reporting())

    @property
    def seconds(self) -> float:
        """How long the job has run."""
        return max(self._host.clock.now() - self._clock_start, self._history.seconds)

    def add(self, logs: Sequence[NodeLog], counts: Sequence[Count], position: int, longest_count: int) -> None:
        """Keep new logs and counts for the next report.

        Args:
            position: The trainer has logged everything up to this step.
            longest_count: Counts of consecutive steps are joined up to this many steps.
        """
        self._position = position
        self._logs += logs
        self._shown.update((log.position, log.label) for log in logs if log.is_shown)
        for count in counts:
            self.totals.add(count)
            # During an exchange, the last count may be on its way.
            last = self._counts[-1] if self._counts and not self._lock.locked() else None
            if last is not None and _can_join(last, count, longest_count):
                amounts = {name: last.amounts[name] + amount for name, amount in count.amounts.items()}
                self._counts[-1] = Count(last.start, count.stop, amounts)
            else:
                self._counts.append(count)

    def add_to_curves(self, log: NodeLog, numbers: Mapping[str, float], steps: int) -> None:
        """Add some ``numbers`` of a log to the curves of a job with ``steps``, unless it covers no own step."""
        if numbers and log.weight:
            self._curves = self._curves.add(numbers, log.position, steps, log.weight)

    def take_entries(self, position: int) -> list[Entry]:
        """Return the entries up to ``position`` that the trainer hasn't got yet."""
        waiting = self._held + self._drop_shown(self._history.entries[self._taken :])
        self._taken = len(self._history.entries)
        self._held = [entry for entry in waiting if entry.position > position]
        return [entry for entry in waiting if entry.position <= position]

    def take_unwritten(self) -> dict[str, list[Entry]]:
        """Return the entries that this node, and no other, has to write to each of its ``trackers``."""
        unwritten = self._unwritten
        self._unwritten = {}
        return unwritten

    def report_soon(self) -> None:
        """Report without waiting for the end of the pause, in the background."""
        self._start_task(self._try_exchange())

    async def set_trackers(self, trackers: Sequence[str]) -> None:
        """Set ``trackers``, and take the earlier entries that they lack, so that these come before any new one."""
        self.trackers = tuple(trackers)
        if trackers and self._history.entries:
            await self._try_exchange()

    async def leave(self, *, is_last: bool) -> None:
        """Make this process's last report.

        Args:
            is_last: Whether the run has no further steps. Then all logs become entries. If the store fails, this
                node's do so at least here.
        """
        self._has_left = True
        clock = self._host.clock
        if not is_last:
            await self._exchange(is_forced=True)
            return

        async def close_all() -> None:
            started_at = clock.now()
            await self._exchange(is_forced=True)
            while self._find_slowest() < self._position and (waited := clock.now() - started_at) < LAST_WAIT_SECONDS:
                await clock.sleep(PAUSED.pause(waited))
                await self._exchange()
            self._overdue_position = self._position
            await self._exchange()
            await self._store_curves()

        try:
            await clock.within(LAST_WAIT_SECONDS + STORE_SECONDS, close_all())
        except (DeadlineExceeded, MailboxError):
            self._add(replace(self._make_report(), closes=self._position, logs=tuple(self._logs)))

    async def _keep_reporting(self) -> None:
        """Report and read after each pause, until the node leaves."""
        clock = self._host.clock
        opened_at = clock.now()
        while True:
            await clock.sleep(PAUSES.pause(clock.now() - opened_at, LONGEST_PAUSE_SECONDS))
            if self._has_left:
                return
            self._earlier_positions.append((clock.now(), self._position))
            while self._earlier_positions[0][0] < clock.now() - PATIENCE_SECONDS:
                _, self._overdue_position = self._earlier_positions.popleft()
            await self._try_exchange()
            if clock.now() >= self._curves_stored_at + CURVES_SECONDS:
                await self._store_curves()

    async def _store_curves(self) -> None:
        """Store the curves if they have changed. If the store fails, the next call makes up for it."""
        async with self._lock:
            if (curves := self._curves) is not self._stored_curves:
                with suppress(MailboxError):
                    await self._host.mailbox.put(LOGS + self._host.incarnation, curves.encode())
                    self._stored_curves = curves
                    self._curves_stored_at = self._host.clock.now()

    async def _try_exchange(self) -> None:
        """Report and read. If the store fails, the next exchange makes up for it; the training doesn't need this."""
        with suppress(MailboxError):
            await self._exchange()

    async def _exchange(self, *, is_forced: bool = False) -> None:
        """Read the new reports, and add this node's if it changes the log, or ``is_forced``."""
        host = self._host
        async with self._lock:
            while True:
                while (stored := await self._get(report_key(self._next_number))) is not None:
                    self._add_stored(stored)
                report = self._make_report()
                # Others wait only for a node that has reported, and its first log may be the epoch's last.
                is_unknown = host.node not in self._history.reached and bool({*self._list_trainers()} - {host.node})
                if not (is_forced or is_unknown or self._history.is_changed_by(report)):
                    return
                is_whole = (len(report.logs), len(report.counts)) == (len(self._logs), len(self._counts))
                key = report_key(self._next_number)
                outcome = await create_once(host.mailbox, host.clock, key, report.encode(), MAX_REPORT_BYTES)
                if not isinstance(outcome, Created):
                    self._add_stored(outcome.body)
                    continue
                self._next_number += 1
                self._add(report)
                if is_whole:
                    return

    async def _get(self, key: str) -> bytes | None:
        """Return a report's bytes; None if it doesn't exist."""
        return await bounded_get(self._host.mailbox, key, MAX_REPORT_BYTES)

    def _make_report(self) -> Report:
        """Return this node's next report, with as many of its logs and counts as fit."""
        host = self._host
        size = MAX_ITEMS
        while True:
            position = min([self._position, *(max(log.position - 1, 0) for log in self._logs[size:])])
            report = Report(
                host.node,
                host.incarnation,
                reached=MAX_COUNT if self._has_left and len(self._logs) <= size else position,
                closes=min(position, max(self._find_slowest(), self._overdue_position)),
                seconds=round(self.seconds, 3),
                logs=tuple(self._logs[:size]),
                counts=tuple(self._counts[:size]),
                trackers=self.trackers,
            )
            if size == 1 or len(report.encode()) <= MAX_REPORT_BYTES:
                return report
            size //= 2

    def _find_slowest(self) -> int:
        """Return the position up to which the other nodes have reported, of those that are up and report at all."""
        others = {*self._list_trainers()} - {self._host.node}
        return min((self._history.reached.get(node, MAX_COUNT) for node in others), default=MAX_COUNT)

    def _add_stored(self, body: bytes) -> None:
        """Add the next stored report to the history. All nodes skip an invalid one."""
        report = parse_report(body)
        if isinstance(report, Rejected):
            self._host.emit(ObjectIgnored(report_key(self._next_number), report.reason))
        else:
            self._add(report)
        self._next_number += 1

    def _add(self, report: Report) -> None:
        """Add a report to the history. It may be this process's own, also if the store's answer was lost."""
        unwritten = self._history.add(report)
        if report.writer != self._host.incarnation:
            self.closed_by_others = max(self.closed_by_others, report.closes)
            for count in report.counts:
                self.totals.add(count)
            return
        del self._logs[: len(report.logs)]
        del self._counts[: len(report.counts)]
        for tracker, entries in unwritten.items():
            self._unwritten.setdefault(tracker, []).extend(self._drop_shown(entries))

    def _drop_shown(self, entries: Sequence[Entry]) -> list[Entry]:
        """Return the entries without those that this node's trainer has logged directly."""
        return [entry for entry in entries if (entry.position, entry.label) not in self._shown]


def _can_join(first: Count, second: Count, longest: int) -> bool:
    """Return whether two counts have the same names, and together at most ``longest`` consecutive steps."""
    is_next = first.stop == second.start
    return is_next and second.stop - first.start <= longest and first.amounts.keys() == second.amounts.keys()
