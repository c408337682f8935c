"""A machine that must halve its batches trains the model that it would train with whole ones."""

import json
from types import SimpleNamespace

import datasets
import lightning
import pytest
import torch
import transformers
import trl
from torch.nn import functional

from gradientmail_core.errors import RunMismatch
from gradientmail_core.hosts.agent.node_state import NodeState
from gradientmail_core.plugin.memory_shortage import HALVINGS, is_out_of_memory, shrink_batch
from gradientmail_core.utils.launch_environment import REPORT
from gradientmail_hf import GradientMailCallback
from gradientmail_hf.small_batches import shrink_evaluations
from gradientmail_lightning import GradientMailStrategy
from tests.hf.test_trl import tokenizer  # noqa: F401

PAD = 1
WORDS = 32
ROWS = [[2 + (number * place + number) % 30 for place in range(2 + number * 7 % 9)] for number in range(27)]
"""Of unequal lengths. An epoch ends with a short step, and that with a short batch."""


@pytest.fixture
def reports(tmp_path, monkeypatch):
    """Returns the values that the launcher was told for a field."""
    path = tmp_path / "report"
    path.touch()
    monkeypatch.setenv(REPORT, str(path))
    return lambda name: [line[name] for line in map(json.loads, path.read_text().splitlines()) if name in line]


def pad(rows):
    ids = torch.nn.utils.rnn.pad_sequence([torch.tensor(row["input_ids"]) for row in rows], True, PAD)
    labels = ids.masked_fill(ids == PAD, -100)
    labels[:, :2] = -100  # a prompt, which is all that the shortest rows have
    return {"input_ids": ids, "attention_mask": (ids != PAD).long(), "labels": labels, "kinds": ids[:, 0]}


def make_llama(words=WORDS):
    torch.manual_seed(0)
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_attention_heads": 2, "num_hidden_layers": 1}
    return transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=words, **sizes))


def find_gap(model, other):
    return max(float((a - b).detach().abs().max()) for a, b in zip(model.parameters(), other.parameters(), strict=True))


def compute_loss(kind, logits, batch):
    """The ways in which scripts reduce their losses."""
    ids, mask, labels = batch["input_ids"], batch["attention_mask"], batch["labels"]
    scores = logits[:, :-1].transpose(1, 2)
    each = functional.cross_entropy(scores, labels[:, 1:], reduction="none")
    classes = ids[:, 0] % 3
    losses = {
        "labels": lambda: functional.cross_entropy(scores, labels[:, 1:]),
        "pad token": lambda: functional.cross_entropy(scores, ids[:, 1:], ignore_index=PAD),
        "mask": lambda: (each * mask[:, 1:]).sum() / mask[:, 1:].sum(),
        "by hand": lambda: each.sum() / (labels != -100).sum(),
        "samples": lambda: functional.cross_entropy(logits[:, 0], classes),
        "class weights": lambda: functional.cross_entropy(logits[:, 0], batch["kinds"], torch.arange(1.0, WORDS + 1)),
        "own classes": lambda: functional.cross_entropy(logits[:, 0], ids[:, 1], torch.arange(1.0, WORDS + 1)),
        "regression": lambda: functional.mse_loss(logits[:, 0, :2], ids[:, :2] / 10),
        "sum": lambda: functional.cross_entropy(logits[:, 0], classes, reduction="sum") * 0.1,
        "constant": lambda: each.sum() / 1000,
        "negatives": lambda: functional.cross_entropy(logits[:, 0] @ logits[:, 1].T, torch.arange(len(ids))),
    }
    return losses[kind]()


