"""Runs many small trainings side by side, as one computation in which each node is a row of parameters."""

import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate, pairwise
from typing import Final, Literal, TypeAlias

import numpy as np
import torch
from torch import Tensor

from benchmarks.gain.tasks import TASKS, Task, is_hidden_matrix
from benchmarks.quality.batched_nodes import Weights
from gradientmail_core.tensors.model import FlatArray

BETA1, BETA2, WEIGHT_DECAY, MAX_NORM = 0.9, 0.999, 0.01, 1.0
WARMUP_SHARE: Final = 0.1
NODES_AT_ONCE: Final = 36  # more don't fit into the processor's cache
SYNCHRONOUS: Final = "synchronous"

Schedule: TypeAlias = Literal["linear", "warmup, cosine", "constant"]


@dataclass(frozen=True, slots=True)
class Training:
    """So many ``nodes`` train a task, each for the same ``steps``.

    * ``lr_factor``: multiplies the task's learning rate.
    * ``method``: how nodes combine their training. :data:`SYNCHRONOUS` ones average their gradients at every step.
    * ``interval``: steps between two merges; 0 for what a run chooses by itself.
    * ``lag``: steps that nodes make until a merge arrives.
    """

    task: str
    steps: int
    schedule: Schedule = "linear"
    optimizer: Literal["AdamW", "Muon", "SGD"] = "AdamW"
    lr_factor: float = 1.0
    nodes: int = 1
    method: str = "default"
    interval: int = 0
    lag: int = 1
    seed: int = 0

    @property
    def synchronous(self) -> "Training":
        """The same nodes with data-parallel training."""
        return replace(self, method=SYNCHRONOUS, interval=0, lag=0)

    @property
    def alone(self) -> "Training":
        """One node with the same steps."""
        return replace(self.synchronous, nodes=1)

    @property
    def longer(self) -> "Training":
        """One node with the steps of all."""
        return replace(self.alone, steps=self.steps * self.nodes)


AfterStep: TypeAlias = Callable[[int], None]
MakeMerges: TypeAlias = Callable[[Training, FlatArray, Weights], AfterStep]
"""Gets the parameters of a training's nodes and the initial weights; returns what merges them after each step."""


def compute_lr_factor(schedule: Schedule, done: int, steps: int) -> float:
    """Return the share of the full learning rate after ``done`` of so many steps."""
    match schedule:
        case "linear":
            return 1.0 - done / steps
        case "warmup, cosine":
            warmup = WARMUP_SHARE * steps
            return done / warmup if done < warmup else (1 + math.cos(math.pi * (done - warmup) / (steps - warmup))) / 2
        case "constant":
            return 1.0


def train_all(trainings: Iterable[Training], make_merges: MakeMerges) -> Iterator[tuple[Training, float]]:
    """Yield each training with its held-out loss, in any order."""
    torch.set_num_threads(1)
    similar: defaultdict[tuple[str, int, str], list[list[Training]]] = defaultdict(lambda: [[]])
    for training in dict.fromkeys(trainings):
        batches = similar[training.task, training.steps, training.optimizer]
        if sum(other.nodes for other in batches[-1]) >= NODES_AT_ONCE:
            batches.append([])
        batches[-1].append(training)
    for batches in similar.values():
        for batch in batches:
            yield from zip(batch, _train_batch(batch, make_merges), strict=True)


def _train_batch(trainings: Sequence[Training], make_merges: MakeMerges) -> list[float]:
    task, steps = TASKS[trainings[0].task](), trainings[0].steps
    initial = [_make_weights(task, training.seed) for training in trainings]
    counts = torch.tensor([training.nodes for training in trainings])
    rows = [slice(*ends) for ends in pairwise(accumulate(counts.tolist(), initial=0))]
    parameters = torch.stack([flatten(weights) for weights in initial]).repeat_interleave(counts, 0)
    merges, synchronous = [], []
    for training, nodes, weights in zip(trainings, rows, initial, strict=True):
        if training.method != SYNCHRONOUS:
            merges.append(make_merges(training, parameters[nodes].numpy(), weights))
        elif training.nodes > 1:
            synchronous.append(nodes)
    order = [_draw_order(task, training, node) for training in trainings for node in range(training.nodes)]
    factors = [
        [one.lr_factor * compute_lr_factor(one.schedule, done, steps) for done in range(steps)] for one in trainings
    ]
    rates = task.learning_rate * torch.tensor(factors).repeat_interleave(counts, 0)
    optimizer = _Optimizer(trainings[0].optimizer, parameters, initial[0])
    for done, chosen in enumerate(torch.stack(order, 1)):
        trained = parameters.detach().requires_grad_()
        losses = task.compute_losses(unflatten(trained, initial[0]), task.examples[chosen])
        (gradient,) = torch.autograd.grad(losses.sum(), [trained])
        for nodes in synchronous:
            gradient[nodes] = gradient[nodes].mean(0)
        optimizer.step(gradient, done + 1, rates[:, done, None])
        for after_step in merges:
            after_step(done + 1)
    return [_measure_loss(task, unflatten(parameters[nodes][:1], initial[0])) for nodes in rows]


