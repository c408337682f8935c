"""Trains many nodes as one batched computation, about twice as fast as the loop in :mod:`benchmarks.quality.trial`.

The model is so small that calling an operation costs as much as its computation. Here, each node's parameters are a row
of one tensor, and every operation processes all rows. The results are the same except for fp32 rounding.
"""

import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import accumulate, pairwise

import torch
from torch import Tensor
from torch.nn import functional as F

from benchmarks.quality.trial import Node, Training, Trial, inner_optimizer
from demo.model import ByteGPT, apply_rotary

NODES_AT_ONCE = 16  # more nodes don't make it faster
EPSILON = torch.finfo(torch.float32).eps  # that of nn.RMSNorm
Weights = Mapping[str, Tensor]  # parameters by name, with the nodes as an additional first dimension


class NodeBatch:
    """Nodes that train group. Their modules' parameters become views of :attr:`parameters`.

    ``compiled`` uses ``torch.compile``, which needs a C++ compiler and a minute for each number of nodes.
    """

    def __init__(self, trial: Trial, nodes: Sequence[Node], compiled: bool = False) -> None:
        self._nodes, self._size = nodes, trial.size
        self._example = nodes[0].module
        self.parameters = torch.stack([_flatten(node.module) for node in nodes]).requires_grad_()
        ends = accumulate((value.numel() for value in self._example.parameters()), initial=0)
        self._spans = [slice(start, stop) for start, stop in pairwise(ends)]
        for node, row in zip(nodes, self.parameters.detach(), strict=True):
            for span, value in zip(self._spans, node.module.parameters(), strict=True):
                value.data = row[span].view(value.shape)
        self._optimizer, self._schedule = inner_optimizer([self.parameters], trial)
        self._losses = torch.compile(self.losses, dynamic=False) if compiled else self.losses

    def step(self) -> None:
        """Take one optimizer step in every node."""
        self._optimizer.zero_grad()
        windows = torch.stack([node.batch() for node in self._nodes])
        self._losses(windows).sum().backward()  # type: ignore[no-untyped-call]  # torch leaves it unannotated
        _clip_rows(self.parameters, 1.0)
        self._optimizer.step()
        self._schedule.step()

    def losses(self, windows: Tensor) -> Tensor:
        """The loss of each node (nodes,) on its windows (nodes, batch, time + 1)."""
        logits = compute_logits(self._weights(), self._example, windows[..., :-1])
        each = F.cross_entropy(logits.flatten(0, 1), windows[..., 1:].flatten(), reduction="none")
        return each.view(len(self._nodes), -1).mean(1)

    def _weights(self) -> Weights:
        pieces = torch.split(self.parameters, [span.stop - span.start for span in self._spans], dim=1)
        return {
            name: piece.view(len(self._nodes), *value.shape)
            for (name, value), piece in zip(self._example.named_parameters(), pieces, strict=True)
        }


def run_batched(trials: Sequence[Trial], compiled: bool = False) -> list[dict[str, object]]:
    """Run a group of trials and return their rows. CPU time is divided by the number of nodes."""
    torch.set_num_threads(1)
    started, trainings = time.process_time(), [Training(trial) for trial in trials]
    batch = NodeBatch(trials[0], [node for training in trainings for node in training.nodes], compiled)
    for step in range(1, trials[0].steps + 1):
        batch.step()
        for training in trainings:
            training.after_step(step)
    each = (time.process_time() - started) / sum(trial.nodes for trial in trials)
    return [training.row(each * training.trial.nodes) for training in trainings]


def group_trials(trials: Iterable[Trial], nodes_max: int = NODES_AT_ONCE) -> Iterator[list[Trial]]:
    """Group consecutive trials that can run group, with at most ``nodes_max`` nodes if possible."""
    group: list[Trial] = []
    for trial in trials:
        full = sum(other.nodes for other in group) + trial.nodes > nodes_max
        if group and (full or _training_settings(trial) != _training_settings(group[0])):
            yield group
            group = []
        group.append(trial)
    if group:
        yield group


def _training_settings(trial: Trial) -> tuple[object, ...]:
    return trial.size, trial.steps, trial.batch, trial.lr, trial.lr_warmup


def _flatten(module: ByteGPT) -> Tensor:
    return torch.cat([value.detach().flatten() for value in module.parameters()])


def _clip_rows(parameters: Tensor, norm_max: float) -> None:
    """``clip_grad_norm_`` for each row."""
    gradient = parameters.grad
    assert gradient is not None
    norms = torch.linalg.vector_norm(gradient, dim=1, keepdim=True)
    gradient.mul_((norm_max / (norms + 1e-6)).clamp(max=1.0))


def compute_logits(weights: Weights, example: ByteGPT, text: Tensor) -> Tensor:
    """Logits (nodes, batch * time, 256) of :class:`ByteGPT` for each node's text (nodes, batch, time)."""
    nodes, _, time = text.shape
    embedding = weights["embedding.weight"]
    rows = text.flatten(1) + embedding.shape[1] * torch.arange(nodes)[:, None]
    x = F.embedding(rows, embedding.flatten(0, 1))
    for number, block in enumerate(example.blocks):
        own = {name: weights[f"blocks.{number}.{name}"] for name, _ in block.named_parameters()}
        q, k, v = _split_heads(_linear(_rms_norm(x, own["attention_norm.weight"]), own["qkv.weight"]), text, example)
        cos, sin = example.cos[:time], example.sin[:time]
        mixed = F.scaled_dot_product_attention(apply_rotary(q, cos, sin), apply_rotary(k, cos, sin), v, is_causal=True)
        x = x + _linear(mixed.transpose(1, 2).reshape(x.shape), own["attention_out.weight"])
        hidden = F.gelu(_linear(_rms_norm(x, own["feed_norm.weight"]), own["feed_in.weight"]))
        x = x + _linear(hidden, own["feed_out.weight"])
    return _linear(_rms_norm(x, weights["norm.weight"]), embedding)


def _split_heads(qkv: Tensor, text: Tensor, example: ByteGPT) -> tuple[Tensor, Tensor, Tensor]:
    """Queries, keys and values, each (nodes * batch, heads, time, head width)."""
    nodes, batch, time = text.shape
    head_width = 2 * example.cos.shape[-1]
    q, k, v = qkv.view(nodes * batch, time, 3, -1, head_width).permute(2, 0, 3, 1, 4)
    return q, k, v


def _linear(x: Tensor, weight: Tensor) -> Tensor:
    """Multiply ``x`` (nodes, rows, in) with each node's matrix (nodes, out, in)."""
    return torch.bmm(x, weight.mT)


def _rms_norm(x: Tensor, weight: Tensor) -> Tensor:
    return x * torch.rsqrt(x.square().mean(-1, keepdim=True) + EPSILON) * weight[:, None, :]
