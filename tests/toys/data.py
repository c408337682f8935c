"""The toy's data. A sample is a number."""

import itertools
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, IterableDataset

from tests.toys.node import Node
from tests.toys.toy import Toy


class Samples:
    """The fraction of a sample, which the model ignores, stands for other content."""

    def __init__(self, toy: Toy) -> None:
        self.kind = toy.data
        first = toy.fold * toy.samples
        self.numbers = sorted(range(first, first + toy.samples), reverse=toy.data == "reordered")

    def __len__(self) -> int:
        return len(self.numbers)

    def __getitem__(self, index: int | list[int]) -> Any:
        if isinstance(index, list):
            return [self[one] for one in index]
        if self.kind == "augmented":
            return self.numbers[index] + np.random.rand() / 2
        return self.numbers[index] + (0.5 if self.kind == "own" else 0.0)


class Packs:
    """Each batch is a list with one pack, which is a list of samples."""

    def __init__(self, toy: Toy) -> None:
        self.samples = toy.samples
        self.packs = toy.packs

    def __len__(self) -> int:
        return self.packs

    def __iter__(self) -> Iterator[list[list[int]]]:
        return ([pack.tolist()] for pack in np.array_split(np.random.permutation(self.samples), self.packs))


class OverestimatedPacks(BatchSampler):
    """Packs pairs, and announces more packs than it makes."""

    def __iter__(self) -> Iterator[list[list[int]]]:
        return ([[first, first + 1]] for first in self.sampler[::2])

    def __len__(self) -> int:
        return len(self.sampler) // 2 + 3


class Stream(IterableDataset):
    """Shuffles with a global generator, and has no length."""

    def __init__(self, node: Node) -> None:
        self.node = node

    def __iter__(self) -> Iterator[int]:
        toy = self.node.toy
        order = np.random.permutation(toy.samples).tolist() if toy.is_shuffled else range(toy.samples)
        return map(self._read, itertools.count(1), order)

    def _read(self, count: int, sample: int) -> int:
        toy = self.node.toy
        if toy.joins_after and count == toy.joins_after[1]:
            assignments = [path.read_text() for path in Path(toy.folder).glob("run/job/assignments/[0-9]*")]
            self.node.write("catching up", has_claimed=any(f'"node":"{toy.name}"' in one for one in assignments))
        return sample


def _read_shards(shards: list[tuple[int, ...]]) -> Iterator[dict[str, int]]:
    for shard in shards:
        for number in range(*shard):
            yield {"number": number}


def _make_sharded_stream(toy: Toy) -> Any:
    """Shuffled shards have different sizes, unless several processes divide them."""
    import datasets.distributed

    has_equal_shards = toy.ranks > 1 or not toy.is_shuffled
    if has_equal_shards:
        shards = [(first, toy.samples, toy.shards) for first in range(toy.shards)]
    else:
        shards = list(itertools.pairwise(toy.samples * shard**2 // toy.shards**2 for shard in range(toy.shards + 1)))
    data = datasets.IterableDataset.from_generator(_read_shards, gen_kwargs={"shards": shards})
    if toy.is_shuffled:
        data = data.shuffle(seed=3, buffer_size=8)
    data = data.map(lambda row: {"sample": row["number"]})
    if has_equal_shards and toy.plugin != "hf":
        return datasets.distributed.split_dataset_by_node(data, toy.rank, toy.ranks)
    return data


def stack(samples: list[Any]) -> torch.Tensor:
    return torch.tensor([one["sample"] if isinstance(one, dict) else one for one in samples]).long().flatten()


def make_dataset(node: Node) -> Any:
    if node.toy.shards:
        return _make_sharded_stream(node.toy)
    return Stream(node) if node.toy.stream else Samples(node.toy)


def make_loader(node: Node, collate: Any = stack) -> DataLoader:
    toy = node.toy
    data = make_dataset(node)
    options = {"num_workers": toy.workers, "collate_fn": collate, "drop_last": toy.drop_last}
    if toy.packs:
        return DataLoader(data, batch_sampler=Packs(toy), **options)
    if toy.overestimates_packs:
        return DataLoader(data, batch_sampler=OverestimatedPacks(range(toy.samples), 1, True), **options)
    if toy.stream:
        return DataLoader(data, toy.batch, **options)
    # On several processes, Lightning would add a sampler that shuffles.
    if not toy.is_shuffled or (toy.ranks > 1 and toy.plugin == "plain"):
        sampler = DistributedSampler(data, toy.ranks, toy.rank, shuffle=toy.is_shuffled)
        return DataLoader(data, toy.batch, sampler=sampler, **options)
    return DataLoader(data, toy.batch, shuffle=True, **options)
