"""Held-out data is described without running the script's code."""

import torch
from torch.utils.data import DataLoader, Dataset, Subset, TensorDataset

from gradientmail_core.adapters.torch_compared_training import describe_held_out, describe_learning_rates


class Unreadable(Dataset):
    def __len__(self):
        return 4


def test_subsets_are_compared_by_their_indices():
    one, same, other = (describe_held_out(DataLoader(Subset(Unreadable(), rows))) for rows in ([0, 1], [1, 0], [0, 2]))
    assert one == same != other
    assert describe_held_out(Unreadable()) == {"samples": 4}


def test_tensors_are_compared_by_their_values():
    assert describe_held_out(TensorDataset(torch.ones(3))) != describe_held_out(TensorDataset(torch.zeros(3)))


def test_learning_rate_is_the_one_before_the_schedule():
    optimizer = torch.optim.SGD(torch.nn.Linear(1, 1).parameters(), 0.5)
    torch.optim.lr_scheduler.LinearLR(optimizer)
    assert describe_learning_rates([optimizer]) == {"learning_rate": [0.5]}
