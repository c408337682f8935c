"""One round of one node. The test writes the shares of all other nodes."""

import asyncio
from dataclasses import replace

import numpy as np
import pytest

from gradientmail_core.algorithms.gossip_partners import Pair, Peers
from gradientmail_core.events import DisagreementMeasured, ObjectIgnored
from gradientmail_core.membership.learner_interface import FINISHED
from gradientmail_core.modes.gossip.context import MeanCache
from gradientmail_core.modes.gossip.learner import GlobalMean, MixedStart, RoundEnd, RoundStart
from gradientmail_core.modes.gossip.round import GossipRound
from gradientmail_core.modes.gossip.shares import decode_share, encode_mean, encode_share, load_mean, read_mean
from gradientmail_core.protocol.gossip_records import MeanKey, MeanRecord, RosterKey, ShareKey
from tests.core.modes.gossip.parts import EXACT, make_roster, see

PAIRS = replace(EXACT, mix1=Peers(2), mix2=Pair())


class Bench:
    """Round 3 of node ``a``, which starts with all parameters at 3."""

    def __init__(self, gossip, context, nodes="ab", **roster):
        self.gossip, self.context = gossip, context
        self.messages, self.hurried = [], []
        see(context, *nodes, incarnation=context.host.incarnation)
        starts = tuple(np.full(layout.size, 3.0, np.float32) for layout in context.run.layouts)
        self.round = GossipRound(
            context,
            make_roster(context, 3, tuple(nodes), **roster),
            RoundStart(3, starts, 20, 160),
            self.messages.append,
            self.hurried.append,
        )

    @classmethod
    async def create(cls, gossip, settings=EXACT, **options):
        return cls(gossip, await gossip.join("a", settings), **options)

    async def run(self, seconds):
        """Let the round run for some seconds."""
        task = asyncio.ensure_future(self.round.run())
        await asyncio.sleep(seconds)
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)

    async def publish(self, node, kind, value, fragment=None, stage=0):
        """Publish a share in another node's name."""
        for layout in self.context.run.layouts:
            if fragment in (None, layout.fragment):
                key = ShareKey(3, kind, layout.fragment, node, stage)
                base = self.context.means.newest(layout.fragment) if kind == "start" else None
                values = np.full(layout.size, value, np.float32)
                body = encode_share(self.context, key, layout, values, base, 20, 100)
                await self.gossip.mailbox.put(key.path, body)

    async def exchange(self, value=1.0):
        """The values of all gradients after Mix2, the partners, and the seconds it took."""
        started = self.gossip.loop.time()
        gradients = tuple(np.full(layout.size, value, np.float32) for layout in self.context.run.layouts)
        result = await self.round.exchange_gradients(RoundEnd(3, gradients))
        mixed = {float(value) for gradient in result.gradients for value in gradient}
        return mixed, result.partners, self.gossip.loop.time() - started

    def delivered(self, kind):
        """The value of each fragment in the messages of one kind."""
        return {
            message.fragment: float(message.parameters[0]) for message in self.messages if isinstance(message, kind)
        }


async def test_averager_publishes_the_mean(gossip):
    bench = await Bench.create(gossip, averagers=("a", "a"))
    await bench.publish("b", "start", 5.0)
    await bench.run(4.0)
    record = await read_mean(bench.context, MeanKey(3, 0))
    assert record.participants == ("a", "b") and record.tokens == 260
    assert bench.delivered(GlobalMean) == bench.delivered(MixedStart) == {0: 4.0, 1: 4.0}
    assert gossip.events(DisagreementMeasured) == [DisagreementMeasured(3, pytest.approx(1.0))]


async def test_averager_does_not_download_its_own_mean(gossip, monkeypatch):
    bench = await Bench.create(gossip, averagers=("a", "a"))
    await bench.publish("b", "start", 5.0)
    downloads, get = [], gossip.mailbox.get

    async def record_and_get(key, *arguments, **options):
        downloads.append(key)
        return await get(key, *arguments, **options)

    monkeypatch.setattr(gossip.mailbox, "get", record_and_get)
    await bench.run(4.0)
    assert bench.delivered(GlobalMean) == {0: 4.0, 1: 4.0}
    assert downloads and not [key for key in downloads if key.startswith("blobs/")]


