"""What the study trains: text, images and a table, from scratch and from a trained model.

The models are so small that calling an operation costs as much as its computation. So all weights and examples have the
nodes as their first dimension, and each operation works for many nodes.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import cache, partial
from pydoc_data.topics import topics
from typing import Final, TypeAlias

import torch
from torch import Tensor
from torch.nn import functional as F

from benchmarks.quality.batched_nodes import Weights, compute_logits
from benchmarks.quality.trial import load_corpus
from demo.model import ByteGPT, ModelSize

Examples: TypeAlias = Tensor
"""One row for each example. Its last column is what the model has to predict."""

TEXT_MODEL: Final = ModelSize(width=32, layers=2, context=32)
CHARACTERS: Final = 96  # a line break, and the printable ones of ASCII
BASE_STEPS, BASE_BATCH = 2000, 16
LORA_RANK, LORA_SCALE = 4, 2.0


@dataclass(frozen=True, slots=True)
class Task:
    """A model and its data.

    ``make_weights`` draws the initial weights of one node. ``compute_losses`` returns the loss of each node on its own
    examples. Matrices whose names start with ``blocks.`` are hidden ones, which Muon trains.
    """

    make_weights: Callable[[], Weights]
    compute_losses: Callable[[Weights, Examples], Tensor]
    examples: Examples
    held_out: Examples
    batch: int
    learning_rate: float


# -- text --------------------------------------------------------------------------------------------------


@cache
def make_text_task() -> Task:
    """Return the training of a GPT on Python's standard library."""
    corpus = load_corpus()
    losses = partial(_compute_text_losses, ByteGPT(TEXT_MODEL))
    return Task(_make_gpt_weights, losses, _cut(corpus.train), _pick(_cut(corpus.held_out), 768), 4, 3e-3)


@cache
def make_fine_tuning_task() -> Task:
    """Return the training of a trained GPT on the prose of Python's help, with a low learning rate."""
    examples, others = map(_cut, read_prose())
    return replace(
        make_text_task(), make_weights=_train_base, examples=examples, held_out=_pick(others, 768), learning_rate=5e-4
    )


@cache
def make_lora_task() -> Task:
    """Return the same fine-tuning with adapters on all hidden matrices."""
    task, base = make_fine_tuning_task(), _train_base()
    shapes = {name: value.shape for name, value in base.items() if is_hidden_matrix(name, value)}

    def make_weights() -> Weights:
        up = {f"{name}.up": torch.zeros(rows, LORA_RANK) for name, (rows, _) in shapes.items()}
        return up | {f"{name}.down": _draw_matrix(LORA_RANK, columns) for name, (_, columns) in shapes.items()}

    def compute_losses(adapters: Weights, examples: Examples) -> Tensor:
        weights = {name: value.expand(len(examples), *value.shape) for name, value in base.items()}
        for name in shapes:
            weights[name] = base[name] + LORA_SCALE * adapters[f"{name}.up"] @ adapters[f"{name}.down"]
        return task.compute_losses(weights, examples)

    return replace(task, make_weights=make_weights, compute_losses=compute_losses, learning_rate=3e-3)


def read_prose() -> tuple[Tensor, Tensor]:
    """Return the bytes of Python's help: those to train on, and every tenth paragraph."""
    text = "\n\n".join(text for _, text in sorted(topics.items())).encode()
    paragraphs = list(dict.fromkeys(text.split(b"\n\n")))  # some topics repeat others
    held_out = paragraphs[::10]
    del paragraphs[::10]
    return torch.tensor(list(b"\n\n".join(paragraphs))), torch.tensor(list(b"\n\n".join(held_out)))


def _make_gpt_weights() -> Weights:
    weights = {name: value.detach() for name, value in ByteGPT(TEXT_MODEL).named_parameters()}
    return weights | {"embedding.weight": weights["embedding.weight"][:CHARACTERS]}


def _compute_text_losses(model: ByteGPT, weights: Weights, windows: Examples) -> Tensor:
    return _compute_cross_entropy(compute_logits(weights, model, windows[..., :-1].long()), windows[..., 1:])


@cache
def _train_base() -> Weights:
    task = make_text_task()
    with torch.random.fork_rng():
        torch.manual_seed(0)
        weights = {name: value[None].requires_grad_() for name, value in task.make_weights().items()}
        batches = torch.randint(len(task.examples), (BASE_STEPS, 1, BASE_BATCH))
    optimizer = torch.optim.AdamW(weights.values(), 2 * task.learning_rate, fused=True)
    schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, BASE_STEPS)
    for batch in batches:
        torch.autograd.backward(task.compute_losses(weights, task.examples[batch]))
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()
    return {name: value.detach()[0] for name, value in weights.items()}


