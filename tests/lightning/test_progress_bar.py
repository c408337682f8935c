import lightning
import pytest
import torch
from lightning.pytorch.callbacks import RichProgressBar, TQDMProgressBar

from gradientmail_lightning import GradientMailStrategy


class Module(lightning.LightningModule):
    def __init__(self, stop_step):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)
        self.stop_step = stop_step
        self.totals = set()

    def training_step(self, batch):
        if self.global_step == self.stop_step:
            raise KeyboardInterrupt
        bar = self.trainer.progress_bar_callback
        self.totals.add((bar.progress.tasks[0] if isinstance(bar, RichProgressBar) else bar.train_progress_bar).total)
        return self.layer(batch).sum()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.01)


@pytest.mark.parametrize("make_bar", [TQDMProgressBar, RichProgressBar])
@pytest.mark.usefixtures("resumes")
def test_bar_keeps_its_total_after_a_restart(make_bar, tmp_path, monkeypatch):
    def fit(stop_step):
        torch.manual_seed(0)
        module = Module(stop_step)
        trainer = lightning.Trainer(
            strategy=GradientMailStrategy(tmp_path, split_work=True),
            accelerator="cpu",
            max_steps=10,
            callbacks=[make_bar()],
            logger=False,
            enable_checkpointing=False,
        )
        trainer.fit(module, torch.utils.data.DataLoader(torch.ones(20, 1)))
        return module.totals, trainer.fit_loop.total_batch_idx

    monkeypatch.setattr("signal.signal", lambda *_: None)  # Lightning would leave Ctrl-C ignored
    with pytest.raises(SystemExit):
        fit(stop_step=6)
    assert fit(stop_step=0) == ({10}, 9)
