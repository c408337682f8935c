"""The script of the stored jobs of ``gradientmail run --on``. It has no line of ours, and splits without a seed.

Each sample has a weight of its own, so a model shows which samples it contains. While the file ``slow`` exists, the job
takes long enough to be interrupted. Like ``program.py``, this has to run unchanged on all later commits.
"""

# mypy: ignore-errors

import json
import random
import time
from pathlib import Path

import torch
from transformers import Trainer, TrainingArguments

STEPS, BATCH = 60, 2
SAMPLES = STEPS * BATCH


class Table(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.weights = torch.nn.Parameter(torch.zeros(2 * SAMPLES))
        self.trained = []

    def forward(self, index):
        time.sleep(0.5 if Path("slow").exists() else 0.02)
        self.trained += index.tolist()
        print("trained", index.tolist(), flush=True)
        return {"loss": -self.weights[index].sum()}


def collate(samples):
    return {"index": torch.tensor(samples)}


if __name__ == "__main__":
    model = Table()
    chosen = random.sample(range(2 * SAMPLES), SAMPLES)
    args = TrainingArguments(
        "out",
        num_train_epochs=1,
        per_device_train_batch_size=BATCH,
        learning_rate=0.1,
        save_strategy="no",
        remove_unused_columns=False,
        disable_tqdm=True,
        use_cpu=True,
    )
    Trainer(model, args, collate, chosen).train()
    result = {"chosen": chosen, "trained": model.trained, "in_model": model.weights.nonzero().flatten().tolist()}
    Path("result.json").write_text(json.dumps(result))
