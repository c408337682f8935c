"""Settings of gossip runs: Factored Gossip DiLoCo (arXiv 2606.22768) and NoLoCo (arXiv 2506.10911).

A gossip run has no global outer state. Each node has its own parameters and its own outer momentum, and mixes with
other nodes twice in a round:

* *Mix1* averages the parameters that nodes start the round with. They are known at the start, so they are exchanged
  while the nodes train, and no node waits.
* *Mix2* averages the outer gradients at the end of the round. Nodes wait for each other, but not for longer than
  ``timeout``.

With the mixed outer gradient ``g`` (start of the round minus trained parameters) and a node's momentum ``u``, a round
ends with

    u <- mu*u + g;   parameters <- mix1(start) - lr*(g + mu*u)

which is a step of :class:`~gradientmail_core.algorithms.outer_optimizers.Nesterov` from the mixed start. If both mixes
cover all nodes, this is DiLoCo.

How far nodes drift apart
-------------------------
For a convex problem and outer SGD with a rate of 1, the mean squared distance between nodes stays below
``2 eta^2 sigma^2 H (1 + rho2/(1-rho1))``, with the inner rate eta, the gradient noise sigma, H steps in a round, and
the contractions rho of :mod:`gradientmail_core.algorithms.gossip_partners`. So Mix1 keeps the distance from growing,
and Mix2 makes it smaller.

Momentum changes this, because a node's own momentum also reacts to its own noise. Take ``mix1=All()`` without Mix2, and
a direction in which one round covers the share ``kappa`` of the distance to the optimum (close to 1 where the loss is
steep). A node that starts at the distance ``e`` from the mean contributes ``kappa*e``, and

    Nesterov     u <- mu*u + kappa*e;  e <- -lr*(kappa*e + mu*u)      is stable if lr*kappa < (1+mu)/(1+2*mu)
    heavy-ball   u <- mu*u + kappa*e;  e <- -lr*u                     is stable if lr*kappa < 1+mu

DiLoCo's Nesterov (rate 0.7, momentum 0.9) exceeds its limit of 0.679. In steep directions each node then swings further
and further around the mean, although the mean itself is stable. Heavy-ball with a rate of 1 and a momentum of 0.9 is
stable, so it is the default. With a Mix2 over all nodes ``e`` is 0, and a partial Mix2 leaves ``sqrt(rho2)`` of it for
the tensors it covers, so :meth:`FactoredGossip.global_m1_local_m2` can use Nesterov.

The update rule is reconstructed from the papers' captions and bounds, because their full text was not available. Our
own choices where they leave something open: momentum uses the mixed gradient, weights are renormalized over the nodes
that answered, and each round draws new partners.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from fnmatch import fnmatchcase
from typing import Any, ClassVar, Literal, Self, TypeAlias, cast

from gradientmail_core.algorithms.gossip_partners import All, Mix, Nothing, Pair, Peers, parse_mix
from gradientmail_core.algorithms.outer_optimizers import (
    HeavyBall,
    OuterOptimizer,
    make_published_nesterov,
    parse_outer_optimizer,
)
from gradientmail_core.algorithms.partition import ByBytes, Partition, block_number, list_blocks
from gradientmail_core.algorithms.setting_conflicts import adopt_settings, describe_conflicts
from gradientmail_core.algorithms.settings_json import RemembersArguments, Settings
from gradientmail_core.errors import ConfigurationError
from gradientmail_core.tensors.codecs import get_codec
from gradientmail_core.tensors.schema import FragmentLayout, Piece, Schema, TensorSpec
from gradientmail_core.utils.limits import check_fields

ALGORITHM_NAME = "factored_gossip"
SENSITIVE_TENSORS = ("@embedding", "@head", "@blocks:2")
"""The tensors whose gradients the paper's GlobalM1LocalM2 averages."""
DEFAULT_OUTER = HeavyBall(lr=1.0, momentum=0.9)
"""Nesterov with DiLoCo's values would drive the nodes apart; see the module's docstring."""
Pull: TypeAlias = Literal["base", "gradient"]


