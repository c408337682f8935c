"""Nodes that have loaded the same model start at once, and upload it in the background."""

import asyncio

import pytest

from gradientmail_core.events import CommitSkipped
from gradientmail_core.sim.node import wait_until_done
from gradientmail_core.sim.stored_run import read_commit_log
from gradientmail_core.sim.virtual_time import run_virtually
from tests.core.diloco.large_runs import PARAMETERS, STEP_SECONDS, LargeRun, list_events


@pytest.mark.parametrize(("differs", "most_steps"), [((), 3), ((0,), 4), ((30, 50), 10), (range(64), 60)])
def test_node_waits_only_for_the_tensors_in_which_it_differs(differs, most_steps):
    async def main(loop):
        run = LargeRun(loop)
        nodes = [run.start(name, differs=differs, min_nodes=2) for name in "ab"]
        await wait_until_done(nodes)
        assert max(node.started_at for node in nodes) <= most_steps * STEP_SECONDS
        assert await run.exports(*nodes)
        assert not [entry async for entry in run.shared.list("base/") if entry.key.endswith(".wanted")]

    run_virtually(main)


def test_nodes_share_the_upload_and_finish_it_before_they_leave():
    async def main(loop):
        run = LargeRun(loop)
        nodes = [run.start(name, steps=2, min_nodes=2) for name in "ab"]
        await wait_until_done(nodes)
        bits = [8 * node.mailbox.traffic.bytes_up / PARAMETERS for node in nodes]
        assert all(14 < each < 24 for each in bits), bits
        assert await run.exports(*nodes)

    run_virtually(main)


@pytest.mark.parametrize("seconds", [0.3, 1.5, 4.0, 12.0])
def test_crash_during_the_upload_loses_nothing_while_a_machine_has_the_model(seconds):
    async def main(loop):
        run = LargeRun(loop)
        first = run.start("a", differs=[0])
        await asyncio.sleep(seconds)
        await first.kill()
        commits = await read_commit_log(run.shared) if await run.shared.get("manifest.json") else []
        second = run.start("a", differs=[0])
        await wait_until_done([second])
        assert await run.exports(second) and not list_events(second, CommitSkipped)
        assert bool(commits) == (seconds > 5) and len(await read_commit_log(run.shared)) > len(commits)

    run_virtually(main)


def test_run_whose_model_nobody_has_continues_from_another_one_and_says_so():
    async def main(loop):
        run = LargeRun(loop)
        first = run.start("a", differs=range(64))
        await asyncio.sleep(1.5)
        await first.kill()
        second = run.start("a", differs=range(64))
        await wait_until_done([second])
        assert await run.exports(second) and list_events(second, CommitSkipped)

    run_virtually(main)