class Module(lightning.LightningModule):
    def __init__(self, kind, limit=100, evaluation_limit=100):
        super().__init__()
        torch.manual_seed(0)
        self.layers = torch.nn.Sequential(torch.nn.Embedding(WORDS, 8), torch.nn.Linear(8, WORDS))
        self.norm = torch.nn.BatchNorm1d(WORDS) if kind == "BatchNorm" else torch.nn.Identity()
        self.kind = "samples" if kind == "BatchNorm" else kind
        self.limits = {True: limit, False: evaluation_limit}
        self.sizes = []
        self.validated = []

    def forward(self, batch):
        if len(batch["input_ids"]) > self.limits[self.training]:
            raise torch.OutOfMemoryError
        return compute_loss(self.kind, self.norm(self.layers(batch["input_ids"]).mT).mT, batch)

    def training_step(self, batch):
        self.sizes.append(len(batch["input_ids"]))
        return {"loss": self(batch)}

    def validation_step(self, batch):
        self(batch)
        self.validated += [self.global_step] * len(batch["input_ids"])

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), 0.5)
        schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1, 0.1, self.trainer.estimated_stepping_batches)
        return [optimizer], [{"scheduler": schedule, "interval": "step"}]


def fit(folder, module, batch=6, **options):
    strategy = GradientMailStrategy(folder, split_work=True) if folder else "auto"
    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False, "accelerator": "cpu"}
    options = {"max_epochs": 2, "accumulate_grad_batches": 2, "gradient_clip_val": 0.4, **quiet, **options}
    loader = torch.utils.data.DataLoader([{"input_ids": row} for row in ROWS], batch, collate_fn=pad)
    lightning.Trainer(**{"strategy": strategy, **options}).fit(module, loader, loader)
    return module


@pytest.mark.parametrize(
    ("kind", "batch", "halvings", "piece"),
    [
        ("labels", 6, 1, 3),
        ("labels", 5, 1, 3),
        ("labels", 6, 3, 1),
        ("pad token", 6, 2, 2),
        ("mask", 5, 2, 2),
        ("by hand", 3, 2, 1),
        ("samples", 5, 1, 3),
        ("class weights", 6, 1, 3),
        ("regression", 3, 1, 2),
        ("sum", 6, 2, 2),
    ],
)
def test_lightning_gets_the_gradients_of_whole_batches(tmp_path, monkeypatch, reports, kind, batch, halvings, piece):
    monkeypatch.setenv(HALVINGS, "training " * halvings)
    cut = fit(tmp_path / "run", Module(kind), batch)
    assert max(cut.sizes) == piece and sum(cut.sizes) == 2 * len(ROWS)
    assert find_gap(cut, fit(None, Module(kind), batch)) < 1e-5 < 1e-2 < find_gap(cut, Module(kind))


@pytest.mark.parametrize("interval", [2, 1.0])
def test_lightning_validates_the_same_samples_after_the_same_steps(tmp_path, monkeypatch, interval):
    monkeypatch.setenv(HALVINGS, "training evaluation")
    options = {"val_check_interval": interval, "limit_val_batches": 2, "num_sanity_val_steps": 0}
    cut = fit(tmp_path / "run", Module("samples", 3, 3), **options)
    assert cut.validated and cut.validated == fit(None, Module("samples"), **options).validated


@pytest.mark.parametrize("kind", ["BatchNorm", "negatives", "constant", "own classes"])
def test_other_gradients_are_refused_before_the_first_step(tmp_path, monkeypatch, kind):
    monkeypatch.setenv(HALVINGS, "training")
    module = Module(kind)
    with pytest.raises(RunMismatch, match="a batch and for its two halves differ"):
        fit(tmp_path / "run", module)
    assert find_gap(module, Module(kind)) == 0 and not module.sizes


@pytest.mark.parametrize(("kind", "words"), [("BatchNorm", "BatchNorm"), ("constant", "plain mean")])
def test_single_samples_are_judged_by_the_graph_of_their_loss(tmp_path, monkeypatch, kind, words):
    monkeypatch.setenv(HALVINGS, "training")
    with pytest.raises(RunMismatch, match=words):
        fit(tmp_path / "run", Module(kind), batch=2)


