"""Computes the output of ``gradientmail status`` from the state that ``run_reader.py`` reads."""

import asyncio
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace

from gradientmail_core.algorithms.diloco import parse_diloco
from gradientmail_core.errors import ConfigurationError
from gradientmail_core.events import DATA_UNIT
from gradientmail_core.inspect.faulty_nodes import find_faulty_nodes
from gradientmail_core.inspect.job_outcome import NO_OUTCOME, JobOutcome, OutcomeReader
from gradientmail_core.inspect.run_reader import (
    RECENT_ROUNDS,
    GossipProgress,
    NodeActivity,
    RunContents,
    count_bytes_by_kind,
    read_run,
)
from gradientmail_core.inspect.time_left import estimate_seconds_left
from gradientmail_core.job.ending import describe_endings, read_endings
from gradientmail_core.mailbox.base import Entry
from gradientmail_core.mailbox.prices import Prices, find_prices
from gradientmail_core.membership.pulse import SILENT_PULSES, choose_pulse_interval
from gradientmail_core.membership.run import Host
from gradientmail_core.node.ledger.job_ledger import intersect
from gradientmail_core.node.rounds.merge_cost import MergeCost, guess_delta_codec
from gradientmail_core.protocol.create_once import bounded_get
from gradientmail_core.protocol.heartbeats_and_node_timeouts import (
    LEARNING_STATES,
    MAX_HEARTBEAT_BYTES,
    PAUSED_STATES,
    TRAINING_STATES,
    Timeouts,
    parse_data_unit,
    parse_framework,
)
from gradientmail_core.protocol.job_records import Assignment, find_newer_assignment
from gradientmail_core.protocol.keys import HeartbeatKey, NodeState, parse_live_key
from gradientmail_core.protocol.records import Manifest, RoundRecord
from gradientmail_core.protocol.step_sets import NO_STEPS
from gradientmail_core.utils.arithmetic import ceil_div

MAX_FRAMEWORKS_READ = 32  # one request each


@dataclass(frozen=True, slots=True)
class NodeStatus:
    """One node's state and progress, as ``gradientmail status`` shows them.

    Attributes:
        name: The node's name.
        state: Its activity at its newest heartbeat, as a letter such as ``t`` for training.
        step: Its optimizer steps, at its newest heartbeat or in its newest merged snapshot.
        age: Seconds since it last wrote anything, or None if the store reports no times.
        is_alive: Whether it hasn't left, and its age is below the lease timeout; in a shared job, below some seconds.
        tokens: Tokens in its newest merged snapshot, or samples if the program counts these.
        framework: Its training framework, if known.
        step_seconds: In a shared job, how long its steps take; None if it isn't up, or hasn't timed any.
    """

    name: str
    state: NodeState
    step: int
    age: float | None
    is_alive: bool
    tokens: int | None = None
    framework: str = ""
    step_seconds: float | None = None


@dataclass(frozen=True, slots=True)
class FragmentStatus:
    """How often and how recently one fragment of the model was merged.

    Attributes:
        version: The number of its commits. In a gossip run, the round of its newest average.
        age: Seconds since the newest one; None if there is none, or its time is unknown.
    """

    version: int
    age: float | None


@dataclass(frozen=True, slots=True)
class RoundStatus:
    """One merge of one fragment, as ``gradientmail status`` shows it.

    Attributes:
        step: How far the run was with this merge. In a shared job, the steps of all nodes together.
        participants: The name of each merged node, with its number of steps (0 if unknown).
        refusals: The name of each refused node, with the reason.
    """

    round: int
    fragment: int
    step: int
    participants: tuple[tuple[str, int], ...]
    refusals: tuple[tuple[str, str], ...]


