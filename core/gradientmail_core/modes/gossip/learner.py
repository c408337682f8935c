"""The part of a gossip node that holds the model: it counts steps, ends rounds and takes the outer step.

All that decides a node's parameters is here: the start of its round, its momentum and, once received, the mixed start.
So it needs no other node for the outer step. Without Mix2 the step is taken within :meth:`GossipLearner.step`, without
any wait. With Mix2 the node answers within a bounded time, and leaves out everything that has not arrived by then.
"""

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import TypeAlias, assert_never

import numpy as np

from gradientmail_core.algorithms.gossip import FactoredGossip
from gradientmail_core.algorithms.gossip_partners import Nothing
from gradientmail_core.events import logger
from gradientmail_core.membership.learner_interface import FINISHED, Leaving
from gradientmail_core.membership.token_accounting import (
    ROLLED_BACK,
    TOO_FAR_BEHIND,
    ZERO_TOTALS,
    FragmentTokens,
    TokenTotals,
    add_to_totals,
)
from gradientmail_core.node.node_base import MAX_POISONED
from gradientmail_core.tensors import kernels
from gradientmail_core.tensors.codec_buffers import buffer_spans
from gradientmail_core.tensors.model import FlatArray, Model
from gradientmail_core.tensors.schema import FragmentLayout

# -- messages to the node ----------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, eq=False)
class RoundStart:
    """The learner's message to its node that a round begins, with the parameters to upload.

    Attributes:
        round: The round's number.
        starts: The parameters of each fragment. They are never written again, so other threads may read them.
        steps: The steps of the previous round, which led to these parameters.
        tokens: The tokens of those steps.
    """

    round: int
    starts: tuple[FlatArray, ...]
    steps: int
    tokens: int


@dataclass(frozen=True, slots=True, eq=False)
class RoundEnd:
    """The learner's message to its node that a round is trained, and that training waits for averaged gradients.

    ``gradients`` are each fragment's start minus its trained parameters. The node may overwrite them with the averages.
    """

    round: int
    gradients: tuple[FlatArray, ...]


@dataclass(frozen=True, slots=True)
class OuterStep:
    """The learner's report that it has ended a round with an outer step, or has jumped ahead to the others' round."""

    round: int
    steps: int
    """Optimizer steps that were trained in the round. They are lost if the node has rejoined."""
    partners: tuple[str, ...]
    """Other nodes whose gradients are in the step."""
    mixed_fragments: int
    """The number of fragments whose mixed start had arrived."""
    waited: float
    """Seconds waited for gradients."""
    rejoined: bool = False
    """True if the node had fallen behind, and has loaded the others' parameters instead of taking a step."""
    averaged_with: tuple[str, ...] = ()
    """Other nodes whose training is in the mixed start."""


# -- messages from the node --------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, eq=False)
class MixedStart:
    """A message to the learner: a fragment's starting parameters of a round, averaged with those of ``others``.

    This is the result of Mix1. The round's outer step uses it.
    """

    round: int
    fragment: int
    parameters: FlatArray
    others: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True, eq=False)
class GlobalMean:
    """A message to the learner: a fragment's starting parameters of a round, averaged over all nodes.

    It is the merged model, which a node loads when it finishes. ``others`` are the other nodes that are in it.
    """

    round: int
    fragment: int
    parameters: FlatArray
    others: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True, eq=False)
class MixedGradients:
    """A message to the learner: the outer gradients of all fragments, averaged with those of ``partners`` (Mix2).

    The learner then takes its outer step. ``waited`` is how many seconds the exchange took.
    """

    round: int
    gradients: tuple[FlatArray, ...]
    partners: tuple[str, ...]
    waited: float


@dataclass(frozen=True, slots=True, eq=False)
class Rejoin:
    """A message to the learner: continue in the others' ``round``, from these parameters and without outer momentum.

    A node gets it when it joins, and when it has fallen too far behind.
    """

    round: int
    parameters: tuple[FlatArray, ...]