def _cut(text: Tensor) -> Examples:
    """Return all windows of a text."""
    return (text.clamp(31, 126) - 31).unfold(0, TEXT_MODEL.context + 1, 1)


def _pick(examples: Examples, count: int) -> Examples:
    return examples[:: len(examples) // count][:count]


# -- images and a table ------------------------------------------------------------------------------------


@cache
def make_image_task() -> Task:
    """Return the training of a convolutional network on handwritten digits that are turned, moved and noisy."""
    from sklearn.datasets import load_digits

    digits, generator = load_digits(), torch.Generator().manual_seed(0)
    images, labels = torch.tensor(digits.images).float()[:, None] / 8, torch.tensor(digits.target)

    def distort(chosen: Tensor) -> Examples:
        maps = 1.3 * torch.eye(2, 3) + 0.2 * torch.randn(len(chosen), 2, 3, generator=generator)
        grid = F.affine_grid(maps, [len(chosen), 1, 10, 10], align_corners=False)
        pixels = F.grid_sample(images[chosen], grid, align_corners=False).flatten(1)
        return torch.cat([pixels + 0.2 * torch.randn(pixels.shape, generator=generator), labels[chosen, None]], 1)

    def compute_losses(weights: Weights, examples: Examples) -> Tensor:
        patches = examples[..., :-1].reshape(-1, 10, 10).unfold(1, 4, 2).unfold(2, 4, 2).reshape(len(examples), -1, 16)
        features = _apply_layer(weights, "input", patches).view(*examples.shape[:2], -1)
        return _compute_cross_entropy(_apply_other_layers(weights, features), examples[..., -1])

    order = torch.randperm(len(images), generator=generator)
    make_weights = partial(_make_layers, inputs=(8, 16), features=128, outputs=10)
    return Task(
        make_weights, compute_losses, distort(order[400:].repeat(150)), distort(order[:400].repeat(10)), 16, 1e-2
    )


@cache
def make_table_task() -> Task:
    """Return the training of a perceptron on a generated table of 20 columns, in which some labels are wrong."""
    from sklearn.datasets import make_classification

    columns, labels = make_classification(
        200_000, 20, n_informative=12, n_classes=4, n_clusters_per_class=12, flip_y=0.05, random_state=0
    )
    rows = torch.cat([torch.tensor(columns / columns.std(0)), torch.tensor(labels)[:, None]], 1).float()

    def compute_losses(weights: Weights, examples: Examples) -> Tensor:
        features = _apply_layer(weights, "input", examples[..., :-1])
        return _compute_cross_entropy(_apply_other_layers(weights, features), examples[..., -1])

    make_weights = partial(_make_layers, inputs=(64, 20), features=64, outputs=4)
    return Task(make_weights, compute_losses, rows[8192:], rows[:8192], 32, 1e-2)


def _make_layers(inputs: tuple[int, int], features: int, outputs: int) -> Weights:
    shapes = {"input": inputs, "blocks.0": (48, features), "blocks.1": (48, 48), "output": (outputs, 48)}
    biases = {f"{name}.bias": torch.zeros(rows) for name, (rows, _) in shapes.items()}
    return {name: _draw_matrix(*shape) for name, shape in shapes.items()} | biases


def _apply_layer(weights: Weights, name: str, x: Tensor) -> Tensor:
    return torch.baddbmm(weights[f"{name}.bias"][:, None], x, weights[name].mT)


def _apply_other_layers(weights: Weights, x: Tensor) -> Tensor:
    for name in ("blocks.0", "blocks.1", "output"):
        x = _apply_layer(weights, name, x.relu())
    return x


# -- all tasks ---------------------------------------------------------------------------------------------


def is_hidden_matrix(name: str, weight: Tensor) -> bool:
    """Return whether the weight of one node is a matrix between the first and the last layer."""
    return name.startswith("blocks.") and weight.dim() == 2


def _draw_matrix(rows: int, columns: int) -> Tensor:
    """Return random weights, as those of a new linear layer."""
    return torch.empty(rows, columns).uniform_(-(columns**-0.5), columns**-0.5)


def _compute_cross_entropy(logits: Tensor, labels: Tensor) -> Tensor:
    losses = F.cross_entropy(logits.flatten(0, 1), labels.flatten().long(), reduction="none")
    return losses.view(len(logits), -1).mean(1)


TASKS: Final[Mapping[str, Callable[[], Task]]] = {
    "text": make_text_task,
    "fine-tuning": make_fine_tuning_task,
    "LoRA": make_lora_task,
    "images": make_image_task,
    "table": make_table_task,
}
