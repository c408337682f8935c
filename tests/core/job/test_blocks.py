from gradientmail_core.job.blocks import Blocks
from gradientmail_core.protocol.step_sets import StepSet


def test_each_epoch_begins_a_block():
    assert sorted({*map(Blocks(4, 10).find_start, range(20))}) == [0, 4, 8, 10, 14, 18, 20]
    assert [Blocks(4, 10).continues(steps) for steps in ([8, 9], [9, 10], [4, 6], [4])] == [True, False, False, False]


def test_blocks_are_claimed_and_given_back_whole():
    steps = StepSet.of([2, 3, *range(8, 20)])
    assert [*Blocks(4).take(steps, 3)] == [2, 3, 8, 9, 10, 11]
    assert Blocks(4).drop_begun(steps) == StepSet.between(8, 20)
    assert Blocks().take(steps, 3) == steps.first(3) and Blocks().drop_begun(steps) == steps
