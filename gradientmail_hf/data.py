"""Without ``split_work``, gives the Trainer's loader the node's own order, and its share of a global batch size.

When training begins, the Trainer has created its loader and computed the number of steps from its length. So the loader
stays, and parts of it are replaced: the seed of its sampler, and with a global batch size its batch sampler. The number
of batches stays as it was while their size changes (see :class:`ElasticBatchSampler`). The new batch
sampler also divides the samples among the processes of a node, because Accelerate's own division needs batches of equal
size. If it can, it takes the node's part of an order that all nodes read.
"""

import itertools
import logging
import math
from collections.abc import Callable, Iterator, Mapping
from typing import Final, cast

import torch
from accelerate.data_loader import BatchSamplerShard, SeedableRandomSampler
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
    SubsetRandomSampler,
    WeightedRandomSampler,
)

from gradientmail_core import ConfigurationError
from gradientmail_core.plugin.torch import (
    CommonOrder,
    ElasticBatchSampler,
    ShiftedSampler,
    make_elastic,
    seed_generator,
    seeds_itself,
    shift_batches,
    why_not_resizable,
)

logger = logging.getLogger("gradientmail")

_RESIZABLE_SAMPLERS: Final = (
    RandomSampler,
    SequentialSampler,
    ShiftedSampler,
    SubsetRandomSampler,
    WeightedRandomSampler,
    SeedableRandomSampler,
)
"""Samplers whose samples can be batched in any way. Others may choose which samples belong together."""


class ResumedBatches:
    """Wraps a resizable batch sampler for a Trainer that resumes, and therefore skips the first batches of its epoch.

    Args:
        batches: The sampler with the real batches.
        skipped: How many batches the Trainer skips in its first epoch.
        is_restored: Whether the position of ``batches`` in the data was restored, so that it is already past the
            skipped ones. The Trainer then gets empty batches to skip. Otherwise it skips real ones.
    """

    drop_last: Final = False

    def __init__(self, batches: ElasticBatchSampler, skipped: int, *, is_restored: bool) -> None:
        self._batches = batches
        self._skipped = skipped
        self._is_restored = is_restored

    @property
    def batch_size(self) -> int:
        """The size of the next batch."""
        return self._batches.batch_size

    def __len__(self) -> int:
        return len(self._batches)

    def __iter__(self) -> Iterator[list[int]]:
        """Yield the indices of each batch of an epoch. The first epoch begins with the batches to skip."""
        skipped = self._skipped
        self._skipped = 0
        batches = iter(self._batches)
        for _ in range(skipped):
            if self._is_restored:
                yield []
            else:
                batch = next(batches, [])
                self._batches.mark_trained()
                yield batch
        yield from itertools.islice(batches, len(self._batches) - skipped)


def unwrap_loader(loader: object) -> object:
    """Return the PyTorch loader inside Accelerate's, or ``loader`` itself if it isn't wrapped."""
    return getattr(loader, "base_dataloader", loader)


def sampler_of(loader: "DataLoader[object]") -> object:
    """Return the sampler that decides the order of the samples in a PyTorch loader."""
    return getattr(_get_batch_sampler(loader), "sampler", loader.sampler)


def why_order_fixed(loader: object) -> str | None:
    """Return the reason why :func:`seed_sampler` can't change the order of ``loader``; None if it can."""
    torch_loader = unwrap_loader(loader)
    if not isinstance(torch_loader, DataLoader):
        return f"the loader is a {type(torch_loader).__name__}, not a torch DataLoader"
    if isinstance(torch_loader.dataset, IterableDataset):
        return "the dataset decides the order"
    sampler = sampler_of(torch_loader)
    if isinstance(sampler, SeedableRandomSampler):
        return None
    if torch_loader.batch_sampler is None:
        return "the dataset creates the batches itself"
    if not _can_seed(torch_loader) and shift_batches(torch_loader) is None:
        return f"the {type(_get_batch_sampler(torch_loader)).__name__} decides the order"
    return None


def _can_seed(loader: "DataLoader[object]") -> bool:
    """Return whether the loader's order can be changed through its sampler of single samples.

    That holds for Accelerate's seedable sampler, a sequential one, and one with a generator that it doesn't seed
    itself.
    """
    sampler = getattr(_get_batch_sampler(loader), "sampler", None)
    if isinstance(sampler_of(loader), SeedableRandomSampler) or isinstance(sampler, SequentialSampler):
        return True
    return hasattr(sampler, "generator") and not seeds_itself(sampler) and not seeds_itself(_get_batch_sampler(loader))


def seed_sampler(loader: object, seed: int) -> None:
    """Let the loader's sampler shuffle with ``seed``, or if it can't, start at another place in the data.

    Call :func:`why_order_fixed` first.
    """
    torch_loader = cast("DataLoader[object]", unwrap_loader(loader))
    sampler = sampler_of(torch_loader)
    if not _can_seed(torch_loader) and (batches := shift_batches(torch_loader)) is not None:
        batches.seed = seed
        object.__setattr__(torch_loader, "batch_sampler", batches)  # see resize_batches
        for part in filter(seeds_itself, (_get_batch_sampler(torch_loader), sampler)):
            vars(part)["seed"] = seed
        if not hasattr(sampler, "generator"):
            return
    # A sequential order can't be shuffled, so it starts at another place.
    if isinstance(sampler, SequentialSampler):
        shifted = ShiftedSampler(sampler)
        shifted.seed = seed
        vars(_get_batch_sampler(torch_loader))["sampler"] = shifted
        return
    if isinstance(sampler, SeedableRandomSampler):
        sampler.initial_seed = seed
    elif isinstance(generator := getattr(sampler, "generator", None), torch.Generator):
        # Don't replace it: Accelerate synchronizes the processes of a node through this object.
        generator.manual_seed(seed)
    else:
        seed_generator(sampler, seed)


