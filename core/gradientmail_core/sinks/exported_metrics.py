"""The metrics, and how each event changes them.

Dashboards depend on these names, kinds and units, so they don't change. A counter is a running total, a gauge is the
newest value, and a histogram gets one sample for each event.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final, Literal, TypeAlias

from gradientmail_core.events import (
    CommitRaceLost,
    CommitSkipped,
    DisagreementMeasured,
    Event,
    FragmentAligned,
    GossipRejoined,
    GossipRoundFinished,
    NodeAppeared,
    NodeGone,
    ObjectIgnored,
    RemoteCheckpointSkipped,
    RoundCommitted,
    RoundTakenOver,
    RunJoined,
    SnapshotPublished,
    SnapshotRefused,
    StoreStalled,
    TokensAccounted,
)

Kind: TypeAlias = Literal["counter", "gauge", "histogram"]


@dataclass(frozen=True, slots=True)
class Metric:
    """The definition of a metric that sinks export. They add the prefix ``gradientmail.`` to its name."""

    name: str
    kind: Kind
    unit: str
    description: str


METRICS: Final = (
    Metric("step", "gauge", "{step}", "the run's step at the newest commit"),
    Metric("rounds.aligned", "counter", "{round}", "commits written into this node's model"),
    Metric("rounds.participants", "gauge", "{node}", "snapshots merged in the newest commit"),
    Metric("rounds.cosine", "gauge", "1", "mean cosine similarity between the deltas of the newest commit"),
    Metric("rounds.committed", "counter", "{round}", "rounds this node aggregated and committed"),
    Metric("rounds.commit_time", "histogram", "s", "from the decision to merge a round to its commit"),
    Metric("rounds.taken_over", "counter", "{round}", "rounds this node aggregated in place of another node"),
    Metric("rounds.races_lost", "counter", "{round}", "rounds this node aggregated, but another node committed first"),
    Metric("snapshots.published", "counter", "{snapshot}", "snapshots this node uploaded"),
    Metric("snapshots.refused", "counter", "{snapshot}", "snapshots of this node that were not merged, by reason"),
    Metric("snapshots.bytes", "counter", "By", "size of the uploaded snapshots"),
    Metric("snapshots.upload_time", "histogram", "s", "from copying a fragment to the end of its upload"),
    Metric("tokens.run", "counter", "{token}", "tokens merged from all nodes, counted once for each fragment"),
    Metric("tokens.merged", "counter", "{token}", "this node's merged tokens, counted once for each fragment"),
    Metric("tokens.dropped", "counter", "{token}", "this node's tokens that were lost, by cause"),
    Metric("tokens.carried", "gauge", "{token}", "this node's tokens that count for the next round, by fragment"),
    Metric("nodes.appeared", "counter", "{node}", "times another node came up"),
    Metric("nodes.gone", "counter", "{node}", "times another node left or went down"),
    Metric("store.stalled", "gauge", "s", "time without an answer from the store, when last reported"),
    Metric("store.ignored", "counter", "{object}", "invalid objects that were ignored"),
    Metric("commits.skipped", "counter", "{round}", "commits whose parameters could not be read"),
    Metric("remote_checkpoints.skipped", "counter", "{checkpoint}", "remote checkpoints this node could not use"),
    Metric("gossip.rounds", "counter", "{round}", "gossip rounds this node finished"),
    Metric("gossip.partners", "gauge", "{node}", "nodes whose gradients were used in the newest gossip round"),
    Metric("gossip.wait_time", "histogram", "s", "time spent waiting for gradients at the end of a gossip round"),
    Metric("gossip.rejoined", "counter", "{round}", "times this node fell behind and continued from the average"),
    Metric("gossip.distance", "gauge", "1", "root mean square distance of the nodes' parameters from their average"),
)
"""All metrics, in the order in which the site lists them."""

METRICS_BY_NAME: Final[Mapping[str, Metric]] = {metric.name: metric for metric in METRICS}


@dataclass(frozen=True, slots=True)
class Measurement:
    """A value of a metric; ``labels`` distinguish several series of the same metric."""

    name: str
    value: float
    labels: Mapping[str, str] = field(default_factory=dict)

    @property
    def metric(self) -> Metric:
        return METRICS_BY_NAME[self.name]


def measure_event(event: Event) -> Iterator[Measurement]:
    """Yield the metric values that an event contains; some events have none."""
    for name, value in _list_unlabeled_values(event):
        if value is not None:
            yield Measurement(name, float(value))
    match event:
        case SnapshotRefused():
            yield Measurement("snapshots.refused", 1.0, {"reason": event.reason})
        case TokensAccounted():
            yield Measurement("tokens.carried", float(event.carried), {"fragment": str(event.fragment)})
            for cause, tokens in event.dropped:
                yield Measurement("tokens.dropped", float(tokens), {"cause": cause})
        case _:
            pass


def _list_unlabeled_values(event: Event) -> tuple[tuple[str, float | None], ...]:
    """Return pairs of name and value for an event's metrics that have no labels. An unknown value is None."""
    match event:
        case FragmentAligned():
            return _list_alignment_values(event)
        case RunJoined():
            return (("step", event.step),)
        case RoundCommitted():
            return ("rounds.committed", 1), ("rounds.commit_time", event.seconds)
        case SnapshotPublished():
            return (
                ("snapshots.published", 1),
                ("snapshots.bytes", event.bytes),
                ("snapshots.upload_time", event.seconds),
            )
        case TokensAccounted():
            return (("tokens.merged", event.merged),)
        case StoreStalled():
            return (("store.stalled", event.seconds),)
        case GossipRoundFinished():
            return (
                ("gossip.rounds", 1),
                ("gossip.partners", len(event.partners)),
                ("gossip.wait_time", event.wait_seconds),
                ("step", event.step),
            )
        case DisagreementMeasured():
            return (("gossip.distance", event.distance),)
        case _:
            name = _COUNTER_BY_EVENT.get(type(event))
            return () if name is None else ((name, 1),)


_COUNTER_BY_EVENT: Final[Mapping[type, str]] = {
    CommitRaceLost: "rounds.races_lost",
    RoundTakenOver: "rounds.taken_over",
    NodeAppeared: "nodes.appeared",
    NodeGone: "nodes.gone",
    ObjectIgnored: "store.ignored",
    CommitSkipped: "commits.skipped",
    RemoteCheckpointSkipped: "remote_checkpoints.skipped",
    GossipRejoined: "gossip.rejoined",
}


def _list_alignment_values(event: FragmentAligned) -> tuple[tuple[str, float | None], ...]:
    """Return pairs of metric name and value for the event that a merge was written into the model."""
    return (
        ("rounds.aligned", 1),
        ("rounds.participants", event.participants),
        ("rounds.cosine", event.cosine),
        ("tokens.run", event.tokens),
        ("step", event.step),
    )