def _make_weights(task: Task, seed: int) -> Weights:
    torch.manual_seed(seed)
    return task.make_weights()


def _draw_order(task: Task, training: Training, node: int) -> Tensor:
    """Return the numbers of a node's examples for each step."""
    generator = np.random.default_rng([training.seed, node])
    return torch.from_numpy(generator.integers(len(task.examples), size=(training.steps, task.batch)))


def _measure_loss(task: Task, weights: Weights) -> float:
    losses = [task.compute_losses(weights, part[None]) for part in task.held_out.chunk(8)]
    return round(float(torch.cat(losses).mean()), 4)


def flatten(weights: Weights) -> Tensor:
    """Return the weights of one node as a row."""
    return torch.cat([value.flatten() for value in weights.values()])


def unflatten(rows: Tensor, like: Weights) -> Weights:
    """Return views of all nodes' weights, given those of any one node."""
    parts = torch.split(rows, [value.numel() for value in like.values()], dim=1)
    return {name: part.view(len(rows), *value.shape) for (name, value), part in zip(like.items(), parts, strict=True)}


def find_hidden_matrices(rows: Tensor, like: Weights) -> list[Tensor]:
    """Return views of all nodes' hidden matrices."""
    return [value for name, value in unflatten(rows, like).items() if is_hidden_matrix(name, value[0])]


def orthogonalize(matrices: Tensor) -> Tensor:
    """Return each matrix with all singular values near 1: five steps of a Newton-Schulz iteration."""
    if matrices.shape[1] > matrices.shape[2]:
        return orthogonalize(matrices.mT).mT
    x: Tensor = matrices / (torch.linalg.matrix_norm(matrices, keepdim=True) + 1e-12)
    for _ in range(5):
        product = x @ x.mT
        x = torch.baddbmm(x, torch.baddbmm(product, product, product, beta=-4.7750, alpha=2.0315), x, beta=3.4445)
    return x


class _Optimizer:
    """The inner optimizers of all nodes, with clipped gradients."""

    def __init__(self, name: str, parameters: Tensor, like: Weights) -> None:
        self._name, self._parameters, self._like = name, parameters, like
        self._mean, self._square = torch.zeros_like(parameters), torch.zeros_like(parameters)

    def step(self, gradient: Tensor, step: int, rates: Tensor) -> None:
        norms = torch.linalg.vector_norm(gradient, dim=1, keepdim=True)
        gradient.mul_((MAX_NORM / (norms + 1e-6)).clamp(max=1.0))
        self._mean.lerp_(gradient, 1.0 - BETA1)
        if self._name == "SGD":
            self._parameters.addcmul_(self._mean, rates, value=-1.0 / (1.0 - BETA1))
            return
        self._square.mul_(BETA2).addcmul_(gradient, gradient, value=1.0 - BETA2)
        scale = torch.sqrt(self._square, out=gradient).add_(1e-8)
        change = torch.div(self._mean, scale, out=scale).mul_(math.sqrt(1.0 - BETA2**step) / (1.0 - BETA1**step))
        if self._name == "Muon":  # its steps are as large as AdamW's usually are
            matrices = (find_hidden_matrices(rows, self._like) for rows in (change, self._mean))
            for matrix, mean in zip(*matrices, strict=True):
                matrix.copy_(orthogonalize(mean) * (0.2 * math.sqrt(max(mean.shape[1:]))))
        self._parameters.addcmul_(change.add_(self._parameters, alpha=WEIGHT_DECAY), rates, value=-1.0)
