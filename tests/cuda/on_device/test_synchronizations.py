"""A host that waits for the device can't queue the next step meanwhile, so a session does that only to merge."""

from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise

import lightning
import pytest
import torch
import transformers
from torch import nn
from torch.utils.data import DataLoader

from gradientmail_core import ConfigurationError, DiLoCo, Session
from gradientmail_core.adapters.torch.late_copies import LateLosses
from gradientmail_core.adapters.torch.model import TorchModel
from gradientmail_core.membership import reported_loss
from gradientmail_core.session.runtime.loss_reader import LossReader
from gradientmail_core.session.runtime.same_batches_warning import COMPARED_STEPS
from gradientmail_hf import GradientMailCallback
from gradientmail_lightning import GradientMailStrategy
from tests.sessions import whole

STEPS = 24
DATA = [{"x": torch.ones(8)}] * STEPS


class Net(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(*(nn.Linear(8, 8) for _ in range(12)))

    def forward(self, x):
        return {"loss": self.layers(x).square().mean()}

    def training_step(self, batch):
        return self(**batch)

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters())


def train_plain(model, folder, options):
    optimizer = model.cuda().configure_optimizers()
    scheduler = torch.optim.lr_scheduler.LinearLR(optimizer)
    scaler = torch.GradScaler()
    session = Session(model, **options).attach(optimizer) if options else None
    for batch in session.split(DATA, epochs=1) if options.get("split_work") else DATA:
        loss = model(batch["x"].cuda())["loss"]
        scaler.scale(loss).backward()
        scaler.step(optimizer)
        scaler.update()
        scheduler.step()
        optimizer.zero_grad()
        if session is not None:
            session.report_loss(loss)
    if session is not None:
        session.close()


def train_hf(model, folder, options):
    args = transformers.TrainingArguments(folder, max_steps=STEPS, per_device_train_batch_size=1, save_strategy="no")
    callbacks = [GradientMailCallback(**options)] if options else []
    transformers.Trainer(model, args, train_dataset=DATA, callbacks=callbacks).train()


def train_lightning(model, folder, options):
    strategy = GradientMailStrategy(**options) if options else "auto"
    lightning.Trainer(max_epochs=1, barebones=True, strategy=strategy).fit(model, DataLoader(DATA))


def train_partner(options):
    """Train on the CPU. Without another node, a merge writes nothing into the model."""
    model = Net()
    optimizer = model.configure_optimizers()
    with Session(model, node="partner", **options).attach(optimizer):
        for _ in range(STEPS):
            model(torch.randn(8))["loss"].backward()
            optimizer.step()


@pytest.mark.parametrize("split_work", [False, True])
@pytest.mark.parametrize("train", [train_plain, train_hf, train_lightning])
def test_step_waits_only_for_the_fragments_that_it_reads(train, split_work, emulation, tmp_path, monkeypatch):
    reads = []
    stock_read = TorchModel.read

    def read(adapter, layout, out):
        stock_read(adapter, layout, out)
        if next(adapter.module.parameters()).is_cuda:
            reads.append(layout)

    monkeypatch.setattr(TorchModel, "read", read)
    monkeypatch.setattr(reported_loss, "LOSS_INTERVAL_SECONDS", 0)  # a real step takes longer than that

    def count(**options):
        """Return the synchronizations and the reads from each forward pass to the next."""
        marks = []
        model = Net()
        model.register_forward_pre_hook(lambda *_: marks.append((emulation.synchronizations, len(reads))))
        train(model, tmp_path, options)
        return [(after[0] - before[0], after[1] - before[1]) for before, after in pairwise(marks)]

    algorithm = DiLoCo(sync_every=8, fragments=2, overlap_steps=0)
    options = {"mailbox": tmp_path / "run", "algorithm": algorithm, "min_nodes": 1 if split_work else 2}
    with ThreadPoolExecutor(1) as pool:
        if not split_work:
            pool.submit(train_partner, options)
        shared = count(split_work=split_work, **options)
    added = [(waits - stock, fragments) for (waits, fragments), (stock, _) in zip(shared, count(), strict=True)]
    assert {fragments > 0 for _, fragments in added} == {False, True}
    # Outside a job, a plain loop reads three of its first batches, to warn if another node has the same.
    compared = COMPARED_STEPS if train is train_plain and not split_work else ()
    for step, (waits, fragments) in enumerate(added, 1):
        assert waits <= fragments + (step in compared), added


def test_handover_of_many_small_tensors_waits_once(emulation):
    model = Net().cuda()
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    model(torch.ones(8, device="cuda"))["loss"].backward()
    optimizer.step()
    adapter = TorchModel(model)
    emulation.synchronizations = 0
    assert len(adapter.read_optimizer(adapter.parameter_names).arrays) == 3 * 24
    assert emulation.synchronizations == 1


def test_undone_merge_is_noticed_when_the_device_has_caught_up(queued_kernels):
    model = nn.Linear(8, 8, device="cuda")
    adapter = TorchModel(model)
    master = model.weight.detach().clone()
    adapter.write(whole(adapter), torch.ones(72).numpy())
    model.weight.data.copy_(master)
    queued_kernels.append(lambda: None)
    adapter.check_step()
    torch.cuda.synchronize()
    with pytest.raises(ConfigurationError, match="undone a merge"):
        adapter.check_step()


def test_loss_is_reported_when_it_has_arrived(queued_kernels):
    losses = LateLosses()
    first, second, third = torch.tensor([1.0, 2.0, 3.0], device="cuda")
    queued_kernels.append(lambda: None)
    assert losses.exchange(first) is losses.exchange(second) is None
    torch.cuda.synchronize()
    assert losses.exchange(third) == 1.0


def test_single_loss_is_reported_at_the_next_step():
    average = reported_loss.TrainingLoss()
    reader = LossReader(average)
    reader.report(torch.tensor(2.0, device="cuda"))
    torch.cuda.synchronize()
    reader.note_step()
    assert average.average() == 2.0
