"""A node that crashes continues from its remote checkpoint on another machine.

The result is compared, bit for bit, with a node that was never interrupted.
"""

from dataclasses import replace
from pathlib import Path
from shutil import copytree
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, IterableDataset, TensorDataset

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.events import (
    RemoteCheckpointIncomplete,
    RemoteCheckpointSaved,
    RemoteCheckpointSkipped,
    RunResumed,
)
from tests.killed_process import EXACT, FirstCheckpoint, killed_process, wait_to_be_killed
from tests.lightning.nodes import batches, namespace

EVERY, EPOCHS, BATCHES = 6, 3, 8


def module_for(pl: Any, seed: int, read: list[Any]) -> Any:
    """A module with dropout, Adam and a schedule. Each training batch is added to ``read``."""
    torch.manual_seed(seed)

    def training_step(self: Any, batch: Any, batch_idx: int) -> Any:
        read.append(batch[0].clone())
        return (self.net(batch[0][:, :3]) - batch[0][:, 3:]).square().mean()

    def configure_optimizers(self: Any) -> Any:
        optimizer = torch.optim.AdamW(self.net.parameters(), 1e-2)
        return [optimizer], [{"scheduler": torch.optim.lr_scheduler.StepLR(optimizer, 5), "interval": "step"}]

    module = pl.Module(training_step=training_step, configure_optimizers=configure_optimizers)
    module.net = nn.Sequential(nn.Linear(3, 8), nn.Dropout(0.5), nn.BatchNorm1d(8), nn.Linear(8, 1))
    return module


def train(pl: Any, folder: Path, module: Any, loader: Any = None, trainer: Any = None, **options: Any) -> Any:
    """Train to the end. ``folder`` contains the mailbox."""
    settings: dict[str, Any] = {
        "node": "a", "buffers": "local", "remote_checkpoint_every": EVERY, "algorithm": EXACT, "callbacks": (),
    }  # fmt: skip
    strategy = pl.gm.GradientMailStrategy((folder / "run").as_uri(), split_work=False, **{**settings, **options})
    data = batches(BATCHES, shuffle=True) if loader is None else loader
    pl.fit(module, strategy, data, **{"max_epochs": EPOCHS, **(trainer or {})})
    return strategy


def train_until_killed(folder: str) -> None:
    """Train until the first remote checkpoint is saved, and wait to be killed."""
    pl, checkpoint = namespace("lightning.pytorch"), FirstCheckpoint()

    class Wait(pl.pl.Callback):  # type: ignore[misc,name-defined]  # of whichever namespace
        def on_train_batch_end(self, trainer: Any, *args: Any) -> None:
            if trainer.global_step > EVERY:
                checkpoint.wait()
                wait_to_be_killed()

    pl.pl.seed_everything(1, verbose=False)
    train(pl, Path(folder), module_for(pl, 0, []), callbacks=[checkpoint.on_event], trainer={"callbacks": [Wait()]})


def test_killed_node_continues_bit_for_bit(lightning, tmp_path):
    module = "tests.lightning.test_remote_checkpoint_contents"
    program = f"from {module} import train_until_killed; train_until_killed({str(tmp_path / 'broken')!r})"
    all_batches: list[Any] = []
    with killed_process(program):
        lightning.pl.seed_everything(1, verbose=False)
        uninterrupted = module_for(lightning, 0, all_batches)
        train(lightning, tmp_path / "whole", uninterrupted)

    remaining, events = list[Any](), list[Any]()
    lightning.pl.seed_everything(1, verbose=False)
    restarted = module_for(lightning, 99, remaining)
    strategy = train(lightning, tmp_path / "broken", restarted, callbacks=[events.append])
    assert [event.step for event in events if isinstance(event, RunResumed)] == [EVERY]
    assert len(remaining) == len(all_batches) - EVERY
    assert all(torch.equal(one, other) for one, other in zip(remaining, all_batches[EVERY:], strict=True)), (
        "its position in the data"
    )
    for (name, one), other in zip(uninterrupted.state_dict().items(), restarted.state_dict().values(), strict=True):
        assert torch.equal(one, other), name
    assert restarted.trainer.global_step == uninterrupted.trainer.global_step == EPOCHS * BATCHES
    assert restarted.trainer.lr_scheduler_configs[0].scheduler.last_epoch == EPOCHS * BATCHES
    assert not [event for event in events if isinstance(event, RemoteCheckpointIncomplete)]

    train(lightning, tmp_path / "broken", restarted, trainer={"max_epochs": EPOCHS + 1})
    assert len(remaining) == len(all_batches) - EVERY + BATCHES, "only the new epoch is trained"
    assert strategy.session is None


