"""Outer optimizers: how the merged delta changes the parameters.

A delta is the old parameters minus the trained ones. It points in the direction of a gradient, so optimizers subtract
it. :class:`Isotropic` is the default. The others work like the ones in ``torch.optim`` with the same name, and give
equal results on every CPU, down to the last bit. Those of :class:`Isotropic` only repeat on the same machine.

The others have a setting ``scale_with_participants``, an exponent: with ``n`` participants, the learning rate is
``lr * n**exponent``. More nodes allow a higher outer learning rate, because the mean of their deltas is less noisy and
smaller: about 0.6 for one or two and about 1.0 for eight (arXiv 2503.09799), which corresponds to an exponent of 0.25
to 0.35. With 0, the learning rate is constant, as it should be for
:class:`~gradientmail_core.algorithms.merge.Rda`, which keeps the size of the delta.
"""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Protocol, cast

import numpy as np

from gradientmail_core.algorithms.band_steps import Shares, StepArrays, step_bands
from gradientmail_core.algorithms.settings_json import NamedAlgorithm, Settings, check_range, parse_algorithm
from gradientmail_core.algorithms.whitening import MIN_SQUARES, Band, BandSums, group_bands, measure_group
from gradientmail_core.tensors.codecs import Codec
from gradientmail_core.tensors.kernels import SPAN, for_each, for_spans, scratch
from gradientmail_core.tensors.model import FlatArray
from gradientmail_core.tensors.schema import FragmentLayout, Piece

add = np.add
subtract = np.subtract
multiply = np.multiply

TASK_ELEMENTS = 4 * SPAN
"""A thread's task has about a million elements. For less, waking other threads takes longer than the work."""


@dataclass(frozen=True, slots=True)
class MeasuredMerge:
    """The facts that :class:`Isotropic` needs about a merged delta: its tensors, and how much the nodes agreed.

    Attributes:
        layout: The tensors in the delta.
        noise_reduction: The factor by which merging has reduced the deltas' squared norm. It is 1 if they were equal,
            and the number of nodes if they had nothing in common.
    """

    layout: FragmentLayout
    noise_reduction: float = 1.0


class OuterOptimizer(Protocol):
    """An optimizer that applies the merged delta of each round to the parameters.

    It holds only settings; the caller keeps the state. For each round, the aggregator calls :meth:`for_round`, and then
    :meth:`step` on the result, on the compute thread. In gossip, each node calls :meth:`step` on its training thread.
    """

    def state_names(self) -> tuple[str, ...]:
        """Return the names of the optimizer's state arrays. They have the size of the fragment and start with zeros."""
        ...

    def step(
        self,
        parameters: FlatArray,
        delta: FlatArray,
        state: tuple[FlatArray, ...],
        version: int,
        participants: int = 1,
        out: "CommittedState | None" = None,
    ) -> None:
        """Apply a merged delta to the parameters and to the optimizer's state.

        Args:
            parameters: The fragment's parameters. They are updated in place, unless ``out`` is given.
            delta: The merged delta: the old parameters minus the trained ones.
            state: One array for each of :meth:`state_names`. They are updated like ``parameters``.
            version: The number of this step, from 1.
            participants: The number of merged deltas.
            out: Receives the results, so that ``parameters`` and ``state`` stay unchanged. ``out.parameters`` may be
                ``delta``, which is then overwritten.
        """
        ...

    def for_round(
        self, steps: int, run_step: int = 0, last_step: int | None = None, merge: MeasuredMerge | None = None
    ) -> "OuterOptimizer":
        """Return the optimizer to use for one round, with its rate and momentum adapted to that round.

        Args:
            steps: The optimizer steps that each node has trained in the round.
            run_step: The steps of the run so far.
            last_step: The step at which training ends; None if it is unknown.
            merge: The tensors of the merged delta, and how much the nodes agreed.
        """
        ...

    def settings(self) -> Settings:
        """Return plain JSON that :func:`parse_outer_optimizer` accepts."""
        ...


