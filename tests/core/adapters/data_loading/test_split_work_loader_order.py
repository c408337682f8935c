import random
from typing import Any

import numpy as np
import pytest
import torch
from torch.utils.data import BatchSampler, DataLoader, RandomSampler

from gradientmail_core.adapters.data_loading.split_work_lists_and_streams import Ranks
from gradientmail_core.adapters.data_loading.split_work_loader_order import open_loader
from gradientmail_core.errors import ConfigurationError
from tests.core.adapters.jobs import Steps

DATA: Any = torch.arange(12)


class Buckets:
    """Draws batches of different sizes without a seed."""

    def __len__(self):
        return 4

    def __iter__(self):
        return iter(np.split(np.array(random.sample(range(12), 12)), [1, 3, 8]))


def read(loader, steps, orders, accumulate=1):
    source = open_loader(loader, batches=len(loader), accumulate=accumulate, steps=8, ranks=Ranks())
    return [[batch.tolist() for batch in step] for step in Steps(steps, orders).read(source)]


@pytest.mark.parametrize(
    "make_loader",
    [
        lambda: DataLoader(DATA, 3, shuffle=True),
        lambda: DataLoader(DATA, batch_sampler=Buckets()),
        lambda: DataLoader(DATA, None, sampler=BatchSampler(RandomSampler(DATA), 3, False)),
    ],
)
def test_nodes_divide_each_epoch_of_any_sampler(make_loader):
    orders = {}
    (a0, a4, a2, a7), (b1, b3, b5, b6) = (read(make_loader(), steps, orders) for steps in ([0, 4, 2, 7], [1, 3, 5, 6]))

    for epoch in (a0 + b1 + a2 + b3, a4 + b5 + b6 + a7):
        assert sorted(sample for batch in epoch for sample in batch) == list(range(12))


def test_script_keeps_its_own_loader():
    loader = DataLoader(DATA, 3)
    assert read(loader, [2], {}) == [[[6, 7, 8]]]
    assert torch.cat(list(loader)).tolist() == list(range(12))


def test_node_with_smaller_batches_cuts_the_same_steps():
    orders = {}
    [[whole]] = read(DataLoader(DATA, 4, shuffle=True), [1], orders)
    assert read(DataLoader(DATA, 2, shuffle=True), [1], orders, accumulate=2) == [[whole[:2], whole[2:]]]


def test_tuples_stay_indices():
    assert read(DataLoader(DATA.view(3, 4), 2, sampler=[(0, 1), (2, 3)]), [0], {}) == [[[1, 11]]]


def test_indices_that_cannot_be_sent_are_an_error():
    with pytest.raises(ConfigurationError, match="yields a slice"):
        read(DataLoader(DATA, 1, sampler=[slice(0, 2)]), [0], {})
