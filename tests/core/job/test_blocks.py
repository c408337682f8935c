import pytest

from gradientmail_core.job.blocks import Blocks
from gradientmail_core.job.share import JobShare
from gradientmail_core.protocol.step_sets import StepSet
from tests.core.node.jobs import Cluster
from tests.simulator.evaluating_script import Script
from tests.simulator.node import wait_until_done


def test_each_epoch_begins_a_block():
    assert sorted({*map(Blocks(4, 10).find_start, range(20))}) == [0, 4, 8, 10, 14, 18, 20]
    assert [Blocks(4, 10).continues(steps) for steps in ([8, 9], [9, 10], [4, 6], [4])] == [True, False, False, False]


def test_blocks_are_claimed_and_given_back_whole():
    steps = StepSet.of([2, 3, *range(8, 20)])
    assert [*Blocks(4).take(steps, 3)] == [2, 3, 8, 9, 10, 11]
    assert Blocks(4).drop_begun(steps) == StepSet.between(8, 20)
    assert Blocks().take(steps, 3) == steps.first(3) and Blocks().drop_begun(steps) == steps


@pytest.mark.parametrize("every", [9, 14])
async def test_merge_for_an_evaluation_waits_for_the_end_of_the_block(loop, monkeypatch, every):
    stock_open, stock_finish, merged_after = JobShare.open, JobShare.finish_step, []

    async def open_with_blocks(share, *arguments):
        await stock_open(share, *arguments)
        share.expect_blocks(4)

    def finish_and_record(share, seconds):
        step = share.upcoming[0]
        stock_finish(share, seconds)
        merged_after.extend([step] * share.should_publish)

    monkeypatch.setattr(JobShare, "open", open_with_blocks)
    monkeypatch.setattr(JobShare, "finish_step", finish_and_record)
    cluster = Cluster(loop, 120)
    # While one node evaluates, the other is alone in the rounds, and has to ask for merges.
    await wait_until_done([cluster.start(name, script=Script(every, 20.0, 80)) for name in "ab"])

    assert {step % 4 for step in merged_after} == {3}