@dataclass(frozen=True, slots=True)
class RunStatus:
    """The current state of a run, as ``gradientmail status`` shows it.

    Attributes:
        run: The run's id.
        url: Its mailbox.
        settings: The algorithm's settings.
        parameters: Number of trainable parameters.
        unit: The word for a fragment's progress: "version", or "round" in a gossip run.
        nodes: All nodes that have written a heartbeat.
        fragments: The progress of each fragment.
        rounds: The newest merges, newest first.
        tokens: All merged tokens or samples.
        stored: Stored bytes by kind of object.
        store: The store's provider; empty if the store is your own.
        dollars: The list price of all merges, if they had as many nodes as the recent ones.
        job: With ``split_work``, the steps that all nodes together have merged, and those of the whole job.
        data_unit: The unit of ``tokens``.
        outcome: The job's evaluations, kept models and early stop.
        faulty: The nodes whose updates the job has refused as faulty.
        warnings: Sentences on faulty nodes, skipped steps, and unusual updates that no node could check.
        check: For a finished job, whether all evaluations were made, and whether its nodes have the same weights.
        seconds_left: How long an unfinished job still trains at its present speed; None if that is unknown.
    """

    run: str
    url: str
    settings: Mapping[str, object]
    parameters: int
    unit: str
    nodes: tuple[NodeStatus, ...]
    fragments: tuple[FragmentStatus, ...]
    rounds: tuple[RoundStatus, ...]
    tokens: int
    stored: Mapping[str, int]
    store: str = ""
    dollars: float = 0.0
    job: tuple[int, int] | None = None
    data_unit: str = DATA_UNIT
    outcome: JobOutcome = NO_OUTCOME
    faulty: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()
    check: str = ""
    seconds_left: float | None = None

    @property
    def merges(self) -> int:
        """How often the whole model was merged: the mean of its fragments, rounded up."""
        return ceil_div(sum(fragment.version for fragment in self.fragments), len(self.fragments) or 1)

    @property
    def summary(self) -> str:
        """One line of text on the run's progress, what its nodes are doing, and its last merge."""
        return " ".join(self.headlines)

    @property
    def headlines(self) -> tuple[str, ...]:
        """The summary in lines: a job's progress and time left, and then what the nodes do and the last merge."""
        newest = max((fragment.version for fragment in self.fragments), default=0)
        min_version = newest if self.job is None else 1  # a job merges some fragments more often than others
        ages = [
            fragment.age for fragment in self.fragments if fragment.version >= min_version and fragment.age is not None
        ]
        details = [f"{self.unit} {newest}"] if self.job is None else []
        if ages:
            details.append(format_age(min(ages)))
        merge = f" Last merge: {', '.join(details)}." if newest and details else ""
        if self.job is None:
            return (_describe_activity(self.nodes) + (merge or " Nothing was merged yet."),)
        progress = self.outcome.describe_job(*self.job, self.seconds_left)
        if self.outcome.is_finished(*self.job):
            return (progress + merge,)
        return progress, _describe_activity(self.nodes) + merge

    def as_json(self) -> dict[str, object]:
        """Return all fields and the summary as plain types for JSON. The fields of ``outcome`` are at the top level."""
        fields = asdict(self)
        return {**fields.pop("outcome"), **fields, "summary": self.summary}


