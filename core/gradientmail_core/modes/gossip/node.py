"""A node of a gossip run: it starts one round after the other, and joins the others again if it fell behind.

There are no commits to agree on, and no node can stop another one. A mean leaves out every share that doesn't arrive in
time. So any node may die at any moment, which costs the others one round of mixing. Rounds overlap, because the means
of a round may still be computed while the next one trains.
"""

import asyncio
import contextlib
import math
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from gradientmail_core.algorithms.global_batch import divide_batch
from gradientmail_core.algorithms.gossip import ALGORITHM_NAME, FactoredGossip
from gradientmail_core.algorithms.gossip_partners import Nothing
from gradientmail_core.errors import ConfigurationError, RunMismatch
from gradientmail_core.events import (
    GossipMeanLoaded,
    GossipRejoined,
    GossipRoundFinished,
    RunJoined,
    SessionEnded,
    join_names,
    logger,
)
from gradientmail_core.mailbox.base import CreateGuarantee
from gradientmail_core.membership.learner_interface import FINISHED, Leaving
from gradientmail_core.membership.lost_objects import read_until_lost
from gradientmail_core.membership.presence import Heartbeats
from gradientmail_core.membership.roles import Role
from gradientmail_core.membership.run import Host
from gradientmail_core.membership.run_creation import create_run
from gradientmail_core.membership.run_lookup import FoundRun
from gradientmail_core.membership.run_opening import accept_model, check_same_run, report_adopted
from gradientmail_core.membership.run_view import RunView
from gradientmail_core.membership.same_model import JoiningModel
from gradientmail_core.membership.store_capabilities import adapt_mailbox, capabilities_from, check_conditional_create
from gradientmail_core.modes.gossip.context import GossipContext, GossipRun, MeanValues
from gradientmail_core.modes.gossip.garbage_collection import collect_garbage
from gradientmail_core.modes.gossip.learner import (
    GossipLearner,
    MixedGradients,
    OuterStep,
    Rejoin,
    Renumber,
    RoundEnd,
    RoundStart,
    StopWaitingForMix,
)
from gradientmail_core.modes.gossip.roster import (
    GossipListing,
    NoRoster,
    RosterFound,
    RunAhead,
    RunBehind,
    find_newest_roster,
    find_or_create_roster,
    list_gossip,
)
from gradientmail_core.modes.gossip.round import GossipRound
from gradientmail_core.modes.gossip.shares import load_mean, make_initial_mean, read_mean
from gradientmail_core.node.node_base import EngineLoop, NodeBase
from gradientmail_core.protocol.committed_payloads import get_section
from gradientmail_core.protocol.gossip_records import MeanKey, MeanRecord
from gradientmail_core.protocol.parallel_transfers import transfer_each
from gradientmail_core.protocol.strict_json import Rejected
from gradientmail_core.tensors.model import FlatArray, Model
from gradientmail_core.tensors.schema import FragmentLayout, Schema
from gradientmail_core.utils.clock import DeadlineExceeded

MAX_ACTIVE_ROUNDS = 2
"""The current round and the one before it, whose means may still be computed while the current one trains."""
PAYLOAD_RETRY_SECONDS = 1.0
"""The pause between attempts to read the initial parameters, which another node may still upload or restore."""
UNMIXED_ROUNDS = 3
"""A crash or a join makes a round or two miss their averages. If this number in a row do, the rounds are too short."""


class _ActiveRound(NamedTuple):
    """A round whose uploads and downloads may still be in progress, and the task that runs them."""

    round: GossipRound
    task: asyncio.Task[None]


