"""The README's lines on emulated GPUs: ``python train.py TRAINER``. The file ``cards`` gets each step's card."""

import os
import sys
import time

sys.path.append(os.environ["REPOSITORY"])
import tests.cuda.emulation.startup.sitecustomize  # noqa: F401

# isort: split
import torch
import transformers

from gradientmail_core import Hosts
from tests.cuda.small_card_script import WORDS, make_model, pad

STEPS = 900  # with a frozen base, that is enough for three machines
STEP_SECONDS = 0.4  # and this for 80 merges, also on a busy computer
ON = Hosts("gpu-2", python=sys.prefix)


def note_card(module, inputs):
    assert inputs[0].is_cuda and torch.cuda.device_count() == 1
    with open("cards", "a") as file:
        print(os.environ["CUDA_VISIBLE_DEVICES"], file=file)
    time.sleep(STEP_SECONDS)


def train_hf(model, data, trainer=transformers.Trainer, arguments=transformers.TrainingArguments, **parts):
    from gradientmail_hf import GradientMailCallback

    quiet = {"save_strategy": "no", "disable_tqdm": True, "bf16": False, "gradient_checkpointing": False}
    args = arguments("out", num_train_epochs=1, per_device_train_batch_size=1, optim="adamw_torch", **quiet)
    parts = parts or {"data_collator": pad}
    trainer(model, args, train_dataset=data, callbacks=[GradientMailCallback(on=ON)], **parts).train()


def train_trl(model, data):
    import datasets
    import tokenizers
    import trl

    words = tokenizers.Tokenizer(tokenizers.models.WordLevel({str(word): word for word in range(WORDS)}, "1"))
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=words, pad_token="0", eos_token="2047")
    train_hf(model, datasets.Dataset.from_list(data), trl.SFTTrainer, trl.SFTConfig, processing_class=tokenizer)


def train_lightning(model, data):
    import lightning

    from gradientmail_lightning import GradientMailStrategy

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = model

        def training_step(self, batch):
            return self.model(**batch).loss

        def configure_optimizers(self):
            return torch.optim.AdamW(self.model.model.layers.parameters(), 1e-3)

    trainer = lightning.Trainer(max_epochs=1, strategy=GradientMailStrategy(on=ON), enable_progress_bar=False)
    trainer.fit(Module(), torch.utils.data.DataLoader(data, shuffle=True, collate_fn=pad))


model = make_model().requires_grad_(False)
model.model.layers.requires_grad_(True)
model.model.embed_tokens.register_forward_pre_hook(note_card)
globals()[f"train_{sys.argv[1]}"](model, [{"input_ids": [1 + step, 7, 8]} for step in range(STEPS)])
