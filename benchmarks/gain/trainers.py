"""Trains a Llama of 360,000 parameters with real trainers. Each node is a process, and they share a directory."""

import contextlib
import io
import multiprocessing
import tempfile
from collections.abc import Callable, Mapping
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from functools import cache, partial
from itertools import islice
from statistics import mean
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.optim.lr_scheduler import LambdaLR
from torch.utils.data import DataLoader, StackDataset

from benchmarks.gain.tasks import read_prose
from benchmarks.gain.training import SYNCHRONOUS, Training, compute_lr_factor
from benchmarks.quality.trial import load_corpus
from gradientmail_core import DiLoCo, Session

CONTEXT, BATCH, HELD_OUT_WINDOWS = 64, 8, 256
LEARNING_RATE, LORA_LEARNING_RATE = 3e-3, 2e-3
LORA: Final = "TRL with LoRA"
BASE_TRAINING: Final = Training("plain loop", 1000, "warmup, cosine").alone
FIXED_SETTINGS: Final[Mapping[str, DiLoCo]] = {
    "DiLoCo(sync_every=5, overlap_steps=None)": DiLoCo(sync_every=5, overlap_steps=None),
    "DiLoCo(sync_every=5, overlap_steps=0)": DiLoCo(sync_every=5, overlap_steps=0),
    "DiLoCo.standard(sync_every=20)": DiLoCo.standard(sync_every=20),
}


@dataclass(frozen=True, slots=True)
class Node:
    """What one process trains. Synchronous training is one process with the batches of all, which computes the same."""

    training: Training
    model: Any
    windows: Tensor
    folder: str

    @property
    def is_alone(self) -> bool:
        return self.training.method == SYNCHRONOUS

    @property
    def batch(self) -> int:
        return BATCH * self.training.nodes if self.is_alone else BATCH

    @property
    def options(self) -> dict[str, Any]:
        """The arguments for this library."""
        algorithm = FIXED_SETTINGS.get(self.training.method)
        return {"mailbox": f"{self.folder}/run", "min_nodes": self.training.nodes, "algorithm": algorithm}

    @property
    def dataset(self) -> Any:
        return StackDataset(input_ids=self.windows, labels=self.windows)  # type: ignore[arg-type]  # tensors can be indexed

    def make_optimizer(self, lr: float = LEARNING_RATE) -> tuple[torch.optim.Optimizer, LambdaLR]:
        """Return AdamW and its schedule."""
        optimizer = torch.optim.AdamW([each for each in self.model.parameters() if each.requires_grad], lr, fused=True)
        return optimizer, LambdaLR(
            optimizer, partial(compute_lr_factor, self.training.schedule, steps=self.training.steps)
        )


def train_in_processes(training: Training) -> float:
    """Return the held-out loss of the models that the trainers leave behind."""
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(
        [__name__, "lightning", "trl.trainer.sft_trainer", "transformers.models.llama.modeling_llama"]
    )
    count = 1 if training.method == SYNCHRONOUS else training.nodes
    base = _train_base() if training.task == LORA else None
    with tempfile.TemporaryDirectory() as folder, ProcessPoolExecutor(count, context) as pool:
        nodes = [pool.submit(_train_node, training, folder, base) for _ in range(count)]
        return round(mean(node.result() for node in nodes), 4)