async def read_status(host: Host, now: float, lease_timeout: float) -> RunStatus | None:
    """Read the run in the host's mailbox and return its status; None if there is no run.

    Args:
        now: The store's clock, in seconds since 1970.
        lease_timeout: The seconds without a sign of life after which a node counts as down.
    """
    run = await read_run(host, now)
    if run is None:
        return None
    manifest = run.definition.manifest
    assignment = await _read_assignment(host, manifest)
    live = find_live_processes(run.nodes, manifest, run.url, lease_timeout)
    nodes = tuple(_describe_nodes(run, assignment, live))
    prices = find_prices(run.url)
    faulty = find_faulty_nodes(record for chain in run.chains for record in chain.records[:1])
    newest_records = (chain.records[0] if chain.records else None for chain in run.chains)
    job = count_progress(assignment, newest_records)
    outcome = await OutcomeReader(host.mailbox, run.definition.manifest).read()
    check = ""
    if job and outcome.is_finished(*job):
        _, total_steps = job
        last_step = outcome.stop.step if outcome.stop else total_steps
        check = describe_endings(await read_endings(host.mailbox, last_step))
    return RunStatus(
        run=run.definition.manifest.run,
        url=run.url,
        settings=dict(run.definition.manifest.algorithm),
        parameters=sum(layout.size for layout in run.definition.layouts),
        unit="version" if run.gossip is None else "round",
        nodes=await _add_frameworks(host, run, nodes),
        fragments=tuple(_describe_fragments(run)),
        rounds=tuple(_describe_rounds(run) if run.gossip is None else _describe_gossip_rounds(run.gossip, run)),
        tokens=_count_merged_tokens(run),
        stored=count_bytes_by_kind(run),
        store=prices.store,
        dollars=_estimate_dollars(run, prices),
        job=job,
        data_unit=await read_data_unit(host, run.definition.manifest, run.objects)
        or guess_data_unit(record for chain in run.chains for record in chain.records),
        outcome=outcome,
        check=check,
        faulty=faulty.names,
        warnings=faulty.warnings,
        seconds_left=find_seconds_left(assignment, job, outcome, live),
    )


def find_live_processes(
    nodes: Mapping[str, NodeActivity], manifest: Manifest, url: str, lease_timeout: float
) -> set[tuple[str, str]]:
    """Return the name and the incarnation of each node that :func:`is_responding`."""
    return {
        (name, node.heartbeat.incarnation)
        for name, node in nodes.items()
        if is_responding(node, manifest, url, lease_timeout)
    }


def find_seconds_left(
    assignment: Assignment | None, job: tuple[int, int] | None, outcome: JobOutcome, live: set[tuple[str, str]]
) -> float | None:
    """Return how long a job still trains; None if it is over, or stands still. ``job`` is its merged and all steps."""
    if assignment is None or job is None or outcome.is_finished(*job):
        return None
    merged, _ = job
    return estimate_seconds_left(assignment, merged, live)


def is_responding(node: NodeActivity, manifest: Manifest, url: str, lease_timeout: float) -> bool:
    """Return whether a node is up, judging by the age of its last sign of life.

    The limit is ``lease_timeout`` seconds. In a shared job, nodes that have trained send heartbeats every few seconds
    (their pulse), so a much shorter limit applies to them.

    Args:
        url: The run's mailbox, whose prices decide how frequent those heartbeats are.
    """
    budget = manifest.algorithm.get("max_cost")
    pulse = choose_pulse_interval(
        Timeouts(lease_timeout), find_prices(url), budget if isinstance(budget, float) else None
    )
    has_pulse = manifest.splits_work and manifest.conventions.has_pulse and node.heartbeat.step > 0
    # Nodes allow each other twice the usual silence on a slow store.
    return node.is_alive(2 * SILENT_PULSES * pulse if pulse and has_pulse else lease_timeout)


async def read_data_unit(host: Host, manifest: Manifest, objects: Iterable[Entry]) -> str:
    """Download one heartbeat of a shared job, and return the unit in which it counts data: samples or tokens.

    The heartbeat is the one with the highest step among the listed ``objects``. Returns an empty string if it names no
    unit, if there is none, or if the run is no job.
    """
    keys = [key for entry in objects if isinstance(key := parse_live_key(entry.key), HeartbeatKey)]
    if not (manifest.splits_work and keys):
        return ""
    newest = max(keys, key=lambda key: (key.step, key.number))
    return parse_data_unit(await bounded_get(host.mailbox, newest.path, MAX_HEARTBEAT_BYTES) or b"")


