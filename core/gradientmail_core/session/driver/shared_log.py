"""Takes a trainer's logs to the log of its job, and gives the trainer the job's entries instead.

Special cases (Hooks):

* A late machine's loggers also get the earlier logs, except for those before a checkpoint that it lacks. After SIGKILL,
  the last 30 seconds of a lone machine's log can be missing.
* A ``Trainer`` callback that has ``on_log`` and other hooks gets this machine's own values, at once. So do the
  callbacks of mlx-lm, and Lightning's ``callback_metrics``.
* A sum that Lightning logs with ``reduce_fx`` lacks the part of a machine that has left during the epoch.
* Of a tracker other than MLflow and W&B, a run that several machines write to gets equal values several times.
"""

import time
from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from gradientmail_core.events import logger
from gradientmail_core.job.job_log import STORE_SECONDS
from gradientmail_core.job.log_history import Entry
from gradientmail_core.protocol.log_reports import Count, NodeLog, Value, is_amount
from gradientmail_core.protocol.step_sets import StepSet
from gradientmail_core.protocol.strict_json import MAX_COUNT
from gradientmail_core.session.driver.session_job import OnLeader, SessionJob

END: Final = "end"
"""The label of a job's last entry, which has its totals. The node that gets it for a tracker writes the summary."""
COUNTS_PER_JOB: Final = 1000
"""A longer job counts several steps together, so that a late node has little to read."""
LONE_SECONDS: Final = 0.1
"""A call of the engine thread takes a thousandth of this, and would show in quicker steps."""


class News(NamedTuple):
    """What rank 0 knows of the job's log. It sends this to the other ranks as JSON."""

    entries: Sequence[Entry]
    means: Mapping[str, float]
    is_alone: bool
    closed_by_others: int
    seconds: float


