"""A trainer that joins late starts at the run's current step, and ends with the run."""

import itertools
import math

import pytest
import torch
from torch.optim import lr_scheduler

from gradientmail_core.errors import RunFinished
from tests.lightning.nodes import batches, two_optimizers


def rates(pl, make_scheduler, interval="step", frequency=1, start=0, **options):
    """The learning rate of each step in a run that is at step ``start``, and the trainer."""
    seen = []

    def optimizers(parameters):
        optimizer = torch.optim.SGD(parameters, lr=1.0)
        config = {"scheduler": make_scheduler(optimizer), "interval": interval, "frequency": frequency}
        return {"optimizer": optimizer, "lr_scheduler": config}

    class Watch(pl.pl.Callback):
        def on_train_batch_start(self, trainer, pl_module, batch, batch_idx):
            seen.append(trainer.optimizers[0].param_groups[0]["lr"])

    strategy = pl.Strategy(start=start, follow_run=options.pop("follow_run", True))
    trainer = pl.fit(
        pl.Module(make_optimizer=optimizers), strategy, callbacks=[Watch()], **{"max_epochs": 3, **options}
    )
    return seen, trainer


SCHEDULES = {
    "warmup": (lambda optimizer: lr_scheduler.LambdaLR(optimizer, lambda step: min(1.0, step / 20)), "step", 1),
    "cosine": (lambda optimizer: lr_scheduler.CosineAnnealingLR(optimizer, 24), "step", 1),
    "sometimes": (lambda optimizer: lr_scheduler.ExponentialLR(optimizer, 0.5), "step", 3),
    "epochs": (lambda optimizer: lr_scheduler.StepLR(optimizer, 1, 0.1), "epoch", 1),
}


@pytest.mark.parametrize("kind", SCHEDULES)
def test_late_node_continues_the_runs_schedule(pl, kind):
    whole, _ = rates(pl, *SCHEDULES[kind])
    late, trainer = rates(pl, *SCHEDULES[kind], start=8)
    assert late == pytest.approx(whole[8:])
    assert (trainer.global_step, trainer.current_epoch) == (24, 3)


def test_late_node_trains_the_remaining_steps(pl):
    late, trainer = rates(pl, *SCHEDULES["warmup"], start=17, max_epochs=-1, max_steps=20)
    assert late == pytest.approx([0.85, 0.9, 0.95])
    assert trainer.global_step == 20


def test_finished_run_is_an_error(pl):
    with pytest.raises(RunFinished, match=r"is at step 20, and this training ends at step 20\. For a new run, use"):
        pl.fit(pl.Module(), pl.Strategy(start=20), max_epochs=-1, max_steps=20)


def test_follow_run_can_be_switched_off(pl):
    whole, _ = rates(pl, *SCHEDULES["warmup"])
    own, trainer = rates(pl, *SCHEDULES["warmup"], start=8, follow_run=False)
    assert own == whole
    assert trainer.global_step == 24


def test_one_cycle_schedule_has_enough_steps_left(pl):
    """The node joins in the middle of an epoch, and trains the 11 steps that are left in the run."""

    def cycle(optimizer):
        return lr_scheduler.OneCycleLR(optimizer, 1.0, total_steps=24)

    late, trainer = rates(pl, cycle, start=13)
    assert len(late) == 11
    assert trainer.current_epoch == 3
    whole, _ = rates(pl, cycle)
    assert late == pytest.approx(whole[13:])


def test_trainer_is_never_moved_back(pl, tmp_path):
    trainer = pl.fit(pl.Module(), pl.Strategy())
    trainer.save_checkpoint(tmp_path / "one.ckpt")
    strategy = pl.Strategy(start=3)
    trainer = pl.fit(pl.Module(), strategy, ckpt_path=tmp_path / "one.ckpt", max_epochs=2)
    assert trainer.global_step == 16
    assert len(strategy.recorded.samples) == 8


