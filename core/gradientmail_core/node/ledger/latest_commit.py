"""The newest commit of a fragment that a node knows, as a value, and how a newer one replaces it."""

from dataclasses import dataclass, replace

from gradientmail_core.membership.run import Run
from gradientmail_core.protocol.commit_log import CommittedRound
from gradientmail_core.protocol.forged_numbers import Schedule, limit_record
from gradientmail_core.protocol.records import Estimates, JobMeasures, RoundRecord, Section
from gradientmail_core.protocol.update_checks import UpdateChecks
from gradientmail_core.utils.clock import smooth


@dataclass(frozen=True, slots=True)
class LatestCommit:
    """The newest commit of a fragment that this node knows, without its parameters, and the plan for the next round.

    Steps and timings are limited to what the run can have reached. Times are in seconds on this node's clock.

    Attributes:
        version: The number of the fragment's commits; 0 for the initial parameters.
        digest: The digest of its record, or of the manifest for version 0.
        step: The run's step at which its round was due.
        due_step: The run's step at which the next round is due.
        next_aggregator: The node that merges the next round.
        sections: The payloads that hold its parameters or their change, and the outer optimizer's state.
        estimates: The usual timings of the fragment's rounds.
        newest_step: The highest step that its aggregator knew any node to have reached.
        merged_tokens: The tokens that were merged into the fragment since the run began.
        record: Its record; None for version 0.
        committed_at: An estimate of when it was made.
        longest_interval: The most steps after a commit at which the next round can be due.
        expected_interval: The time until the next commit, as predicted from the record's timings.
        measured_interval: The smoothed time between the last commits.
        has_job_rhythm: Whether the run is a shared job that merges as often as it can.
    """

    fragment: int
    fragment_count: int
    version: int
    digest: str
    step: int
    due_step: int
    next_aggregator: str
    sections: tuple[Section, ...]
    estimates: Estimates
    newest_step: int
    merged_tokens: int
    record: RoundRecord | None
    committed_at: float
    longest_interval: int
    expected_interval: float | None = None
    measured_interval: float | None = None
    has_job_rhythm: bool = False

    @property
    def round(self) -> int:
        """The number of the round that made this commit."""
        return self.version * self.fragment_count + self.fragment

    @property
    def next_round(self) -> int:
        """The number of the fragment's next round, which is open."""
        return self.round + self.fragment_count

    @property
    def next_expected_at(self) -> float:
        """When the next commit is expected; ``committed_at`` while no interval is known."""
        return self.committed_at + (self.expected_interval or 0.0)

    @property
    def poll_after(self) -> float | None:
        """Seconds after which a follower first asks for the next commit; None while no interval is known."""
        # Where nodes differ in speed, the prediction is always too long by the same amount. A follower that relied on
        # it alone would fall behind.
        known = [seconds for seconds in (self.expected_interval, self.measured_interval) if seconds is not None]
        return min(known, default=None)

    @property
    def schedule(self) -> Schedule:
        """This commit's step numbers, which limit the steps that the fragment's next commit can plausibly name."""
        return Schedule(self.step, self.newest_step, self.due_step, self.longest_interval)

    @property
    def steps_until_due(self) -> int:
        """Optimizer steps that each node trains from this commit until the fragment's next round is due."""
        reached_step = self.record.reached_step if self.record is not None else 0
        return max(self.due_step - max(reached_step, self.newest_step), 1)

    @property
    def measures(self) -> JobMeasures | None:
        """The measurements of a shared job's merges so far, such as interval and delay; None without any."""
        return self.record.measures if self.record is not None else None

    @property
    def checks(self) -> UpdateChecks:
        """A shared job's record of recent update sizes, suspected machines and NaN steps; empty if there is none."""
        return (self.record.checks if self.record is not None else None) or UpdateChecks()

    def section(self, name: str) -> Section | None:
        return next((section for section in self.sections if section.name == name), None)

    def advance(self, committed: CommittedRound, now: float) -> "LatestCommit":
        """Return the newer commit that replaces this one, with implausible numbers capped and timings updated.

        Args:
            now: When the newer commit was made.
        """
        version = committed.record.round // self.fragment_count
        record = limit_record(committed.record, self.schedule, self.estimates, max(version - self.version, 1))
        measured_interval: float | None = None
        if self.version > 0 or version == 1:  # else this node has just joined and read its first record
            interval = (now - self.committed_at) / max(version - self.version, 1)
            measured_interval = smooth(self.measured_interval, interval)
        latest = replace(
            self,
            version=version,
            digest=committed.digest,
            step=record.step,
            due_step=record.next_step,
            next_aggregator=record.aggregator,
            sections=record.sections,
            estimates=record.estimates,
            newest_step=record.newest_step,
            merged_tokens=record.merged_tokens,
            record=record,
            committed_at=now,
            measured_interval=measured_interval,
        )
        return replace(latest, expected_interval=latest.predict_interval() or measured_interval)

    def predict_interval(self) -> float | None:
        """Return the seconds from this commit to the fragment's next one, or None while no steps were timed.

        They are the steps that remain until the next round is due, and the time that aggregating usually takes.
        """
        # A measured interval alone would adapt slowly when the run speeds up, and followers that ask too late slow the
        # whole run down to the interval that they expect.
        estimates = self.estimates
        if estimates.step_seconds <= 0:
            return None
        return self.steps_until_due * estimates.step_seconds + estimates.quorum_seconds + estimates.commit_seconds

    def restart_timing(self, now: float) -> "LatestCommit":
        """Return the commit as a node sees it that joins at ``now`` and has measured nothing yet."""
        return replace(self, committed_at=now, measured_interval=None)


def make_initial_commit(run: Run, fragment: int, now: float) -> LatestCommit:
    """Return version 0 of a fragment: the initial parameters that the manifest names."""
    return LatestCommit(
        fragment=fragment,
        fragment_count=run.fragment_count,
        version=0,
        digest=run.digest,
        step=0,
        due_step=1 if run.has_job_rhythm else run.settings.find_first_step(fragment, run.fragment_count),
        next_aggregator=run.manifest.aggregators[fragment],
        sections=(run.manifest.parameters[fragment],),
        estimates=Estimates(),
        newest_step=0,
        merged_tokens=0,
        record=None,
        committed_at=now,
        longest_interval=2 * run.settings.longest_interval,
        has_job_rhythm=run.has_job_rhythm,
    )
