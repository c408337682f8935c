"""What users of Lightning rely on works as with the stock strategies."""

import logging
import signal
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.session.admin.download import download_model
from gradientmail_core.tools.cli.export import write_safetensors
from tests.forked_python import ForkedPython
from tests.lightning.nodes import QUIET, batches

# Checkpoints

CRASHING_PROGRAM = """
import os, signal, sys
from gradientmail_core import DiLoCo
from tests.lightning.nodes import batches, namespace
pl = namespace("lightning.pytorch")
from lightning.pytorch.callbacks import Callback, ModelCheckpoint

class Crash(Callback):
    def on_train_start(self, trainer, pl_module):
        print("starts at", trainer.global_step, flush=True)

    def on_train_batch_end(self, trainer, *args):
        if trainer.global_step == 12 and sys.argv[2] == "crash":
            os.kill(os.getpid(), signal.SIGKILL)

folder = sys.argv[1]
# By default, a slow machine would merge before the crash, and the run would be ahead of the checkpoint.
strategy = pl.gm.GradientMailStrategy(f"{folder}/run", DiLoCo(sync_every=100, fragments=1), split_work=False)
callbacks = [ModelCheckpoint(save_last=True), Crash()]
options = {"callbacks": callbacks, "enable_checkpointing": True, "default_root_dir": folder, "max_epochs": 2}
pl.fit(pl.Module(), strategy, batches(), ckpt_path="last", **options)
"""


