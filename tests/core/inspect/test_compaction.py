"""After gc, an idle job needs little space for each kept model, and loses none."""

import asyncio
import random
from contextlib import suppress
from dataclasses import replace

import pytest

from gradientmail_core import DiLoCo
from gradientmail_core.events import CommitSkipped
from gradientmail_core.inspect.compaction import CompactionFailed, compact_job, count_idle_seconds
from gradientmail_core.inspect.gc_rules import delete_garbage, find_garbage, read_mailbox
from gradientmail_core.inspect.kept_lookup import StoredModel
from gradientmail_core.mailbox import MemoryMailbox
from gradientmail_core.mailbox.base import MailboxWrapper, list_all
from gradientmail_core.membership.run import Host
from gradientmail_core.protocol.heartbeats_and_node_timeouts import Timeouts
from gradientmail_core.protocol.job_records import Job
from gradientmail_core.protocol.kept_records import kept_key
from gradientmail_core.session.runtime.nodes import download_parameters
from tests.core.node.large_runs import list_events
from tests.simulator.node import SimulatedNode, ToyModel, wait_until_done
from tests.simulator.store import SimulatedStore
from tests.simulator.virtual_time import VirtualClock, run_virtually

PARAMETERS = 2**14
LEASE = Timeouts().lease
SETTINGS = DiLoCo(fragments=2, delta_codec="INT8", commit_codec="auto", momentum_dtype="INT4", compression=None)


class Crash(Exception):
    pass


class Crashing(MailboxWrapper):
    def __init__(self, inner, writes):
        super().__init__(inner)
        self.writes = writes

    def count(self):
        self.writes -= 1
        if self.writes < 0:
            raise Crash

    async def put(self, key, body):
        self.count()
        await self._inner.put(key, body)

    async def create(self, key, body):
        self.count()
        return await self._inner.create(key, body)

    async def delete(self, key):
        self.count()
        await self._inner.delete(key)


