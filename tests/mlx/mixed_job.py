"""One job on the tiny Llama, for each trainer. As a program, it takes the arguments of :func:`train` as JSON."""

import hashlib
import json
import sys
import time
from contextlib import suppress
from pathlib import Path

import numpy as np

from gradientmail_core.protocol.training_records import STOPPED
from gradientmail_core.session.admin.download import download_model
from tests.mlx.shapes import SIZES, VOCABULARY
from tests.trial import is_in_trial

STEPS = 12
BATCH = 4
RATE = 1e-3


def make_rows(seed=0):
    """Return rows that don't fill the last batch of an epoch."""
    return np.random.default_rng(seed).integers(1, VOCABULARY, (22, 12)).tolist()


def train_hf(folder, run, rows, on_batch, *, steps, lora, validates, **settings):
    import peft
    import transformers

    from gradientmail_hf import GradientMailCallback

    model = transformers.LlamaForCausalLM.from_pretrained(folder.parent / "base")
    if lora:
        model = peft.get_peft_model(model, peft.LoraConfig(r=2, lora_alpha=4, target_modules=["q_proj"]))
    model.register_forward_pre_hook(lambda module, _: on_batch() if module.training else None)
    samples = [{"input_ids": row, "labels": row} for row in rows]
    settings = {"learning_rate": RATE, "max_grad_norm": 0.0, "per_device_train_batch_size": BATCH} | settings
    settings |= {"eval_strategy": "steps", "eval_steps": 4, "save_steps": 4} if validates else {"save_strategy": "no"}
    args = transformers.TrainingArguments(
        folder, max_steps=steps, use_cpu=True, report_to=[], disable_tqdm=True, label_names=["labels"], **settings
    )
    trainer = transformers.Trainer(
        model, args, train_dataset=samples, eval_dataset=samples[:4], callbacks=[GradientMailCallback(**run)]
    )
    trainer.train()
    scores = [logs["eval_loss"] for logs in trainer.state.log_history if "eval_loss" in logs]
    return [parameter.detach().numpy() for parameter in model.parameters() if parameter.requires_grad], scores


def train_lightning(folder, run, rows, on_batch, *, steps, lora, validates):
    import lightning
    import torch
    import transformers

    from gradientmail_lightning import GradientMailStrategy

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = transformers.LlamaForCausalLM.from_pretrained(folder.parent / "base").train()

        def training_step(self, batch):
            on_batch()
            return self.model(batch, labels=batch).loss

        def configure_optimizers(self):
            optimizer = torch.optim.Adam(self.parameters(), RATE)
            schedule = transformers.get_linear_schedule_with_warmup(optimizer, 0, steps)
            return [optimizer], [{"scheduler": schedule, "interval": "step"}]

    module = Module()
    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    trainer = lightning.Trainer(max_steps=steps, accelerator="cpu", strategy=GradientMailStrategy(**run), **quiet)
    trainer.fit(module, torch.utils.data.DataLoader(torch.tensor(rows), BATCH, shuffle=True))
    return [parameter.detach().numpy() for parameter in module.parameters()], []


def train_mlx(folder, run, rows, on_batch, *, steps, lora, validates, batch=BATCH, rate=RATE, is_alike=True):
    import mlx.core as mx
    from mlx import optimizers
    from mlx.utils import tree_flatten
    from mlx_lm.tuner import trainer
    from mlx_lm.tuner.utils import linear_to_lora_layers
    from mlx_lm.utils import load_model

    from gradientmail_mlx import GradientMailCallback
    from tests.mlx.nodes import Reports

    mx.disable_compile()
    model = load_model(folder.parent / "base")[0]
    if lora:
        model.freeze()
        linear_to_lora_layers(model, 2, {"rank": 2, "scale": 2.0, "dropout": 0.0, "keys": ["self_attn.q_proj"]})
    alike = optimizers.Adam(optimizers.linear_schedule(rate, 0.0, steps), bias_correction=True)
    accumulate = BATCH // batch
    args = trainer.TrainingArgs(
        batch_size=batch,
        iters=steps * accumulate,
        grad_accumulation_steps=accumulate,
        steps_per_eval=4,
        adapter_file=str(folder / "adapters.safetensors"),
    )
    samples, reports = [(row, 0) for row in rows], Reports()
    callback = GradientMailCallback(**run, tokens=lambda _: on_batch() or 1, training_callback=reports)
    optimizer = alike if is_alike else optimizers.AdamW(rate)
    trainer.train(model, optimizer, samples, samples[:4] if validates else None, args, training_callback=callback)
    weights = [np.array(values) for _, values in tree_flatten(model.trainable_parameters())]
    return weights, [report["val_loss"] for report in reports.val]


TRAINERS = {"hf": train_hf, "lightning": train_lightning, "mlx": train_mlx}


def make_base(home):
    """Save the model that all trainers load."""
    import transformers

    transformers.set_seed(0)
    transformers.LlamaForCausalLM(transformers.LlamaConfig(**SIZES)).save_pretrained(home / "base")


def train(home, trainer, name, *, stops_after=None, seconds=0.0, min_nodes=1, rows=None, **settings):
    """Return the node's number of ``batches``. If it finishes, also a digest of its ``weights``, and its ``scores``."""
    result = {"batches": 0}

    def on_batch():
        if is_in_trial():
            return
        if result["batches"] == stops_after:
            raise KeyboardInterrupt
        result["batches"] += 1
        time.sleep(seconds)

    folder = Path(home, name)
    folder.mkdir(exist_ok=True)
    run = {"mailbox": Path(home, "run"), "split_work": True, "node": name, "min_nodes": min_nodes}
    settings = {"steps": STEPS, "lora": False, "validates": False} | settings
    with suppress(KeyboardInterrupt, SystemExit):  # Lightning turns one into the other
        weights, result["scores"] = TRAINERS[trainer](folder, run, rows or make_rows(), on_batch, **settings)
        values = np.sort(np.concatenate([np.ravel(tensor) for tensor in weights]))  # their layouts differ
        result["weights"] = hashlib.sha256(values.tobytes()).hexdigest()
        result["merged"] = download_model(run["mailbox"]).step
    for mark in run["mailbox"].glob(f"**/{STOPPED}"):  # the node stands for one that was taken away
        mark.unlink()
    return result


if __name__ == "__main__":
    print(json.dumps(train(**json.loads(sys.argv[1]))))
