"""Nodes that have loaded the same model start at once, and upload it in the background."""

import asyncio
from dataclasses import replace

import pytest

from gradientmail_core.errors import DiskFailed
from gradientmail_core.events import CommitSkipped, InitialModelIncomplete, RunCreated
from gradientmail_core.membership import initial_model_transfer
from tests.core.node.large_runs import PARAMETERS, STEP_SECONDS, LargeRun, list_events
from tests.simulator.node import wait_until_done
from tests.simulator.stored_run import read_commit_log
from tests.simulator.virtual_time import run_virtually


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


def test_nodes_that_start_together_compute_their_digests_once_and_before_the_run_exists(monkeypatch):
    describe, has_run = initial_model_transfer._describe_parts, []

    async def main(loop):
        run = LargeRun(loop)

        def note(*arguments):
            has_run.append(any(list_events(node, RunCreated) for node in nodes))
            return describe(*arguments)

        monkeypatch.setattr(initial_model_transfer, "_describe_parts", note)
        nodes = [run.start(name, min_nodes=2) for name in "ab"]
        await wait_until_done(nodes)
        assert has_run == [False, False]
        assert await run.exports(*nodes)

    run_virtually(main)


@pytest.mark.parametrize("differs", [(), (0,)])
def test_nodes_share_the_upload_and_finish_it_before_they_leave(differs):
    async def main(loop):
        run = LargeRun(loop)
        nodes = [run.start(name, steps=2, differs=differs, min_nodes=2) for name in "ab"]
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


def lose_initial_model(node):
    """Replace what the node has yet to upload by zeros, as a failing disk does."""
    missing = node.engine._base._missing
    assert len(missing) > 1
    missing.update({number: replace(held, values=0 * held.values) for number, held in missing.items()})


def test_spoiled_initial_model_ends_its_node_and_another_one_takes_over():
    async def main(loop):
        run = LargeRun(loop)
        node = run.start("a")
        await asyncio.sleep(3.0)
        lose_initial_model(node)
        while node.engine.failure is None:
            await asyncio.sleep(0.1)
        assert isinstance(node.engine.failure, DiskFailed)
        await node.kill()
        other = run.start("b")
        await wait_until_done([other])
        assert await run.exports(other) and not list_events(other, CommitSkipped)

    run_virtually(main)


def test_node_without_time_for_the_upload_says_how_to_complete_it():
    async def main(loop):
        run = LargeRun(loop)
        node = run.start("a")
        await asyncio.sleep(2.0)
        node.notice_preemption(4.0)
        await wait_until_done([node])
        assert "start the training script once more" in str(list_events(node, InitialModelIncomplete)[-1])
        again = run.start("a", steps=2)
        await wait_until_done([again])
        assert await run.exports(again) and not list_events(again, CommitSkipped)

    run_virtually(main)


def test_node_that_gives_up_on_the_store_says_how_to_complete_the_upload():
    async def main(loop):
        node = LargeRun(loop).start("a", steps=2)
        await asyncio.sleep(12.0)
        node.mailbox.is_online = False
        await node.engine.leave_or_abort(5.0)
        assert len(list_events(node, InitialModelIncomplete)) == 1
        await node.kill()

    run_virtually(main)