def _train_node(training: Training, folder: str, base: Mapping[str, Tensor] | None) -> float:
    model, corpus = _make_model(training.seed), load_corpus()
    text, held_out = corpus.train, corpus.held_out
    if base is not None:
        from peft import LoraConfig, get_peft_model

        model.load_state_dict(base)
        model = get_peft_model(
            model, LoraConfig(r=8, lora_alpha=16, target_modules="all-linear", task_type="CAUSAL_LM")
        )
        text, held_out = read_prose()
    with contextlib.redirect_stdout(io.StringIO()):
        TRAINERS[training.task](Node(training, model, _cut(text), folder))
    windows = _cut(held_out)
    windows = windows[:: max(len(windows) // HELD_OUT_WINDOWS, 1)]
    with torch.no_grad():
        return float(model.eval()(input_ids=windows, labels=windows).loss)


@cache
def _train_base() -> Mapping[str, Tensor]:
    model = _make_model(0)
    _train_with_loop(Node(BASE_TRAINING, model, _cut(load_corpus().train), ""))
    return dict(model.state_dict())


def _make_model(seed: int) -> Any:
    from transformers import LlamaConfig, LlamaForCausalLM

    torch.set_num_threads(1)
    torch.manual_seed(seed)
    return LlamaForCausalLM(
        LlamaConfig(
            vocab_size=256, hidden_size=96, intermediate_size=256, num_hidden_layers=3, num_attention_heads=4,
            max_position_embeddings=CONTEXT, tie_word_embeddings=True,
        )
    )  # fmt: skip


def _cut(text: Tensor) -> Tensor:
    return text.unfold(0, CONTEXT, CONTEXT).long()


# -- the trainers ------------------------------------------------------------------------------------------


def _train_with_transformers(node: Node) -> None:
    from transformers import Trainer, TrainingArguments

    options = _make_trainer_options(node, TrainingArguments)
    Trainer(node.model, train_dataset=node.dataset, optimizers=node.make_optimizer(), **options).train()


def _train_with_trl(node: Node) -> None:
    from datasets import Dataset
    from tokenizers import Tokenizer, models
    from transformers import PreTrainedTokenizerFast
    from trl import SFTConfig, SFTTrainer

    tokenizer = Tokenizer(models.WordLevel({chr(byte): byte for byte in range(256)}, "\0"))
    SFTTrainer(
        node.model,
        train_dataset=Dataset.from_dict({"input_ids": node.windows.tolist()}),
        processing_class=PreTrainedTokenizerFast(tokenizer_object=tokenizer, eos_token="\0", pad_token="\0"),  # type: ignore[no-untyped-call]
        optimizers=node.make_optimizer(LORA_LEARNING_RATE),
        **_make_trainer_options(node, SFTConfig),
    ).train()


def _make_trainer_options(node: Node, make_arguments: Callable[..., object]) -> dict[str, Any]:
    from gradientmail_hf import GradientMailCallback

    arguments = make_arguments(
        tempfile.mkdtemp(dir=node.folder), max_steps=node.training.steps, per_device_train_batch_size=node.batch,
        seed=node.training.seed, save_strategy="no", logging_strategy="no", report_to=[], disable_tqdm=True,
        use_cpu=True, bf16=False, activation_checkpointing=False,
    )  # fmt: skip
    return {"args": arguments, "callbacks": [] if node.is_alone else [GradientMailCallback(**node.options)]}


def _train_with_lightning(node: Node) -> None:
    import lightning as L

    from gradientmail_lightning import GradientMailStrategy

    class Module(L.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.model = node.model

        def training_step(self, batch: dict[str, Tensor]) -> Any:
            return self.model(**batch).loss

        def configure_optimizers(self) -> Any:
            optimizer, schedule = node.make_optimizer()
            return {"optimizer": optimizer, "lr_scheduler": {"scheduler": schedule, "interval": "step"}}

    L.seed_everything(node.training.seed, verbose=False)
    trainer = L.Trainer(
        max_steps=node.training.steps, strategy="auto" if node.is_alone else GradientMailStrategy(**node.options),
        accelerator="cpu", devices=1, logger=False, gradient_clip_val=1.0, enable_checkpointing=False,
        enable_progress_bar=False, enable_model_summary=False,
    )  # fmt: skip
    trainer.fit(Module(), DataLoader(node.dataset, node.batch, shuffle=True))


def _train_with_loop(node: Node) -> None:
    optimizer, schedule = node.make_optimizer()
    session = None if node.is_alone else Session(node.model, **node.options).attach(optimizer)
    for batch in islice(DataLoader(node.dataset, node.batch, shuffle=True), node.training.steps):
        node.model(**batch).loss.backward()
        nn.utils.clip_grad_norm_(node.model.parameters(), 1.0)
        optimizer.step()
        schedule.step()
        optimizer.zero_grad()
    if session is not None:
        session.close()


TRAINERS: Final[Mapping[str, Callable[[Node], None]]] = {
    "Trainer": _train_with_transformers,
    "Lightning": _train_with_lightning,
    "plain loop": _train_with_loop,
    LORA: _train_with_trl,
}