@dataclass(frozen=True, slots=True)
class CommittedState:
    """A fragment's parameters and the outer optimizer's state arrays, as they are after a merge."""

    parameters: FlatArray
    state: tuple[FlatArray, ...]


@dataclass(frozen=True)
class Isotropic(NamedAlgorithm):
    """Goes further than the mean of the nodes where that is safe, and measures how far. This is the default.

    The delta of each weight matrix but the embeddings is whitened, as in IsoLoCo (arXiv 2607.03011): its few dominant
    directions become shorter, and the many others longer. The step then goes ``lr`` times as far along the delta as
    averaging would, and 1.3 times that for whitened matrices other than convolutions, with these changes:

    * The less the nodes agree, the more noise their mean has lost. The step grows until it is as noisy as that of one
      node, as for a larger batch: up to twice as long. Nodes that overshoot agree, so then it shrinks again.
    * If the delta continues the earlier ones, the part that does so counts more, again with the lost noise.
      ``momentum`` is the factor by which an earlier delta fades in each round. In rounds of a few steps, that part
      comes mostly from the inner optimizer's own momentum, and counts less.
    * If the delta goes back on the earlier ones, the last step was too long. The more it does, the closer this step is
      to plain averaging. The first round averages, too.
    * In the last tenth of a training whose end is known, steps approach averaging, which leaves the least noise.

    Earlier deltas only give a direction. The length of a step is always proportional to that of the current delta. So
    steps can't build up, and they follow the schedule of the inner learning rate.

    With ``split_work``, the step instead moves the model as far as the steps of all nodes would on one machine
    (``algorithms/job/step.py``). Another ``lr`` than the default lengthens it in proportion.
    """

    lr: float = 1.25
    momentum: float = 0.85

    def __post_init__(self) -> None:
        check_range("lr", self.lr, 0.0)
        check_range("momentum", self.momentum, 0.0, _BELOW_ONE)

    def state_names(self) -> tuple[str, ...]:
        return ("momentum",)

    def for_round(
        self, steps: int, run_step: int = 0, last_step: int | None = None, merge: MeasuredMerge | None = None
    ) -> "Isotropic":
        """Return the optimizer for one round, whose step is longer the less the nodes agreed in ``merge``.

        Rounds of few ``steps`` continue the earlier deltas less. As ``run_step`` nears ``last_step``, the step
        approaches plain averaging. Without ``merge``, this optimizer itself is returned.
        """
        if merge is None:
            return self
        reduction = min(max(merge.noise_reduction, 1.0), MAX_NOISE_REDUCTION)
        boost = choose_boost(run_step, last_step)
        lr = self.lr * math.sqrt(reduction)
        continued = CONTINUED_SHARE * reduction * steps / (steps + INNER_MEMORY)
        return _IsotropicRound(lr, self.momentum, layout=merge.layout, continued=continued, boost=boost)

    def step(
        self,
        parameters: FlatArray,
        delta: FlatArray,
        state: tuple[FlatArray, ...],
        version: int,
        participants: int = 1,
        out: "CommittedState | None" = None,
    ) -> None:
        """Apply ``delta`` to the parameters and the momentum, in place or into ``out``, without whitening.

        The delta counts as one vector. To whiten its matrices, call this on the result of :meth:`for_round`.
        """
        # Without a measured merge, shapes are unknown, and nothing can be whitened.
        vector = FragmentLayout(0, (Piece("", (delta.size,), 0),))
        self.for_round(1, merge=MeasuredMerge(vector)).step(parameters, delta, state, version, participants, out)