class StoredJob:
    def __init__(self, loop):
        self.clock = VirtualClock(loop)
        self.store = MemoryMailbox("run", loop.time)
        self.host = Host("gc", "0" * 16, self.store, self.clock, random.Random(0), Timeouts(), lambda event: None)

    def start(self, name, steps, **options):
        model = ToyModel(2, PARAMETERS // 2)
        model.spread()
        store = SimulatedStore(self.store, self.clock, ord(name))
        options |= {"model": model, "job": Job(steps), "scale": 1000}
        return SimulatedNode(name, store, SETTINGS, self.clock, ord(name), 0, 2.0, **options).launch()

    async def read(self):
        return await read_mailbox(self.host, self.clock.now())

    async def collect(self, mailbox=None, *, compacts=True, writes_copies=True):
        host = replace(self.host, mailbox=mailbox or self.store)
        contents = await self.read()
        if compacts:
            compaction = await compact_job(host, contents, lambda text: None, writes_copies=writes_copies)
            contents = replace(contents, needed=compaction.needed)
        await delete_garbage(host, find_garbage(contents, 0.0, LEASE), LEASE, self.clock.now, lambda count: None)

    async def export(self):
        """Return the bytes of the kept models, and of the newest one."""
        contents = await self.read()
        found = contents.run.definition
        models = [await StoredModel(self.host, found, 0, one.versions).download() for one in contents.kept.models]
        return [b"".join(model[0]) for model in (*models, await download_parameters(self.host, found))]

    async def measure(self):
        """Return the bytes of payloads for each parameter, without the outer optimizer's newest state."""
        run = (await self.read()).run
        state = {one.key for chain in run.chains for one in chain.records[0].sections if one.name == "outer_state"}
        assert state <= {entry.key for entry in run.objects}
        return sum(entry.size for entry in run.objects if entry.key not in state) / PARAMETERS


@pytest.fixture(scope="module", params=[8, 44], ids=["no commit names a copy", "many copies"])
def finished(request):
    """A function that runs a test on a finished job, and the steps of that job."""

    async def train(loop):
        job = StoredJob(loop)
        await wait_until_done([job.start(name, request.param, min_nodes=2) for name in "ab"])
        return {entry.key: await job.store.get(entry.key) for entry in await list_all(job.store, "")}

    objects = run_virtually(train)

    def run(test):
        async def main(loop):
            job = StoredJob(loop)
            for key, body in objects.items():
                await job.store.put(key, body)
            return await test(job, request.param)

        return run_virtually(main)

    return run


def test_each_model_takes_five_bytes_a_parameter(finished):
    async def test(job, steps):
        models = await job.export()
        await job.collect()
        assert await job.measure() <= 5 * len(models)
        assert await job.export() == models
        await job.collect(Crashing(job.store, 0))
        await job.collect(Crashing(job.store, 0), compacts=False)

    finished(test)


@pytest.mark.parametrize("compacts", [True, False])
def test_crashes_lose_no_model(finished, compacts):
    async def test(job, steps):
        models = await job.export()
        for attempt in range(100):
            try:
                await job.collect(Crashing(job.store, 1 + attempt // 2))
                break
            except Crash:
                if not compacts:
                    await job.collect(compacts=False)
                assert await job.export() == models
        assert 2 < attempt < 99
        assert await job.export() == models and await job.measure() <= 5 * len(models)

    finished(test)


def test_crashes_lose_no_model_without_copies(finished):
    async def test(job, steps):
        models = await job.export()
        size = await job.measure()
        for _ in range(100):
            with suppress(Crash):
                await job.collect(Crashing(job.store, 1), writes_copies=False)
                break
            assert await job.export() == models
        assert await job.export() == models and await job.measure() < size

    finished(test)


def test_late_machine_gets_the_model_and_job_can_be_made_longer(finished):
    async def test(job, steps):
        contents = await job.read()
        await job.store.put(kept_key(contents.kept_count), replace(contents.kept, models=()).encode())
        (model,) = await job.export()
        await job.collect()
        late = job.start("c", steps)
        await wait_until_done([late])
        assert b"".join(late.model.values.values()) == model
        assert await job.measure() <= 5, "the initial model isn't uploaded again"

        longer = job.start("d", steps + 8)
        await asyncio.sleep(5)
        contents = await job.read()
        assert count_idle_seconds(contents, LEASE) is None
        held = await longer.engine.kept.hold(steps)
        assert all(start >= floor for start, floor in zip(held.model.starts, contents.kept.floors, strict=True))
        await wait_until_done([longer])
        await job.collect()
        assert (await job.export())[-1] == b"".join(longer.model.values.values()) != model
        assert not list_events(longer, CommitSkipped)

    finished(test)


@pytest.mark.parametrize("end", ["leaves", "crashes"])
async def test_unfinished_job_continues_without_waiting_for_a_lease(loop, end):
    job = StoredJob(loop)
    first = job.start("a", 40)
    await asyncio.sleep(15)
    if end == "leaves":
        first.notice_preemption(25)
        await wait_until_done([first])
    else:
        await first.kill()
    await asyncio.sleep(3600)
    await job.collect()
    steps = []
    second = job.start("b", 40, on_job_step=steps.append)
    await asyncio.sleep(LEASE / 4)
    await second.kill()
    assert steps


def test_outdated_reading_frees_nothing(finished):
    async def test(job, steps):
        contents = await job.read()
        chains = tuple(replace(chain, records=chain.records[1:]) for chain in contents.run.chains)
        with pytest.raises(CompactionFailed, match="newer commit"):
            await compact_job(job.host, replace(contents, run=replace(contents.run, chains=chains)), print)
        await job.store.put(kept_key(contents.kept_count), contents.kept.encode())
        with pytest.raises(CompactionFailed, match="another process"):
            await compact_job(job.host, contents, print)

    finished(test)


def test_damaged_copy_frees_nothing(finished):
    class Damaging(MailboxWrapper):
        async def put(self, key, body):
            await self._inner.put(key, bytes(body)[:-1])

    async def test(job, steps):
        models = await job.export()
        with pytest.raises(CompactionFailed, match="its new copy"):
            await job.collect(Damaging(job.store))
        await job.collect()
        assert await job.export() == models

    finished(test)
