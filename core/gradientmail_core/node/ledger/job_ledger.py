"""Follows the steps of a shared job from a node's training into the commits.

A step is done when every fragment has merged it. A step that the node has trained is *lost* if some fragment has
neither merged it nor still holds it. The node then trains it again.

No fragment merges a step twice. A node undoes a step in the fragments that had it before, and drops its unmerged
training of a fragment if another node was first with one of these steps.
"""

from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, replace
from functools import reduce

from gradientmail_core.job.other_holders import MayMerge
from gradientmail_core.membership.run import Run
from gradientmail_core.membership.run_view import RunView
from gradientmail_core.node.ledger import keeping_in_step
from gradientmail_core.node.ledger.job_measures import combine_measures
from gradientmail_core.node.ledger.latest_commit import LatestCommit
from gradientmail_core.protocol.commit_log import find_latest_commit
from gradientmail_core.protocol.records import JobMeasures
from gradientmail_core.protocol.step_sets import NO_STEPS, StepSet


@dataclass(frozen=True, slots=True)
class FragmentSteps:
    """For one fragment, which steps of a shared job are merged, published, or only trained.

    Attributes:
        merged: The steps in the fragment's last commit.
        published: The steps in this node's snapshot that waits for its commit.
        unpublished: The steps that are only in this node's model.
        has_published: Whether the model still contains the published steps. After a rollback it doesn't, although they
            may still be merged.
    """

    merged: StepSet
    published: StepSet = NO_STEPS
    unpublished: StepSet = NO_STEPS
    has_published: bool = True

    @property
    def held(self) -> StepSet:
        """The steps that the fragment has merged, or may still merge from this node."""
        return self.merged | self.published | self.unpublished


@dataclass(frozen=True, slots=True)
class JobLedger:
    """A node's record of where the steps of a shared job are: trained, published or merged.

    Attributes:
        wanted: The steps that the run has to merge.
        fragments: Where the steps are in each fragment.
        trained: The steps that this node has trained. Those that are done are removed from time to time.
        skipped: Steps that count as trained, but that this node has undone because they give NaN.
    """

    wanted: StepSet
    fragments: tuple[FragmentSteps, ...]
    trained: StepSet = NO_STEPS
    skipped: StepSet = NO_STEPS

    @property
    def merged(self) -> StepSet:
        """The steps that are done, because every fragment has merged them."""
        return intersect(fragment.merged for fragment in self.fragments)

    @property
    def lost(self) -> StepSet:
        """The steps that this node has trained, but that some fragment has neither merged nor still holds."""
        return self.trained - intersect(fragment.held for fragment in self.fragments)

    def is_complete(self, fragment: int) -> bool:
        """Return whether the fragment has merged the whole job. Then no node publishes it, so its commit is final."""
        return not self.wanted - self.fragments[fragment].merged

    def repeats(self, latest: LatestCommit, *, merged: bool) -> bool:
        """Return whether a new commit contains a step that the model would also keep as its own unmerged training.

        Then another node was first with that step.

        Args:
            merged: Whether the commit contains this node's snapshot.
        """
        steps = self.fragments[latest.fragment]
        kept = steps.unpublished if merged or not steps.has_published else steps.unpublished | steps.published
        return bool(kept & read_merged_steps(latest))


def intersect(sets: Iterable[StepSet]) -> StepSet:
    """Return the steps that are in all ``sets``."""
    return reduce(StepSet.__and__, dict.fromkeys(sets))


def read_merged_steps(latest: LatestCommit) -> StepSet:
    """Return the job's steps that a fragment has merged up to this commit; none outside a shared job."""
    return (latest.record.job_steps if latest.record is not None else None) or NO_STEPS


def add_trained(ledger: JobLedger, steps: StepSet, undone: Collection[int] = ()) -> JobLedger:
    """Return the ledger after the model was trained on ``steps``.

    Args:
        undone: The fragments in which this training was undone again.
    """
    fragments = tuple(
        fragment if number in undone else replace(fragment, unpublished=fragment.unpublished | (steps - fragment.held))
        for number, fragment in enumerate(ledger.fragments)
    )
    return replace(ledger, fragments=fragments, trained=(ledger.trained - ledger.merged) | steps)


def add_snapshot(ledger: JobLedger, fragment: int) -> JobLedger:
    """Return the ledger after a snapshot of the fragment was taken: its unpublished steps become published."""
    steps = ledger.fragments[fragment]
    return _replace_fragment(ledger, fragment, FragmentSteps(steps.merged, published=steps.unpublished))


def add_commit(ledger: JobLedger, latest: LatestCommit, *, keeps_published: bool, keeps_rest: bool) -> JobLedger:
    """Return the ledger after a commit of one fragment was written into the model.

    Args:
        keeps_published: Whether the steps of this node's last snapshot remain as unmerged training.
        keeps_rest: Whether the steps since that snapshot do.
    """
    steps = ledger.fragments[latest.fragment]
    keeps_published = keeps_published and steps.has_published
    kept = (steps.published if keeps_published else NO_STEPS) | (steps.unpublished if keeps_rest else NO_STEPS)
    kept -= read_merged_steps(latest)  # an alignment that overwrites steps on purpose still names them
    return _replace_fragment(ledger, latest.fragment, FragmentSteps(read_merged_steps(latest), unpublished=kept))