async def test_averager_leaves_out_a_missing_start(gossip):
    bench = await Bench.create(gossip, averagers=("a", "a"), nodes="abc")
    bench.context.timings.add_round(8.0)
    await bench.publish("b", "start", 5.0)
    await bench.run(7.0)
    assert bench.delivered(GlobalMean) == {0: 4.0, 1: 4.0}


async def test_fragment_of_a_dead_averager_is_not_mixed(gossip):
    bench = await Bench.create(gossip, averagers=("a", "b"))
    await bench.publish("b", "start", 5.0)
    await bench.run(100.0)
    assert bench.delivered(MixedStart) == {0: 4.0}


async def test_leaving_node_makes_missing_means(gossip):
    bench = await Bench.create(gossip, averagers=("b", "b"))
    bench.context.run_view.leaving = FINISHED
    await bench.publish("b", "start", 5.0)
    await bench.run(60.0)
    assert bench.delivered(GlobalMean) == {0: 4.0, 1: 4.0}


async def test_leaving_node_publishes_a_missing_full_mean(gossip):
    bench = await Bench.create(gossip, averagers=("b", "b"))
    context = bench.context
    for layout in context.run.layouts:
        base = context.means.newest(layout.fragment)
        encoded = encode_mean(context, 3, layout.fragment, np.full(layout.size, 4.0, np.float32), base, 9)
        await gossip.mailbox.put(encoded.change.key, encoded.change_body)
        record = MeanRecord(
            context.run.id, 3, layout.fragment, "b", "0f", ("a", "b"), encoded.mean.name, encoded.change, base.name,
            spread=0.0, tokens=9,
        )  # fmt: skip
        await gossip.mailbox.create(MeanKey(3, layout.fragment).path, record.encode())
    await bench.run(5.0)
    await bench.round.wait_for_own_means()
    record = await read_mean(context, MeanKey(3, 1, full=True))
    assert set((await load_mean(replace(context, means=MeanCache()), record)).values) == {4.0}


async def test_other_process_of_a_member_only_receives(gossip):
    member = await Bench.create(gossip)
    context = replace(member.context, host=replace(member.context.host, incarnation="0c" * 8))
    guest = Bench(gossip, context)
    guest.round = GossipRound(
        context, member.round.roster, guest.round._start, guest.messages.append, guest.hurried.append
    )
    await member.publish("b", "start", 5.0)
    await asyncio.gather(guest.run(30.0), member.run(30.0))
    assert not guest.round.is_member and guest.delivered(MixedStart) == {0: 4.0}
    assert await guest.exchange() == ({1.0}, (), 0.0)


async def test_newcomer_uses_the_full_mean(gossip):
    bench = await Bench.create(gossip)
    newcomer = Bench(gossip, replace(bench.context, means=MeanCache()))
    newcomer.round.is_member = False
    await bench.publish("b", "start", 5.0)
    await asyncio.gather(newcomer.run(30.0), bench.run(30.0))
    assert newcomer.delivered(MixedStart) == {0: 4.0} and not gossip.events(ObjectIgnored)


async def test_partial_mix1_needs_no_averager(gossip):
    bench = await Bench.create(gossip, PAIRS, nodes="abc", mean=False)
    await bench.publish("b", "start", 5.0)
    await bench.publish("c", "start", 7.0)
    await bench.run(10.0)
    assert (bench.delivered(MixedStart), bench.delivered(GlobalMean)) == ({0: 5.0, 1: 5.0}, {})


async def test_second_mix_continues_from_the_first(gossip):
    bench = await Bench.create(gossip, replace(PAIRS, mixes_per_round=2), mean=False)
    await bench.publish("b", "start", 5.0)
    await bench.publish("b", "start", 6.0, stage=1)
    await bench.run(10.0)
    assert bench.delivered(MixedStart) == {0: 5.0, 1: 5.0}


async def test_pair_averages_both_gradients(gossip):
    bench = await Bench.create(gossip, PAIRS)
    await bench.publish("b", "grad", 4.0)
    mixed, partners, seconds = await bench.exchange(1.0)
    assert (mixed, partners) == ({2.5}, ("b",)) and seconds < 1.0