@dataclass(frozen=True, kw_only=True)
class FactoredGossip(RemembersArguments):
    """Gossip: every node keeps its own parameters and averages them with other nodes.

    ``FactoredGossip()`` is the paper's GlobalM1 with a momentum that is stable, and with uploads in BF16. The presets
    :meth:`global_m1`, :meth:`global_m1_local_m2`, :meth:`local_m1_local_m2` and :meth:`noloco` follow the published
    equations, in fp32. Those of the first three are reconstructed from the paper's captions and bounds. All differ from
    the papers in these cases:

    * A node alone takes no outer step, so it trains as one machine does.
    * A slow node ends its round early (``follow``), and an average that comes too late is left out.
    * A last round that is cut short gets only that part of an outer step.

    A node that joins takes over the settings of the run. It is refused only if its script names another value.

    * ``sync_every``: optimizer steps in a round.
    * ``fragments``: parts of the model. Each is averaged by one node, so as many as there are nodes spread the traffic
      evenly.
    * ``mix1``: which nodes average the parameters they start a round with: ``All()``, ``Peers(k)``, ``Pair()`` or
      ``Nothing()``.
    * ``mix2``: which nodes average their outer gradients at the end of a round. With anything but ``Nothing()``, a node
      waits for its partners.
    * ``mix2_on``: the tensors that ``mix2`` covers, by default all: patterns such as ``"*.bias"``, ``"@embedding"``,
      ``"@head"``, or ``"@blocks:n"`` for the first n blocks.
    * ``outer``: the outer optimizer of each node.
    * ``timeout``: how many seconds a node waits for its partners at most.
    * ``mixes_per_round``: how often a partial mix is repeated, each time with other partners.
    * ``pull``: ``"base"`` takes the outer step from the mixed parameters. ``"gradient"`` takes it from the node's own
      parameters and adds the distance to the mixed ones to the gradient, as NoLoCo does.
    * ``follow``: end a round early when other nodes already wait for this one. False always trains ``sync_every``
      steps.
    * ``delta_codec``, ``mean_codec``: number formats for uploads of single nodes, and for means.
    * ``global_batch_size``: the batch that all nodes share; see :attr:`Session.batch_size`.
    """

    partition: ClassVar[Partition] = ByBytes()  # equal fragments are equal work for those who average them

    sync_every: int = 100
    fragments: int = 4
    mix1: Mix = field(default_factory=All)
    mix2: Mix = field(default_factory=Nothing)
    mix2_on: tuple[str, ...] = ()
    outer: OuterOptimizer = DEFAULT_OUTER
    timeout: float = 30.0
    mixes_per_round: int = 1
    pull: Pull = "base"
    follow: bool = True
    delta_codec: str = "BF16"
    mean_codec: str = "BF16"
    global_batch_size: int | None = None

    def __post_init__(self) -> None:
        """Record which settings the script has passed, and raise :class:`ConfigurationError` if any is invalid."""
        self._set_named(self._find_named())
        # Keys in the mailbox have three digits for the fragment, and one for the stage of a mix.
        for name, maximum in (("sync_every", 2**31), ("fragments", 999), ("mixes_per_round", 9)):
            value = getattr(self, name)
            _check(type(value) is int and 1 <= value <= maximum, f"{name} is {value!r}", f"Use 1 to {maximum}.")
        for name in ("mix1", "mix2"):
            value = getattr(self, name)
            is_mix = isinstance(value, All | Nothing | Pair | Peers)
            _check(is_mix, f"{name} is {value!r}", "Use All(), Peers(k), Pair() or Nothing().")
        check_fields(self, "timeout", "global_batch_size")
        _check(self.pull in ("base", "gradient"), f"pull is {self.pull!r}", 'Use "base" or "gradient".')
        are_patterns = all(isinstance(pattern, str) for pattern in self.mix2_on)
        _check(are_patterns, f"mix2_on is {self.mix2_on!r}", "Use a tuple of patterns.")
        # These raise for an unknown format.
        get_codec(self.delta_codec)
        get_codec(self.mean_codec)

    @property
    def master_dtype(self) -> str:
        """The number format of the initial parameters."""
        return "F32"

    @property
    def is_blocking(self) -> bool:
        """True if a node may wait for others at the end of a round."""
        return not isinstance(self.mix2, Nothing)

    def find_conflicts(self, stored: Mapping[str, object]) -> list[str]:
        """Return one line of text for each setting that the script has passed with another value than the run's."""
        if stored.get("name") != ALGORITHM_NAME:
            return describe_conflicts({"name": ALGORITHM_NAME}, stored)
        codecs = {name: get_codec(getattr(self, name)).name for name in self._named if name.endswith("_codec")}
        return describe_conflicts({**self._named, **codecs}, stored)

    def for_run(self, stored: Mapping[str, object]) -> Self:
        """Return a copy of these settings that has taken over the values ``stored`` in a run's manifest.

        Raises :class:`ConfigurationError` if those are invalid.
        """
        own_values = {name: getattr(self, name) for name in self.shared_settings() if name != "name"}
        parsers = {"mix1": parse_mix, "mix2": parse_mix, "outer": parse_outer_optimizer}
        try:
            return replace(self, **adopt_settings(own_values, stored, parsers))  # type: ignore[arg-type]  # checked there
        except (TypeError, AttributeError) as problem:
            raise ConfigurationError(f"The settings of {ALGORITHM_NAME} do not fit: {problem}") from problem

    def shared_settings(self) -> Settings:
        """Return the settings as plain JSON, for the run's manifest. :func:`parse_gossip` reads them back."""
        return {
            "name": ALGORITHM_NAME,
            "sync_every": self.sync_every,
            "fragments": self.fragments,
            "mix1": self.mix1.settings(),
            "mix2": self.mix2.settings(),
            "mix2_on": list(self.mix2_on),
            "outer": self.outer.settings(),
            "timeout": self.timeout,
            "mixes_per_round": self.mixes_per_round,
            "pull": self.pull,
            "follow": self.follow,
            "delta_codec": get_codec(self.delta_codec).name,
            "mean_codec": get_codec(self.mean_codec).name,
            "global_batch_size": self.global_batch_size,
        }

    # -- presets -------------------------------------------------------------------------------------------

    @staticmethod
    def global_m1(sync_every: int = 100, **changes: object) -> "FactoredGossip":
        """GlobalM1: average the parameters over all nodes while they train. No node ever waits.

        The fastest variant of the paper (100 % compute utilization where DiLoCo has 53 %, at 200 Mbit/s and 1.5B
        parameters), and the one with the highest loss: a perplexity of 19.42 after 10B tokens, where DiLoCo has 18.65.

        Its Nesterov momentum can drive the nodes apart, and the paper too reports unstable runs. ``FactoredGossip()``
        is the same with a stable momentum. ``benchmarks/README.md`` compares that with DiLoCo.
        """
        values = {"mix1": All(), "mix2": Nothing(), "outer": make_published_nesterov()}
        return _make_preset(changes, sync_every=sync_every, **values, revised=("outer",))

    @staticmethod
    def global_m1_local_m2(sync_every: int = 100, **changes: object) -> "FactoredGossip":
        """GlobalM1LocalM2: GlobalM1, and average the gradients of the most sensitive tensors with three other nodes.

        In the paper, this is as good as DiLoCo: a perplexity of 18.80 against 18.65 after 10B tokens, and 15.60 against
        15.52 after 30B. The sensitive tensors are the embedding, the head and the first two blocks, 43 % of the paper's
        1.5B parameters. It says only that there are "few" partners; three are our choice. ``mix2=Pair()`` needs a third
        of the downloads. ``mix2_on=()`` covers every tensor, and ``mixes_per_round=2`` averages twice; both reduce the
        loss in our study (``benchmarks/README.md``).
        """
        outer = make_published_nesterov()
        return _make_preset(
            changes, sync_every=sync_every, mix1=All(), mix2=Peers(3), mix2_on=SENSITIVE_TENSORS, outer=outer
        )

    @staticmethod
    def local_m1_local_m2(sync_every: int = 100, **changes: object) -> "FactoredGossip":
        """LocalM1LocalM2: average parameters and gradients in pairs, with the least traffic.

        The paper names this variant without values or results. A pair's average leaves more noise in the parameters
        than one over all nodes, and momentum amplifies it. So the momentum is 0.5, as in NoLoCo.
        """
        outer = make_published_nesterov(momentum=0.5)
        return _make_preset(changes, sync_every=sync_every, mix1=Pair(), mix2=Pair(), outer=outer)

    @staticmethod
    def noloco(sync_every: int = 50, **changes: object) -> "FactoredGossip":
        """NoLoCo (arXiv 2506.10911): average parameters and gradients in pairs, and let momentum follow both.

        With the settings of the authors' code: a rate of 0.7, a momentum of 0.5, and 50 steps in a round. Each node has
        the whole model, so the paper's random routes between the stages of a pipeline are left out.
        """
        outer = HeavyBall(lr=0.7, momentum=0.5, warmup=0.0)
        return _make_preset(changes, sync_every=sync_every, mix1=Pair(), mix2=Pair(), outer=outer, pull="gradient")