@dataclass(frozen=True, slots=True)
class Renumber:
    """A message to the learner: renumber round ``old`` to ``round``, as the other nodes count. The model stays."""

    old: int
    round: int


@dataclass(frozen=True, slots=True)
class StopWaitingForMix:
    """A message to a finishing learner: end the last round now, even if its averaged parameters haven't arrived."""


Message: TypeAlias = MixedStart | GlobalMean | MixedGradients | Rejoin | Renumber | StopWaitingForMix


# -- counters ----------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class GossipState:
    """The step and token counters of a gossip node, and the phase of its current round."""

    round: int = 0
    local_step: int = 0
    tokens: int = 0
    round_start_step: int = 0
    round_start_tokens: int = 0
    outer_steps: int = 0
    """Rounds that were finished since this node last joined the others."""
    previous_steps: int = 0
    """Steps of the round before, if its outer step led to this one. The same goes for ``previous_tokens``."""
    previous_tokens: int = 0
    step_offset: int = 0
    """How far the run's step count is ahead of this node's own."""
    waiting: bool = False
    """True while training waits for Mix2."""
    finishing: bool = False
    """True once training is over."""
    awaits_mixed_start: bool = False
    """True while the last round is trained and its mixed start has not arrived."""
    nonfinite_rounds: int = 0
    """Rounds in a row that ended in values that are not finite."""
    totals: TokenTotals = ZERO_TOTALS
    """The merged and dropped tokens of finished rounds."""

    @property
    def steps(self) -> int:
        """Optimizer steps in this round so far."""
        return self.local_step - self.round_start_step

    @property
    def round_tokens(self) -> int:
        """Tokens trained on in this round so far."""
        return self.tokens - self.round_start_tokens

    @property
    def global_step(self) -> int:
        """Steps of the run, as far as this node knows. Never decreases."""
        return self.local_step + self.step_offset


def count_step(state: GossipState, tokens: int) -> GossipState:
    """Return the state after one optimizer step on ``tokens`` tokens or samples."""
    return replace(state, local_step=state.local_step + 1, tokens=state.tokens + tokens)


def count_round_tokens(state: GossipState, dropped: str | None = None) -> GossipState:
    """Return the state with the current round's tokens added to the totals.

    They count as merged if ``dropped`` is None. Otherwise they count as dropped, with ``dropped`` as the reason.
    """
    tokens = state.round_tokens
    losses = [(dropped, tokens)] if dropped and tokens else []
    return replace(state, totals=add_to_totals(state.totals, 0 if dropped else tokens, losses))


def is_round_over(state: GossipState, sync_every: int, hurried_round: int) -> bool:
    """Return True if the training of the current round must end now.

    That is the case after ``sync_every`` steps. If other nodes wait for this round or a later one (``hurried_round``),
    one step is enough. A round that already waits for its gradients doesn't end again.
    """
    if state.waiting:
        return False
    is_hurried = hurried_round >= state.round and state.steps > 0
    return state.steps >= sync_every or is_hurried


def is_recent(state: GossipState, mean: GlobalMean) -> bool:
    """Return True if averaged parameters are new enough to replace the node's own at the end of training.

    They may lack the node's last round, unless that is the only one that it has trained since it joined.
    """
    tolerated_rounds = 1 if state.outer_steps > 1 else 0
    return mean.round >= state.round - tolerated_rounds


def start_next_round(state: GossipState, round: int, sync_every: int, outer_steps: int) -> GossipState:
    """Return the state at the start of ``round``. The run's step count moves up to at least ``round * sync_every``.

    ``outer_steps`` is the number of rounds that the node has finished since it joined; 0 if it joins now.
    """
    return replace(
        state,
        round=round,
        round_start_step=state.local_step,
        round_start_tokens=state.tokens,
        outer_steps=outer_steps,
        previous_steps=state.steps if outer_steps else 0,
        previous_tokens=state.round_tokens if outer_steps else 0,
        waiting=False,
        awaits_mixed_start=False,
        step_offset=max(state.step_offset, round * sync_every - state.local_step),
    )