class Streamed(IterableDataset[Any]):
    def __iter__(self) -> Any:
        return iter(torch.rand(16, 1, 4))


class Whole(TensorDataset):
    def __init__(self) -> None:
        super().__init__(torch.rand(8, 1, 4))


@pytest.mark.parametrize(
    ("loader", "options", "omitted"),
    [
        (lambda: DataLoader(Streamed(), batch_size=4), {}, {"the position in the data": "IterableDataset"}),
        (lambda: DataLoader(Whole(), batch_size=None), {}, {"the position in the data": "batch"}),
        (lambda: batches(8, shuffle=True), {"own_order": False}, {"the order of the data": "own_order"}),
        (lambda: batches(8, shuffle=True), {"algorithm": replace(EXACT, global_batch_size=4)}, {}),
    ],
    ids=["stream", "whole batches", "stock order", "share"],
)  # fmt: skip
def test_omitted_parts_are_reported(lightning, tmp_path, loader, options, omitted):
    events: list[Any] = []

    def training_step(self: Any, batch: Any, batch_idx: int) -> Any:
        rows = batch[0].reshape(-1, 4)
        return self.loss(rows)

    module = lightning.Module(training_step=training_step)
    options = {"remote_checkpoint_every": 2, **options, "callbacks": [events.append]}
    train(lightning, tmp_path, module, loader(), options.pop("trainer", {"max_epochs": 1}), **options)
    found = {event.part: event.reason for event in events if isinstance(event, RemoteCheckpointIncomplete)}
    assert found.keys() == omitted.keys()
    assert all(word in found[part] for part, word in omitted.items())


def test_callback_without_plain_state_is_omitted(lightning, tmp_path):
    class Odd(lightning.pl.Callback):
        def state_dict(self) -> dict[str, Any]:
            return {"seen": {1, 2}}

    events: list[Any] = []
    options = {"callbacks": [Odd()], "max_epochs": 1}
    train(lightning, tmp_path, lightning.Module(), trainer=options, callbacks=[events.append])
    found = [event for event in events if isinstance(event, RemoteCheckpointIncomplete)]
    assert [event.part.rsplit(".")[-1] for event in found] == ["Odd"] and "is a set" in found[0].reason
    assert [event for event in events if isinstance(event, RemoteCheckpointSaved)]


def test_chosen_checkpoint_takes_precedence(lightning, tmp_path):
    read: list[Any] = []

    class Save(lightning.pl.Callback):
        def on_train_batch_end(self, trainer: Any, *args: Any) -> None:
            if trainer.global_step == 3:
                trainer.save_checkpoint(tmp_path / "three.ckpt")

    train(lightning, tmp_path, module_for(lightning, 0, read), trainer={"max_epochs": 1, "callbacks": [Save()]})
    remaining: list[Any] = []
    train(
        lightning,
        tmp_path,
        module_for(lightning, 0, remaining),
        trainer={"max_epochs": 1, "ckpt_path": tmp_path / "three.ckpt"},
        follow_run=False,
    )
    assert len(remaining) == BATCHES - 3


