"""The history of a run: its commit records since the start, with the time of each.

The first reading lists the commit log and reads its records. Every later one lists and reads only
the records that are new. Nothing is written.
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from gradientmail_core.inspect.job_outcome import NO_OUTCOME, JobOutcome, OutcomeReader
from gradientmail_core.inspect.run_reader import list_objects
from gradientmail_core.inspect.status_data import count_progress, read_data_unit
from gradientmail_core.mailbox.base import Entry
from gradientmail_core.membership.run import Host
from gradientmail_core.membership.run_lookup import FoundRun, find_run
from gradientmail_core.protocol.commit_log import CommittedRound, read_round
from gradientmail_core.protocol.job_records import Assignment, find_newer_assignment
from gradientmail_core.protocol.keys import COMMITS, LIVE, commit_key, parse_commit_round
from gradientmail_core.protocol.records import Manifest, RoundRecord
from gradientmail_core.utils.arithmetic import ceil_div

MAX_RECORDS = 2000
RECENT_RECORDS = 100
PARALLEL_READS = 64  # records are small, so their time is that of the round trips


@dataclass(frozen=True, slots=True)
class Merge:
    """One merge in a run's history: its commit record, and when that was written.

    Attributes:
        record: The record.
        written: When it was written, in seconds since 1970, or None if the store reports no times.
        rounds: The number of rounds that it stands for. Of a very long run, only some records are read.
    """

    record: RoundRecord
    written: float | None
    rounds: int = 1


@dataclass(frozen=True, slots=True)
class RunHistory:
    """The merges of a run from its start until now, with its live objects and its job's results.

    Attributes:
        url: The mailbox.
        definition: The manifest and the fragments that it describes.
        merges: The commits of all fragments, oldest first; empty for a gossip run, which keeps no log.
        objects: All objects below ``live/``.
        now: The store's clock, in seconds since 1970.
        outcome: The job's evaluations, kept models and early stop.
        job: With ``split_work``, the steps that all nodes together have merged, and those of the whole job.
        data_unit: The unit in which the nodes count their data; empty if their heartbeats name none.
        assignment: The newest record of the job's steps and of the nodes that hold them.
    """

    url: str
    definition: FoundRun
    merges: tuple[Merge, ...]
    objects: tuple[Entry, ...]
    now: float
    outcome: JobOutcome = NO_OUTCOME
    job: tuple[int, int] | None = None
    data_unit: str = ""
    assignment: Assignment | None = None


class HistoryReader:
    """Reads all merges of the run in the host's mailbox, repeatedly if needed, as for a live display.

    It remembers what it has read, so later calls of :meth:`read` only download what is new.

    Args:
        read_clock: Returns the store's time, in seconds since 1970.
    """

    def __init__(self, host: Host, read_clock: Callable[[], float]) -> None:
        self._host = host
        self._read_clock = read_clock
        self._definition: FoundRun | None = None
        self._outcomes: OutcomeReader | None = None
        self._merges: dict[int, Merge] = {}
        self._newest_rounds: dict[int, int] = {}
        self._assignment_count = 0
        self._data_unit = ""
        self._assignment: Assignment | None = None

    async def read(self) -> RunHistory | None:
        """Download the new commit records, and return the run's history until now; None if there is no run yet."""
        if self._definition is None:
            self._definition = await find_run(self._host)
            if self._definition is None:
                return None

        # Little lies between the new commits and live/, so one listing covers both, unless a job's records are there.
        prefixes = (COMMITS, LIVE) if self._definition.manifest.splits_work else ("",)
        listed: list[Entry] = []
        for prefix in prefixes:
            listed += await list_objects(
                self._host.mailbox, prefix, after="" if prefix == LIVE else self._find_listing_start()
            )
        now = max([self._read_clock(), *(entry.modified for entry in listed if entry.modified is not None)])

        written = {
            round: entry.modified
            for entry in listed
            if (round := parse_commit_round(entry.key)) is not None and round not in self._merges
        }
        await self._read_merges(choose_rounds(sorted(written)), written)
        merges = tuple(sorted(self._merges.values(), key=lambda merge: (merge.written or 0.0, merge.record.round)))

        objects = tuple(entry for entry in listed if entry.key.startswith(LIVE))
        self._outcomes = self._outcomes or OutcomeReader(self._host.mailbox, self._definition.manifest)
        outcome = await self._outcomes.read()
        job = await self._count_job_steps(self._definition.manifest)
        self._data_unit = self._data_unit or await read_data_unit(self._host, self._definition.manifest, objects)
        url = self._host.mailbox.url
        return RunHistory(url, self._definition, merges, objects, now, outcome, job, self._data_unit, self._assignment)

    async def _count_job_steps(self, manifest: Manifest) -> tuple[int, int] | None:
        """Return the numbers of a shared job's merged steps and of all its steps; None if the run has no job yet.

        Downloads the job's newest assignment, if there is a new one.
        """
        if manifest.splits_work:
            self._assignment_count, newer = await find_newer_assignment(
                self._host.mailbox, manifest.run, self._assignment_count
            )
            self._assignment = newer or self._assignment
        newest = (self._merges.get(self._newest_rounds.get(fragment, -1)) for fragment in range(len(manifest.plan)))
        return count_progress(self._assignment, (merge.record if merge else None for merge in newest))

    def _find_listing_start(self) -> str:
        """Return a key that sorts before all commits that may be new, so that a listing can start after it.

        Fragments don't commit in the order of their rounds, so the fragment that is furthest behind decides.
        """
        assert self._definition is not None
        fragment_count = len(self._definition.layouts)
        next_round = min(
            self._newest_rounds.get(fragment, fragment) + fragment_count for fragment in range(fragment_count)
        )
        return commit_key(next_round, 0).rpartition("-")[0]

    async def _read_merges(self, rounds: Sequence[tuple[int, int]], written: Mapping[int, float | None]) -> None:
        """Download the commit records of ``rounds``, and add them to the known merges.

        Args:
            rounds: Pairs of a round and the number of rounds that it stands for.
            written: When each round's record was written.
        """
        assert self._definition is not None
        run = self._definition.manifest.run
        fragment_count = len(self._definition.layouts)
        for start in range(0, len(rounds), PARALLEL_READS):
            batch = rounds[start : start + PARALLEL_READS]
            states = await asyncio.gather(*(read_round(self._host.mailbox, run, round) for round, _ in batch))
            for (round, weight), state in zip(batch, states, strict=True):
                if isinstance(state, CommittedRound):
                    self._merges[round] = Merge(state.record, written.get(round), weight)
                    self._newest_rounds[round % fragment_count] = max(
                        round, self._newest_rounds.get(round % fragment_count, 0)
                    )


def choose_rounds(rounds: Sequence[int]) -> list[tuple[int, int]]:
    """Choose which of the sorted ``rounds`` to read: all, or of a very long run at most ``MAX_RECORDS``.

    The newest ``RECENT_RECORDS`` are always chosen, and the earlier ones at even distances.

    Returns:
        Pairs of a round and the number of rounds that it stands for.
    """
    earlier = rounds[:-RECENT_RECORDS]
    recent = rounds[-RECENT_RECORDS:]
    stride = ceil_div(len(earlier), MAX_RECORDS - RECENT_RECORDS) or 1
    return [*((round, stride) for round in earlier[::stride]), *((round, 1) for round in recent)]
