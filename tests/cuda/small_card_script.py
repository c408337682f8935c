"""Trains on an emulated GPU: ``python train.py TRAINER``. Each step's weights, rows and gradients go to ``steps``.

Steps wait while the file ``slow`` exists, except on a host, and from the file ``joined`` until the trial step. From the
third step on, each sample needs ``LATE_BYTES`` more, as if it were longer.
"""

import os
import sys
import time
from pathlib import Path

if __name__ == "__main__":
    sys.path.append(os.environ["REPOSITORY"])
    import tests.cuda.emulation.startup.sitecustomize  # noqa: F401

import torch
import transformers
from torch.optim.optimizer import register_optimizer_step_pre_hook

from tests.trial import is_in_trial

BATCH = 8
ACCUMULATE = 2
STEPS = 12
CLIP = 0.2
PAD = 0
WORDS = 2048
ROWS = {first: [first, *range(300, 340 + first * 7 % 23)] for first in range(1, 1 + BATCH * ACCUMULATE * STEPS)}
"""Of unequal lengths. Each begins with its number."""


def make_model():
    torch.manual_seed(0)
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 2, "num_hidden_layers": 1}
    config = transformers.LlamaConfig(vocab_size=WORDS, pad_token_id=PAD, attn_implementation="eager", **sizes)
    return transformers.LlamaForCausalLM(config)


def pad(rows):
    ids = torch.nn.utils.rnn.pad_sequence([torch.tensor(row["input_ids"]) for row in rows], True, PAD)
    return {"input_ids": ids, "attention_mask": (ids != PAD).long(), "labels": ids.masked_fill(ids == PAD, -100)}


def record_steps(model):
    batches = []

    def note_batch(module, inputs):
        if is_in_trial():
            Path("tried").touch()
            return
        while Path("slow").exists() and "IS_HOST" not in os.environ:
            time.sleep(0.5)
            if Path("joined").exists() and not Path("tried").exists():
                break
        if len(list(Path().glob("steps/*"))) >= 2:
            torch.empty(len(inputs[0]), int(os.environ.get("LATE_BYTES", "0")), dtype=torch.uint8, device="cuda")
        if torch.is_grad_enabled():
            batches.append(inputs[0][:, 0].tolist())

    def save_step(*_):
        parameters = list(model.parameters())
        step = {"batches": batches[:], "peak": torch.cuda.max_memory_allocated()}
        step["weights"] = [parameter.detach().cpu() for parameter in parameters]
        step["gradients"] = [parameter.grad.cpu() for parameter in parameters]
        Path("steps").mkdir(exist_ok=True)
        torch.save(step, f"steps/{time.time_ns()}-of-{len(batches[0])}.pt")
        batches.clear()

    model.model.embed_tokens.register_forward_pre_hook(note_batch)
    return save_step


def train_hf(model, data, save_step, trainer=transformers.Trainer, arguments=transformers.TrainingArguments, **parts):
    step = {"per_device_train_batch_size": BATCH, "gradient_accumulation_steps": ACCUMULATE, "max_grad_norm": CLIP}
    args = arguments("out", num_train_epochs=1, optim="adamw_torch", save_strategy="no", disable_tqdm=True, **step)
    register_optimizer_step_pre_hook(save_step)
    trainer(model, args, train_dataset=data, **parts or {"data_collator": pad}).train()


def train_trl(model, data, save_step):
    import datasets
    import tokenizers
    import trl

    def make_arguments(*args, **kwargs):
        return trl.SFTConfig(*args, **kwargs, bf16=False, gradient_checkpointing=False)

    words = tokenizers.Tokenizer(tokenizers.models.WordLevel({str(word): word for word in range(WORDS)}, "1"))
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=words, pad_token="0", eos_token="2047")
    data = datasets.Dataset.from_list(data)
    train_hf(model, data, save_step, trl.SFTTrainer, make_arguments, processing_class=tokenizer)


def train_lightning(model, data, save_step):
    import lightning

    import gradientmail_lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = model

        def training_step(self, batch):
            return self.model(**batch).loss

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), 1e-3)

        def configure_gradient_clipping(self, *args, **kwargs):
            super().configure_gradient_clipping(*args, **kwargs)
            save_step()

    hosts = gradientmail_lightning.Hosts("gpu-2", python=sys.prefix)
    strategy = gradientmail_lightning.GradientMailStrategy(on=hosts)
    step = {"accumulate_grad_batches": ACCUMULATE, "gradient_clip_val": CLIP}
    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    trainer = lightning.Trainer(strategy=strategy, accelerator="cuda", devices=1, max_epochs=1, **step, **quiet)
    trainer.fit(Module(), torch.utils.data.DataLoader(data, BATCH, shuffle=True, collate_fn=pad))


if __name__ == "__main__":
    model = make_model()
    globals()[f"train_{sys.argv[1]}"](model, [{"input_ids": row} for row in ROWS.values()], record_steps(model))
