"""All processes agree whether to save the last checkpoint again."""

import os
import sys
from datetime import timedelta
from pathlib import Path

import lightning
import pytest
import torch
from torch import nn

from gradientmail_lightning import GradientMailDDPStrategy
from tests.forked_python import ForkedPython


class Normalized(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2))

    def training_step(self, batch):
        return self.layers(batch)[0].sum()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.01)

    def on_save_checkpoint(self, checkpoint):
        with Path(self.trainer.default_root_dir, f"saves-{self.global_rank}").open("a") as file:
            file.write("saved\n")


@pytest.mark.soak
def test_ranks_with_other_statistics_save_equally_often(tmp_path):
    environment = os.environ | {"GLOO_SOCKET_IFNAME": "lo"}
    assert ForkedPython([__file__, str(tmp_path)], env=environment, ranks=2).wait(200) == 0
    assert (tmp_path / "saves-0").read_text() == (tmp_path / "saves-1").read_text() == "saved\n" * 2


if __name__ == "__main__":
    strategy = GradientMailDDPStrategy(
        Path(sys.argv[1], "run"), callbacks=[], timeout=timedelta(seconds=60), split_work=False
    )
    trainer = lightning.Trainer(
        accelerator="cpu", devices=2, strategy=strategy, max_epochs=1, default_root_dir=sys.argv[1], logger=False
    )
    trainer.fit(Normalized(), torch.utils.data.DataLoader(torch.randn(32, 2), batch_size=4))  # type: ignore[arg-type]