def _make_preset(changes: Mapping[str, object], *, revised: tuple[str, ...] = (), **values: Any) -> FactoredGossip:
    """Return the settings of a published gossip algorithm, with uploads in fp32.

    Args:
        changes: The settings that the script has passed. They replace those of the preset.
        revised: Settings for which earlier releases had other values. Their runs keep those, and also their rounded
            uploads. So neither counts as passed explicitly, unless the script changes it.
        **values: The preset's settings.
    """
    exact_codecs = {"delta_codec": "F32", "mean_codec": "F32"}
    settings = FactoredGossip(**{**exact_codecs, **values, **changes})
    settings._unname({*revised, *exact_codecs} - changes.keys())
    return settings


def parse_gossip(settings: Mapping[str, object]) -> FactoredGossip:
    """Return the :class:`FactoredGossip` that the JSON settings in a run's manifest describe.

    Raises :class:`ConfigurationError` if they are not valid settings of gossip.
    """
    if settings.get("name") != ALGORITHM_NAME:
        raise ConfigurationError(f"{settings.get('name')!r} is not {ALGORITHM_NAME}.", "Read a gossip run's manifest.")
    fields = {name: value for name, value in settings.items() if name != "name"}
    patterns = fields.get("mix2_on")
    parsed = {
        "mix1": parse_mix(_get_settings(fields, "mix1")),
        "mix2": parse_mix(_get_settings(fields, "mix2")),
        "mix2_on": tuple(patterns) if isinstance(patterns, list) else patterns,
        "outer": parse_outer_optimizer(_get_settings(fields, "outer")),
    }
    try:
        return FactoredGossip(**{**fields, **parsed})  # type: ignore[arg-type]  # __post_init__ checks the values
    except (TypeError, ValueError, OverflowError) as problem:
        raise ConfigurationError(f"The settings of {ALGORITHM_NAME} do not fit: {problem}") from problem