@dataclass(frozen=True, kw_only=True)
class _IsotropicRound(Isotropic):
    """The outer optimizer :class:`Isotropic`, set up for one round with the shapes of the tensors to whiten.

    Attributes:
        layout: The tensors in the fragment.
        continued: The extra weight of the part of the delta that continues the earlier deltas.
        boost: 1 for the full step, down to 0 for only averaging.
    """

    layout: FragmentLayout = field(repr=False)
    continued: float
    boost: float

    def step(
        self,
        parameters: FlatArray,
        delta: FlatArray,
        state: tuple[FlatArray, ...],
        version: int,
        participants: int = 1,
        out: "CommittedState | None" = None,
    ) -> None:
        """Whiten the matrices of ``delta``, and update the parameters and the momentum, in place or into ``out``."""
        target = out or CommittedState(parameters, state)
        groups = group_bands(self.layout)
        arrays = StepArrays(delta, state[0], parameters, target.state[0], target.parameters)

        def step_group(index: int) -> None:
            group = groups[index]
            with np.errstate(all="ignore"):  # Apple's BLAS reports floating-point errors that didn't happen
                roots, sums = measure_group(group, delta, arrays.earlier)
                shares = list(map(self._choose_shares, group.bands, sums))
                step_bands(group, arrays, roots, shares)

        for_each(len(groups), step_group, len(groups) if delta.size <= TASK_ELEMENTS else 1)

    def _choose_shares(self, band: Band, sums: BandSums) -> Shares:
        """Return the weights of the whitened delta, the plain delta and the momentum in one band's step.

        The more the delta undoes the earlier ones, the closer the step is to plain averaging.
        """
        # Without earlier deltas, nothing says that a longer step is safe.
        if min(sums.earlier_squares, sums.squares) < MIN_SQUARES:
            return Shares(white=0.0, delta=1.0, earlier=0.0, momentum=self.momentum)

        cosine = sums.earlier_product / math.sqrt(sums.earlier_squares * sums.squares)
        trust = self.boost * min(max(1.0 + cosine / OVERSHOOT_COSINE, 0.0), 1.0)
        continued = self.continued * max(sums.earlier_product, 0.0) / sums.earlier_squares
        is_matrix = band.width > 1 and len(band.piece.shape) == 2
        lr = self.lr * (MATRIX_GAIN if is_matrix else 1.0)
        return Shares(
            white=trust * lr / max(sums.whitened_cosine, MIN_KEPT_COSINE),
            delta=1.0 - trust,
            earlier=trust * continued,
            momentum=self.momentum,
        )


