import asyncio
import random
import zlib

import pytest

from gradientmail_core.job.shard_division import Readers
from gradientmail_core.job.shard_log import ShardLog
from gradientmail_core.mailbox import MemoryMailbox
from gradientmail_core.protocol.shard_records import Division, Request, Span, division_key, encode_divisions
from gradientmail_core.protocol.step_sets import NO_STEPS, StepSet


@pytest.mark.parametrize("seed", range(20))
async def test_racing_nodes_give_each_sample_to_one_step(seed, clock):
    class Slow(MemoryMailbox):
        async def create(self, key, body):
            await clock.sleep(draw.random())
            return await super().create(key, body)

    async def train(name):
        log = ShardLog(mailbox, clock, group.create_task)
        while claim := [free.pop() for _ in range(min(len(free), 3))]:
            ends = ()
            while claim:
                request = Request(4, len(lengths), Division(), len(lengths), mixed=1 + seed % 8, ends=ends)
                [division] = await log.deal([request], Readers(name, "abcd", 4), claim, StepSet.of(trained))
                spans = division.steps[claim[0]]
                if not (ends := tuple((one.name, lengths[one.part]) for one in spans if one.stop > lengths[one.part])):
                    await clock.sleep(draw.random())
                    trained[claim.pop(0)] = [
                        (*one.name, place) for one in spans for place in range(one.start, one.stop)
                    ]

    draw, mailbox, trained = random.Random(seed), Slow(), {}
    lengths = {part: 2 * draw.randrange(15) for part in range(1, 3 + seed % 7)}
    free = list(range(sum(lengths.values()) // 2))[::-1]
    async with asyncio.TaskGroup() as group:
        for name in "abcd":
            group.create_task(train(name))

    expected = [(lap, part, place) for lap in range(2) for part, length in lengths.items() for place in range(length)]
    assert sorted(sample for samples in trained.values() for sample in samples) == expected


@pytest.mark.parametrize(
    "body",
    [b"garbage", zlib.compress(b"[{}]"), zlib.compress(b"[" * 10**5)]
    + [
        encode_divisions([Division(steps={1: (span,)})])
        for span in (Span(0, 9, 0, 4), Span(0, 1, 0, 2**50), Span(-1, 1))
    ],
    ids=range(6),
)
async def test_invalid_record_is_skipped(body, clock):
    async def deal(step):
        log = ShardLog(mailbox, clock, asyncio.ensure_future)
        return (await log.deal([Request(4, 2, Division(), 2)], Readers("a", "a", 1), [step], NO_STEPS))[0].steps[step]

    mailbox = MemoryMailbox()
    await deal(0)
    await mailbox.put(division_key(1), body)
    assert await deal(1) == (Span(0, 1, 4, 8),)