def why_batches_fixed(loader: object) -> str | None:
    """Return the reason why the batches of the Trainer's ``loader`` can't be resized; None if they can."""
    torch_loader = unwrap_loader(loader)
    if not isinstance(torch_loader, DataLoader) or isinstance(torch_loader.dataset, IterableDataset):
        return why_not_resizable(torch_loader)
    batches = _get_batch_sampler(torch_loader)
    if type(batches) is not BatchSampler:
        return f"its {type(batches).__name__} decides which samples go together"
    if type(batches.sampler) not in _RESIZABLE_SAMPLERS:
        return f"its {type(batches.sampler).__name__} decides which samples go together"
    return None


def can_share_order(loader: object) -> bool:
    """Return whether all nodes can read ``loader`` in one order, and each take its own samples from every batch."""
    return why_order_fixed(loader) is None and why_batches_fixed(loader) is None


def resize_batches(
    loader: object,
    batch_size: Callable[[], int],
    *,
    rank: int,
    world: int,
    skipped: int,
    position: Mapping[str, object] | int,
    common: CommonOrder | None = None,
) -> ElasticBatchSampler:
    """Replace the loader's batch sampler with one whose batch size can change at any time, and return the new one.

    Call :func:`why_batches_fixed` first. With an ``IterableDataset``, the first process reads for all processes, and
    only the sizes of the batches change.

    Args:
        loader: The Trainer's loader, which is changed in place.
        batch_size: Returns the size of this process's next batch.
        rank: The index of this process in its node.
        world: The number of processes in the node.
        skipped: The number of batches that a resuming Trainer skips.
        position: Where to start in the data: a saved state of the sampler, a number of samples, or empty for the
            beginning.
        common: If all nodes read the same order, says which of its samples are this node's.
    """
    torch_loader = cast("DataLoader[object]", unwrap_loader(loader))
    if isinstance(torch_loader.dataset, IterableDataset):
        replacement, batches = make_elastic(torch_loader, batch_size)
        vars(loader)["base_dataloader"] = replacement
        return batches
    batches = ElasticBatchSampler(
        _get_batch_sampler(torch_loader).sampler,
        batch_size,
        batches=len(cast(BatchSampler, torch_loader.batch_sampler)),
        rank=rank,
        world=world,
    )
    if common is not None:
        batches.share_order(batches.sampler, common, (rank, world))
    is_restored = _restore_position(batches, position)
    # DataLoader forbids this, because its other attributes would no longer match. They aren't used here.
    object.__setattr__(torch_loader, "batch_sampler", ResumedBatches(batches, skipped, is_restored=is_restored))
    return batches


def _restore_position(batches: ElasticBatchSampler, position: Mapping[str, object] | int) -> bool:
    """Move the batch sampler to ``position``, a saved state or a number of samples. Return whether it was moved.

    An empty state leaves the sampler at the beginning. So does an invalid one, with a warning.
    """
    if isinstance(position, int):
        batches.seek(position)
        return True
    if not position:
        return False
    try:
        batches.load_state_dict(position)
    except ConfigurationError as error:
        logger.warning("Reading the data from the beginning: %s", error)
        return False
    return True


def steps_per_epoch(loader: object, accumulated: int) -> int | None:
    """Return the optimizer steps in an epoch, each with ``accumulated`` batches; None if ``loader`` has no length."""
    try:
        return max(math.ceil(len(cast("DataLoader[object]", loader)) / accumulated), 1)
    except TypeError:
        return None


def batches_done_in_epoch(loader: object, step: int, accumulated: int) -> int:
    """Return how many batches of the current epoch a Trainer has read at optimizer step ``step``."""
    steps = steps_per_epoch(loader, accumulated)
    return (step if steps is None else step % steps) * accumulated


def samples_before_step(loader: object, step: int, accumulated: int, global_batch_size: int) -> int:
    """Return how many samples all nodes together have read at optimizer step ``step``. The loader needs a length."""
    epochs = step // (steps_per_epoch(loader, accumulated) or 1)
    batches = epochs * len(cast("DataLoader[object]", loader)) + batches_done_in_epoch(loader, step, accumulated)
    return batches * global_batch_size // accumulated


def _get_batch_sampler(loader: "DataLoader[object]") -> BatchSampler:
    """Return the loader's own batch sampler, without our shifting and without Accelerate's division among ranks."""
    batches: object = loader.batch_sampler
    batches = batches.stock if isinstance(batches, ShiftedSampler) else batches
    return batches.batch_sampler if isinstance(batches, BatchSamplerShard) else cast(BatchSampler, batches)
