"""A summary of a run, computed from its history: its nodes, loss, merges and traffic."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from itertools import accumulate

from gradientmail_core.algorithms.default_codec import count_bytes
from gradientmail_core.algorithms.gossip import ALGORITHM_NAME as GOSSIP
from gradientmail_core.events import DATA_UNIT, REFUSAL_EXPLANATIONS, join_names
from gradientmail_core.inspect.faulty_nodes import find_faulty_nodes
from gradientmail_core.inspect.history import Merge, RunHistory
from gradientmail_core.inspect.job_outcome import NO_OUTCOME, JobOutcome
from gradientmail_core.inspect.run_reader import NodeActivity, find_node_activity
from gradientmail_core.inspect.status_data import (
    count_merged_steps,
    find_live_processes,
    find_seconds_left,
    format_age,
    guess_data_unit,
    is_responding,
)
from gradientmail_core.inspect.time_left import format_time_left
from gradientmail_core.mailbox.prices import Prices, find_prices
from gradientmail_core.node.rounds.merge_cost import guess_delta_codec
from gradientmail_core.protocol.heartbeats_and_node_timeouts import TRAINING_STATES
from gradientmail_core.protocol.keys import NodeState, SnapshotKey, parse_blob_round, parse_live_key
from gradientmail_core.tensors.schema import FragmentLayout

RECENT_MERGES = 24
SPEED_MERGES = 8
LONG_WAIT_SECONDS = 15.0


@dataclass(frozen=True, slots=True)
class NodeReport:
    """One node's state, speed and loss, in the report on a run's history.

    Attributes:
        name: The node's name.
        state: Its activity at its newest heartbeat, as a letter such as ``t`` for training.
        is_alive: Whether it has shown a sign of life within the lease timeout; in a shared job, within seconds.
        age: Seconds since its last sign of life, or None if unknown.
        step: Its optimizer steps, at its newest heartbeat or in its last merge.
        steps_per_second: Its speed in the last merges, or None if unknown.
        tokens_per_second: The same in tokens, or in the unit that the program counts.
        loss: Its training loss in its last merge, or None if the program doesn't report it.
        merges: For each of the run's last merges, oldest first, ``merged``, ``refused`` or ``absent``.
    """

    name: str
    state: NodeState
    is_alive: bool
    age: float | None
    step: int
    steps_per_second: float | None
    tokens_per_second: float | None
    loss: float | None
    merges: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class MergeReport:
    """A merge of one fragment.

    Attributes:
        time: When it was committed, in seconds since 1970, or None if unknown.
        step: Optimizer steps of the run; in a shared job, of all nodes together.
        tokens: All tokens merged so far, or samples if the program counts these.
        loss: The participants' average training loss, or None if unknown.
        nodes: Number of participants.
        refused: Number of snapshots that were not merged.
        bytes_up: Uploads of all nodes so far, estimated from the number formats.
        bytes_down: Downloads of all nodes so far, estimated in the same way.
    """

    time: float | None
    step: int
    tokens: int
    loss: float | None
    nodes: int
    refused: int
    bytes_up: int
    bytes_down: int


@dataclass(frozen=True, slots=True)
class RunReport:
    """A report on a run from its start until now: its nodes, its merges, and anything that needs attention.

    Attributes:
        run: The run's id.
        url: Its mailbox.
        settings: The algorithm's settings.
        parameters: Number of trainable parameters.
        now: The store's clock, in seconds since 1970.
        nodes: All nodes that have a heartbeat.
        merges: All merges, oldest first. Of a very long run, an even selection.
        prices: The prices of the run's store.
        notes: Sentences on long waits, and on work that was not merged, newest first.
        data_unit: The unit of the merges' ``tokens``.
        outcome: The job's evaluations, kept models and early stop.
        faulty: The nodes whose updates the job has refused as faulty.
        warnings: Sentences on faulty nodes, skipped steps, and unusual updates that no node could check.
        job: With ``split_work``, the steps that all nodes together have merged, and those of the whole job.
        seconds_left: How long an unfinished job still trains at its present speed; None if that is unknown.
        start: When the training was started, and with which command; empty if that is unknown.
    """

    run: str
    url: str
    settings: Mapping[str, object]
    parameters: int
    now: float
    nodes: tuple[NodeReport, ...]
    merges: tuple[MergeReport, ...]
    prices: Prices
    notes: tuple[str, ...]
    data_unit: str = DATA_UNIT
    outcome: JobOutcome = NO_OUTCOME
    faulty: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()
    job: tuple[int, int] | None = None
    seconds_left: float | None = None
    start: str = ""

    @property
    def training(self) -> int:
        """Number of nodes that train now."""
        return sum(node.is_alive and node.state in TRAINING_STATES for node in self.nodes)

    @property
    def summary(self) -> str:
        """A few sentences on how far the run is, how many nodes train, and when the last merge was."""
        nodes = f"{self.training} machines are" if self.training > 1 else f"{self.training or 'No'} machine is"
        nodes += " training"
        last = self.merges[-1] if self.merges else None
        age = None if last is None or last.time is None else format_age(max(self.now - last.time, 0.0))
        when = f", {age}" if age else ""
        if self.settings.get("name") == GOSSIP:
            return f"{nodes}. A gossip run keeps no log of its merges; `gradientmail status --details` has the last."
        if self.job is None:
            return f"{nodes}. Last merge: step {last.step:,}{when}." if last else f"{nodes}. Nothing was merged yet."

        progress = self.outcome.describe_job(*self.job, self.seconds_left)
        merge = f" Last merge: {age}." if age else ""
        return progress + merge if self.outcome.is_finished(*self.job) else f"{progress} {nodes}.{merge}"

    @property
    def egress_dollars(self) -> float:
        """The estimated price of all downloads so far, in dollars, if no machine is in the bucket's region."""
        return self.merges[-1].bytes_down * self.prices.egress_byte if self.merges else 0.0

    def as_json(self) -> dict[str, object]:
        """Return all fields as plain types for JSON, with the summary, the other properties and the job's results."""
        computed = {"summary": self.summary, "training": self.training, "egress_dollars": self.egress_dollars}
        time_left = None if self.seconds_left is None else format_time_left(self.seconds_left)
        return {**asdict(self), **computed, "results": list(self.outcome.describe()), "time_left": time_left}