@pytest.mark.parametrize(
    ("limits", "sanity", "work"), [((2, 6), 2, "training"), ((6, 2), 2, "evaluation"), ((6, 2), 0, "evaluation")]
)
def test_lightning_reports_what_was_too_large(tmp_path, monkeypatch, reports, limits, sanity, work):
    monkeypatch.setenv(HALVINGS, work)
    with pytest.raises(torch.OutOfMemoryError):
        fit(tmp_path / "run", Module("samples", *limits), num_sanity_val_steps=sanity)
    assert reports("shortage") == [{"work": work, "batch": 3}]


class OwnLoss(transformers.Trainer):
    """Ignores the step's count of labels, as most scripts do."""

    def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
        return compute_loss(self.kind, model(inputs["input_ids"], inputs["attention_mask"]).logits, inputs)


def make_arguments(folder, batch=6, kind=transformers.TrainingArguments, **options):
    usual = {"learning_rate": 0.5, "optim": "sgd", "num_train_epochs": 2, "gradient_accumulation_steps": 2}
    quiet = {"use_cpu": True, "bf16": False, "save_strategy": "no", "report_to": [], "disable_tqdm": True}
    return kind(str(folder / "out"), per_device_train_batch_size=batch, **usual | quiet | options)


def train(folder, kind, *, is_shared, batch=6, takes_count=True, limits=(100, 100), **options):
    data = datasets.Dataset.from_dict({"input_ids": ROWS})
    arguments = make_arguments(folder, batch, **options | ({"max_steps": 2} if kind == "stream" else {}))
    trainer = (transformers.Trainer if kind in ("stock", "stream") else OwnLoss)(
        make_llama(),
        arguments,
        pad,
        data.to_iterable_dataset() if kind == "stream" else data,
        data,
        callbacks=[GradientMailCallback(folder / "run", split_work=True)] if is_shared else [],
    )
    trainer.kind = kind
    trainer.model_accepts_loss_kwargs = takes_count

    def allocate(module, inputs):
        if len(inputs[0]) > limits[0 if module.training else 1]:
            raise torch.OutOfMemoryError

    trainer.model.model.embed_tokens.register_forward_pre_hook(allocate)
    return trainer.model, trainer.train().training_loss


@pytest.mark.parametrize(
    ("kind", "takes_count", "batch", "halvings", "piece"),
    [
        ("stock", True, 6, 2, 2),
        ("stock", False, 5, 1, 3),
        ("stream", True, 6, 1, 3),
        ("labels", True, 3, 2, 1),
        ("samples", True, 8, 1, 4),
        ("samples", False, 5, 1, 3),
        ("by hand", False, 6, 3, 1),
    ],
)
def test_trainer_gets_the_gradients_of_whole_batches(
    tmp_path, monkeypatch, reports, kind, takes_count, batch, halvings, piece
):
    monkeypatch.setenv(HALVINGS, "training " * halvings)
    options = {"batch": batch, "takes_count": takes_count, "max_grad_norm": 0}
    cut, loss = train(tmp_path, kind, is_shared=True, limits=(piece, 100), **options)
    whole, whole_loss = train(tmp_path, kind, is_shared=False, **options)
    assert find_gap(cut, whole) < 1e-4 < 1e-2 < find_gap(cut, make_llama())
    assert loss == pytest.approx(whole_loss, rel=1e-4)


@pytest.mark.parametrize(
    ("kind", "halvings", "limits", "shortage"),
    [
        ("stock", "training", (2, 8), {"work": "training", "batch": 3}),
        ("stream", "", (2, 8), {"work": "training", "batch": 6}),
        ("stock", "evaluation", (6, 2), {"work": "evaluation", "batch": 4}),
    ],
)
def test_trainer_reports_what_was_too_large(tmp_path, monkeypatch, reports, kind, halvings, limits, shortage):
    monkeypatch.setenv(HALVINGS, halvings)
    with pytest.raises(torch.OutOfMemoryError):
        train(tmp_path, kind, is_shared=True, limits=limits, eval_strategy="epoch")
    assert reports("shortage") == [shortage]