class GossipNode(NodeBase[GossipLearner]):
    """One process in a gossip run. It joins the run, and does the mailbox work for each round that its learner trains.

    A session or the simulator creates it, and calls it in the order that :class:`NodeBase` describes. Its methods run
    on the engine thread's event loop, except those that name the training thread.

    Raises :class:`ConfigurationError` for a ``role`` other than ``"both"`` or a ``syncer``, because gossip has no
    aggregators.
    """

    def __init__(
        self,
        host: Host,
        settings: FactoredGossip,
        *,
        min_nodes: int = 1,
        role: Role = "both",
        syncer: str | None = None,
    ) -> None:
        if role != "both" or syncer is not None:
            raise ConfigurationError(
                "Gossip has no aggregators, so role and syncer have no meaning.", "Leave them out, or use DiLoCo."
            )
        super().__init__(host, RunView(host), min_nodes=min_nodes)
        self._settings = settings
        self._context: GossipContext | None = None
        self._joined = Rejoin(0, ())
        self._rounds: list[_ActiveRound] = []
        self.is_alone = False
        """Whether this node expects no other one in its newest round. Any thread may read it."""
        self._unmixed_rounds = 0
        self._has_warned = False
        self._round_start: RoundStart | None = None
        self._round_started_at: float | None = None
        self._opening: asyncio.Task[None] | None = None
        self._opened = asyncio.Event()
        """Set once this node takes part in the round that its learner is in, or knows that it can't."""

    # -- joining -------------------------------------------------------------------------------------------

    async def join(
        self,
        found: FoundRun | None,
        schema: Schema,
        frozen: str | None,
        layouts: Sequence[FragmentLayout],
        parameters: Sequence[FlatArray],
        model: JoiningModel | None = None,
    ) -> Rejoin:
        """Join the run, and return its current round with the newest averaged parameters of each fragment.

        If ``found`` is None, the run is first created with ``parameters``. The node takes over the run's settings.
        :meth:`NodeBase.join` has the other arguments, and the errors for a run with another model or other settings.
        """
        keeping_alive = asyncio.ensure_future(self._heartbeats.keep_sending())
        try:
            if found is None:
                found = await create_run(
                    self._host, self._settings, schema, frozen, layouts, parameters,
                    model=model, start_task=self._start_task,
                )  # fmt: skip
            self._host.confine_writes(found.manifest)

            frozen = await accept_model(self._host, found, schema, frozen, model)
            own_settings = self._settings
            self._settings = check_same_run(found, own_settings, schema, frozen, self._host.mailbox.url)
            report_adopted(self._host, found, own_settings, self._settings, schema)

            await check_conditional_create(self._host)
            mailbox = adapt_mailbox(self._host, capabilities_from(found.manifest))
            self._host = replace(self._host, mailbox=mailbox)
            self.run_view.host = self._host
            run = GossipRun.from_manifest(found.manifest, found.layouts, self._settings)
            self._context = GossipContext(self._host, run, self.run_view, self._heartbeats)
            await self._heartbeats.list_nodes()
            self._joined = await _find_newest_round(self._context)
        finally:
            keeping_alive.cancel()
        self._run_has_commits = self._joined.round > 0
        return self._joined

    def start_training(self, model: Model, loop: EngineLoop, wake: Callable[[], None]) -> GossipLearner:
        """Write the run's parameters into ``model``, start the tasks and the first round, and return the learner.

        Called on the training thread. ``wake`` is called on any thread when the learner has a message, or a task fails.
        """
        learner = GossipLearner(
            model,
            self.layouts,
            self._settings,
            self._joined,
            on_round_start=lambda start: loop.call_soon(lambda: self.begin_round(start)),
            on_round_end=lambda end: loop.call_soon(lambda: self.exchange_gradients(end)),
            on_outer_step=self.report_outer_step,
            on_delivery=wake,
            on_last_mean=self.report_last_mean,
            is_alone=lambda: self.is_alone,
        )
        loop.call(lambda: self.start(learner, lambda failure: wake()))
        learner.start_first_round()
        return learner

    def start(self, learner: GossipLearner, on_failure: Callable[[BaseException], None]) -> None:
        """Connect the learner, start sending and listing heartbeats in the background, and emit ``RunJoined``.

        ``on_failure`` gets the first exception of a background task. The learner must start its first round afterwards.
        """
        self._learner = learner
        self._joined = Rejoin(0, ())  # frees the parameters that the node joined with
        self._on_failure = on_failure
        self.run_view.get_global_step = lambda: learner.state.global_step
        self._start_task(self._heartbeats.keep_sending())
        self._start_task(self._keep_listing())
        others = self.run_view.nodes.other_active_nodes()
        self.is_alone = not others
        state = learner.state
        url = self._host.mailbox.url
        self._host.emit(RunJoined(self.run_id, self._host.node, state.global_step, state.round, others, url))

    async def _keep_listing(self) -> None:
        """At each heartbeat interval, list all nodes' heartbeats and delete this node's old ones, until cancelled."""
        while True:
            await self._host.clock.sleep(self._host.add_jitter(self._host.timeouts.heartbeat_interval))
            await self._heartbeats.list_nodes()
            await self._heartbeats.delete_late_heartbeats()

    # -- rounds --------------------------------------------------------------------------------------------

    def begin_round(self, start: RoundStart) -> None:
        """Start the background work for a round that the learner has just begun, and time the previous round.

        The previous round's work continues, and that of older rounds is cancelled.
        """
        now = self._host.clock.now()
        if self._round_started_at is not None:
            self._require_context().timings.add_round(now - self._round_started_at)
        self._round_start = start
        self._round_started_at = now
        self._opened.clear()
        if self._opening is not None:
            self._opening.cancel()
        while len(self._rounds) >= MAX_ACTIVE_ROUNDS:
            self._rounds.pop(0).task.cancel()
        self._opening = self._start_task(self._open_round(start))

    async def _open_round(self, start: RoundStart) -> None:
        """Find or create the round's roster (list of members), and start the round's uploads and downloads.

        If the other nodes are far ahead or behind, the learner is told to move to their round instead. The node that
        creates the roster also deletes old rounds.
        """
        context = self._require_context()
        learner = self._learner
        assert learner is not None
        await self._heartbeats.list_nodes()
        match await find_or_create_roster(context, start.round):
            case RunAhead(round=round):
                learner.deliver(replace(await _find_newest_round(context), round=round))
            case RunBehind(round=round):
                learner.deliver(Renumber(start.round, round))
            case NoRoster(reason=reason):
                self.run_view.report_ignored(f"round {start.round}", reason)
            case RosterFound(roster=roster, listing=listing):
                gossip_round = GossipRound(context, roster, start, learner.deliver, learner.hurry)
                self.is_alone = gossip_round.is_alone
                self._rounds.append(_ActiveRound(gossip_round, self._start_task(gossip_round.run())))
                if listing is not None:
                    self._start_task(self._collect_garbage(listing, start.round))
        self._opened.set()

    async def _collect_garbage(self, listing: GossipListing, round: int) -> None:
        """Delete the objects of rounds long before ``round``, and the heartbeats of nodes that are gone."""
        await collect_garbage(self._require_context(), listing, round)
        await self._heartbeats.delete_expired_leases()

    def exchange_gradients(self, end: RoundEnd) -> None:
        """Start averaging a round's gradients with other nodes in the background. The learner waits for the result."""
        self._start_task(self._exchange_gradients(end))

    async def _exchange_gradients(self, end: RoundEnd) -> None:
        """Average a round's gradients with other nodes, and deliver the result to the learner.

        If the round can't be opened within the time-out, the learner gets its own gradients back.
        """
        assert self._learner is not None
        started = self._host.clock.now()
        gradients = end.gradients
        partners = tuple[str, ...]()
        with contextlib.suppress(DeadlineExceeded):
            await self._host.clock.within(self._settings.timeout, self._opened.wait())
        if self._rounds and self._rounds[-1].round.number == end.round:
            result = await self._rounds[-1].round.exchange_gradients(end)
            gradients = result.gradients
            partners = result.partners
        self._learner.deliver(MixedGradients(end.round, gradients, partners, self._host.clock.now() - started))

    def report_outer_step(self, step: OuterStep) -> None:
        """Emit the event for a finished round or a rejoin, and warn if averages keep coming too late.

        Called on the training thread.
        """
        if step.rejoined:
            self._host.emit(GossipRejoined(step.round, step.steps))
        else:
            global_step = self._learner.state.global_step if self._learner is not None else 0
            self._host.emit(
                GossipRoundFinished(
                    step.round,
                    global_step,
                    step.steps,
                    step.partners,
                    step.mixed_fragments,
                    step.waited,
                    0 if self.is_alone else len(self.run_view.nodes.other_active_nodes()),
                    step.averaged_with,
                )
            )
            self._warn_if_unmixed(step)

    def report_last_mean(self, others: tuple[str, ...]) -> None:
        """Emit the event that the model ends as an average with ``others``. Called on the training thread."""
        self._host.emit(GossipMeanLoaded(others))

    def _warn_if_unmixed(self, step: OuterStep) -> None:
        """Count the rounds in a row in which most averages came too late, and warn once if there are three."""
        has_company = not self.is_alone and self.run_view.nodes.other_active_nodes()
        should_mix = has_company and not isinstance(self._settings.mix1, Nothing)
        is_unmixed = should_mix and 2 * step.mixed_fragments < len(self.layouts)
        self._unmixed_rounds = self._unmixed_rounds + 1 if is_unmixed else 0
        if self._unmixed_rounds == UNMIXED_ROUNDS and not self._has_warned:
            self._has_warned = True
            logger.warning(
                "GradientMail: Most averages came too late for %d gossip rounds in a row, so the machines' models "
                "drift apart. Start a run with a larger sync_every, or use DiLoCo, which adapts to the connection.",
                UNMIXED_ROUNDS,
            )

    # -- status --------------------------------------------------------------------------------------------

    async def state_dict(self) -> dict[str, object]:
        """Return the run's id and the current round as plain JSON, for a checkpoint."""
        # Momentum and the start of the round are not kept, because the run has moved on when a checkpoint is loaded. A
        # restored node joins like a new one: only its inner optimizer and its position in the data are as they were.
        return {"version": 1, "algorithm": ALGORITHM_NAME, "run": self.run_id, "round": self.rounds_seen}

    @property
    def settings(self) -> FactoredGossip:
        """The node's settings. After :meth:`join`, they are those of the run."""
        return self._settings

    @property
    def run_id(self) -> str:
        """The run's id; empty before :meth:`join`."""
        return self._context.run.id if self._context is not None else ""

    @property
    def layouts(self) -> tuple[FragmentLayout, ...]:
        """The tensors of each of the run's fragments; empty before :meth:`join`."""
        return self._context.run.layouts if self._context is not None else ()

    @property
    def create_guarantee(self) -> CreateGuarantee:
        """The guarantee that the run's store gives when several nodes create the same object."""
        return self._require_context().run.manifest.create_guarantee

    @property
    def rounds_seen(self) -> int:
        """The number of the round that this node is in; 0 before training starts."""
        return self._learner.state.round if self._learner is not None else 0

    @property
    def merged_tokens(self) -> int:
        """The tokens of all nodes that are in the newest means, averaged over the fragments; 0 before joining."""
        if self._context is None:
            return 0
        means = [self._context.means.newest(layout.fragment) for layout in self.layouts]
        return sum(mean.tokens for mean in means if mean is not None) // max(len(means), 1)

    @property
    def batch_share(self) -> int | None:
        """This node's equal share of ``global_batch_size``, rounded up; None if that is not set."""
        batch_size = self._settings.global_batch_size
        return None if batch_size is None else math.ceil(batch_size / self.live_learners)

    def _divide_batch(self, nodes: Collection[str]) -> Mapping[str, int]:
        """Divide ``global_batch_size`` equally, and return each node's samples; nothing if that is not set."""
        batch_size = self._settings.global_batch_size
        return {} if batch_size is None else divide_batch(batch_size, dict.fromkeys(nodes, 0.0))

    def _require_context(self) -> GossipContext:
        """Return the state that :meth:`join` has set up. Calling this before joining fails an assertion."""
        assert self._context is not None, "join comes first"
        return self._context

    # -- leaving -------------------------------------------------------------------------------------------

    def prepare_to_leave(self, leaving: Leaving = FINISHED) -> None:
        """Tell the other nodes that this one is leaving, and limit how long its last round waits for averages."""
        self.run_view.leaving = leaving
        self._start_task(self._heartbeats.send("d"))
        self._start_task(self._limit_wait_for_mix())

    async def _limit_wait_for_mix(self) -> None:
        """Wait for the last round's averaged parameters, up to the time-out, then tell the learner to stop waiting."""
        assert self._learner is not None
        with contextlib.suppress(DeadlineExceeded):
            await self._host.clock.within(self._settings.timeout, self._wait_for_last_mix())
        self._learner.deliver(StopWaitingForMix())

    async def _wait_for_last_mix(self) -> None:
        """Wait until the current round's averaged starting parameters were delivered for all fragments.

        Returns as soon as it is clear that this node isn't a member of that round.
        """
        await self._opened.wait()
        if not self._rounds or self._round_start is None:
            return
        last = self._rounds[-1].round
        if last.number == self._round_start.round and last.is_member:
            await last.all_mixed.wait()

    async def leave(self, patience: float) -> None:
        """Stop all tasks, tell the other nodes that this one is gone, and emit ``SessionEnded``.

        If the learner has all final means, the node first waits up to ``patience`` seconds until they are stored in
        full.
        """
        if self._rounds and self._learner is not None and not self._learner.outstanding:
            with contextlib.suppress(DeadlineExceeded):
                await self._host.clock.within(patience, self._rounds[-1].round.wait_for_own_means())
            self._note_silent_nodes()
        await self.stop()
        await self._heartbeats.send("x")
        self._host.emit(SessionEnded(self._host.node, self.rounds_seen, ""))

    def _note_silent_nodes(self) -> None:
        """Mark the nodes that sent nothing during the last round as silent, and warn that the last average lacks them.

        So this node stops counting on them long before their leases expire.
        """
        if len(self._rounds) < 2:
            return
        previous, last = (active.round for active in self._rounds[-2:])
        nodes = self.run_view.nodes
        # No round waits for a node that has just joined, so it may have had no chance to answer.
        known_before = {member.node for member in previous.roster.members}
        nodes.silent = frozenset(last.find_silent_members() & known_before & {*nodes.other_active_nodes()})
        if nodes.silent:
            logger.warning(
                "GradientMail: The last average is without %s, from which nothing has come since the round began.",
                join_names(sorted(nodes.silent)),
            )