@dataclass(frozen=True)
class Nesterov(NamedAlgorithm):
    """SGD with Nesterov momentum, as in DiLoCo (arXiv 2311.08105) and ``torch.optim.SGD(nesterov=True)``.

    ``buf = mu*buf + delta``, ``parameters -= lr*(delta + mu*buf)``

    The momentum warms up: step ``v`` uses ``mu = min(momentum, (v-1)/(v-1+warmup))``. ``warmup=0`` keeps it constant,
    as the papers do.

    Short rounds need less momentum, and so does the beginning of a training. The inner optimizer already averages over
    its last steps, ``inner_memory`` of them (10 for Adam's default ``beta1``). If rounds are as short as that, both
    averages add up, and the nodes overshoot. Later in a training, many rounds in a row point in the same direction.
    So the momentum is ``momentum * n / (n + inner_memory)``, where ``n`` is the number of steps in the round, or half
    of the run's steps so far if that is more: 0.75 after 100 steps, 0.88 after 1000. For the same reason the learning
    rate is 0.56 times ``lr`` for rounds of 5 steps and 0.96 times for rounds of 100. So the first merges apply only a
    part of what the nodes have trained. Like a warmup, that makes the rest of the training better. But a training of
    fewer than 50 steps would end with a worse model than that of one node. So if it is known to be that short, the
    learning rate is at least ``1 - mu``, and a merge never applies less than the nodes' mean delta. With
    ``inner_memory=0``, all this is the same for all rounds, as in the papers.
    """

    lr: float = 0.7
    momentum: float = 0.9
    warmup: float = 3.0
    scale_with_participants: float = 0.0
    inner_memory: float = 10.0

    def __post_init__(self) -> None:
        _check_momentum(self.lr, self.momentum, self.warmup, self.scale_with_participants)
        check_range("inner_memory", self.inner_memory, 0.0)

    def state_names(self) -> tuple[str, ...]:
        return ("momentum",)

    def for_round(
        self, steps: int, run_step: int = 0, last_step: int | None = None, merge: MeasuredMerge | None = None
    ) -> "Nesterov":
        """Return the optimizer for one round: short rounds get a lower rate, and early ones less momentum.

        ``steps`` is the round's length, and ``run_step`` the run's progress. If ``last_step`` shows a very short
        training, the rate has a lower bound. With ``inner_memory=0``, this optimizer itself is returned.
        """
        if self.inner_memory == 0.0:
            return self
        memory = max(steps, run_step // PROGRESS_PER_MEMORY)
        damping = SHORT_ROUND_DAMPING / (1.0 + (steps / SHORT_ROUND_STEPS) ** 2)
        momentum = self.momentum * memory / (memory + self.inner_memory)
        is_short_training = last_step is not None and last_step < SHORT_TRAINING_STEPS
        cls = _ShortTrainingNesterov if is_short_training else Nesterov
        return cls(self.lr * (1.0 - damping), momentum, self.warmup, self.scale_with_participants, 0.0)

    def step(
        self,
        parameters: FlatArray,
        delta: FlatArray,
        state: tuple[FlatArray, ...],
        version: int,
        participants: int = 1,
        out: "CommittedState | None" = None,
    ) -> None:
        """Take a step of SGD with Nesterov momentum, with ``delta`` as the gradient, in place or into ``out``."""
        target = out or CommittedState(parameters, state)
        (momentum,) = state
        (new_momentum,) = target.state
        mu = np.float32(warm_up_momentum(self.momentum, version, self.warmup))
        lr = np.float32(self._choose_lr(float(mu), participants))

        def step_span(part: slice, change: FlatArray) -> None:
            buffer = new_momentum[part]
            gradient = delta[part]
            # buffer = mu*momentum + gradient
            multiply(momentum[part], mu, buffer)
            add(buffer, gradient, buffer)
            # parameters -= lr*(gradient + mu*buffer)
            multiply(buffer, mu, change)
            add(change, gradient, change)
            multiply(change, lr, change)
            subtract(parameters[part], change, target.parameters[part])

        _for_spans(parameters.size, step_span)

    def _choose_lr(self, mu: float, participants: int) -> float:
        """Return the learning rate, scaled for the number of ``participants``. Only a subclass uses ``mu``."""
        return self.lr * participant_scale(participants, self.scale_with_participants)


@dataclass(frozen=True)
class _ShortTrainingNesterov(Nesterov):
    """Nesterov for a training of fewer than 50 steps, with a rate that is high enough to apply the whole mean delta."""

    def _choose_lr(self, mu: float, participants: int) -> float:
        """Return Nesterov's learning rate, but at least ``1 - mu``, where ``mu`` is the momentum."""
        return max(super()._choose_lr(mu, participants), 1.0 - mu)


@dataclass(frozen=True)
class HeavyBall(NamedAlgorithm):
    """SGD with classical momentum, as in ``torch.optim.SGD(momentum=...)``.

    ``buf = mu*buf + delta``, ``parameters -= lr*buf``

    The momentum warms up as in :class:`Nesterov`.
    """

    lr: float = 0.7
    momentum: float = 0.9
    warmup: float = 3.0
    scale_with_participants: float = 0.0

    def __post_init__(self) -> None:
        _check_momentum(self.lr, self.momentum, self.warmup, self.scale_with_participants)

    def state_names(self) -> tuple[str, ...]:
        return ("momentum",)

    def for_round(
        self, steps: int, run_step: int = 0, last_step: int | None = None, merge: MeasuredMerge | None = None
    ) -> "HeavyBall":
        """Return this optimizer unchanged, because its settings are the same in every round."""
        return self

    def step(
        self,
        parameters: FlatArray,
        delta: FlatArray,
        state: tuple[FlatArray, ...],
        version: int,
        participants: int = 1,
        out: "CommittedState | None" = None,
    ) -> None:
        """Take a step of SGD with classical momentum, with ``delta`` as the gradient, in place or into ``out``."""
        target = out or CommittedState(parameters, state)
        (momentum,) = state
        (new_momentum,) = target.state
        lr = np.float32(self.lr * participant_scale(participants, self.scale_with_participants))
        mu = np.float32(warm_up_momentum(self.momentum, version, self.warmup))

        def step_span(part: slice, change: FlatArray) -> None:
            buffer = new_momentum[part]
            # buffer = mu*momentum + delta
            multiply(momentum[part], mu, buffer)
            add(buffer, delta[part], buffer)
            # parameters -= lr*buffer
            multiply(buffer, lr, change)
            subtract(parameters[part], change, target.parameters[part])

        _for_spans(parameters.size, step_span)


@dataclass(frozen=True)
class SGD(NamedAlgorithm):
    """SGD without momentum: ``parameters -= lr*delta``. With ``lr=1`` this averages the models (Local SGD, FedAvg)."""

    lr: float = 1.0
    scale_with_participants: float = 0.0

    def __post_init__(self) -> None:
        _check_rate(self.lr, self.scale_with_participants)

    def state_names(self) -> tuple[str, ...]:
        return ()

    def for_round(
        self, steps: int, run_step: int = 0, last_step: int | None = None, merge: MeasuredMerge | None = None
    ) -> "SGD":
        """Return this optimizer unchanged, because its settings are the same in every round."""
        return self

    def step(
        self,
        parameters: FlatArray,
        delta: FlatArray,
        state: tuple[FlatArray, ...],
        version: int,
        participants: int = 1,
        out: "CommittedState | None" = None,
    ) -> None:
        """Subtract ``delta`` times the learning rate from the parameters, in place or into ``out``."""
        target = out or CommittedState(parameters, state)
        lr = np.float32(self.lr * participant_scale(participants, self.scale_with_participants))

        def step_span(part: slice, change: FlatArray) -> None:
            multiply(delta[part], lr, change)
            subtract(parameters[part], change, target.parameters[part])

        _for_spans(parameters.size, step_span)


@dataclass(frozen=True)
class Adam(NamedAlgorithm):
    """Adam, as in FedAdam (arXiv 2003.00295) and ``torch.optim.Adam``.

    Each parameter changes by about ``lr`` in a round. The DiLoCo paper found Adam less stable than Nesterov.
    """

    lr: float = 0.01
    beta1: float = 0.9
    beta2: float = 0.99
    eps: float = 1e-3
    scale_with_participants: float = 0.0

    def __post_init__(self) -> None:
        _check_rate(self.lr, self.scale_with_participants)
        check_range("beta1", self.beta1, 0.0, _BELOW_ONE)
        check_range("beta2", self.beta2, 0.0, _BELOW_ONE)
        check_range("eps", self.eps, 1e-12)

    def state_names(self) -> tuple[str, ...]:
        return ("momentum", "variance")

    def for_round(
        self, steps: int, run_step: int = 0, last_step: int | None = None, merge: MeasuredMerge | None = None
    ) -> "Adam":
        """Return this optimizer unchanged, because its settings are the same in every round."""
        return self

    def step(
        self,
        parameters: FlatArray,
        delta: FlatArray,
        state: tuple[FlatArray, ...],
        version: int,
        participants: int = 1,
        out: "CommittedState | None" = None,
    ) -> None:
        """Take step number ``version`` of Adam, with ``delta`` as the gradient, in place or into ``out``."""
        target = out or CommittedState(parameters, state)
        momentum, variance = state
        new_momentum, new_variance = target.state
        lr = self.lr * participant_scale(participants, self.scale_with_participants)
        step_size = np.float32(lr / (1.0 - integer_power(self.beta1, version)))
        correction = np.float32(math.sqrt(1.0 - integer_power(self.beta2, version)))
        one_minus_beta1 = np.float32(1.0 - self.beta1)
        beta2 = np.float32(self.beta2)
        one_minus_beta2 = np.float32(1.0 - self.beta2)
        eps = np.float32(self.eps)

        def step_span(part: slice, change: FlatArray) -> None:
            mean = new_momentum[part]
            square = new_variance[part]
            gradient = delta[part]
            # mean = momentum + (1 - beta1)*(gradient - momentum)
            subtract(gradient, momentum[part], change)
            multiply(change, one_minus_beta1, change)
            add(momentum[part], change, mean)
            # square = beta2*variance + (1 - beta2)*gradient**2
            multiply(gradient, gradient, change)
            multiply(change, one_minus_beta2, change)
            multiply(variance[part], beta2, square)
            add(square, change, square)
            # parameters -= step_size * mean / (sqrt(square)/correction + eps)
            np.sqrt(square, change)
            np.divide(change, correction, change)
            add(change, eps, change)
            np.divide(mean, change, change)
            multiply(change, step_size, change)
            subtract(parameters[part], change, target.parameters[part])

        _for_spans(parameters.size, step_span)


# -- the constants of Isotropic
MAX_NOISE_REDUCTION = 4.0
"""Limits the step to twice its length. Steps for more nodes would be longer than any that were tried on real models."""
COOLDOWN_SHARE = 0.1
"""During this last share of a training, the step fades to plain averaging.

It is small because the schedule's own decay does most of the cooling, and a short job has only a few merges to lose.
"""
CONTINUED_SHARE = 0.6
"""The part of a delta that continues the earlier ones is added with this weight, times the noise reduction.

A longer step is safe in that direction, because the earlier steps haven't overshot there.
"""
INNER_MEMORY = 10.0
"""Adam averages the gradients of about this number of steps. That alone makes a short round continue the one before."""
MATRIX_GAIN = 1.3
"""A longer step for whitened matrices lowered the loss of transformers. For convolutions, it raised ResNet's."""
OVERSHOOT_COSINE = 0.3
"""At minus this cosine between a delta and the earlier ones, the step only averages: the last one went too far."""
MIN_KEPT_COSINE = 0.5
"""Whitening turns a delta, so less of the step goes along it. A longer step makes up for that, down to this cosine."""

# -- the constants of Nesterov
PROGRESS_PER_MEMORY = 2
"""The momentum is chosen as if a round had the run's steps so far, divided by this.

Later in a training, many rounds in a row point in the same direction, so more momentum is safe.
"""
SHORT_TRAINING_STEPS = 50
"""A shorter training would end with a worse model than one node's if its merges applied only a part of the deltas."""
SHORT_ROUND_DAMPING = 0.45
"""The shortest rounds lose this share of the rate. Inner and outer momentum would otherwise add up, and overshoot."""
SHORT_ROUND_STEPS = 30
"""The length of a round at which half of that damping is left."""

_BELOW_ONE = math.nextafter(1.0, 0.0)
_CLASSES: tuple[type[OuterOptimizer], ...] = (Isotropic, Nesterov, HeavyBall, SGD, Adam)


def parse_outer_optimizer(settings: Mapping[str, object]) -> OuterOptimizer:
    """Return the outer optimizer that stored JSON settings describe, or raise :class:`ConfigurationError`."""
    return parse_algorithm(settings, _CLASSES, "outer optimizer")


def make_published_nesterov(**values: float) -> Nesterov:
    """Return :class:`Nesterov` with the same momentum and rate in every round, as the papers have it."""
    outer = Nesterov(**values, warmup=0.0, inner_memory=0.0)
    # Runs that earlier releases created with a preset have other values of these two, and keep them.
    outer._unname(("warmup", "inner_memory"))
    return outer


def choose_boost(run_step: int, last_step: int | None, share: float = COOLDOWN_SHARE) -> float:
    """Return how much of its longer step :class:`Isotropic` takes: 1 for all of it, and 0 for plain averaging.

    It falls linearly to 0 during the last ``share`` of a training that ends at ``last_step``, and rises again after
    that step. It is 1 if the end is unknown.
    """
    # If the run continues long after the expected end, that was not the end.
    return min(abs(last_step - run_step) / (share * last_step), 1.0) if last_step and share else 1.0


def warm_up_momentum(momentum: float, version: int, warmup: float) -> float:
    """Return the momentum for outer step number ``version``, which grows from 0 in the first step up to ``momentum``.

    After ``n`` steps it is at most ``n / (n + warmup)``. With ``warmup=0``, it is ``momentum`` from the start.
    """
    earlier_steps = version - 1
    return momentum if warmup == 0.0 else min(momentum, earlier_steps / (earlier_steps + warmup))


def integer_power(base: float, exponent: int) -> float:
    """Return ``base**exponent`` for an integer exponent from 0.

    Only products are used, because the result of ``pow`` differs between machines.
    """
    result = 1.0
    while exponent > 0:
        if exponent & 1:
            result *= base
        base = base * base
        exponent = exponent >> 1
    return result


def participant_scale(participants: int, exponent: float) -> float:
    """Return ``participants**exponent``, the factor of the outer learning rate, with the same bits on every machine.

    The error is below 1e-5.
    """
    # Only products and square roots are used, for the same reason as in integer_power.
    whole = int(exponent)
    base = float(max(participants, 1))
    result = integer_power(base, whole)
    root = base
    fraction = exponent - whole
    # Each binary digit of the fraction stands for one more square root.
    for _ in range(20):
        root = math.sqrt(root)
        fraction = fraction * 2.0
        if fraction >= 1.0:
            result = result * root
            fraction = fraction - 1.0
    return result


def round_to_codec(values: FlatArray, codec: Codec) -> None:
    """Replace ``values`` by ``decode(encode(values))``.

    The aggregator does this with everything that it stores in a smaller format, so that it continues from the same
    numbers as the nodes that download them.
    """
    if codec.lossless:
        return

    def round_span(start: int, stop: int) -> None:
        parts = [scratch(f"round trip {part.name}", part.nbytes, np.uint8) for part in codec.parts(stop - start)]
        codec.encode(values[start:stop], parts)
        codec.decode(parts, 0, stop - start, values[start:stop])

    for_spans(values.size, round_span)


def _for_spans(size: int, step_span: Callable[[slice, FlatArray], None]) -> None:
    """Call ``step_span(part, buffer)`` for each span (a fixed-length range) of ``size`` elements, on several threads.

    ``part`` is the span's slice, and ``buffer`` an uninitialized fp32 array of its length.
    """

    def run_task(index: int) -> None:
        change = cast(FlatArray, scratch("outer.change", SPAN, np.float32))
        for start in range(index * TASK_ELEMENTS, min((index + 1) * TASK_ELEMENTS, size), SPAN):
            stop = min(start + SPAN, size)
            step_span(slice(start, stop), change[: stop - start])

    for_each(math.ceil(size / TASK_ELEMENTS), run_task)


def _check_rate(lr: float, exponent: float) -> None:
    """Raise :class:`ConfigurationError` if ``lr`` or the ``exponent`` (``scale_with_participants``) is out of range."""
    check_range("lr", lr, 0.0)
    check_range("scale_with_participants", exponent, 0.0, 2.0)


def _check_momentum(lr: float, momentum: float, warmup: float, exponent: float) -> None:
    """Raise :class:`ConfigurationError` if a setting of an outer optimizer with momentum is out of range."""
    _check_rate(lr, exponent)
    check_range("momentum", momentum, 0.0, _BELOW_ONE)
    check_range("warmup", warmup, 0.0)


DEFAULT_OUTER = Isotropic()
"""The outer optimizer of ``DiLoCo()``."""
