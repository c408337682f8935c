"""Nodes compare their schedules and held-out data."""

import lightning
import torch
from torch.utils.data import DataLoader, Subset

from gradientmail_lightning import GradientMailStrategy


class Regression(lightning.LightningModule):
    def __init__(self, rate):
        super().__init__()
        self.net, self.rate = torch.nn.Linear(2, 1), rate

    def training_step(self, batch):
        return self.net(batch).square().mean()

    def validation_step(self, batch):
        pass

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), self.rate)


def fit(folder, node, steps, rate, held_out):
    strategy, rows = GradientMailStrategy(mailbox=folder, node=node, split_work=False), torch.ones(4, 2)
    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False, "num_sanity_val_steps": 0}
    trainer = lightning.Trainer(max_steps=steps, strategy=strategy, accelerator="cpu", **quiet)
    trainer.fit(Regression(rate), DataLoader(rows), DataLoader(Subset(rows, held_out)))


def test_other_schedule_and_held_out_data_are_noticed(tmp_path, caplog):
    fit(tmp_path, "a", 1, 0.1, [0, 1])
    fit(tmp_path, "b", 3, 0.2, [2, 3])
    assert "learning_rate: [0.2] here, [0.1] in the run" in caplog.text
    assert "max_steps: 3 here, 1 in the run" in caplog.text
    assert "held_out.digest" in caplog.text
