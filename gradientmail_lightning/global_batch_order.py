"""Lets nodes that divide a global batch read their train loaders in one order, each taking its own samples.

The order and the position in it depend only on the script's seed and on how far the trainer is, so the nodes needn't
tell each other about them.
"""

from collections.abc import Iterable, Mapping, Sized
from typing import TYPE_CHECKING, Final, cast

import torch
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, RandomSampler, SequentialSampler

from gradientmail_core.plugin.torch import CommonOrder, ElasticBatchSampler, seed_of, seed_sampler, with_own_sampler
from gradientmail_lightning.internals import count_epoch_batches
from gradientmail_lightning.trainer_settings import get_settings

if TYPE_CHECKING:
    from lightning.pytorch import Trainer

MAX_CHOSEN_SEED: Final = 2**32 - 1
"""The largest seed of ``seed_everything``. A program that sets none has a random one of 64 bits."""


def follow_common_order(
    trainer: "Trainer",
    original: "DataLoader[object]",
    batches: ElasticBatchSampler,
    common: CommonOrder,
    *,
    global_batch_size: int,
    replica: tuple[int, int],
    skipped_batches: int,
    saved: Mapping[str, object] | None,
) -> bool:
    """Let a batch sampler take this node's samples from an order that all nodes read.

    Args:
        original: The script's own train loader.
        batches: The batch sampler of the loader that replaces ``original``.
        common: Says which part of each global batch is this node's.
        replica: This process's index among those of the node that read different data, and their number.
        skipped_batches: Batches of the epoch that a late node has skipped, and the trainer hasn't counted yet.
        saved: The position at which to continue. With None, it is computed from the trainer's counters.

    Returns:
        False if the loader's sampler allows no common order. Then nothing is changed.
    """
    reload_every = get_settings(trainer).reload_dataloaders_every_n_epochs
    epochs_with_loader = trainer.current_epoch % reload_every if reload_every else trainer.current_epoch
    sampler = make_common_sampler(original, replica, first_epoch=trainer.current_epoch - epochs_with_loader)
    if sampler is None:
        return False
    batches.share_order(sampler, common, replica)

    # A position without an order may count the samples of one process, as those of a DistributedSampler do.
    if saved is not None and (replica[1] == 1 or saved.get("order") is not None):
        batches.load_state_dict(saved)
        return True
    batches_in_epoch = int(min(trainer.num_training_batches, len(batches)))
    trained_batches = epochs_with_loader * batches_in_epoch + count_epoch_batches(trainer) + skipped_batches
    batches.seek(trained_batches * global_batch_size // common.accumulated())
    return True


def make_common_sampler(
    loader: "DataLoader[object]", replica: tuple[int, int], *, first_epoch: int = 0
) -> Iterable[int] | None:
    """Return a sampler of all the loader's data with the same order on every node; None if there can't be one.

    Args:
        replica: This process's index among those of the node that read different data, and their number.
        first_epoch: The epoch for which the loader was made. A loader that is reloaded has another order.
    """
    sampler = cast(BatchSampler, loader.batch_sampler).sampler
    seed = seed_of(sampler, torch.initial_seed() if torch.initial_seed() <= MAX_CHOSEN_SEED else 0)
    if getattr(sampler, "generator", None) is None:
        seed += first_epoch
    if isinstance(sampler, DistributedSampler):
        if type(sampler) is not DistributedSampler or (sampler.rank, sampler.num_replicas) != replica:
            return None
        # Nodes may have different numbers of processes, so these divide the node's samples, and not the data.
        data = cast(Sized, sampler.dataset)
        common_sampler: object = RandomSampler(data) if sampler.shuffle else SequentialSampler(data)
    elif replica[1] > 1:
        return None
    else:
        common_sampler = sampler if isinstance(sampler, SequentialSampler) else with_own_sampler(loader)[1]
    if common_sampler is not None and not isinstance(common_sampler, SequentialSampler):
        seed_sampler(common_sampler, seed)
    return cast("Iterable[int] | None", common_sampler)
