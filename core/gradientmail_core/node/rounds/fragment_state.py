"""A node's state of one fragment: its latest commit and the round that is open.

The aggregator, the follower and the fragment's task share this state. All of it can be read from the store again, so a
crash loses nothing that other nodes need.
"""

import asyncio
import math
from dataclasses import dataclass, field
from functools import lru_cache

from gradientmail_core.algorithms.merge_interval import SLOW_JOIN_SECONDS
from gradientmail_core.algorithms.quorum import count_needed
from gradientmail_core.membership.run import Host, Run
from gradientmail_core.membership.run_view import RunView, Waker
from gradientmail_core.node.learner.messages import LoadedCommit
from gradientmail_core.node.ledger.collected_snapshots import CollectedSnapshots
from gradientmail_core.node.ledger.job_ledger import read_merged_steps
from gradientmail_core.node.ledger.latest_commit import LatestCommit
from gradientmail_core.node.rounds.commit_reader import VersionSource
from gradientmail_core.node.rounds.merge_queue import MergeQueue
from gradientmail_core.node.rounds.snapshots import EncodedSnapshot
from gradientmail_core.node.rounds.straggler_grace import compute_grace, compute_job_grace
from gradientmail_core.protocol.keys import SnapshotKey, parse_live_key, snapshot_prefix
from gradientmail_core.protocol.slow_link import MIN_BYTES
from gradientmail_core.tensors.error_feedback import Residual
from gradientmail_core.tensors.model import FlatArray
from gradientmail_core.utils.polling import FREE, JOB_SHARE, PAUSED, Polling, choose_cpu_polling, choose_paid_polling


@dataclass(frozen=True, slots=True)
class OuterState:
    """The outer optimizer's state for one fragment, and the rounding error of its committed parameters.

    Attributes:
        arrays: The optimizer's state, such as its momentum. Each array has the fragment's size.
        residual: The rounding error, if commits store it.
        remainder: The rounding error with ``commit_codec="auto"``, which only this node has.
    """

    arrays: tuple[FlatArray, ...]
    residual: FlatArray | None = None
    remainder: Residual = field(default_factory=Residual, compare=False)


@dataclass(slots=True)
class RoundState:
    """This node's knowledge of a fragment's open round. Every commit replaces it with a new one.

    Attributes:
        snapshot_taken: Whether the learner has handed over its snapshot for the round.
        paused_until: If training waits a moment for the round, when it continues at the latest.
        own_snapshot: This node's snapshot, once it is encoded.
        collected: The snapshots that this node has checked as the round's aggregator.
        quorum_known_at: When this node, as a follower, learned that the round could be aggregated.
        publish_requested: Whether the learner was asked for a snapshot to break a deadlock.
        is_merging: Whether this node is merging the collected snapshots.
        is_uploaded: Whether the upload of this node's snapshot has begun.
        ended: Set when this node has adopted the round's commit.
    """

    number: int
    snapshot_taken: bool = False
    paused_until: float = -math.inf
    own_snapshot: EncodedSnapshot | None = None
    collected: CollectedSnapshots = field(default_factory=CollectedSnapshots)
    quorum_known_at: float | None = None
    publish_requested: bool = False
    is_merging: bool = False
    is_uploaded: bool = False
    ended: asyncio.Event = field(default_factory=asyncio.Event)