def guess_data_unit(records: Iterable[RoundRecord]) -> str:
    """Guess the unit of the ``tokens`` in these commit records, and return "steps" or "data units".

    It is "steps" if no participant has more tokens than steps: without an argument, ``session.step()`` counts steps.
    """
    counts_steps = [
        participant.tokens <= participant.steps for record in records for participant in record.participants
    ]
    return "steps" if counts_steps and all(counts_steps) else DATA_UNIT


def count_merged_steps(record: RoundRecord) -> int:
    """Return the run's step at a commit: in a shared job the merged steps of all nodes, otherwise of one node."""
    return record.step if record.job_steps is None else len(record.job_steps)


async def count_job_steps(
    host: Host, manifest: Manifest, newest: Iterable[RoundRecord | None]
) -> tuple[int, int] | None:
    """Read a shared job's length from the mailbox, and count how many of its steps all fragments have merged.

    Args:
        newest: The newest commit record of each fragment; None for a fragment without a commit.

    Returns:
        The numbers of merged steps and of all steps; None if the run is no job, or the job isn't stored yet.
    """
    return count_progress(await _read_assignment(host, manifest), newest)


async def _read_assignment(host: Host, manifest: Manifest) -> Assignment | None:
    """Download the newest record of a job's steps and their holders; None if the run has no job."""
    if not manifest.splits_work:
        return None
    _, assignment = await find_newer_assignment(host.mailbox, manifest.run, 0)
    return assignment


def count_progress(assignment: Assignment | None, newest: Iterable[RoundRecord | None]) -> tuple[int, int] | None:
    """Count how many steps of a shared job all fragments of the model have merged.

    Args:
        assignment: The newest record of the job's steps and of the nodes that hold them.
        newest: The newest commit record of each fragment; None for a fragment without a commit.

    Returns:
        The numbers of merged steps and of all steps; None without an ``assignment``.
    """
    if assignment is None:
        return None
    merged = intersect((record.job_steps if record else None) or NO_STEPS for record in newest)
    return assignment.job.steps - len(assignment.wanted - merged), assignment.job.steps


def _estimate_dollars(run: RunContents, prices: Prices) -> float:
    """Estimate the price of all merges so far, as if each had as many nodes as the recent ones; 0 for gossip."""
    definition = run.definition
    try:
        settings = parse_diloco(definition.manifest.algorithm)
    except ConfigurationError:  # a gossip run keeps no record of its merges
        return 0.0
    nodes = max((record.participant_count for chain in run.chains for record in chain.records), default=0)
    merges = sum(chain.version for chain in run.chains) / run.fragment_count
    sections = [section for chain in run.chains for record in chain.records[:1] for section in record.sections]
    codec = guess_delta_codec(settings.delta_codec, sections)
    parameters = sum(layout.size for layout in definition.layouts)
    return merges * nodes * MergeCost(settings, parameters, nodes, codec).count_dollars(prices)


def format_age(seconds: float | None) -> str:
    """Return an age as text, such as ``5 min ago``. None gives ``at an unknown time``."""
    if seconds is None:
        return "at an unknown time"
    for unit, length in (("d", 86_400.0), ("h", 3600.0), ("min", 60.0)):
        if seconds >= 2 * length:
            return f"{seconds / length:.0f} {unit} ago"
    return f"{seconds:.0f} s ago"


def _describe_activity(nodes: Sequence[NodeStatus]) -> str:
    """Return a sentence on how many live nodes train, pause or wait, such as ``2 machines are training.``"""
    activities = {
        "training": TRAINING_STATES,
        "preparing, evaluating or resting": PAUSED_STATES,
        "starting or waiting": (LEARNING_STATES - TRAINING_STATES) | {"j"},
    }
    parts = []
    for activity, states in activities.items():
        if count := sum(node.is_alive and node.state in states for node in nodes):
            parts.append(f"1 machine is {activity}" if count == 1 else f"{count} machines are {activity}")
    return f"{', '.join(parts) or 'No machine is training'}."


