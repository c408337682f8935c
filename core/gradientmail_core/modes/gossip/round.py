"""One round of one node: publish its start, average what it must average, and collect both mixes.

Only :meth:`GossipRound.exchange_gradients` makes training wait. All else runs beside it, and no part waits longer than
its deadline. A node that misses a mean continues from its own start, and the next mean brings it back to the others.

The mean of a fragment over all nodes is computed by one node, its *averager*. A node that leaves needs the mean of its
last start, so it computes every mean that its averager doesn't. The record is created only once, and all nodes use it.
"""

import asyncio
import contextlib
import math
from collections.abc import Callable, Coroutine, Iterable
from dataclasses import dataclass, replace

import numpy as np

from gradientmail_core.algorithms.gossip import Selection
from gradientmail_core.algorithms.gossip_partners import (
    All,
    Mix,
    Nothing,
    choose_partners,
    compute_mean,
    mean_squared_distance,
)
from gradientmail_core.events import DisagreementMeasured
from gradientmail_core.mailbox.base import Body
from gradientmail_core.membership.run_view import Waker
from gradientmail_core.modes.gossip.collecting import ShareRequest, collect_shares, refresh_nodes
from gradientmail_core.modes.gossip.context import GossipContext, MeanValues
from gradientmail_core.modes.gossip.learner import GlobalMean, Message, MixedStart, RoundEnd, RoundStart
from gradientmail_core.modes.gossip.roster import read_roster
from gradientmail_core.modes.gossip.shares import (
    DecodedShare,
    EncodedMean,
    UnknownBase,
    decode_share,
    encode_full_mean,
    encode_mean,
    encode_share,
    load_mean,
    read_mean,
)
from gradientmail_core.protocol.create_once import Created, CreateResult, create_once
from gradientmail_core.protocol.gossip_records import (
    MeanKey,
    MeanRecord,
    PayloadReference,
    RosterRecord,
    ShareKey,
    ShareKind,
)
from gradientmail_core.protocol.strict_json import Rejected
from gradientmail_core.tensors.model import FlatArray
from gradientmail_core.tensors.schema import FragmentLayout
from gradientmail_core.utils.clock import DeadlineExceeded

# These four are fractions of the usual length of a round.
FOLLOW_AFTER_FRACTION = 0.5
"""A node polls for signs that others wait for it only after this time, which saves requests early in the round."""
COLLECT_STARTS_FRACTION = 0.6
"""How long an averager waits for the starts. The rest of the round is for the mean's way back."""
EXPECTED_MEAN_FRACTION = 0.5
"""A mean is expected after this time at the latest, so that earlier slow means don't delay the polls past the round."""
TAKEOVER_FRACTION = 0.5
"""How long, beyond the time-out, a leaving node lets an averager take. The averager may still train its last round."""

FIRST_POLL_FRACTION = 0.8
"""The first poll for a mean comes after this fraction of the expected time, so that a faster mean is noticed too."""
COLLECT_GRADIENTS_FRACTION = 0.5
"""The fraction of the time-out for which an averager waits for gradients. The rest is for their mean's way back."""
MAX_PARALLEL_UPLOADS = 2
"""One fragment can be encoded while another is uploaded."""


@dataclass(frozen=True, slots=True, eq=False)
class ExchangeResult:
    """The outer gradients of all fragments after averaging (Mix2), and the other nodes whose gradients are in them."""

    gradients: tuple[FlatArray, ...]
    partners: tuple[str, ...]