def describe_history(history: RunHistory, lease_timeout: float) -> RunReport:
    """Compute the report on a run's nodes, merges and problems from its history, without any request.

    Args:
        lease_timeout: The seconds without a sign of life after which a node counts as down.
    """
    manifest = history.definition.manifest
    recent = history.merges[-RECENT_MERGES:]
    signs_of_life = (
        (participant.node, None if merge.written is None else history.now - merge.written)
        for merge in recent
        for participant in merge.record.participants
    )
    nodes = find_node_activity(history.objects, history.now, signs_of_life)
    newest_records = {merge.record.round % len(manifest.plan): merge.record for merge in history.merges}
    faulty = find_faulty_nodes(newest_records.values())
    live = find_live_processes(nodes, manifest, history.url, lease_timeout)
    return RunReport(
        run=manifest.run,
        url=history.url,
        settings=dict(manifest.algorithm),
        parameters=sum(layout.size for layout in history.definition.layouts),
        now=history.now,
        nodes=tuple(_describe_node(name, activity, history, lease_timeout) for name, activity in nodes.items()),
        merges=tuple(_describe_merges(history)),
        prices=find_prices(history.url),
        notes=(*_describe_waits(history, nodes, lease_timeout), *_describe_refusals(reversed(recent), history.now)),
        data_unit=history.data_unit or guess_data_unit(merge.record for merge in recent),
        outcome=history.outcome,
        faulty=faulty.names,
        warnings=faulty.warnings,
        job=history.job,
        seconds_left=find_seconds_left(history.assignment, history.job, history.outcome, live),
    )


def _describe_node(name: str, activity: NodeActivity, history: RunHistory, lease_timeout: float) -> NodeReport:
    """Return the report on one node: its state from its heartbeat, and its speed and loss from the recent merges."""
    fragment_count = len(history.definition.layouts)
    own_merges = [
        (merge, participant)
        for merge in history.merges[-RECENT_MERGES * fragment_count :]
        for participant in merge.record.participants
        if participant.node == name
    ]

    step = activity.heartbeat.step
    steps_per_second = None
    tokens_per_second = None
    if own_merges:
        last_merge, _ = own_merges[-1]
        if history.job is None:  # in a shared job, each node makes another number of steps
            step = max(step, last_merge.record.step)

        # Each fragment counts the same steps, so one of them is enough for the speed.
        fragment = last_merge.record.round % fragment_count
        timed = [
            (merge.written, participant)
            for merge, participant in own_merges
            if merge.record.round % fragment_count == fragment and merge.written is not None
        ]
        timed = timed[-SPEED_MERGES:]
        seconds = timed[-1][0] - timed[0][0] if len(timed) > 1 else 0.0
        if seconds > 0:
            steps_per_second = sum(participant.steps for _, participant in timed[1:]) / seconds
            tokens_per_second = sum(participant.tokens for _, participant in timed[1:]) / seconds

    losses = (participant.loss for _, participant in reversed(own_merges) if participant.loss is not None)
    return NodeReport(
        name=name,
        state=activity.heartbeat.state,
        is_alive=is_responding(activity, history.definition.manifest, history.url, lease_timeout),
        age=activity.age,
        step=step,
        steps_per_second=steps_per_second,
        tokens_per_second=tokens_per_second,
        loss=next(losses, None),
        merges=tuple(_find_outcome(name, merge) for merge in history.merges[-RECENT_MERGES:]),
    )