def _describe_nodes(
    run: RunContents, assignment: Assignment | None, live: set[tuple[str, str]]
) -> Iterator[NodeStatus]:
    """Yield the status of each node from its heartbeat and the recent commits, still without its framework."""
    tokens = dict[str, int]()
    merged_steps = dict[str, int]()
    records = [record for chain in run.chains for record in chain.records]
    for record in sorted(records, key=lambda record: record.newest_step):
        tokens.update({participant.node: participant.tokens for participant in record.participants})
        if record.job_steps is None:  # in a shared job, each node makes another number of steps
            merged_steps.update({participant.node: record.step for participant in record.participants})
    holders = assignment.holders if assignment else ()
    step_seconds = {holder.node: holder.step_seconds for holder in holders if holder.process in live}
    for name, activity in run.nodes.items():
        yield NodeStatus(
            name=name,
            state=activity.heartbeat.state,
            step=max(activity.heartbeat.step, merged_steps.get(name, 0)),
            age=activity.age,
            is_alive=(name, activity.heartbeat.incarnation) in live,
            tokens=tokens.get(name),
            step_seconds=step_seconds.get(name) or None,
        )


async def _add_frameworks(host: Host, run: RunContents, nodes: Sequence[NodeStatus]) -> tuple[NodeStatus, ...]:
    """Return ``nodes`` with their training frameworks, which are downloaded from the heartbeats of live nodes.

    At most ``MAX_FRAMEWORKS_READ`` nodes get one.
    """
    names = [node.name for node in nodes if node.is_alive][:MAX_FRAMEWORKS_READ]
    paths = [run.nodes[name].heartbeat.path for name in names]
    bodies = await asyncio.gather(*(bounded_get(host.mailbox, path, MAX_HEARTBEAT_BYTES) for path in paths))
    frameworks = {name: parse_framework(body or b"") for name, body in zip(names, bodies, strict=True)}
    return tuple(replace(node, framework=frameworks.get(node.name, "")) for node in nodes)


def _describe_fragments(run: RunContents) -> Iterator[FragmentStatus]:
    """Yield the version and the age of each fragment's newest merge."""
    if run.gossip is None:
        yield from (FragmentStatus(chain.version, chain.age) for chain in run.chains)
    else:
        yield from (FragmentStatus(mean.round if mean else 0, age) for mean, age in run.gossip.means)


def _describe_rounds(run: RunContents) -> list[RoundStatus]:
    """Return the status of the newest commits of all fragments, newest first and at most ``RECENT_ROUNDS``."""
    records = [record for chain in run.chains for record in chain.records]
    records.sort(key=lambda record: (record.newest_step, record.round), reverse=True)
    return [
        RoundStatus(
            record.round,
            record.round % run.fragment_count,
            count_merged_steps(record),
            tuple((participant.node, participant.steps) for participant in record.participants),
            tuple((refusal.node, refusal.reason) for refusal in record.refusals),
        )
        for record in records[:RECENT_ROUNDS]
    ]


def _describe_gossip_rounds(gossip: GossipProgress, run: RunContents) -> Iterator[RoundStatus]:
    """Yield the status of each fragment's newest average. A gossip run keeps no records of earlier rounds."""
    sync_every = run.definition.manifest.algorithm.get("sync_every")
    for fragment, (mean, _) in enumerate(gossip.means):
        if mean is not None:
            step = mean.round * sync_every if isinstance(sync_every, int) else 0
            yield RoundStatus(mean.round, fragment, step, tuple((node, 0) for node in mean.participants), ())


def _count_merged_tokens(run: RunContents) -> int:
    """Return the number of tokens that the run has merged, according to the fragment that is furthest ahead."""
    merged = [chain.records[0].merged_tokens for chain in run.chains if chain.records]
    means = [mean.tokens for mean, _ in run.gossip.means if mean] if run.gossip else []
    return max([*merged, *means], default=0)