@pytest.mark.parametrize("has_older", [False, True])
def test_damaged_checkpoint_is_reported_once(lightning, tmp_path, has_older):
    train(lightning, tmp_path, lightning.Module(), trainer={"max_epochs": 1})
    folder = next((tmp_path / "run" / "checkpoints" / "a").iterdir())
    folder = folder.rename(folder.with_name("1".zfill(10) + folder.name[10:]))
    if has_older:
        copytree(folder, folder.with_name("0" * 10 + folder.name[10:]))
    part = folder / "000000"
    part.write_bytes(part.read_bytes()[:-1])
    events: list[Any] = []
    train(lightning, tmp_path, lightning.Module(), trainer={"max_epochs": 2}, callbacks=[events.append])
    skipped = [event for event in events if isinstance(event, RemoteCheckpointSkipped)]
    assert [event.checkpoint for event in skipped] == [f"checkpoints/a/{folder.name}"]
    assert ("before it" if has_older else "newest parameters") in str(skipped[0])
    assert bool([event for event in events if isinstance(event, RunResumed)]) is has_older


def test_node_name_and_unsharded_model_are_required(pl):
    kinds, url = pl.gm, "file:///there"
    with pytest.raises(ConfigurationError, match="fixed node name"):
        kinds.GradientMailStrategy(url, remote_checkpoint_every=5)
    with pytest.raises(ConfigurationError, match="remote_checkpoint_every is 0"):
        kinds.GradientMailStrategy(url, remote_checkpoint_every=0, node="a")
    with pytest.raises(ConfigurationError, match="sharded models"):
        kinds.GradientMailModelParallelStrategy(url, remote_checkpoint_every=5, node="a")


def module_with(pl: Any, *makers: Any) -> Any:
    """A module with these optimizers, in manual optimization."""

    def configure_optimizers(self: Any) -> Any:
        return [maker(self.parameters()) for maker in makers]

    def training_step(self: Any, batch: Any, batch_idx: int) -> None:
        optimizers = self.optimizers()
        for optimizer in optimizers if isinstance(optimizers, list) else [optimizers]:
            optimizer.zero_grad()
            self.manual_backward(self.loss(batch[0]))
            optimizer.step()

    module = pl.Module(configure_optimizers=configure_optimizers, training_step=training_step)
    module.automatic_optimization = False
    return module


def adam_with_groups(parameters: Any) -> Any:
    return torch.optim.Adam([{"params": [parameter]} for parameter in parameters])


@pytest.mark.parametrize(
    ("makers", "message"),
    [
        ([torch.optim.SGD], "Adam instead of SGD"),
        ([adam_with_groups], "parameter groups"),
        ([torch.optim.Adam, torch.optim.Adam], "has 1 optimizers, this program 2"),
    ],
)
def test_checkpoint_of_other_optimizers_is_refused(lightning, tmp_path, makers, message):
    train(lightning, tmp_path, module_with(lightning, torch.optim.Adam), trainer={"max_epochs": 1})
    with pytest.raises(ConfigurationError, match=message):
        train(lightning, tmp_path, module_with(lightning, *makers), trainer={"max_epochs": 2})
    train(lightning, tmp_path, module_with(lightning, torch.optim.Adam), trainer={"max_epochs": 2})


def test_nothing_is_saved_after_unfreezing(pl, tmp_path, caplog):
    class Unfreeze(pl.pl.Callback):
        def on_train_epoch_start(self, trainer, pl_module):
            if trainer.current_epoch:
                frozen.pop().requires_grad_(True)

    module = module_for(pl, 0, [])
    frozen = [module.net[0].requires_grad_(False), module.net[2].requires_grad_(False)]
    train(pl, tmp_path, module, trainer={"callbacks": [Unfreeze()]})
    assert len(list(tmp_path.glob("run/stage-*"))) == 2 and not list(tmp_path.glob("run/stage-*/checkpoints/*/*"))
    assert caplog.text.count("saves no more remote checkpoints") == 1