class GossipRound:
    """One node's uploads, downloads and averaging for one gossip round.

    ``GossipNode`` creates it once the round's members are known, and runs :meth:`run` while the learner trains. All
    methods run on the engine thread's event loop.

    Args:
        context: The node and its run.
        roster: The round's members, and which of them computes each fragment's mean.
        start: The parameters with which this node begins the round.
        deliver: Passes a result to the learner.
        hurry: Makes the learner end the given round early.
    """

    def __init__(
        self,
        context: GossipContext,
        roster: RosterRecord,
        start: RoundStart,
        deliver: Callable[[Message], None],
        hurry: Callable[[int], None],
    ) -> None:
        self._context = context
        self._host = context.host
        self._me = context.host.node
        self._run = context.run
        self._settings = context.run.settings
        self._timings = context.timings
        self._start = start
        self._deliver = deliver
        self._hurry = hurry
        self.roster = roster
        self.number = roster.round
        self._started_at = context.host.clock.now()
        self._incarnations = {member.node: member.incarnation for member in roster.members}
        self.is_member = self._incarnations.get(self._me) == context.host.incarnation
        """False if the roster doesn't name this process. Then it receives means and publishes nothing."""
        self.all_mixed = asyncio.Event()
        """Set once the mixed starts of all fragments were delivered."""
        self.is_alone = self.is_member and roster.active == (self._me,)
        """True if this node expects no other one in the round."""
        self._unmixed_fragments = {layout.fragment for layout in context.run.layouts}
        self._own_shares: dict[ShareKey, DecodedShare | None] = {}
        """This node's shares as the others decode them; None for one that they would reject."""
        self._share_encoded = asyncio.Event()
        self._started_means: set[int] = set()
        self._finished_means: set[int] = set()
        self._received_means: dict[int, MeanRecord] = {}
        self._spreads: dict[int, float] = {}
        """For each fragment whose mean has arrived, the mean squared distance of the nodes' starts from it."""
        self._mean_wakers = {layout.fragment: Waker() for layout in context.run.layouts}

    async def run(self) -> None:
        """Upload this node's starting parameters, average those it is responsible for, and pass results to the learner.

        This runs in the background while the node trains. With ``follow``, it also ends the round early if others wait.
        """
        work: list[Coroutine[object, object, None]] = []
        fragments = range(len(self._run.layouts))
        if self.is_member:
            work.append(self._publish_starts())
            work += [self._average_starts(fragment) for fragment in fragments if self._must_average(fragment)]
            if not isinstance(self._settings.mix1, All | Nothing):
                work += [self._mix_start_with_partners(fragment) for fragment in fragments]
        work += [self._fetch_mean(fragment) for fragment in fragments]
        if self._settings.follow:
            work.append(self._hurry_when_waited_for())

        tasks = [asyncio.ensure_future(coroutine) for coroutine in work]
        try:
            await asyncio.gather(*tasks)
        finally:
            for task in tasks:
                task.cancel()

    def _must_average(self, fragment: int) -> bool:
        """Return whether this node is the one that averages the fragment over all nodes in this round."""
        return self.roster.mean and self.roster.averagers[fragment] == self._me

    def _choose_partners(self, mix: Mix, stage: int) -> tuple[str, ...]:
        """Return the other nodes that this one averages with in repetition number ``stage`` of a mix."""
        return choose_partners(mix, self._me, self.roster.active, self.roster.seed, stage)

    def _count_stages(self, mix: Mix) -> int:
        """Return how often a mix is repeated in a round: ``mixes_per_round`` with partners, and otherwise once."""
        return 1 if isinstance(mix, All | Nothing) else self._settings.mixes_per_round

    # -- shares --------------------------------------------------------------------------------------------

    async def _publish_starts(self) -> None:
        """Upload this node's starting parameters of every fragment, two at a time.

        Each node begins with another fragment, so that all averagers are busy.
        """
        members = sorted(self._incarnations)
        first = members.index(self._me) * len(self._run.layouts) // len(members)
        remaining = [*self._run.layouts[first:], *self._run.layouts[:first]][::-1]  # reversed for pop()

        async def publish_remaining() -> None:
            while remaining:
                layout = remaining.pop()
                # Only a difference is rounded, and the run must hold exactly what a node has trained alone.
                base = None if self.is_alone else self._context.means.newest(layout.fragment)
                await self._publish_share("start", 0, layout, self._start.starts[layout.fragment], base)

        await asyncio.gather(*(publish_remaining() for _ in range(MAX_PARALLEL_UPLOADS)))

    async def _publish_share(
        self, kind: ShareKind, stage: int, layout: FragmentLayout, values: FlatArray, base: MeanValues | None = None
    ) -> None:
        """Encode and upload this node's parameters or gradient of a fragment, as a difference to ``base`` if given.

        The node keeps the rounded values for its own averages, and can use them before the upload has ended.
        """
        key = ShareKey(self.number, kind, layout.fragment, self._me, stage)

        def encode() -> tuple[Body, DecodedShare | UnknownBase | Rejected]:
            body = encode_share(self._context, key, layout, values, base, self._start.steps, self._start.tokens)
            return body, decode_share(self._context, key, layout, self._host.incarnation, body)

        body, own_share = await self._host.clock.compute(encode)
        self._own_shares[key] = own_share if isinstance(own_share, DecodedShare) else None
        self._share_encoded.set()
        await self._host.mailbox.put(key.path, body)

    async def _wait_for_own_share(self, kind: ShareKind, stage: int, fragment: int) -> DecodedShare | None:
        """Wait until this node's own upload is encoded, and return it as others decode it; None if it is invalid."""
        key = ShareKey(self.number, kind, fragment, self._me, stage)
        while key not in self._own_shares:
            self._share_encoded.clear()
            await self._share_encoded.wait()
        return self._own_shares[key]

    async def _collect_shares(
        self, kind: ShareKind, stage: int, layout: FragmentLayout, nodes: tuple[str, ...], seconds: float
    ) -> dict[str, DecodedShare]:
        """Return by node the parameters or gradients that ``nodes`` upload within ``seconds``, and this node's own.

        Invalid ones are left out. The time begins once this node's own share is encoded.
        """
        own_share = await self._wait_for_own_share(kind, stage, layout.fragment)
        keys = {node: ShareKey(self.number, kind, layout.fragment, node, stage) for node in nodes if node != self._me}
        request = ShareRequest(keys, layout, self._incarnations, self.roster.active)
        shares = await collect_shares(self._context, request, seconds)
        return shares if own_share is None else shares | {self._me: own_share}

    async def _average(self, layout: FragmentLayout, shares: dict[str, DecodedShare]) -> FlatArray:
        """Return the element-wise mean of some nodes' uploads, from the compute thread; zeros if there are none."""
        decoders = [shares[node].decode for node in sorted(shares)]
        mean = np.zeros(layout.size, np.float32)
        if decoders:
            await self._host.clock.compute(lambda: compute_mean(decoders, mean))
        return mean

    # -- the mean over all nodes ---------------------------------------------------------------------------

    async def _average_starts(self, fragment: int) -> None:
        """Average a fragment's starting parameters over all nodes and publish the mean, as the fragment's averager.

        It waits for the other nodes for a part of a usual round, or for the time-out if no round was timed yet.
        """
        round_seconds = self._timings.round
        seconds = self._settings.timeout if round_seconds is None else COLLECT_STARTS_FRACTION * round_seconds
        await self._make_mean(fragment, seconds)

    async def _make_mean(self, fragment: int, seconds: float) -> None:
        """Average the starting parameters of a fragment that arrive within ``seconds``, and publish the mean.

        It is published as a change, and then in full. If another node has created the record first, that node's mean
        counts. A second call for the same fragment does nothing.
        """
        if fragment in self._started_means:
            return
        self._started_means.add(fragment)
        layout = self._run.layouts[fragment]
        shares = await self._collect_shares("start", 0, layout, tuple(self._incarnations), seconds)
        if not shares:
            return

        nodes = tuple(sorted(shares))
        decoders = [shares[node].decode for node in nodes]
        base = self._context.means.newest(fragment)
        assert base is not None, "a node joins with a mean of every fragment"
        tokens = sum(share.tokens for share in shares.values()) + base.tokens

        # A change would be rounded. So such a mean is its own base, and other nodes read it in full.
        is_own_training = self.is_alone and nodes == (self._me,)

        def compute() -> tuple[EncodedMean, float]:
            values = np.empty(layout.size, np.float32)
            compute_mean(decoders, values)
            origin = replace(base, values=values.copy()) if is_own_training else base
            encoded = encode_mean(self._context, self.number, fragment, values, origin, tokens)
            return encoded, mean_squared_distance(decoders, encoded.mean.values)

        encoded, spread = await self._host.clock.compute(compute)

        # The payload comes before the record that names it.
        await self._host.mailbox.put(encoded.change.key, encoded.change_body)
        record = MeanRecord(
            run=self._run.id,
            round=self.number,
            fragment=fragment,
            node=self._me,
            nonce=self._host.new_nonce(),
            participants=nodes,
            name=encoded.mean.name,
            payload=encoded.change,
            base=encoded.mean.name if is_own_training else base.name,
            spread=spread,
            tokens=tokens,
        )
        outcome = await self._create_record(MeanKey(self.number, fragment), record)
        if isinstance(outcome, Created):
            self._context.means.add(encoded.mean)  # so that _fetch_mean doesn't download it
        self._mean_wakers[fragment].wake()
        if isinstance(outcome, Created):
            await self._publish_full_mean(record, encoded.full, encoded.full_body)
        self._finished_means.add(fragment)

    async def _create_record(self, key: MeanKey, record: MeanRecord) -> CreateResult:
        """Store the record of a mean unless one exists at ``key``, and return whether this node's was the first."""
        return await create_once(self._host.mailbox, self._host.clock, key.path, record.encode())

    async def _publish_full_mean(self, record: MeanRecord, payload: PayloadReference, body: Body) -> None:
        """Upload the complete values of the mean that ``record`` describes as a change, and then a record for them.

        Nodes that lack the earlier mean, which the change applies to, need this form.
        """
        await self._host.mailbox.put(payload.key, body)
        full = replace(record, node=self._me, nonce=self._host.new_nonce(), payload=payload, base=None)
        await self._create_record(MeanKey(self.number, record.fragment, full=True), full)

    async def _fetch_mean(self, fragment: int) -> None:
        """Poll until a fragment's mean over all nodes can be read, and pass it to the learner.

        A leaving node computes the mean itself if no other node does so in time. In a round without a mean over all
        nodes, polling only begins once this node is leaving.
        """
        timings = self._timings
        view = self._context.run_view

        # Wait until the mean can be expected.
        if self.roster.mean and timings.mean is not None and not self._must_average(fragment):
            expected = timings.mean
            if timings.round is not None:
                expected = min(expected, EXPECTED_MEAN_FRACTION * timings.round)
            await self._host.clock.sleep(FIRST_POLL_FRACTION * expected)
        while not self.roster.mean and not view.leaving:
            await self._host.clock.sleep(timings.max_poll_seconds)

        asked_at = self._host.clock.now()
        left_at = None
        is_timed = False
        while True:
            record = await read_mean(self._context, MeanKey(self.number, fragment))
            if isinstance(record, MeanRecord):
                if not is_timed:
                    timings.add_mean(self._host.clock.now() - self._started_at)
                    is_timed = True
                if await self._receive_mean(record):
                    self._received_means[fragment] = record
                    return
            if record is not None:
                # The change can't be used, for example because this node lacks its base.
                full = await read_mean(self._context, MeanKey(self.number, fragment, full=True))
                if isinstance(full, MeanRecord) and await self._receive_mean(full):
                    return

            now = self._host.clock.now()
            if view.leaving and self.is_member:
                left_at = now if left_at is None else left_at
                await refresh_nodes(self._context, now - left_at)
                if record is None and now >= left_at + self._choose_takeover_delay(fragment):
                    await self._make_mean(fragment, self._settings.timeout)
            await self._mean_wakers[fragment].wait(self._host.clock, self._choose_pause(asked_at))

    def _choose_pause(self, asked_at: float) -> float:
        """Return the seconds to sleep before the next poll, with jitter. They grow with the time since ``asked_at``."""
        return self._host.add_jitter(self._timings.pause(self._host.clock.now() - asked_at))

    def _choose_takeover_delay(self, fragment: int) -> float:
        """Return how many seconds a leaving node waits for a fragment's averager before it does that work itself.

        It is 0 if the averager is gone, or if the round has no mean over all nodes.
        """
        averager = self.roster.averagers[fragment]
        unavailable = self._context.run_view.nodes.unavailable_reason(averager, self._started_at) is not None
        if unavailable or not self.roster.mean:
            return 0.0
        return self._settings.timeout + TAKEOVER_FRACTION * (self._timings.round or 0.0)

    async def _receive_mean(self, record: MeanRecord) -> bool:
        """Load the averaged parameters that ``record`` names, cache them, and pass them to the learner.

        Once all fragments' means are there, an event reports how far the nodes are apart. Returns False if the values
        are invalid, or a change to a mean that this node lacks.
        """
        means = self._context.means
        view = self._context.run_view
        can_decode = (
            record.base is None or means.find(record.fragment, record.base) or means.find(record.fragment, record.name)
        )
        if not can_decode:
            return False  # the full mean follows
        mean = await load_mean(self._context, record)
        if isinstance(mean, Rejected):
            view.report_ignored(record.payload.key, mean.reason)
            return False

        means.add(mean)
        view.nodes.mark_active(record.participants)
        others = self._list_others(record.participants)
        self._deliver(GlobalMean(self.number, record.fragment, mean.values, others))
        if isinstance(self._settings.mix1, All):
            self._deliver_mixed_start(record.fragment, mean.values, others)

        self._spreads[record.fragment] = record.spread
        if len(self._spreads) == len(self._run.layouts):
            distance = math.sqrt(sum(self._spreads.values()) / self._run.parameter_count)
            self._host.emit(DisagreementMeasured(self.number, distance))
        return True

    def _list_others(self, nodes: Iterable[str]) -> tuple[str, ...]:
        """Return the names in ``nodes`` without this node's own, sorted."""
        return tuple(sorted(node for node in nodes if node != self._me))

    def _deliver_mixed_start(self, fragment: int, parameters: FlatArray, others: tuple[str, ...]) -> None:
        """Pass a fragment's averaged starting parameters to the learner. Set :attr:`all_mixed` after the last one."""
        self._deliver(MixedStart(self.number, fragment, parameters, others))
        self._unmixed_fragments.discard(fragment)
        if not self._unmixed_fragments:
            self.all_mixed.set()

    def find_silent_members(self) -> set[str]:
        """Return the round's other members that have shown no sign of life since it began: no upload, no heartbeat."""
        nodes = self._context.run_view.nodes
        return {
            node
            for node in self._list_others(self._incarnations)
            if nodes.known.seen_at.get(node, -math.inf) <= self._started_at
        }

    async def wait_for_own_means(self) -> None:
        """Wait until all means that this node computes are published, and all that it received exist in full."""
        await asyncio.gather(*(self._ensure_full_mean(record) for record in self._received_means.values()))
        while self._finished_means < self._started_means:
            await self._host.clock.sleep(self._timings.pause(0.0))

    async def _ensure_full_mean(self, record: MeanRecord) -> None:
        """Wait until the mean of ``record`` is stored in full, and upload it if its averager takes too long.

        Nodes that join later need that form.
        """
        key = MeanKey(self.number, record.fragment, full=True)
        asked_at = self._host.clock.now()
        publish_at = asked_at + self._choose_takeover_delay(record.fragment)
        while await read_mean(self._context, key) is None:
            mean = self._context.means.find(record.fragment, record.name)
            if mean is not None and self._host.clock.now() >= publish_at:
                await self._publish_full_mean(record, *encode_full_mean(self._context, mean))
            await self._host.clock.sleep(self._choose_pause(asked_at))

    # -- Mix1 with some nodes ------------------------------------------------------------------------------

    async def _mix_start_with_partners(self, fragment: int) -> None:
        """Average a fragment's starting parameters with those of random partners, and pass the result to the learner.

        With ``mixes_per_round`` above 1, the result is uploaded and averaged again with new partners.
        """
        layout = self._run.layouts[fragment]
        mix = self._settings.mix1
        seconds = self._settings.timeout if self._timings.round is None else self._timings.round
        others: tuple[str, ...] = ()
        for stage in range(1, self._count_stages(mix) + 1):
            shares = await self._collect_shares(
                "start", stage - 1, layout, self._choose_partners(mix, stage - 1), seconds
            )
            mixed = await self._average(layout, shares)
            others = self._list_others({*others, *shares})
            if stage == self._count_stages(mix):
                self._deliver_mixed_start(fragment, mixed, others)
            else:
                self._deliver(MixedStart(self.number, fragment, mixed, others))  # the round may end before the last one
                await self._publish_share("start", stage, layout, mixed, self._context.means.newest(fragment))

    # -- following the others ------------------------------------------------------------------------------

    async def _hurry_when_waited_for(self) -> None:
        """Poll until other nodes have begun the next round or await this node's gradient, then end the round early."""
        if not await self._has_roster(self.number + 1):
            round_seconds = self._timings.round
            pause = self._timings.max_poll_seconds
            await self._host.clock.sleep(0.0 if round_seconds is None else FOLLOW_AFTER_FRACTION * round_seconds)
            while not await self._is_waited_for():
                await self._host.clock.sleep(self._host.add_jitter(pause))
        self._hurry(self.number)

    async def _has_roster(self, round: int) -> bool:
        """Return whether some node has begun ``round``, which a valid roster (list of members) in the mailbox shows."""
        return isinstance(await read_roster(self._context, round), RosterRecord)

    async def _is_waited_for(self) -> bool:
        """Return whether another node has begun the next round, or a partner has already uploaded its gradient."""
        if await self._has_roster(self.number + 1):
            return True
        fragment = next((number for number, part in enumerate(self._run.selections) if part is not None), None)
        if not self._has_partners or fragment is None:
            return False
        mix2 = self._settings.mix2
        # If all nodes mix, only the roster's creator is asked: it was the first to begin the round.
        watched_nodes = [self.roster.node] if isinstance(mix2, All) else self._choose_partners(mix2, 0)
        for node in watched_nodes:
            key = ShareKey(self.number, "grad", fragment, node).path
            # A listing shows that the gradient is there without downloading it.
            if node != self._me and key in [entry.key async for entry in self._host.mailbox.list(key)]:
                return True
        return False

    @property
    def _has_partners(self) -> bool:
        """True if this node exchanges gradients with others in this round."""
        return self.is_member and self._settings.is_blocking and len(self.roster.active) > 1

    # -- Mix2 ----------------------------------------------------------------------------------------------

    async def exchange_gradients(self, end: RoundEnd) -> ExchangeResult:
        """Average this node's outer gradients with those of other nodes, in place, or keep them if none answers.

        This takes no longer than the settings' time-out, and ends early when the others have finished another round. So
        a node whose partner died doesn't fall behind so far that it must join the others again.
        """
        partners: set[str] = set()
        if self._has_partners:
            mixing = asyncio.gather(
                *(
                    self._mix_gradient(selection, end.gradients[fragment], partners)
                    for fragment, selection in enumerate(self._run.selections)
                    if selection is not None
                )
            )
            falling_behind = asyncio.ensure_future(self._wait_until_behind())
            try:
                await asyncio.wait((mixing, falling_behind), return_when=asyncio.FIRST_COMPLETED)
            finally:
                mixing.cancel()
                falling_behind.cancel()
                outcomes = await asyncio.gather(mixing, falling_behind, return_exceptions=True)
            for outcome in outcomes:
                if isinstance(outcome, Exception):
                    raise outcome
        return ExchangeResult(end.gradients, tuple(sorted(partners)))

    async def _wait_until_behind(self) -> None:
        """Wait until another node has begun the round after the next one, so that this node is two rounds behind."""
        while not await self._has_roster(self.number + 2):
            await self._host.clock.sleep(self._timings.max_poll_seconds)

    async def _mix_gradient(self, selection: Selection, gradient: FlatArray, partners: set[str]) -> None:
        """Average the selected tensors of a fragment's ``gradient`` with other nodes in place, until the time-out.

        The names of the nodes that took part are added to ``partners``.
        """
        mix = self._mix_gradient_over_all if isinstance(self._settings.mix2, All) else self._mix_gradient_with_partners
        with contextlib.suppress(DeadlineExceeded):
            await self._host.clock.within(self._settings.timeout, mix(selection, gradient, partners))

    async def _mix_gradient_with_partners(self, selection: Selection, gradient: FlatArray, partners: set[str]) -> None:
        """Upload the selected tensors of ``gradient``, and replace them with their average over some random partners.

        That is repeated ``mixes_per_round`` times. The nodes that answered are added to ``partners``.
        """
        layout = selection.layout
        mix = self._settings.mix2
        values = _read_selection(gradient, selection)
        for stage in range(self._count_stages(mix)):
            publishing = asyncio.ensure_future(self._publish_share("grad", stage, layout, values))
            try:
                shares = await self._collect_shares(
                    "grad", stage, layout, self._choose_partners(mix, stage), self._settings.timeout
                )
                values = await self._average(layout, shares)
                _write_selection(gradient, selection, values)
                partners.update(shares.keys() - {self._me})
                await publishing
            finally:
                publishing.cancel()

    async def _mix_gradient_over_all(self, selection: Selection, gradient: FlatArray, partners: set[str]) -> None:
        """Upload the selected tensors of ``gradient``, and replace them with their average over all nodes.

        The fragment's averager computes and uploads that average, and every node downloads it. If it arrives, all other
        active members are added to ``partners``.
        """
        layout = selection.layout
        averager = self.roster.averagers[layout.fragment]
        publishing = asyncio.ensure_future(self._publish_share("grad", 0, layout, _read_selection(gradient, selection)))
        try:
            if averager == self._me:
                seconds = COLLECT_GRADIENTS_FRACTION * self._settings.timeout
                shares = await self._collect_shares("grad", 0, layout, self.roster.active, seconds)
                await self._publish_share("mix2", 0, layout, await self._average(layout, shares))
            key = ShareKey(self.number, "mix2", layout.fragment, averager)
            request = ShareRequest({averager: key}, layout, self._incarnations, (averager,))
            means = await collect_shares(self._context, request, self._settings.timeout)
            if means:
                _write_selection(gradient, selection, await self._average(layout, means))
                partners.update(node for node in self.roster.active if node != self._me)
            await publishing
        finally:
            publishing.cancel()


def _read_selection(gradient: FlatArray, selection: Selection) -> FlatArray:
    """Return a copy of the selected tensors of a fragment's ``gradient``, packed into one array."""
    return np.concatenate([gradient[start:stop] for start, stop in selection.spans])


def _write_selection(gradient: FlatArray, selection: Selection, values: FlatArray) -> None:
    """Copy packed ``values`` back to the places of the selected tensors in a fragment's ``gradient``."""
    offset = 0
    for start, stop in selection.spans:
        gradient[start:stop] = values[offset : offset + stop - start]
        offset += stop - start