async def test_both_nodes_of_a_pair_get_the_same_bytes(gossip):
    bench = await Bench.create(gossip, replace(PAIRS, delta_codec="INT4"))
    context, (layout, other_layout) = bench.context, bench.context.run.layouts
    rng = np.random.default_rng(0)
    ours, theirs = (rng.standard_normal(layout.size).astype(np.float32) for _ in range(2))
    key = ShareKey(3, "grad", 0, "b")
    their_body = encode_share(context, key, layout, theirs, None, 20, 160)
    await gossip.mailbox.put(key.path, their_body)
    await bench.publish("b", "grad", 0.0, fragment=1)
    result = await bench.round.exchange_gradients(RoundEnd(3, (ours, np.zeros(other_layout.size, np.float32))))
    our_body = await gossip.mailbox.get(ShareKey(3, "grad", 0, "a").path)
    total = np.zeros(layout.size, np.float64)
    for node, body in (("a", our_body), ("b", their_body)):
        values = np.empty(layout.size, np.float32)
        decode_share(context, replace(key, node=node), layout, None, body).decode(0, layout.size, values)
        total += values
    assert result.gradients[0].tobytes() == (total / 2).astype(np.float32).tobytes()


async def test_missing_partner_costs_only_the_timeout(gossip):
    bench = await Bench.create(gossip, PAIRS)
    mixed, partners, seconds = await bench.exchange(1.0)
    assert (mixed, partners) == ({1.0}, ()) and seconds <= PAIRS.timeout + 0.01


async def test_silent_store_costs_only_the_timeout(gossip):
    context = await gossip.join("a", PAIRS)

    class SilentMailbox(type(gossip.mailbox)):
        async def put(self, key, body):
            await asyncio.sleep(1e6)

    bench = Bench(gossip, replace(context, host=replace(context.host, mailbox=SilentMailbox("silent"))))
    _, partners, seconds = await bench.exchange(1.0)
    assert partners == () and seconds <= PAIRS.timeout + 0.01


@pytest.mark.parametrize("averager", ["a", "b"])
async def test_averager_mixes_the_gradients_of_all_nodes(gossip, averager):
    bench = await Bench.create(gossip, averagers=(averager, averager))
    await bench.publish("b", "grad", 4.0)
    if averager == "b":
        await bench.publish("b", "mix2", 2.5)
    mixed, partners, seconds = await bench.exchange(1.0)
    assert (mixed, partners) == ({2.5}, ("b",)) and seconds < 1.0


async def test_mix2_covers_only_selected_tensors(gossip):
    bench = await Bench.create(gossip, replace(PAIRS, mix2_on=("@blocks:4",)))
    for selection in bench.context.run.selections:
        key = ShareKey(3, "grad", selection.layout.fragment, "b")
        values = np.full(selection.layout.size, 4.0, np.float32)
        body = encode_share(bench.context, key, selection.layout, values, None, 20, 160)
        await gossip.mailbox.put(key.path, body)
    gradients = tuple(np.ones(layout.size, np.float32) for layout in bench.context.run.layouts)
    await bench.round.exchange_gradients(RoundEnd(3, gradients))
    values = {
        piece.name: float(gradient[piece.offset])
        for layout, gradient in zip(bench.context.run.layouts, gradients, strict=True)
        for piece in layout.pieces
    }
    assert {name for name, value in values.items() if value == 2.5} == {f"block.{n}.weight" for n in range(4)}
    assert set(values.values()) == {1.0, 2.5}


@pytest.mark.parametrize("sign", ["roster", "gradient"])
async def test_node_that_others_wait_for_is_hurried(gossip, sign):
    bench = await Bench.create(gossip, replace(PAIRS, follow=True))
    running = asyncio.ensure_future(bench.run(12.0))
    await asyncio.sleep(6.0)
    assert not bench.hurried
    if sign == "roster":
        await gossip.mailbox.create(RosterKey(4).path, make_roster(bench.context, 4, ("a", "b")).encode())
    else:
        await bench.publish("b", "grad", 1.0)
    await running
    assert bench.hurried == [3]