# -- the newest means --------------------------------------------------------------------------------------


async def load_newest_model(host: Host, run: GossipRun) -> tuple[list[FlatArray], int]:
    """Download the newest averaged parameters of a gossip run, without joining it or writing anything.

    Returns:
        The parameters of each fragment, and the run's step at the oldest of them. Each round counts as a whole one.
    """
    run_view = RunView(host)
    context = GossipContext(host, run, run_view, Heartbeats(run_view, lambda: 0))
    listing = await list_gossip(run_view)
    means = await transfer_each(run.layouts, lambda layout: _load_newest_mean(context, layout, listing))
    oldest_round = min(mean.round for mean in means)
    return [mean.values for mean in means], max(oldest_round, 0) * run.settings.sync_every


async def _find_newest_round(context: GossipContext) -> Rejoin:
    """Return the run's newest round, or 0 if it has none, and download each fragment's newest averaged parameters."""
    listing = await list_gossip(context.run_view)
    means = await transfer_each(context.run.layouts, lambda layout: _load_newest_mean(context, layout, listing))
    return Rejoin(await find_newest_roster(context, listing.rosters) or 0, tuple(mean.values for mean in means))


async def _load_newest_mean(context: GossipContext, layout: FragmentLayout, listing: GossipListing) -> MeanValues:
    """Download and cache a fragment's newest averaged parameters that can be read, or else its initial parameters."""
    for round in listing.means(layout.fragment):
        record = await read_mean(context, MeanKey(round, layout.fragment, full=True))
        mean = await load_mean(context, record) if isinstance(record, MeanRecord) else None
        if mean is not None and not isinstance(mean, Rejected):
            context.means.add(mean)
            return mean
    return await _load_initial_parameters(context, layout)


async def _load_initial_parameters(context: GossipContext, layout: FragmentLayout) -> MeanValues:
    """Download a fragment's initial parameters, and cache them as its first mean.

    Raises :class:`RunMismatch` if they stay unreadable for a lease time-out.
    """
    host = context.host
    section = context.run.manifest.parameters[layout.fragment]
    read = partial(get_section, host.mailbox, host.clock, section, layout)
    parameters = await read_until_lost(host, read, PAYLOAD_RETRY_SECONDS, jitter=True)
    if isinstance(parameters, Rejected):
        raise RunMismatch(
            f"The initial parameters at {host.mailbox.url} cannot be read: {section.key} is {parameters.reason}.",
            "Restore that object, or start a new run in another mailbox.",
        )
    mean = make_initial_mean(context.run, layout.fragment, parameters)
    context.means.add(mean)
    return mean