def test_crashed_training_resumes_from_last(tmp_path):
    def run(mode):
        command = ["-c", CRASHING_PROGRAM, str(tmp_path), mode]
        process = ForkedPython(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
        return process.communicate(timeout=280)[0], process.returncode

    printed, code = run("crash")
    assert code == -signal.SIGKILL and "starts at 0" in printed, printed
    printed, code = run("resume")
    assert code == 0 and "starts at 8" in printed, printed


def test_checkpoint_can_be_saved_before_training(pl, tmp_path):
    trainer = pl.pl.Trainer(strategy=pl.Strategy(), **QUIET)
    trainer.strategy.connect(pl.Module())
    trainer.save_checkpoint(tmp_path / "new.ckpt")
    assert "net.weight" in torch.load(tmp_path / "new.ckpt", weights_only=True)["state_dict"]


def test_exported_model_loads_into_the_module_that_trained(pl, tmp_path):
    module = pl.Module()
    module.net = nn.Sequential(nn.Linear(3, 2), nn.Linear(2, 1))
    pl.fit(module, pl.gm.GradientMailStrategy(tmp_path / "run", DiLoCo(sync_every=4, fragments=1), split_work=False))
    write_safetensors(download_model(tmp_path / "run"), tmp_path / "model.safetensors")
    twin = pl.Module()
    twin.net = nn.Sequential(nn.Linear(3, 2), nn.Linear(2, 1))
    twin.load_state_dict(load_file(tmp_path / "model.safetensors"))
    assert torch.equal(twin.net[0].weight, module.net[0].weight)


# Callbacks


def with_backbone(pl):
    """A module with the attributes that Lightning's finetuning callbacks expect."""

    def configure(parameters):
        return torch.optim.SGD([weight for weight in parameters if weight.requires_grad], lr=0.01)

    module = pl.Module(make_optimizer=configure)
    module.backbone = nn.Linear(3, 3)
    module.loss = lambda rows: (module.net(module.backbone(rows[:, :3])) - rows[:, 3:]).square().mean()
    return module


def test_backbone_finetuning_merges_the_unfrozen_layers(pl, tmp_path, caplog):
    module = with_backbone(pl)
    frozen = module.backbone.weight.clone()
    strategy = pl.gm.GradientMailStrategy(tmp_path / "run", DiLoCo(sync_every=4, fragments=1), split_work=False)
    finetuning = pl.pl.callbacks.BackboneFinetuning(unfreeze_backbone_at_epoch=1)
    with caplog.at_level(logging.WARNING, logger=pl.name):
        trainer = pl.fit(module, strategy, callbacks=[finetuning], max_epochs=3)
    assert trainer.global_step == 24
    assert not torch.equal(module.backbone.weight, frozen)
    messages = [record.message for record in caplog.records if "became trainable" in record.message]
    assert messages == [
        "GradientMail: backbone.bias and 1 more parameter became trainable. Training continues in a new run, which "
        "merges them, too."
    ]
    write_safetensors(download_model(tmp_path / "run"), tmp_path / "model.safetensors")
    merged = load_file(tmp_path / "model.safetensors")
    assert torch.equal(merged["backbone.weight"], module.backbone.weight)


@pytest.mark.soak
def test_two_nodes_finetune_two_models_and_validate_the_merged_ones(lightning, tmp_path):
    together = threading.Barrier(2, timeout=60)

    class KeepPace(lightning.pl.Callback):
        def on_train_batch_end(self, *args):
            together.wait()

    def finetune(strategy, size):
        module = with_backbone(lightning)
        callbacks = [lightning.pl.callbacks.BackboneFinetuning(unfreeze_backbone_at_epoch=1), KeepPace()]
        module.backbone.load_state_dict(pretrained)
        options = {"enable_checkpointing": True, "default_root_dir": tmp_path / strategy.node, "max_epochs": 2}
        trainer = lightning.fit(module, strategy, batches(size=size), callbacks=callbacks, **options)
        trainer.validate(module, batches(), ckpt_path="best", verbose=False)
        strategy.accelerator = None  # or the next trainer refuses the strategy
        return module.state_dict()

    def train(node, size):
        strategy = lightning.gm.GradientMailStrategy(tmp_path / "run", node=node, min_nodes=2, split_work=False)
        return [finetune(strategy, size) for _ in range(2)]

    pretrained = nn.Linear(3, 3).state_dict()
    with ThreadPoolExecutor(2) as threads:
        first, second = threads.map(train, "ab", (2, 4))
    torch.testing.assert_close(first, second, atol=0, rtol=0)
    assert not any(torch.equal(weights["backbone.weight"], pretrained["weight"]) for weights in first)


def test_frozen_model_can_be_unfrozen_in_the_first_epoch(pl):
    class Unfreeze(pl.pl.callbacks.BaseFinetuning):
        def freeze_before_training(self, pl_module):
            self.freeze(pl_module)

        def finetune_function(self, pl_module, epoch, optimizer):
            if epoch == 0:
                self.make_trainable(pl_module)

    strategy = pl.Strategy()
    pl.fit(pl.Module(), strategy, callbacks=[Unfreeze()])
    assert strategy.recorded.names == ["join", "step", "close"]
    assert len(strategy.recorded.samples) == 8


def test_late_node_follows_to_the_unfrozen_layers(pl, tmp_path):
    def train(node):
        strategy = pl.gm.GradientMailStrategy(
            tmp_path / "run", DiLoCo(sync_every=4, fragments=1), node=node, split_work=False
        )
        finetuning = pl.pl.callbacks.BackboneFinetuning(unfreeze_backbone_at_epoch=1)
        torch.manual_seed(0)
        module, steps = with_backbone(pl), []

        class Watch(pl.pl.Callback):
            def on_train_batch_end(self, trainer, *args):
                steps.append(trainer.global_step)

        options = {"max_epochs": 3} if node == "a" else {"max_epochs": 4}
        pl.fit(module, strategy, callbacks=[finetuning, Watch()], **options)
        return steps

    assert train("a") == list(range(1, 25))
    # The first batch in the unfrozen epoch leads to the new run, which is at step 24 by now.
    steps = train("b")
    assert 25 <= steps[0] <= 28 and steps == list(range(steps[0], 33))


def test_pruned_model_is_merged(pl):
    pruning = pl.pl.callbacks.ModelPruning("l1_unstructured", parameter_names=["weight"], amount=1)
    module = pl.Module()
    strategy = pl.Strategy(commits={12: 2.0})
    pl.fit(module, strategy, callbacks=[pruning], max_epochs=2)
    assert strategy.recorded.names == ["join", "step", "close"]
    assert (module.net.weight == 0).sum() >= 1
    assert module.net.bias.item() > 1.5


def test_learning_rate_finder_says_that_each_node_searches(pl, tmp_path, caplog, monkeypatch):
    monkeypatch.chdir(tmp_path)
    module = pl.Module()
    module.lr = 0.01
    module.configure_optimizers = lambda: torch.optim.SGD(module.parameters(), lr=module.lr)
    strategy = pl.Strategy()
    finder = pl.pl.callbacks.LearningRateFinder(num_training_steps=20)
    with caplog.at_level(logging.WARNING, logger=pl.name):
        pl.fit(module, strategy, callbacks=[finder])
    [message] = [record.message for record in caplog.records if record.name.endswith("gradientmail")]
    assert f"The learning rate finder chose {module.lr:.3g} for this node" in message
    assert strategy.recorded.names == ["join", "step", "close"]


# The end of a training


def test_no_thread_is_left_after_training(pl, tmp_path):
    before = set(threading.enumerate())
    module = pl.Module()
    module.wide = nn.Linear(600, 600)  # large enough to be merged on several threads
    pl.fit(module, pl.gm.GradientMailStrategy(tmp_path / "run", DiLoCo(sync_every=4, fragments=1), split_work=False))
    assert set(threading.enumerate()) <= before


def test_last_node_leaves_without_waiting_for_the_others(lightning, tmp_path):
    together, seconds = threading.Barrier(2), {}

    class Watch(lightning.pl.Callback):
        def on_train_start(self, trainer, pl_module):
            together.wait(60)

        def on_train_batch_end(self, trainer, *args):
            time.sleep(0.02 if trainer.strategy.node == "first" else 0.2)
            seconds[trainer.strategy.node] = time.monotonic()

    def train(node):
        strategy = lightning.gm.GradientMailStrategy(tmp_path / "run", node=node, min_nodes=2, split_work=False)
        lightning.fit(lightning.Module(), strategy, callbacks=[Watch()])
        seconds[node] = time.monotonic() - seconds[node]

    threads = [threading.Thread(target=train, args=[node]) for node in ("first", "last")]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    assert seconds["last"] < 4


def test_node_that_rejoins_within_an_epoch_ends_with_the_others(pl):
    strategy = pl.Strategy(start=13)
    seen = []

    class Watch(pl.pl.Callback):
        def on_train_batch_end(self, trainer, pl_module, outputs, batch, batch_idx):
            seen.append((trainer.current_epoch, batch_idx))

        def on_validation_start(self, trainer, pl_module):
            seen.append("validation")

    trainer = pl.fit(
        pl.Module(), strategy, callbacks=[Watch()], max_epochs=3, val_dataloaders=batches(1), num_sanity_val_steps=0
    )
    assert (trainer.global_step, trainer.current_epoch, len(strategy.recorded.samples)) == (24, 3, 11)
    assert seen[2:] == [(1, 7), "validation", *((2, batch) for batch in range(8)), "validation"]
    assert strategy.recorded.last_step == 24


def test_second_fit_trains_again(pl, tmp_path):
    strategy = pl.gm.GradientMailStrategy(tmp_path / "run", DiLoCo(sync_every=4, fragments=1), split_work=False)
    trainer = pl.fit(pl.Module(), strategy)
    trainer.fit_loop.max_epochs = 2
    trainer.fit(trainer.lightning_module, batches())
    assert trainer.global_step == strategy.progress()["global_step"] == 16


@pytest.mark.parametrize("checkpoint", [None, "epoch=0-step=8.ckpt", "epoch=1-step=16.ckpt"])
def test_second_fit_of_a_new_module_ends_as_with_the_stock_strategy(pl, tmp_path, checkpoint):
    def fit_twice(folder, strategy):
        torch.manual_seed(0)
        first, second = pl.Module(), pl.Module()
        keep = pl.pl.callbacks.ModelCheckpoint(folder, save_top_k=-1)
        trainer = pl.fit(first, strategy, callbacks=[keep], enable_checkpointing=True, max_epochs=2)
        trainer.fit_loop.max_epochs = 3
        trainer.fit(second, batches(), ckpt_path=checkpoint and folder / checkpoint)
        return second.state_dict()

    ours = fit_twice(tmp_path / "ours", pl.gm.GradientMailStrategy(tmp_path / "run", split_work=False))
    torch.testing.assert_close(ours, fit_twice(tmp_path / "stock", "auto"), atol=1e-3, rtol=0)
    assert any((tmp_path / "run").glob("stage-*")) == (checkpoint != "epoch=1-step=16.ckpt")


@pytest.mark.parametrize("step", [5, 8])
def test_resumed_training_knows_its_last_step(pl, tmp_path, step):
    keep = pl.pl.callbacks.ModelCheckpoint(tmp_path, every_n_train_steps=step)
    pl.fit(pl.Module(), "auto", callbacks=[keep], enable_checkpointing=True)
    strategy = pl.Strategy()
    pl.fit(pl.Module(), strategy, ckpt_path=keep.best_model_path, max_epochs=2)
    assert strategy.recorded.last_step == strategy.recorded.steps == 16 - step
