from gradientmail_core import DiLoCo
from gradientmail_core.algorithms.quorum import ALL_LEARNERS, count_needed, has_quorum


def test_one_snapshot_is_enough_by_default():
    assert count_needed(DiLoCo().quorum_size, 8) == 1


def test_no_more_snapshots_are_needed_than_there_are_nodes():
    assert [count_needed(ALL_LEARNERS, nodes) for nodes in (0, 1, 5)] == [1, 1, 5]


def test_early_snapshots_alone_wait_until_the_round_is_due():
    assert not has_quorum([False], 2, is_due=True)
    assert not has_quorum([True, True], 2, is_due=False)
    assert has_quorum([True, True], 2, is_due=True)
    assert has_quorum([True, False], 2, is_due=False)