@pytest.mark.parametrize(("halvings", "kept_batches"), [("", None), ("evaluation", 1)])
def test_logits_leave_the_device_after_a_lack_of_memory(tmp_path, monkeypatch, reports, halvings, kept_batches):
    monkeypatch.setenv(HALVINGS, halvings)
    arguments = SimpleNamespace(per_device_eval_batch_size=1, eval_accumulation_steps=None)
    seen = []

    def evaluate():
        seen.append(arguments.eval_accumulation_steps)
        raise torch.OutOfMemoryError

    with pytest.raises(torch.OutOfMemoryError):
        shrink_evaluations(SimpleNamespace(args=arguments, compute_metrics=print), evaluate)()
    (shortage,) = reports("shortage")
    assert (seen, arguments.eval_accumulation_steps) == ([kept_batches], None)
    assert NodeState(shortage=shortage).needs_smaller_batch == (kept_batches is None)


def train_trl(folder, tokenizer, name, callbacks):  # noqa: F811
    texts = [tokenizer.decode([2 + token % (len(tokenizer) - 2) for token in row]) for row in ROWS[:12]]
    columns = {"SFT": {"text": texts}, "DPO": {"prompt": texts, "chosen": texts[::-1], "rejected": texts}}
    columns["GRPO"] = {"prompt": texts[:6]}
    options = {"max_completion_length": 4, "num_generations": 4} if name == "GRPO" else {}
    arguments = make_arguments(folder, 6, getattr(trl, f"{name}Config"), **options)
    parts = {
        "SFT": {},
        "DPO": {"ref_model": make_llama(len(tokenizer))},
        "GRPO": {"reward_funcs": lambda completion_ids, **_: [float(sum(ids)) for ids in completion_ids]},
    }
    trainer = getattr(trl, f"{name}Trainer")(
        make_llama(len(tokenizer)),
        args=arguments,
        train_dataset=datasets.Dataset.from_dict(columns[name]),
        processing_class=tokenizer,
        callbacks=callbacks,
        **parts[name],
    )
    sizes = []
    trainer.model.model.embed_tokens.register_forward_hook(
        lambda _, inputs, output: (
            sizes.append(len(output)) if output.requires_grad and torch.is_grad_enabled() else None
        )
    )
    trainer.train()
    return trainer.model, max(sizes)


@pytest.mark.parametrize("name", ["SFT", "DPO", "GRPO"])
def test_trl_gets_the_gradients_of_whole_batches(tmp_path, monkeypatch, reports, tokenizer, name):  # noqa: F811
    monkeypatch.setenv(HALVINGS, "training")
    cut, piece = train_trl(tmp_path, tokenizer, name, [GradientMailCallback(tmp_path / "run", split_work=True)])
    whole, batch = train_trl(tmp_path, tokenizer, name, [])
    assert find_gap(cut, whole) < 1e-4 < 1e-3 < find_gap(cut, make_llama(len(tokenizer)))
    assert 2 * piece == batch


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (torch.OutOfMemoryError(), True),
        (RuntimeError("CUDA error: CUBLAS_STATUS_ALLOC_FAILED when calling `cublasCreate(handle)`"), True),
        (RuntimeError("MPS backend out of memory (MPS allocated: 17.54 GB)"), True),
        (RuntimeError("CUDA error: device-side assert triggered"), False),
        (ValueError("The text 'out of memory' has no label."), False),
    ],
)
def test_failed_allocations_are_recognized(error, expected):
    wrapper = ValueError("The step has failed.")
    wrapper.__cause__ = error
    assert is_out_of_memory(error) == is_out_of_memory(wrapper) == expected


@pytest.mark.parametrize("sizes", [[8, 4, 2, 1, 1], [6, 3, 2, 1], [10, 5, 2, 1], [7, 1]])
def test_smaller_batches_divide_the_whole_one(sizes):
    assert [shrink_batch(sizes[0], halvings) for halvings in range(len(sizes))] == sizes