def _list_others(mixes: Iterable[MixedStart | GlobalMean]) -> tuple[str, ...]:
    """Return the sorted names of the other nodes whose parameters are in any of these averages."""
    return tuple(sorted({node for mix in mixes for node in mix.others}))


class GossipLearner:
    """The part of a gossip node that holds the model. It counts steps, ends rounds and takes the outer step.

    ``GossipNode.start_training`` creates it, and the session calls :meth:`step` after each optimizer step. All methods
    run on the training thread, except :meth:`deliver` and :meth:`hurry`, which the node calls on the engine thread.

    Args:
        model: The model in training. Its parameters are overwritten with those of ``joined``.
        layouts: The tensors of each fragment.
        settings: The run's settings.
        joined: The round and the parameters to begin with.
        on_round_start: Gets the parameters to upload when a round begins.
        on_round_end: Gets the outer gradients when a round ends, if they are averaged with other nodes (Mix2).
        on_outer_step: Gets a report after each outer step, and after the node has rejoined the others.
        on_delivery: Is called on any thread when there is a message for :meth:`align`.
        on_last_mean: Gets the other nodes in the mean that the model ends with.
        is_alone: Returns whether no other node takes part in the rounds.
    """

    def __init__(
        self,
        model: Model,
        layouts: Sequence[FragmentLayout],
        settings: FactoredGossip,
        joined: Rejoin,
        *,
        on_round_start: Callable[[RoundStart], None],
        on_round_end: Callable[[RoundEnd], None],
        on_outer_step: Callable[[OuterStep], None],
        on_delivery: Callable[[], None] = lambda: None,
        on_last_mean: Callable[[tuple[str, ...]], None] = lambda others: None,
        is_alone: Callable[[], bool] = lambda: False,
    ) -> None:
        self._model = model
        self._layouts = layouts
        self._settings = settings
        self._on_round_start = on_round_start
        self._on_round_end = on_round_end
        self._on_outer_step = on_outer_step
        self._on_delivery = on_delivery
        self._on_last_mean = on_last_mean
        self._is_alone = is_alone
        self._inbox: deque[Message] = deque()
        self._hurried_round = -1
        self._mixed_starts: dict[int, MixedStart] = {}
        self._means: dict[int, GlobalMean] = {}
        self._gradients = [np.empty(layout.size, np.float32) for layout in layouts]
        self._starts: list[FlatArray] = []
        self._outer_state: list[tuple[FlatArray, ...]] = []
        self._momentum_steps = 0  # outer steps since the momentum was zero
        self._reset_to(joined.parameters)
        self.state = start_next_round(GossipState(), joined.round, settings.sync_every, 0)

    def start_first_round(self) -> None:
        """Announce the first round to the node, which then uploads the parameters. The node must be started before."""
        self._announce_round()

    def deliver(self, message: Message) -> None:
        """Queue a message from the node, which :meth:`align` processes later. Any thread may call this."""
        self._inbox.append(message)
        self._on_delivery()

    def hurry(self, round: int) -> None:
        """Make ``round`` end with the next step, because other nodes wait for this node. Any thread may call this."""
        self._hurried_round = max(self._hurried_round, round)

    # -- training ------------------------------------------------------------------------------------------

    def step(self, tokens: int) -> bool:
        """Count one optimizer step on ``tokens`` tokens, process new messages, and end the round if it is over.

        Returns True if the model's parameters were written.
        """
        self.state = count_step(self.state, tokens)
        changed = self.align() if self._inbox else False
        if is_round_over(self.state, self._settings.sync_every, self._hurried_round):
            return self._end_round() or changed
        return changed

    def align(self) -> bool:
        """Process all queued messages from the node, which may complete a round with its outer step.

        Returns True if the model's parameters were written.
        """
        changed = False
        while self._inbox:
            changed = self._handle_message(self._inbox.popleft()) or changed
        if self.state.awaits_mixed_start and self._has_all_mixed_starts:
            changed = self._end_last_round()
        return changed

    def publish_trained(self) -> None:
        """Do nothing. In gossip, no round waits for this node while its training stands still."""

    def reset_step_timer(self) -> None:
        """Do nothing, because gossip doesn't time steps."""

    def finish(self, leaving: Leaving = FINISHED) -> None:
        """End training: close the last round with the steps it has, and start another one, which uploads the result.

        If the averaged starting parameters of the last round haven't arrived, the round ends later in :meth:`align`:
        once they have, or after :class:`StopWaitingForMix`. ``leaving`` makes no difference.
        """
        self.align()
        self.state = replace(self.state, finishing=True)
        if not self.state.waiting and self.state.steps:
            self.state = replace(self.state, awaits_mixed_start=True)
            self.align()

    @property
    def _has_all_mixed_starts(self) -> bool:
        """Whether this round's averaged starting parameters have arrived for every fragment, or aren't used at all."""
        return isinstance(self._settings.mix1, Nothing) or len(self._mixed_starts) == len(self._layouts)

    def _end_last_round(self) -> bool:
        """Stop waiting for averaged parameters, and end the node's last round. Return True if the model was written."""
        self.state = replace(self.state, awaits_mixed_start=False)
        return self._end_round()

    def load_newest(self) -> None:
        """Write the newest parameters that were averaged over all nodes into the model, at the end of training.

        If some are missing, or so old that they would undo training, the model keeps its own. A node that has trained
        then logs a warning.
        """
        self.align()
        has_all_means = len(self._means) == len(self._layouts)
        if has_all_means and all(is_recent(self.state, mean) for mean in self._means.values()):
            for layout in self._layouts:
                self._model.write(layout, self._means[layout.fragment].parameters)
            if self.state.local_step:
                self._on_last_mean(_list_others(self._means.values()))
        elif self.state.local_step:
            logger.warning(
                "GradientMail: The last averages didn't arrive, so the model keeps this machine's own parameters. "
                "Save it here, because the run may hold a much older one. On a slow connection, raise sync_every."
            )

    # -- status --------------------------------------------------------------------------------------------

    @property
    def blocked(self) -> bool:
        """True while training must wait for the gradients to be averaged with other nodes (Mix2)."""
        return self.state.waiting

    @property
    def poisoned(self) -> bool:
        """True after :data:`MAX_POISONED` rounds in a row that ended in values that are not finite."""
        return self.state.nonfinite_rounds >= MAX_POISONED

    @property
    def outstanding(self) -> tuple[int, ...]:
        """The fragments whose final average over all nodes hasn't arrived yet. Empty until the node finishes."""
        if not self.state.finishing:
            return ()
        is_last_start_published = not self.state.waiting and not self.state.awaits_mixed_start

        def has_last_mean(fragment: int) -> bool:
            mean = self._means.get(fragment)
            return is_last_start_published and mean is not None and mean.round >= self.state.round

        return tuple(layout.fragment for layout in self._layouts if not has_last_mean(layout.fragment))

    @property
    def versions(self) -> tuple[int, ...]:
        """For each fragment, the round that the model is in."""
        return (self.state.round,) * len(self._layouts)

    def pending_commits(self) -> list[GlobalMean]:
        """Return the queued messages with averages over all nodes, which :meth:`align` hasn't processed yet."""
        return [message for message in tuple(self._inbox) if isinstance(message, GlobalMean)]

    def merged_parameters(self) -> list[FlatArray]:
        """Return each fragment's newest average over all nodes, or its start of this round if none has arrived.

        Queued messages are processed first, which may write to the model. Don't change the returned arrays.
        """
        while self._inbox:
            self._handle_message(self._inbox.popleft())
        return [
            self._means[layout.fragment].parameters if layout.fragment in self._means else start
            for layout, start in zip(self._layouts, self._starts, strict=True)
        ]

    @property
    def fragment_tokens(self) -> tuple[FragmentTokens, ...]:
        """How many of this node's tokens are merged, pending or dropped. One entry stands for all fragments."""
        state = self.state
        in_flight = state.round_tokens if state.waiting else 0
        return (
            FragmentTokens(
                processed=state.tokens,
                merged=state.totals.merged,
                in_flight=in_flight,
                carried=state.round_tokens - in_flight,
                dropped=dict(state.totals.dropped),
            ),
        )

    # -- messages ------------------------------------------------------------------------------------------

    def _handle_message(self, message: Message) -> bool:
        """Store or apply one message from the node, unless it is outdated. Return True if the model was written."""
        match message:
            case MixedStart():
                if message.round == self.state.round:
                    self._mixed_starts[message.fragment] = message
            case GlobalMean():
                newest = self._means.get(message.fragment)
                if newest is None or message.round >= newest.round:
                    self._means[message.fragment] = message
            case MixedGradients():
                if self.state.waiting and message.round == self.state.round:
                    self._take_outer_step(message)
                    return True
            case Rejoin():
                return self._rejoin(message)
            case Renumber():
                if message.old == self.state.round and not self.state.waiting:
                    self.state = replace(self.state, round=message.round)
                    self._mixed_starts.clear()
                    self._announce_round()
            case StopWaitingForMix():
                return self.state.awaits_mixed_start and self._end_last_round()
            case _:
                assert_never(message)
        return False

    def _rejoin(self, message: Rejoin) -> bool:
        """Jump ahead to the other nodes' round and parameters, and drop the training of the current round.

        Returns False, and does nothing, if the message's round isn't later than this node's.
        """
        if message.round <= self.state.round:
            return False
        steps = self.state.steps
        self._reset_to(message.parameters)
        state = count_round_tokens(self.state, TOO_FAR_BEHIND)
        self.state = start_next_round(state, message.round, self._settings.sync_every, 0)
        self._on_outer_step(OuterStep(message.round, steps, (), len(self._layouts), 0.0, rejoined=True))
        self._announce_round()
        return True

    def _reset_to(self, parameters: Sequence[FlatArray]) -> None:
        """Write ``parameters`` into the model, make them the start of the round, and set the outer momentum to zero."""
        self._starts = [values.copy() for values in parameters]
        self._outer_state = [
            tuple(np.zeros(layout.size, np.float32) for _ in self._settings.outer.state_names())
            for layout in self._layouts
        ]
        self._momentum_steps = 0
        self._mixed_starts.clear()
        for layout, start in zip(self._layouts, self._starts, strict=True):
            self._model.write(layout, start)

    # -- rounds --------------------------------------------------------------------------------------------

    def _announce_round(self) -> None:
        """Tell the node that the current round begins, and give it the starting parameters to upload."""
        state = self.state
        self._on_round_start(RoundStart(state.round, tuple(self._starts), state.previous_steps, state.previous_tokens))

    def _end_round(self) -> bool:
        """Compute the round's outer gradients, and take the outer step, or first let the node average them with others.

        If they aren't finite, the model returns to the start of the round. Returns True if the model was written, and
        False if training now waits for the averaged gradients.
        """
        for layout, start, gradient in zip(self._layouts, self._starts, self._gradients, strict=True):
            self._model.read(layout, gradient)
            kernels.subtract(start, gradient, gradient)
        if not all(kernels.is_finite(gradient) for gradient in self._gradients):
            self._roll_back()
            return True

        gradients = tuple(self._gradients)
        self.state = replace(self.state, nonfinite_rounds=0, waiting=True)
        if self._settings.is_blocking:
            self._on_round_end(RoundEnd(self.state.round, gradients))
            return False
        self._take_outer_step(MixedGradients(self.state.round, gradients, partners=(), waited=0.0))
        return True

    def _roll_back(self) -> None:
        """Return the model to the start of the round and reset its optimizer, because the trained values aren't finite.

        The round's tokens count as dropped, and its steps begin again. The outer momentum stays unchanged.
        """
        self._model.reset_optimizer()
        for layout, start in zip(self._layouts, self._starts, strict=True):
            self._model.write(layout, start)
        state = count_round_tokens(self.state, ROLLED_BACK)
        self.state = replace(
            state,
            round_start_step=state.local_step,
            round_start_tokens=state.tokens,
            nonfinite_rounds=state.nonfinite_rounds + 1,
        )

    def _take_outer_step(self, mixed: MixedGradients) -> None:
        """End the round: apply the outer optimizer to each fragment, report the step, and start the next round.

        A node that is alone, and has received nothing from another one, keeps its trained parameters instead.
        """
        # The first round starts from the initial parameters, so its mix contains no training.
        averaged_with = _list_others(self._mixed_starts.values()) if self.state.round else ()
        if mixed.partners or averaged_with or not self._is_alone():
            self._momentum_steps += 1
            for layout, gradient in zip(self._layouts, mixed.gradients, strict=True):
                self._step_fragment(layout, gradient, participants=len(mixed.partners) + 1)
        else:
            self._skip_outer_step()

        state = self.state
        mixed_fragments = len(self._mixed_starts)
        self._mixed_starts.clear()
        self.state = start_next_round(
            count_round_tokens(state), state.round + 1, self._settings.sync_every, state.outer_steps + 1
        )
        step = OuterStep(state.round, state.steps, mixed.partners, mixed_fragments, mixed.waited)
        self._on_outer_step(replace(step, averaged_with=averaged_with))
        self._announce_round()

    def _skip_outer_step(self) -> None:
        """Start the next round from the model as it is, so that a node alone trains as one machine does."""
        self._starts = [np.empty(layout.size, np.float32) for layout in self._layouts]
        for layout, start in zip(self._layouts, self._starts, strict=True):
            self._model.read(layout, start)

    def _step_fragment(self, layout: FragmentLayout, gradient: FlatArray, participants: int) -> None:
        """Apply the outer optimizer to one fragment, and make the result the model's parameters and the next start.

        The step uses the start that was averaged with other nodes if that has arrived, and otherwise the node's own.

        Args:
            layout: The fragment.
            gradient: Its outer gradient. With ``pull="gradient"``, the array is changed.
            participants: The number of nodes whose gradients are in it.
        """
        start = self._starts[layout.fragment]
        mix = self._mixed_starts.get(layout.fragment)
        mixed_start = None if mix is None else mix.parameters
        outer_state = self._outer_state[layout.fragment]
        step_fraction = self._outer_step_fraction

        parameters = np.empty(layout.size, np.float32)
        if mixed_start is not None and self._settings.pull == "gradient":
            # As in NoLoCo: step from the node's own start, and add its distance from the mixed one to the gradient.
            kernels.subtract(start, mixed_start, parameters)
            kernels.add(gradient, parameters, gradient)
            kernels.copy(start, parameters)
        else:
            kernels.copy(start if mixed_start is None else mixed_start, parameters)

        # Merged buffers, such as running means, follow the gradient without learning rate and momentum.
        buffers = [(span, parameters[span] - gradient[span]) for span in buffer_spans(layout)]
        trained = None
        if step_fraction < 1.0:
            trained = np.empty(layout.size, np.float32)
            kernels.subtract(parameters, gradient, trained)

        self._settings.outer.step(parameters, gradient, outer_state, self._momentum_steps, participants)
        for span, values in buffers:
            parameters[span] = values
            for state in outer_state:
                state[span] = 0.0
        if trained is not None:
            # A short last round gets only a part of the outer step.
            parameters = np.float32(step_fraction) * parameters + np.float32(1.0 - step_fraction) * trained

        self._starts[layout.fragment] = parameters
        self._model.write(layout, parameters)

    @property
    def _outer_step_fraction(self) -> float:
        """The share of an outer step that this round gets: 1, or less for the short last round of a node.

        Momentum is meant for a whole round. After a step or two, it would move the parameters far away from the trained
        ones.
        """
        if not self.state.finishing:
            return 1.0
        return min(self.state.steps / self._settings.sync_every, 1.0)
