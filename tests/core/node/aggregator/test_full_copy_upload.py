"""A commit waits only for its change. Full copies follow in the background."""

import asyncio

from gradientmail_core.events import CommitSkipped
from gradientmail_core.node.rounds.commit_reader import find_full_version
from tests.core.node.large_runs import LargeRun, list_events
from tests.simulator.node import wait_until_done
from tests.simulator.stored_run import read_commit_log
from tests.simulator.virtual_time import run_virtually


def test_commits_write_two_bits_and_name_an_earlier_copy():
    async def main(loop):
        run = LargeRun(loop, full_every=8)
        nodes = [run.start(name, steps=400, min_nodes=2) for name in "ab"]
        await wait_until_done(nodes)
        records = [record for record in await read_commit_log(run.shared) if record.round % 4 == 0]
        for record in records[:-2]:
            written = [(one.name, one.codec) for one in record.sections if f"{record.round:010d}/" in one.key]
            assert written == [("change", "INT2")]
        versions = sorted({find_full_version(record.sections, 4) or 0 for record in records})
        assert len(versions) >= 4
        stored = [entry.key async for entry in run.shared.list("blobs/")]
        oldest = min(int(key.split("/")[1]) // 4 for key in stored if int(key.split("/")[1]) % 4 == 0)
        assert oldest >= versions[-3], "older copies and changes are deleted"
        assert await run.exports(*nodes)
        await run.shared.delete(next(one.key for one in records[-1].sections if one.name == "copy"))
        assert await run.exports(*nodes), "the copy before it is enough"

    run_virtually(main)


def test_late_node_loads_a_copy_and_takes_over_without_the_outer_state():
    async def main(loop):
        run = LargeRun(loop, full_every=8)
        first = [run.start(name, steps=10**6, min_nodes=2) for name in "ab"]
        await asyncio.sleep(100.0)
        late = run.start("c", steps=500, differs=range(64))
        await asyncio.sleep(100.0)
        records = await read_commit_log(run.shared)
        assert {record.participant_count for record in records[-8:]} == {3}
        await asyncio.gather(*(node.kill() for node in first))
        for section in (one for record in records for one in record.sections if one.name == "outer_state"):
            await run.shared.delete(section.key)
        await wait_until_done([late])
        assert await run.exports(late) and not list_events(late, CommitSkipped)

    run_virtually(main)
