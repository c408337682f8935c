"""The size and the order of batches."""

# ruff: noqa: E402  # what follows the skip needs mlx

import pytest

mx = pytest.importorskip("mlx.core", reason="mlx has no wheel for this platform")

import numpy as np

from gradientmail_core.algorithms.global_batch import BatchPart
from gradientmail_mlx.data import change_order, count_tokens, rows_per_iteration, take_own_rows


def test_tokens_are_counted_without_padding():
    ids = mx.zeros((2, 33), dtype=mx.int32)
    assert count_tokens((ids, mx.array([(0, 5), (3, 9)]))) == 14
    assert count_tokens((ids,)) == 66
    assert count_tokens((ids, mx.array([5, 9]))) == 66


@pytest.mark.parametrize(
    ("share", "accumulation", "ranks", "most", "rows"),
    [
        (8, 1, 1, 99, 8),
        (8, 3, 1, 99, 3),
        (9, 1, 2, 99, 10),
        (9, 2, 4, 99, 8),
        (64, 1, 1, 10, 10),
        (64, 1, 4, 10, 8),
        (1, 1, 4, 2, 4),
    ],
)
def test_rows_per_iteration(share, accumulation, ranks, most, rows):
    assert rows_per_iteration(share, accumulation, ranks, most) == rows


def test_order_depends_on_both_seeds():
    def draw(stock_seed, choose_seed):
        np.random.seed(stock_seed)
        change_order(choose_seed)
        return np.random.permutation(50).tolist()

    np.random.seed(5)
    assert draw(5, lambda seed: seed) == np.random.RandomState(5).permutation(50).tolist()
    assert draw(5, lambda seed: seed - 1) == draw(5, lambda seed: seed - 1) != draw(6, lambda seed: seed - 1)


def test_processes_divide_the_rows_of_their_node():
    batch = (mx.arange(8)[:, None], mx.arange(8)[:, None])
    assert [take_own_rows(batch, BatchPart((4, 4), 1), 0, rank, 2)[1][:, 0].tolist() for rank in (0, 1)] == [
        [1, 5],
        [3, 7],
    ]
    assert take_own_rows((mx.arange(1),), BatchPart((4, 4), 1), 0, 1, 2)[0].tolist() == [0]