def test_resumed_trainer_is_moved_forward(pl, tmp_path):
    schedule = SCHEDULES["cosine"]
    whole, trainer = rates(pl, *schedule, max_epochs=1)
    trainer.save_checkpoint(tmp_path / "one.ckpt")
    whole, _ = rates(pl, *schedule)
    late, trainer = rates(pl, *schedule, start=16, ckpt_path=tmp_path / "one.ckpt")
    assert late == pytest.approx(whole[16:])
    assert trainer.global_step == 24


def test_accumulated_batches_are_one_skipped_step(pl):
    late, trainer = rates(pl, *SCHEDULES["warmup"], start=4, accumulate_grad_batches=2)
    assert len(late) == 16
    assert late[::2] == pytest.approx([step / 20 for step in range(4, 12)])
    assert (trainer.global_step, trainer.current_epoch) == (12, 3)


def test_two_optimizers_skip_two_steps(pl):
    strategy = pl.Strategy(start=5)
    trainer = pl.fit(two_optimizers(pl), strategy, max_epochs=-1, max_steps=16)
    assert trainer.global_step == 16
    assert len(strategy.recorded.samples) == 3


def test_one_batch_with_two_optimizers_is_trained(pl):
    strategy = pl.Strategy()
    pl.fit(two_optimizers(pl), strategy, limit_train_batches=1)
    assert len(strategy.recorded.samples) == 1


def test_endless_data_has_one_epoch(pl):
    class Endless(torch.utils.data.IterableDataset):
        def __iter__(self):
            return ((torch.rand(4),) for _ in itertools.count())

    loader = torch.utils.data.DataLoader(Endless(), batch_size=4)
    strategy = pl.Strategy(start=5)
    trainer = pl.fit(pl.Module(), strategy, loader, max_epochs=-1, max_steps=8)
    assert trainer.num_training_batches == math.inf
    assert (trainer.global_step, trainer.current_epoch, len(strategy.recorded.samples)) == (8, 1, 3)


def test_loggers_count_the_runs_steps(pl, tmp_path):
    logger = pl.pl.loggers.CSVLogger(tmp_path)

    def training_step(self, batch, batch_idx):
        loss = self.loss(batch[0])
        self.log("loss", loss)
        return loss

    strategy = pl.Strategy(start=10)
    pl.fit(
        pl.Module(training_step=training_step),
        strategy,
        batches(),
        logger=logger,
        log_every_n_steps=1,
        max_epochs=-1,
        max_steps=14,
    )
    logged = [line.split(",") for line in (tmp_path / "lightning_logs/version_0/metrics.csv").read_text().split()]
    column = logged[0].index("step")
    assert [int(row[column]) for row in logged[1:]] == [10, 11, 12, 13]


class TimmScheduler:
    """Like timm's: no ``LRScheduler``, and told where training is."""

    def __init__(self, optimizer):
        self.optimizer = optimizer

    def step(self, epoch):
        self.optimizer.param_groups[0]["lr"] = 0.1 / (2 + epoch)

    def state_dict(self):
        return {}

    def load_state_dict(self, state):
        pass


@pytest.mark.parametrize("split_work", [False, True])
@pytest.mark.parametrize("interval", ["epoch", "step"])
def test_late_node_lets_the_module_step_its_scheduler(lightning, interval, split_work, tmp_path, monkeypatch):
    class Module(lightning.Module):
        def configure_optimizers(self):
            optimizer = torch.optim.SGD(self.parameters(), lr=0.1)
            return [optimizer], [{"scheduler": TimmScheduler(optimizer), "interval": interval}]

        def lr_scheduler_step(self, scheduler, metric):
            scheduler.step(self.current_epoch if interval == "epoch" else self.global_step)

        def on_train_batch_start(self, batch, batch_idx):
            self.rates.append(self.optimizers().param_groups[0]["lr"])

    def train(node, epochs):
        module = Module()
        module.rates = []
        strategy = lightning.gm.GradientMailStrategy(tmp_path, node=node, split_work=split_work) if node else "auto"
        lightning.fit(module, strategy, max_epochs=epochs)
        return module.rates

    monkeypatch.setenv("GRADIENTMAIL_CONTINUE_PREVIOUS", "1")
    assert train("first", 2) + train("late", 4) == train(None, 4)