def roll_back(ledger: JobLedger) -> JobLedger:
    """Return the ledger after the model was reset to its commits, which drops all unpublished steps.

    The steps of outstanding snapshots are lost only if these aren't merged.
    """
    fragments = (FragmentSteps(steps.merged, steps.published, has_published=False) for steps in ledger.fragments)
    return replace(ledger, fragments=tuple(fragments))


def drop_unmerged(ledger: JobLedger) -> JobLedger:
    """Return the ledger without any published or unpublished steps, so that each fragment has only its merged ones."""
    return replace(ledger, fragments=tuple(FragmentSteps(steps.merged) for steps in ledger.fragments))


def _replace_fragment(ledger: JobLedger, fragment: int, steps: FragmentSteps) -> JobLedger:
    return replace(ledger, fragments=(*ledger.fragments[:fragment], steps, *ledger.fragments[fragment + 1 :]))


@dataclass(frozen=True, slots=True)
class LastRound:
    """The last round of a fragment that could still merge the work of a process that is gone.

    Attributes:
        number: The round that was open when the process was found gone.
        has_snapshots: Whether the store had snapshots for it.
    """

    number: int
    has_snapshots: bool

    def may_follow(self, latest: LatestCommit, own_steps: StepSet) -> bool:
        """Return whether this round is still to come after ``latest``, and may merge work of the process that is gone.

        A commit that the process wrote before it died may land until another one has its place. But a round without
        snapshots only ends if this node's ``own_steps`` give it one.
        """
        if latest.next_round != self.number:
            return latest.next_round < self.number
        return self.has_snapshots or bool(own_steps - read_merged_steps(latest))


class CommittedSteps:
    """Tells a shared job which of its steps DiLoCo has merged, and what the merges have measured.

    It implements the job's :class:`Merges` protocol.

    Args:
        get_commits: Returns each fragment's latest commit.
        estimate_merge_seconds: As in :class:`Merges`.
        affordable_seconds: As in :class:`Merges`.
    """

    def __init__(
        self,
        run: Run,
        run_view: RunView,
        get_commits: Callable[[], Sequence[LatestCommit]],
        estimate_merge_seconds: Callable[[], float],
        affordable_seconds: float,
    ) -> None:
        self.estimate_merge_seconds = estimate_merge_seconds
        self.affordable_seconds = affordable_seconds
        self._run = run
        self._run_view = run_view
        self._get_commits = get_commits
        self._merged_cache: tuple[tuple[StepSet, ...], StepSet] = (), NO_STEPS

    def find_merged(self) -> StepSet:
        """Return the job's steps that the latest commits of all fragments contain."""
        sets = tuple(map(read_merged_steps, self._get_commits()))
        if sets != self._merged_cache[0]:  # each step asks about ten times
            self._merged_cache = sets, intersect(sets)
        return self._merged_cache[1]

    def find_measures(self) -> JobMeasures:
        """Return the last merges' measurements, such as interval and delay, as medians over the fragments."""
        return combine_measures(latest.measures for latest in self._get_commits())

    def count_seconds_until_step(self) -> float:
        """Return the seconds until the other nodes begin their next step, if they keep in step; otherwise 0."""
        return keeping_in_step.count_seconds_until_step(self._get_commits()[0], self._run_view.host.clock.now())

    def is_merging(self, node: str) -> bool:
        """Return whether ``node`` is known to have a snapshot in the open round of any fragment."""
        return any(node in self._run_view.snapshot_nodes.get(latest.next_round, ()) for latest in self._get_commits())

    async def watch_open_rounds(self) -> MayMerge:
        """Look up which rounds are open in the store now, because some processes were just found gone.

        Returns:
            A function that takes this node's own steps, and tells whether one of these rounds may still merge work of
            those processes.
        """
        host = self._run_view.host
        fragment_count = self._run.fragment_count
        # Any snapshot counts: an aggregator keeps its own in memory, and its commit may land after it has crashed.
        # But only another node would merge one that an earlier process of this node has left.
        ignored_nodes = set() if {*self._run_view.nodes.live_aggregators()} - {host.node} else {host.node}
        rounds_with_snapshots = {
            round for round, nodes in self._run_view.snapshot_nodes.items() if nodes - ignored_nodes
        }
        rounds: list[LastRound] = []
        for latest in self._get_commits():
            newer = await find_latest_commit(
                host.mailbox, self._run.id, latest.fragment, fragment_count, latest.version
            )
            # A snapshot for a later round than the next one is no snapshot of this run.
            number = latest.next_round if newer is None else newer.record.round + fragment_count
            rounds.append(LastRound(number, number in rounds_with_snapshots))
        return lambda own_steps: any(
            round.may_follow(latest, own_steps) for round, latest in zip(rounds, self._get_commits(), strict=True)
        )
