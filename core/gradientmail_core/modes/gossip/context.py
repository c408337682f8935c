"""The run of a gossip node, the means that the node holds, and how long its rounds take."""

from dataclasses import dataclass, field

from gradientmail_core.algorithms.gossip import FactoredGossip, Selection, select_pieces, select_tensors
from gradientmail_core.membership.presence import Heartbeats
from gradientmail_core.membership.run import Host
from gradientmail_core.membership.run_view import RunView
from gradientmail_core.protocol.fragment_plan import manifest_schema
from gradientmail_core.protocol.records import Manifest
from gradientmail_core.tensors.model import FlatArray
from gradientmail_core.tensors.schema import FragmentLayout
from gradientmail_core.utils.clock import smooth
from gradientmail_core.utils.polling import choose_paid_polling

MEANS_HELD = 3
"""Means that a node keeps of each fragment. A node that lags uploads differences to an older mean than the newest."""
TIMING_SMOOTHING = 0.3
"""The weight of a new measurement in a moving average, which then follows a change within about five of them."""
POLLS_PER_ROUND = 20
"""Training may wait for a polled object, so pauses between polls stop growing at a round's length divided by this."""
MIN_POLL_SECONDS = 0.25
"""The least that pauses may grow to. Otherwise short rounds would cost many requests."""
MAX_POLL_SECONDS = 5.0
"""The most that pauses may grow to. Otherwise a node would be slow to leave after long rounds."""
DEFAULT_POLL_SECONDS = 1.0
"""The limit until a round was timed."""


@dataclass(frozen=True, slots=True)
class GossipRun:
    """The unchanging facts of a gossip run: its manifest, the tensors of each fragment, and its settings."""

    manifest: Manifest
    layouts: tuple[FragmentLayout, ...]
    settings: FactoredGossip
    selections: tuple[Selection | None, ...]
    """For each fragment, the tensors whose gradients are averaged (Mix2); None if it has none."""

    @classmethod
    def from_manifest(
        cls, manifest: Manifest, layouts: tuple[FragmentLayout, ...], settings: FactoredGossip
    ) -> "GossipRun":
        """Return the run of a manifest. Raises :class:`ConfigurationError` if ``mix2_on`` matches no tensor."""
        names = select_tensors(manifest_schema(manifest), settings.mix2_on)
        return cls(manifest, layouts, settings, tuple(select_pieces(layout, names) for layout in layouts))

    @property
    def id(self) -> str:
        """128 random bits in hex that tell runs apart."""
        return self.manifest.run

    @property
    def parameter_count(self) -> int:
        """The number of trained parameters in all fragments together."""
        return sum(layout.size for layout in self.layouts)


@dataclass(frozen=True, slots=True, eq=False)
class MeanValues:
    """The mean of a fragment's parameters over all nodes, at the start of ``round``."""

    fragment: int
    round: int
    name: str
    """The sha256 of the values."""
    values: FlatArray
    tokens: int = 0
    """Tokens that all nodes together had trained on until then."""


class MeanCache:
    """The last few means of each fragment (its parameters, averaged over all nodes) that this node holds in memory.

    Nodes upload parameters as differences to a mean, so a reader needs the same one.
    """

    def __init__(self) -> None:
        self._means: dict[int, list[MeanValues]] = {}

    def add(self, mean: MeanValues) -> None:
        """Keep ``mean`` in place of any from the same round, and forget all but the newest few of its fragment."""
        others = [other for other in self._means.get(mean.fragment, []) if other.round != mean.round]
        self._means[mean.fragment] = sorted([*others, mean], key=lambda held: held.round)[-MEANS_HELD:]

    def newest(self, fragment: int) -> MeanValues | None:
        """Return the fragment's mean from the latest round; None if none is held."""
        means = self._means.get(fragment)
        return means[-1] if means else None

    def find(self, fragment: int, name: str) -> MeanValues | None:
        """Return the fragment's mean whose sha256 is ``name``; None if it isn't held."""
        return next((mean for mean in self._means.get(fragment, []) if mean.name == name), None)


class RoundTimings:
    """Moving averages of how long gossip rounds take on this node, and the pauses between polls that follow from them.

    Times are in seconds, and None before their first measurement.
    """

    def __init__(self, round: float | None = None, mean: float | None = None) -> None:
        self.round = round
        """From the start of a round to the start of the next one."""
        self.mean = mean
        """From the start of a round until the mean of its starts exists."""

    def add_round(self, seconds: float) -> None:
        """Update the average length of a round with one more measurement."""
        self.round = smooth(self.round, seconds, TIMING_SMOOTHING)

    def add_mean(self, seconds: float) -> None:
        """Update the average time from a round's start until its mean exists with one more measurement."""
        self.mean = smooth(self.mean, seconds, TIMING_SMOOTHING)

    @property
    def max_poll_seconds(self) -> float:
        """The longest pause between two requests for the same object."""
        seconds = DEFAULT_POLL_SECONDS if self.round is None else self.round / POLLS_PER_ROUND
        return min(max(seconds, MIN_POLL_SECONDS), MAX_POLL_SECONDS)

    def pause(self, waited: float) -> float:
        """Return the seconds to sleep before polling again. They grow with the time ``waited``, up to a limit."""
        return choose_paid_polling(self.round).pause(waited, self.max_poll_seconds)


@dataclass(frozen=True, slots=True, eq=False)
class GossipContext:
    """Everything that the parts of one gossip node share. ``GossipNode.join`` creates it.

    Attributes:
        host: This process, with its mailbox and clock.
        run: The run's manifest, fragments and settings.
        run_view: What this node knows of the other nodes.
        heartbeats: Sends this node's heartbeats, and lists those of the others.
        means: The latest averaged parameters.
        timings: How long rounds take.
    """

    host: Host
    run: GossipRun
    run_view: RunView
    heartbeats: Heartbeats
    means: MeanCache = field(default_factory=MeanCache)
    timings: RoundTimings = field(default_factory=RoundTimings)
