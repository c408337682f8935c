"""Nodes that divide a global batch train on each sample once in an epoch."""

from itertools import chain

import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

from gradientmail_core.algorithms.global_batch import BatchPart
from gradientmail_lightning.global_batch_order import make_common_sampler
from tests.lightning.test_data import ROWS, rows, watching


def loader(batch_size=8, **options):
    return DataLoader(TensorDataset(rows()), batch_size=batch_size, **{"shuffle": True, **options})


def fit_part(lightning, parts, data=loader, *, seed=1, start=0, **options):
    """The batches that a node trains on in two epochs. ``parts`` are those from each step on."""
    module, seen = watching(lightning, train_dataloader=lambda self: data())
    torch.manual_seed(seed)
    strategy = lightning.Strategy(parts=parts, node="abc"[parts[0].number], start=start)
    lightning.fit(module, strategy, data(), **{"max_epochs": 2, **options})
    return seen


def samples(*nodes):
    return sorted(chain.from_iterable(chain(*nodes)))


@pytest.mark.parametrize(
    ("data", "options"),
    [
        (loader, {}),
        (lambda: loader(shuffle=False), {}),
        (lambda: loader(num_workers=1), {}),
        (lambda: loader(4), {"accumulate_grad_batches": 2}),
        (loader, {"reload_dataloaders_every_n_epochs": 1}),
    ],
    ids=["shuffled", "sequential", "workers", "accumulated", "reloaded"],
)
def test_nodes_together_train_each_sample_once_in_an_epoch(lightning, data, options):
    read = [fit_part(lightning, {0: BatchPart((3, 3, 2), number)}, data, **options) for number in range(3)]
    for epoch in (slice(len(read[0]) // 2), slice(len(read[0]) // 2, None)):
        assert samples(*(node[epoch] for node in read)) == list(range(ROWS))


def test_scripts_without_a_seed_read_one_order(lightning):
    read = [fit_part(lightning, {0: BatchPart((4, 4), number)}, seed=2**40 + number) for number in range(2)]
    assert samples(*read) == sorted(2 * [*range(ROWS)])


@pytest.mark.parametrize("reload", [0, 1])
def test_late_node_takes_its_part_where_the_run_is(lightning, reload):
    options = {"reload_dataloaders_every_n_epochs": reload}
    alone, both = BatchPart((8,), 0), BatchPart((4, 4), 0)
    first = fit_part(lightning, {0: alone, 8: both}, **options)
    late = fit_part(lightning, {0: BatchPart((4, 4), 1)}, start=8, **options)
    assert samples(first, late) == sorted(2 * [*range(ROWS)])


def test_lone_node_continues_in_its_order(lightning, tmp_path):
    class Save(lightning.pl.Callback):
        def on_train_batch_end(self, trainer, pl_module, outputs, batch, batch_idx):
            if trainer.global_step == 8:
                trainer.save_checkpoint(tmp_path / "half.ckpt")

    alone = {0: BatchPart((8,), 0)}
    whole = fit_part(lightning, alone, callbacks=[Save()])
    assert fit_part(lightning, alone, seed=2, ckpt_path=tmp_path / "half.ckpt") == whole[8:]
    halves = [
        fit_part(lightning, {0: BatchPart((4, 4), number)}, ckpt_path=tmp_path / "half.ckpt") for number in range(2)
    ]
    assert samples(*halves) == samples(whole[8:])


def test_order_is_the_same_with_any_number_of_processes():
    torch.manual_seed(3)
    divided = loader(shuffle=False, sampler=DistributedSampler(range(ROWS), num_replicas=2, rank=1, seed=3))
    one, two = make_common_sampler(loader(), (0, 1)), make_common_sampler(divided, (1, 2))
    assert [*one, *one] == [*two, *two]
    assert make_common_sampler(divided, (0, 1)) is None, "the script divides the data itself"