def _find_outcome(node: str, merge: Merge) -> str:
    """Return what became of a node's update in a merge: "merged", "refused" or "absent"."""
    if any(participant.node == node for participant in merge.record.participants):
        return "merged"
    return "refused" if any(refusal.node == node for refusal in merge.record.refusals) else "absent"


def _describe_merges(history: RunHistory) -> Iterator[MergeReport]:
    """Yield a report for each merge, oldest first, with the tokens and the estimated traffic up to then."""
    settings = history.definition.manifest.algorithm
    layouts = history.definition.layouts
    delta_codec = str(settings.get("delta_codec"))
    traffic = [_estimate_traffic(merge, layouts, delta_codec) for merge in history.merges]
    totals_up = accumulate(up for up, _ in traffic)
    totals_down = accumulate(down for _, down in traffic)
    tokens = 0
    for merge, bytes_up, bytes_down in zip(history.merges, totals_up, totals_down, strict=True):
        record = merge.record
        tokens = max(tokens, record.merged_tokens)  # fragments differ by their last rounds
        yield MergeReport(
            time=merge.written,
            step=count_merged_steps(record),
            tokens=tokens,
            loss=record.mean_loss,
            nodes=record.participant_count,
            refused=len(record.refusals),
            bytes_up=bytes_up,
            bytes_down=bytes_down,
        )


def _estimate_traffic(merge: Merge, layouts: Sequence[FragmentLayout], delta_codec: str) -> tuple[int, int]:
    """Estimate the bytes that all nodes have uploaded and downloaded for a merge, and return them in that order.

    The aggregator's own snapshot stays on its machine. A merge that stands for several rounds counts that often.
    """
    record = merge.record
    size = layouts[merge.record.round % len(layouts)].size
    others = max(record.participant_count - 1, 0)
    if record.is_void:
        return 0, 0
    payload_bytes = {
        section.name: count_bytes(section.codec, size)
        for section in record.sections
        if section.codec != "JSON" and parse_blob_round(section.key) == record.round
    }
    delta_bytes = others * count_bytes(guess_delta_codec(delta_codec, record.sections), size)
    loaded_bytes = payload_bytes.get("change", payload_bytes.get("parameters", 0))
    return merge.rounds * (delta_bytes + sum(payload_bytes.values())), merge.rounds * (
        delta_bytes + others * loaded_bytes
    )


def _describe_waits(history: RunHistory, nodes: Mapping[str, NodeActivity], lease_timeout: float) -> Iterator[str]:
    """Yield a sentence for each fragment whose merge has waited long, which names the nodes that it waits for."""
    fragment_count = len(history.definition.layouts)
    newest = {merge.record.round % fragment_count: merge.record for merge in history.merges}
    published: defaultdict[int, dict[str, float]] = defaultdict(dict)
    for entry in history.objects:
        if isinstance(key := parse_live_key(entry.key), SnapshotKey) and entry.modified is not None:
            published[key.round][key.node] = history.now - entry.modified
    training = {name for name, node in nodes.items() if node.is_alive(lease_timeout) and node.heartbeat.state in "tl"}
    for round, ages in sorted(published.items()):
        latest = newest.get(round % fragment_count)
        if latest is None or round != latest.round + fragment_count or max(ages.values()) < LONG_WAIT_SECONDS:
            continue
        missing = sorted(training - ages.keys() - {latest.aggregator})
        reason = f"the snapshots of {join_names(missing)}" if missing else f"{latest.aggregator} to merge"
        yield f"Fragment {round % fragment_count} has waited {max(ages.values()):.0f} s for {reason}."


def _describe_refusals(merges: Iterable[Merge], now: float) -> Iterator[str]:
    """Yield a sentence for each update that these merges refused: its node, how long ago, and why."""
    for merge in merges:
        for refusal in merge.record.refusals:
            when = "" if merge.written is None else f" {format_age(now - merge.written)}"
            reason = REFUSAL_EXPLANATIONS.get(refusal.reason, refusal.reason)
            yield f"Work of {refusal.node} was not merged{when}: {reason}."