class FragmentState:
    """A node's state of one fragment: the latest commit with its parameters, and the open round.

    The fragment's task, its aggregator and its follower share this object on the engine thread.

    Attributes:
        waker: Wakes the fragment's task when there is news.
        outer_state: The outer optimizer's state at the latest commit; None until it was read.
        skipped_version: The latest commit's version if the store has lost its parameters. Then ``parameters`` are older
            ones.
        needs_full_version: Whether the next commit must store all parameters, and not only their change.
        upload_seconds: How long the upload of a snapshot usually takes.
        download_seconds: How long the last download of a commit took.
        downloading_since: When the download of a commit began; None if there is none.
    """

    def __init__(self, host: Host, run: Run, run_view: RunView, commit: LoadedCommit, merges: MergeQueue) -> None:
        self.merges = merges
        self.host = host
        self.run = run
        self.run_view = run_view
        self.layout = run.layouts[commit.latest.fragment]
        self.waker = run_view.wakers.setdefault(commit.latest.fragment, Waker())
        self.joined_at = host.clock.now()
        self.latest: LatestCommit = commit.latest
        self.parameters: FlatArray = commit.parameters
        self.outer_state: OuterState | None = None
        self.skipped_version = commit.skipped_version
        self.needs_full_version = commit.skipped_version is not None
        self.upload_seconds = 0.0
        self.download_seconds = 0.0
        self.downloading_since: float | None = None
        self.source = VersionSource(host.mailbox, host.clock, run.manifest, self.layout)
        self._choose_settings = lru_cache(maxsize=4)(run.settings.for_interval)  # most rounds repeat an interval
        self._start_round(commit.latest)

    def start_next_round(
        self,
        latest: LatestCommit,
        parameters: FlatArray,
        outer_state: OuterState | None,
        skipped_version: int | None,
    ) -> None:
        """Make a newer commit and its parameters the latest ones, and open the round after it.

        Args:
            outer_state: The outer optimizer's state at that commit, if this node has it.
            skipped_version: The commit's version if its parameters are lost, and ``parameters`` are older ones.
        """
        self.latest = latest
        self.parameters = parameters
        self.outer_state = outer_state
        self.skipped_version = skipped_version
        if skipped_version is not None or latest.section("parameters") is not None:
            self.needs_full_version = skipped_version is not None
        self._start_round(latest)

    def _start_round(self, latest: LatestCommit) -> None:
        """Open the round after ``latest`` with an empty state, and tell the rest of the node."""
        self.round = RoundState(latest.next_round)
        self.settings = self._choose_settings(latest.steps_until_due)
        """The run's settings, with the interval until this round is due."""
        self.update_run_view()

    def update_run_view(self) -> None:
        """Tell the rest of the node which round is open and which node aggregates it."""
        self.run_view.aggregators[self.latest.fragment] = self.latest.next_aggregator
        self.run_view.open_rounds[self.latest.fragment] = self.latest.next_round

    @property
    def is_aggregator(self) -> bool:
        """True if this node is to aggregate the open round."""
        return self.run_view.can_aggregate and self.latest.next_aggregator == self.host.node

    @property
    def waiting_since(self) -> float | None:
        """Since when this node has waited for the open round: with a snapshot, or with no step left. Otherwise None."""
        if self.round.own_snapshot is not None:
            return self.round.own_snapshot.encoded_at
        resting_since = self.run_view.resting_since
        return None if resting_since is None else max(resting_since, self.latest.committed_at)

    def find_expected_nodes(self) -> set[str]:
        """Return the nodes whose snapshots the open round waits for: the live learners, except those that rest."""
        merged = read_merged_steps(self.latest)
        # Heartbeats show only later that a node rests. All of its steps but one are trained.
        idle = {node for node, steps in self.run_view.resting_nodes.items() if len(steps - merged) <= 1}
        return {*self.run_view.nodes.live_learners()} - idle

    def find_transfer_seconds(self) -> float:
        """Return how long this node takes to download a commit and upload a snapshot. A running download counts."""
        running = 0.0 if self.downloading_since is None else self.host.clock.now() - self.downloading_since
        return max(self.download_seconds, running) + self.upload_seconds

    def count_slow_join_seconds(self) -> float:
        """Return for how long another node has been downloading a job's model; 0 unless that is slow.

        The download of a tiny model can't be the reason why a node takes long to join.
        """
        seconds = self.run_view.nodes.count_joining_seconds()
        is_tiny = self.host.scale * self.layout.size < MIN_BYTES
        return seconds if self.run.has_job_rhythm and seconds >= SLOW_JOIN_SECONDS and not is_tiny else 0.0

    def find_grace(self, step_seconds: float) -> float:
        """Return how many seconds the open round usually waits for more snapshots after its quorum."""
        if self.run.has_job_rhythm and self.settings.grace_seconds is None:
            transfer_seconds = min(self.run_view.others_transfer_seconds, self.host.timeouts.lease)
            return compute_job_grace(self.latest.steps_until_due, self.latest.estimates, step_seconds, transfer_seconds)
        return compute_grace(self.settings, self.latest.estimates, step_seconds, is_patient=self.run.is_patient)

    def choose_polling(self) -> tuple[Polling, float]:
        """Return the rule for polling the store for the open round's objects, and the longest pause in seconds.

        Polling is faster while training stands still, and where requests are free.
        """
        host = self.host
        run_view = self.run_view
        paid = choose_paid_polling(self.latest.expected_interval)
        if self.waiting_since is None:  # then nothing here waits for them, and the first round may take an hour
            return paid, host.timeouts.heartbeat_interval if self.latest.expected_interval else host.timeouts.lease

        has_stopped = bool(run_view.leaving) or (run_view.resting_since is not None and not run_view.is_spare)
        is_paused = has_stopped or self.run.settings.overlap_steps == 0 or host.clock.now() < self.round.paused_until
        if host.has_free_requests:
            sparing = choose_cpu_polling(self.latest.expected_interval, host.uploader.latency)
            polling = sparing if host.trains_on_cpu and not is_paused else FREE
            return polling, min(1.0, host.timeouts.heartbeat_interval)
        if self.run.has_job_rhythm:
            paid = Polling(JOB_SHARE, paid.floor)
        polling = PAUSED if is_paused else paid
        return polling, host.timeouts.heartbeat_interval

    @property
    def reported_nodes(self) -> set[str]:
        """The nodes that are known to have published a snapshot for the open round."""
        return self.run_view.snapshot_nodes.get(self.round.number, set()) | self.round.collected.reported

    @property
    def has_leaving_participant(self) -> bool:
        """Whether a node that leaves waits for the open round with its last snapshot."""
        # In a shared job, the last snapshots of the other nodes follow in a moment, and one round can merge them all.
        has_final = not self.run.splits_work and any(
            snapshot.record.final for snapshot in self.round.collected.accepted
        )
        return has_final or not self.reported_nodes.isdisjoint(self.run_view.nodes.finishing_nodes())

    def quorum_needed(self) -> int:
        """Return how many accepted snapshots make a quorum: ``quorum_size``, or fewer if fewer nodes can publish."""
        # A node without a step of the job may have nothing for this fragment, and itself wait for another one's round.
        resting = self.run_view.nodes.waiting_nodes() if self.run.splits_work else ()
        nodes = self.reported_nodes | {*self.run_view.nodes.live_learners()}.difference(resting)
        return count_needed(self.run.settings.quorum_size, len(nodes))

    async def list_snapshots(self) -> None:
        """List the open round's snapshots in the store, and note in the run's view which nodes have published."""
        number = self.round.number
        keys = [parse_live_key(entry.key) async for entry in self.host.mailbox.list(snapshot_prefix(number))]
        self.run_view.add_snapshots(number, sorted(key.node for key in keys if isinstance(key, SnapshotKey)))
