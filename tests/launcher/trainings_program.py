"""A script that knows nothing of GradientMail, except in its plain loop. Each argument is a training, as JSON.

Its score is the number of samples that were trained, so the first evaluation is the best.
"""

import json
import os
import signal
import sys
import time
from pathlib import Path

import torch

SAMPLES, EPOCHS = 12, 4


class Net(torch.nn.Module):
    def __init__(self, on_step):
        super().__init__()
        self.table, self.on_step = torch.nn.Parameter(torch.zeros(100)), on_step

    def forward(self, labels):
        if not self.training:
            return {"loss": self.table.sum()}
        self.on_step(labels.item())
        return {"loss": -self.table[labels].sum()}


def train_hf(model, rows, rate, epochs, out):
    import transformers

    every = {"eval_strategy": "steps", "eval_steps": 10, "save_steps": 10, "load_best_model_at_end": True}
    args = transformers.TrainingArguments(
        out, per_device_train_batch_size=1, learning_rate=rate, num_train_epochs=epochs, disable_tqdm=True, **every
    )
    trainer = transformers.Trainer(model, args, train_dataset=rows, eval_dataset=rows[:1])
    trainer.train(transformers.trainer_utils.get_last_checkpoint(out))
    return model.table.tolist()


def train_lightning(model, rows, rate, epochs, out):
    import lightning.pytorch as pl

    class Module(pl.LightningModule):
        def training_step(self, batch):
            return self.net(**batch)

        def validation_step(self, batch):
            self.log("loss", self.net(**batch)["loss"])

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), rate)

    module, best = Module(), pl.callbacks.ModelCheckpoint(f"{out}/best", monitor="loss")
    module.net, callbacks = model, [best, pl.callbacks.ModelCheckpoint(out)]
    trainer = pl.Trainer(max_epochs=epochs, callbacks=callbacks, logger=False, enable_progress_bar=False)
    trainer.fit(
        module, *map(torch.utils.data.DataLoader, (rows, rows[:1])), ckpt_path=next(Path(out).glob("*.ckpt"), None)
    )
    return torch.load(best.best_model_path)["state_dict"]["net.table"].tolist()


def train_plain(model, rows, rate, epochs, out):
    from gradientmail_core import Session

    optimizer = torch.optim.SGD(model.parameters(), rate)
    start = json.loads(os.environ.get("START_STEP", "null"))
    model.table.data[-1] = start or 0  # stands for the checkpoint's weights
    with Session(model, mailbox=os.environ["GRADIENTMAIL_MAILBOX"], start_step=start).attach(optimizer) as session:
        loader = session.split(torch.utils.data.DataLoader(rows), epochs=epochs)
        for _ in range((start or 0) // SAMPLES, epochs):
            for batch in loader:
                model(**batch)["loss"].backward()
                optimizer.step()
                optimizer.zero_grad()
    return model.table.tolist()


def train_mlx(model, rows, rate, epochs, out):
    import mlx.core as mx
    from mlx import nn, optimizers
    from mlx_lm.tuner import trainer

    def loss(net, batch, lengths):
        model.on_step(batch[0, 0].item())
        return -net.lora_b[batch[0, 0]], mx.array(1)

    mx.disable_compile()
    net, file = nn.Module(), f"{out}.safetensors"
    net.lora_b = mx.load(file)["lora_b"] if os.path.exists(file) else mx.zeros(100)
    args = trainer.TrainingArgs(batch_size=1, iters=epochs * SAMPLES, adapter_file=file)
    trainer.train(net, optimizers.SGD(rate), [([row["labels"]] * 2, 0) for row in rows], None, args, loss)
    return net.lora_b.tolist()


def train(trainer, rate=0.5, fold=0, epochs=EPOCHS):
    """``END`` in the environment names the fold and the step at which the machine is taken away."""
    samples = []

    def on_step(sample):
        samples.append(sample)
        print("STEP", sample)
        time.sleep(float(os.environ.get("PAUSE", 0)))
        if os.environ.get("END") == f"{fold} {len(samples)}":
            os.kill(os.getpid(), signal.SIGTERM)

    rows = [{"labels": fold * SAMPLES + number} for number in range(SAMPLES)]
    weights = globals()[f"train_{trainer}"](Net(on_step), rows, rate, epochs, f"out-{rate}-{fold}-{epochs}")
    print("\nRESULT", json.dumps({"samples": samples, "weights": weights}))


def main():
    for text in sys.argv[2:]:
        train(sys.argv[1], **json.loads(text))
