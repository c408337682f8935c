"""Shared jobs with several train loaders, and with epochs whose length must be counted."""

import itertools
import random

import pytest
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.utilities import CombinedLoader
from torch.utils._pytree import tree_leaves, tree_map_only
from torch.utils.data import DataLoader, IterableDataset

from gradientmail_core.adapters.data import stream_counting
from gradientmail_core.errors import ConfigurationError, RunMismatch
from tests.lightning.test_lone_node import Recorder, fit


class Reader(Recorder):
    """Notes whole batches, and draws random numbers as dropout does."""

    def __init__(self, seed=0, **options):
        super().__init__(**options)
        torch.manual_seed(seed)
        random.seed(seed)

    def training_step(self, batch, batch_idx):
        self.note("batch", batch_idx, tree_map_only(torch.Tensor, torch.Tensor.tolist, batch))
        return self.net(torch.rand(4)).square().mean()


class Stream(IterableDataset):
    """Each pass changes its list, its counter and its generator. ``growth`` changes the length of later ones."""

    def __init__(self, count, growth=0):
        self.rows, self.passes, self.random, self.growth = list(range(count)), 0, random.Random(1), growth

    def __iter__(self):
        self.random.shuffle(self.rows)
        random.shuffle(self.rows)
        self.passes += 1
        rows = (2 * self.rows)[: len(self.rows) + self.growth * (self.passes > 1)]
        return (100 * self.passes + row for row in rows)


class Endless(IterableDataset):
    def __iter__(self):
        return itertools.count()


def shuffled(count, size=2, **options):
    return DataLoader(range(count), size, shuffle=True, **options)


def stream(count, **options):
    return DataLoader(Stream(count, **options), 2)


def seeded(count):
    return shuffled(count, generator=torch.Generator().manual_seed(count))


WORKERS = {"num_workers": 1, "persistent_workers": True}
SHAPES = {
    "nested": (lambda: {"a": shuffled(5), "b": [shuffled(20, 3), shuffled(1)]}, {"accumulate_grad_batches": 2}),
    "min_size": (lambda: CombinedLoader([shuffled(9), shuffled(6)], "min_size"), {}),
    "max_size": (lambda: CombinedLoader([shuffled(3), shuffled(9)], "max_size"), {"max_steps": 8}),
    "stream": (lambda: stream(9), {"accumulate_grad_batches": 2}),
    "stream and short loader": (lambda: [shuffled(4), stream(9)], {}),
    "endless with max_steps": (lambda: DataLoader(Endless()), {"max_steps": 4}),
}
RARE_SHAPES = {
    "limited": (lambda: [seeded(4), seeded(20)], {"limit_train_batches": 0.5, "val_check_interval": 2}),
    "workers": (lambda: [shuffled(4, **WORKERS), shuffled(9, num_workers=1)], {}),
    "stream with workers": (lambda: DataLoader(Stream(5), **WORKERS), {}),
    "stream with max_steps": (lambda: stream(9), {"max_steps": 7, "val_check_interval": 2}),
    "stream that ends with max_steps": (lambda: stream(9), {"max_steps": 5}),
    "streams, min_size": (lambda: CombinedLoader([stream(9), stream(5)], "min_size"), {}),
    "streams, max_size": (lambda: CombinedLoader([stream(3), stream(9)], "max_size"), {}),
    "endless and sized": (lambda: CombinedLoader([DataLoader(Endless()), shuffled(5)], "min_size"), {}),
    "no reload is due": (lambda: shuffled(4), {"reload_dataloaders_every_n_epochs": 3}),
}


@pytest.mark.parametrize("name", [*SHAPES, *(pytest.param(name, marks=pytest.mark.soak) for name in RARE_SHAPES)])
def test_lone_node_trains_as_the_stock_trainer(name, tmp_path):
    make, options = (SHAPES | RARE_SHAPES)[name]
    assert fit(Reader(), tmp_path, make(), **options) == fit(Reader(), None, make(), **options)


@pytest.mark.parametrize(("make", "has_checkpoint"), [(shuffled, True), (stream, False)])
@pytest.mark.usefixtures("resumes")
def test_restart_with_another_seed_completes_each_pass(make, has_checkpoint, tmp_path):
    saver = ModelCheckpoint(tmp_path, "saved", every_n_train_steps=5, enable_version_counter=False)
    first, checkpoint = Reader(fails_at=("batch", 10)), tmp_path / "saved.ckpt" if has_checkpoint else None
    with pytest.raises(SystemExit):
        fit(first, tmp_path, [shuffled(12, 4), make(12)], callbacks=[saver], enable_checkpointing=True)
    events = first._events + fit(Reader(1), tmp_path, [shuffled(12, 4), make(12)], checkpoint)

    stock = fit(Reader(), None, [shuffled(12, 4), make(12)])
    assert [one[:4] for one in events] == [one[:4] for one in stock]
    for part in zip(*(one[-1] for one in events if one[0] == "batch"), strict=True):
        passes = torch.tensor(tree_leaves(part)).reshape(-1, 12) % 100
        assert (passes.sort().values == torch.arange(12)).all()


@pytest.mark.usefixtures("resumes")
def test_machine_with_another_mode_is_refused(tmp_path):
    with pytest.raises(SystemExit):
        fit(Reader(fails_at=("batch", 1)), tmp_path, [shuffled(4), shuffled(8)])
    with pytest.raises(RunMismatch, match="train loaders have"):
        fit(Reader(), tmp_path, CombinedLoader([shuffled(4), shuffled(8)], "max_size"))


def test_script_keeps_its_combined_loader(tmp_path):
    combined = CombinedLoader(loaders := [shuffled(4), shuffled(8)])
    fit(module := Reader(), tmp_path, combined, max_epochs=1)
    assert combined.flattened == module.trainer.train_dataloader == loaders


def test_count_does_not_change_the_schedule(tmp_path):
    class Planner(Reader):
        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=1 / self.trainer.estimated_stepping_batches)

    assert fit(Planner(), tmp_path, stream(4), max_steps=50)[-1][:4] == ("end", 3, 6, 1 / 50)


@pytest.mark.parametrize(("growth", "found"), [(-2, "2"), (2, "more")])
def test_last_epoch_of_another_length_raises_an_error(growth, found, tmp_path):
    with pytest.raises(ConfigurationError, match=f"have 3 batches, but the data has {found} in epoch 1"):
        fit(Reader(), tmp_path, stream(6, growth=growth), max_epochs=2)


def test_stream_that_ends_before_the_other_loader_raises_an_error(tmp_path):
    with pytest.raises(ConfigurationError, match="have 4 batches, but the data has 2 in epoch 0"):
        fit(Reader(), tmp_path, CombinedLoader([stream(4), shuffled(8)], "min_size"))


def test_stream_that_ends_before_its_limit_is_warned_about(tmp_path, caplog):
    fit(Reader(), tmp_path, stream(4), limit_train_batches=3, max_epochs=1)
    assert "pass 1 over the data has only 2" in caplog.text


def test_endless_epoch_is_refused(tmp_path, monkeypatch):
    monkeypatch.setattr(stream_counting, "COUNT_SECONDS", 0.01)
    with pytest.raises(ConfigurationError, match="hasn't ended"):
        fit(Reader(), tmp_path, DataLoader(Endless()))


def test_count_that_cannot_be_undone_is_warned_about(caplog):
    numbers = itertools.count()

    class Continuing(IterableDataset):
        def __iter__(self):
            return itertools.islice(numbers, 3)

    assert stream_counting.count_batches(DataLoader(Continuing()), None) == 3
    assert "begins with another batch" in caplog.text