def _get_settings(fields: Mapping[str, object], name: str) -> Settings:
    """Return the nested JSON settings under ``name``, or raise :class:`ConfigurationError` if there are none."""
    part = fields.get(name)
    if not isinstance(part, dict):
        raise ConfigurationError(f"The settings of {ALGORITHM_NAME} have no {name}.", "Read a gossip run's manifest.")
    return cast(Settings, part)


# -- the tensors that Mix2 covers --------------------------------------------------------------------------


def select_tensors(schema: Schema, patterns: tuple[str, ...]) -> frozenset[str]:
    """Return the names of the tensors that ``patterns`` select; all tensors without a pattern.

    Raises :class:`ConfigurationError` if a name pattern matches no tensor. ``"@head"`` and the like may match none,
    because not every model has these parts.
    """
    if not patterns:
        return frozenset(tensor.name for tensor in schema.tensors)
    return frozenset(tensor.name for pattern in patterns for tensor in _match_tensors(schema, pattern))


def _match_tensors(schema: Schema, pattern: str) -> list[TensorSpec]:
    """Return the tensors that one pattern selects: "@embedding", "@head", "@blocks:n", or a name with wildcards.

    Raises :class:`ConfigurationError` if ``n`` isn't a number, or if a name matches no tensor.
    """
    if pattern in ("@embedding", "@head"):
        return [tensor for tensor in schema.tensors if tensor.role == pattern[1:]]
    if pattern.startswith("@blocks:"):
        count = pattern.removeprefix("@blocks:")
        _check(count.isdecimal(), f"mix2_on has {pattern!r}", 'Use "@blocks:2" for the first two blocks.')
        first_blocks = set(list_blocks(schema)[: int(count)])
        return [tensor for tensor in schema.tensors if block_number(tensor.name) in first_blocks]
    matching = [tensor for tensor in schema.tensors if fnmatchcase(tensor.name, pattern)]
    _check(bool(matching), f"mix2_on has {pattern!r}, which matches no tensor", "Use names of the model's own tensors.")
    return matching


@dataclass(frozen=True, slots=True)
class Selection:
    """The tensors of a fragment whose gradients nodes average with each other (``mix2_on``).

    Attributes:
        layout: The selected tensors, packed one after the other as if they were a fragment of their own.
        spans: The ``(start, stop)`` of each of them in the whole fragment, in the same order.
    """

    layout: FragmentLayout
    spans: tuple[tuple[int, int], ...]


def select_pieces(layout: FragmentLayout, names: frozenset[str]) -> Selection | None:
    """Return the part of a fragment that belongs to the tensors ``names``; None if it has no element of them."""
    pieces: list[Piece] = []
    spans: list[tuple[int, int]] = []
    offset = 0
    for piece in layout.pieces:
        if piece.name in names and piece.elements:
            pieces.append(replace(piece, offset=offset))
            spans.append((piece.offset, piece.offset + piece.elements))
            offset += piece.elements
    return Selection(FragmentLayout(layout.fragment, tuple(pieces)), tuple(spans)) if pieces else None


def _check(is_valid: bool, problem: str, remedy: str) -> None:
    """Raise a :class:`ConfigurationError` about the settings of gossip unless ``is_valid``."""
    if not is_valid:
        raise ConfigurationError(f"FactoredGossip: {problem}.", remedy)