class SharedLog(ABC):
    """Connects a trainer's logs to the one log of its job. Each plugin subclasses it.

    The plugin passes what its trainer logs to :meth:`add`, and what its steps add to totals to :meth:`count`. A little
    later, :meth:`show` and :meth:`write` get the job's entries, which are the same on all nodes. A node that has never
    met another one logs directly, as without a run.

    ``Training`` calls :meth:`open`, :meth:`exchange`, :meth:`hurry` and :meth:`conclude`, which are collective. All
    methods but :meth:`pick_curves` run on the training thread.

    Attributes:
        first_step: The step after which the job begins: 0, or that of a checkpoint.
        trained: How many steps this node has begun to train.
        end: The job's last entry, once :meth:`conclude` has got it.
    """

    def __init__(self, resumed_at: int) -> None:
        """Create the log of a trainer whose own step is ``resumed_at``."""
        self.resumed_at = resumed_at
        self.first_step = 0
        self.end: Entry | None = None
        self._on_leader: OnLeader | None = None
        self._news: News | None = None
        self._has_named_trackers = False
        self._has_shared = False
        self._asked_at = 0.0
        self._steps = 0
        self._position = 0
        self._logs: list[NodeLog] = []
        self._counts: list[Count] = []
        self.trained = 0
        self._last_logs: dict[str, tuple[NodeLog, int]] = {}
        """The last log of each series, and how many steps this node had trained by then."""

    # -- for subclasses to implement -----------------------------------------------------------------------

    @abstractmethod
    def show(self, entries: Sequence[Entry]) -> None:
        """Give new entries to the trainer's history and its loggers, except for those of :meth:`list_trackers`."""

    def list_trackers(self) -> list[str]:
        """Return the digests of the tracker runs that other nodes may write to as well. Called on rank 0 only."""
        return []

    def write(self, tracker: str, entries: Sequence[Entry]) -> None:  # noqa: B027  # not every trainer has such trackers
        """Write entries to a run of :meth:`list_trackers`. No other node gets them for it. Called on rank 0 only."""

    def pick_curves(self, values: Mapping[str, Value]) -> Mapping[str, float]:
        """Return the logged ``values`` that ``gradientmail status`` shows as curves. Called on rank 0 only."""
        return {}

    def read_totals(self) -> Mapping[str, float]:
        """Return the totals that the trainer has from its checkpoint, by name."""
        return {}

    # -- for subclasses to call ----------------------------------------------------------------------------

    def begin_step(self) -> None:
        """Note that this node begins to train a step, which gives its next logs more weight."""
        self.trained += 1

    def count(self, steps: Iterable[int], amounts: Mapping[str, float]) -> None:
        """Add the amounts of some of the job's ``steps`` together, given by their numbers, to the job's totals."""
        self._count(StepSet.of(steps), amounts)

    def is_direct(self, position: int) -> bool:
        """Return whether the trainer's loggers get a log of this position at once, and not through the job's log."""
        news = self._news
        return self._on_leader is None or news is None or (news.is_alone and position > news.closed_by_others)

    def add(
        self, position: int, series: str, values: Mapping[str, Value], totals: Mapping[str, str], detail: str = ""
    ) -> None:
        """Add what the trainer has logged to the job's log, also if it :meth:`is_direct`.

        Args:
            position: The trainer's step counter.
            series: The kind of the log. Its values cover the steps since the last one of this kind.
            values: The logged values.
            totals: For each value that is a total, the name under which :meth:`count` gets its amounts.
            detail: Tells logs of one series and position apart. The entry's label is the series followed by this.
        """
        last, trained_before = self._last_logs.get(series, (None, 0))
        weight = self.trained - trained_before
        if last is not None and last.position == position:
            weight = weight or last.weight
        log = NodeLog(position, series + detail, dict(values), weight, dict(totals), self.is_direct(position))
        self._last_logs[series] = log, self.trained
        if self._on_leader is not None:
            self._logs.append(log)

    def is_own(self, position: int) -> bool:
        """Return whether this process alone has trained up to ``position``, so that the trainer's numbers are right."""
        return not self._has_shared and self.trained == position - self.resumed_at

    def find_totals(self, position: int) -> dict[str, float]:
        """Return the job's totals after ``position`` steps. Until its end, they are estimates."""
        means = self._news.means if self._news is not None else {}
        totals = {name: mean * position for name, mean in means.items()}
        if self.end is not None and self.end.position == position:
            totals.update({name: total for name, total in self.end.values.items() if is_amount(total)})
        return totals

    # -- called by Training --------------------------------------------------------------------------------

    def open(self, on_leader: OnLeader, steps: int, earlier: StepSet) -> None:
        """Read the log of the run that the node has joined. Call it once for each stage.

        Args:
            steps: The length of the job.
            earlier: The steps that the model contained when the run began.
        """
        is_first = self._news is None
        seconds = 0.0 if self._news is None else self._news.seconds
        if is_first:
            self.first_step = len(earlier)
        has_checkpoint = is_first and self.resumed_at == len(earlier)
        self._count(earlier, self.read_totals() if has_checkpoint else self.find_totals(len(earlier)))
        self._on_leader = on_leader
        self._steps = steps
        self._position = len(earlier)
        self._has_named_trackers = False

        def open_log(leader: SessionJob) -> None:
            leader.wait_for(leader.log.open(seconds))
            leader.leave_log = self._leave

        on_leader(open_log)
        self._ask(until=-1)  # the trainer's loggers aren't ready yet

    def exchange(self, position: int) -> None:
        """Between two steps, pass on the trainer's logs up to ``position``, and give it the job's new entries."""
        self._position = position
        self._name_trackers()
        self._show(self._ask(until=position, may_wait=True))

    def hurry(self) -> None:
        """After the node's last step, report its counts now, so that the others have them when the job ends."""
        self._ask(until=-1)
        if self._on_leader is not None:
            self._on_leader(lambda leader: leader.call(leader.log.report_soon))

    def conclude(self, position: int, *, is_last: bool, is_end: bool) -> None:
        """Before the node leaves its run, report its last logs, and give the trainer the remaining entries.

        Args:
            position: The trainer's step; after an early stop, that of the stop.
            is_last: Whether the run has no further steps, because the job ends or continues in another stage.
            is_end: Whether the job ends.
        """
        if self._on_leader is None:
            return
        self._position = self._steps if is_last else position
        self._name_trackers()
        self._ask(until=-1)
        if is_end:
            totals = self.find_totals(position)
            self._logs.append(NodeLog(position, END, totals, totals={name: name for name in totals}))

        def leave(leader: SessionJob) -> None:
            leader.leave_log = None
            leader.call(lambda: self._hand_over(leader))
            if is_last:
                leader.wait_for(leader.log.leave(is_last=True))
            else:
                leader.ask_briefly(lambda _: leader.log.leave(is_last=False), STORE_SECONDS)

        self._on_leader(leave)
        self._show(self._ask(until=MAX_COUNT if is_last else position))
        if self.end is not None and self.end.position != position:  # the job was made longer after that end
            self.end = None
        self.close()

    def close(self) -> None:
        """Let the trainer log directly from now on. It is safe to call twice."""
        self._on_leader = None

    def _count(self, steps: StepSet, amounts: Mapping[str, float]) -> None:
        """Divide the amounts among the ranges of ``steps``. A loss of NaN is left out."""
        for start, stop in steps.ranges:
            share = (stop - start) / len(steps)
            if finite := {name: amount * share for name, amount in amounts.items() if is_amount(amount)}:
                self._counts.append(Count(start, stop, finite))

    def _name_trackers(self) -> None:
        """Tell the run this node's trackers, once. They have begun their runs by now."""
        if not self._has_named_trackers and self._on_leader is not None:
            self._has_named_trackers = True
            self._on_leader(lambda leader: leader.wait_for(leader.log.set_trackers(self.list_trackers())))

    def _hand_over(self, leader: SessionJob) -> None:
        """On rank 0's engine thread, pass on the new logs and counts."""
        for log in self._logs:
            leader.log.add_to_curves(log, self.pick_curves(log.values), self._steps)
        leader.log.add(self._logs, self._counts, self._position, self._steps // COUNTS_PER_JOB)
        self._logs = []
        self._counts = []

    def _ask(self, until: int, *, may_wait: bool = False) -> list[Entry]:
        """Pass on the new logs and counts, and return the new entries up to the position ``until``.

        Unless that is negative, rank 0 also writes to its trackers. With ``may_wait``, a node that is alone and has
        no new logs keeps its counts for ``LONE_SECONDS``.
        """
        if self._on_leader is None:
            return []

        def find_news(leader: SessionJob) -> tuple[News, Mapping[str, list[Entry]]]:
            log = leader.log
            self._hand_over(leader)
            entries = log.take_entries(until)
            news = News(
                entries, log.totals.find_means(), leader.evaluations.is_alone, log.closed_by_others, log.seconds
            )
            return news, log.take_unwritten() if until >= 0 else {}

        def ask(leader: SessionJob) -> News | None:
            now = time.monotonic()
            if may_wait and now < self._asked_at + LONE_SECONDS and not self._logs and leader.evaluations.is_alone:
                return None
            self._asked_at = now
            news, unwritten = leader.call(lambda: find_news(leader))
            for tracker, entries in unwritten.items():
                self.write(tracker, entries)
            return news

        answer = self._on_leader(ask)
        if answer is None:
            return []
        news = News(*answer)  # other processes get lists
        self._news = news._replace(entries=())
        self._has_shared |= not news.is_alone or news.closed_by_others >= 0
        self._logs = []
        self._counts = []
        return [Entry(*entry) for entry in news.entries]

    def _show(self, entries: Sequence[Entry]) -> None:
        """Keep the job's last entry if it is among ``entries``, and give the others to the trainer."""
        self.end = next((entry for entry in reversed(entries) if entry.label == END), self.end)
        if logged := [entry for entry in entries if entry.label != END]:
            self.show(logged)

    def _leave(self, leader: SessionJob, seconds: float) -> None:
        """On rank 0 of a node that leaves after a signal, make the last report within ``seconds``."""

        async def report(_: object) -> None:
            self._hand_over(leader)
            await leader.log.leave(is_last=False)

        leader.ask_briefly(report, seconds)
        try:
            for tracker, entries in leader.call(leader.log.take_unwritten).items():
                self.write(tracker, entries)
        except Exception as error:  # the node must still leave in good order
            logger.warning("GradientMail: A tracker has failed to take the last logs (%r).", error)
