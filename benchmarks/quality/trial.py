"""Trains several nodes in one loop, with the library's codecs, merges and outer optimizers but without a mailbox.

This is DiLoCo with a barrier and one fragment. Nodes train the demo's model on the same text in different order. The
inner learning rate is constant after its warm-up, so the first 300 steps of a run are the same as a run of 300 steps.
"""

import dataclasses
import hashlib
import platform
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache, partial

import numpy as np
import torch
from torch.optim import AdamW
from torch.optim.lr_scheduler import LambdaLR

from demo.corpus import Corpus, Windows, read_corpus, sample_windows
from demo.model import ByteGPT, ModelSize, held_out_loss, next_token_loss
from gradientmail_core.adapters.torch import TorchModel
from gradientmail_core.algorithms.merge import Contribution, Merge, MergeResult, Rda, parse_merge
from gradientmail_core.algorithms.outer_optimizers import Nesterov, OuterOptimizer, parse_outer_optimizer
from gradientmail_core.algorithms.partition import ByBytes
from gradientmail_core.tensors.codecs import get_codec
from gradientmail_core.tensors.encoded_fragment import InMemoryFragment
from gradientmail_core.tensors.error_feedback import Residual, add_residual, compute_residual
from gradientmail_core.tensors.kernels import subtract
from gradientmail_core.tensors.model import FlatArray
from gradientmail_core.tensors.schema import FragmentLayout

HELD_OUT_WINDOWS = 256


@dataclass(frozen=True, slots=True, kw_only=True)
class Trial:
    """All settings of a run.

    ``outer`` is None for one node alone, which never merges. ``feedback`` is the decay of the error feedback, or None.
    ``batch`` is the number of windows of ``context`` bytes per node and step.
    """

    study: str
    variant: str
    nodes: int
    steps: int
    seed: int
    sync_every: int = 20
    outer: Mapping[str, object] | None = field(default_factory=Nesterov(warmup=10.0).settings)
    merge: Mapping[str, object] = field(default_factory=Rda().settings)
    codec: str = "F32"
    feedback: float | None = None
    width: int = 64
    layers: int = 2
    context: int = 64
    batch: int = 4
    lr: float = 3e-3
    lr_warmup: int = 50

    @property
    def size(self) -> ModelSize:
        """The model's size."""
        return ModelSize(self.width, self.layers, self.context)

    @property
    def node_steps(self) -> int:
        """Number of optimizer steps of all nodes."""
        return self.nodes * self.steps

    def fields(self) -> dict[str, object]:
        """All settings as JSON."""
        return dataclasses.asdict(self)


def run(trial: Trial) -> dict[str, object]:
    """Run the trial and return its row for the log."""
    torch.set_num_threads(1)
    started, training = time.process_time(), Training(trial)
    for step in range(1, trial.steps + 1):
        for node in training.nodes:
            node.step()
        training.after_step(step)
    return training.row(time.process_time() - started)


def is_evaluated(step: int) -> bool:
    """Whether the held-out loss is measured after ``step``."""
    return step % (100 if step <= 1000 else 200 if step <= 3000 else 1000) == 0


@cache
def load_corpus() -> Corpus:
    """The demo's text."""
    return read_corpus()


def text_digest() -> str:
    """A digest of the text, which differs between versions of Python."""
    text = load_corpus()
    return hashlib.sha256(text.train.numpy().tobytes() + text.held_out.numpy().tobytes()).hexdigest()[:12]


def wire_bits(trial: Trial) -> float:
    """Bits per parameter of an encoded delta."""
    elements = TorchModel(ByteGPT(trial.size)).schema.elements
    return 8 * sum(part.nbytes for part in get_codec(trial.codec).parts(elements)) / elements


def inner_optimizer(parameters: Iterable[torch.Tensor], trial: Trial) -> tuple[AdamW, LambdaLR]:
    """The inner optimizer and its learning rate schedule, like in the demo."""
    optimizer = AdamW(parameters, lr=trial.lr, betas=(0.9, 0.95), weight_decay=0.1, fused=True)
    return optimizer, LambdaLR(optimizer, lambda step: min(1.0, (step + 1) / trial.lr_warmup))


class Node:
    """One node: a model, an inner optimizer, data and the residual of the error feedback."""

    def __init__(self, trial: Trial, number: int) -> None:
        torch.manual_seed(trial.seed)
        self.name = f"node{number}"
        self.module = ByteGPT(trial.size)
        self.model = TorchModel(self.module)
        self.residual = Residual()
        self._optimizer, self._schedule = inner_optimizer(self.module.parameters(), trial)
        self._batches = _batches(trial, 1000 * trial.seed + number)

    def step(self) -> None:
        """One optimizer step."""
        self.step_on([self.batch()])

    def batch(self) -> torch.Tensor:
        """The node's next batch of windows (batch, context + 1)."""
        return next(self._batches)

    def step_on(self, batches: Sequence[torch.Tensor]) -> None:
        """One optimizer step on the mean gradient of these batches."""
        self._optimizer.zero_grad()
        for batch in batches:
            loss = next_token_loss(self.module, batch) / len(batches)
            loss.backward()  # type: ignore[no-untyped-call]  # torch leaves it unannotated
        torch.nn.utils.clip_grad_norm_(self.module.parameters(), 1.0)
        self._optimizer.step()
        self._schedule.step()

    def contribution(self, trial: Trial, layout: FragmentLayout, parameters: FlatArray) -> Contribution:
        """This node's encoded delta to the committed ``parameters``."""
        codec = get_codec(trial.codec)
        delta = np.empty(layout.size, np.float32)
        self.model.read(layout, delta)
        subtract(parameters, delta, delta)
        if trial.feedback is not None:
            add_residual(delta, self.residual, delta, trial.feedback)
        parts = [np.empty(part.nbytes, np.uint8) for part in codec.parts(layout.size)]
        codec.encode(delta, parts)
        if trial.feedback is not None:
            self.residual = compute_residual(delta, partial(codec.decode, parts))
        return Contribution(self.name, 1.0, InMemoryFragment(codec, parts).read)


def _batches(trial: Trial, seed: int) -> Iterator[torch.Tensor]:
    """Yield batches (batch, context + 1) in random order, without end."""
    windows = Windows(load_corpus().train, trial.context + 1)
    generator = torch.Generator().manual_seed(seed)
    while True:
        order = torch.randperm(len(windows), generator=generator).tolist()
        for start in range(0, len(order) - trial.batch + 1, trial.batch):
            yield torch.stack([windows[index] for index in order[start : start + trial.batch]])


class Training:
    """A running trial."""

    def __init__(self, trial: Trial) -> None:
        self.trial = trial
        self.nodes = [Node(trial, number) for number in range(trial.nodes)]
        self._held_out = sample_windows(load_corpus().held_out, trial.context + 1, HELD_OUT_WINDOWS)
        self._global_model = None if trial.outer is None else _GlobalModel(trial, self.nodes)
        self._losses: dict[str, float] = {}
        self._cosines: list[float] = []

    def after_step(self, step: int) -> None:
        """Merge and evaluate if they are due. Call this when all nodes have finished ``step``; the first is 1."""
        if self._global_model is not None and step % self.trial.sync_every == 0:
            cosine = self._global_model.merge().cosine
            self._cosines += [cosine] if cosine is not None else []
        if is_evaluated(step):
            self._losses[str(step)] = round(held_out_loss(self.nodes[0].module, self._held_out), 5)

    def row(self, cpu_seconds: float) -> dict[str, object]:
        """The trial's row for the log. ``cosine`` is the mean over the last ten rounds."""
        last = self._cosines[-10:]
        return {
            "trial": self.trial.fields(),
            "losses": self._losses,
            "bits_per_parameter": round(wire_bits(self.trial), 4),
            "cosine": round(sum(last) / len(last), 4) if last else None,
            "cpu_seconds": round(cpu_seconds, 1),
            "made_with": {"python": platform.python_version(), "torch": torch.__version__, "text": text_digest()},
        }


class _GlobalModel:
    """The committed parameters and the outer optimizer's state."""

    def __init__(self, trial: Trial, nodes: list[Node]) -> None:
        assert trial.outer is not None
        self._trial, self._nodes = trial, nodes
        (self._layout,) = ByBytes().layouts(nodes[0].model.schema, 1)
        self._merge: Merge = parse_merge(trial.merge)
        self._outer: OuterOptimizer = parse_outer_optimizer(trial.outer)
        self._parameters = np.empty(self._layout.size, np.float32)
        nodes[0].model.read(self._layout, self._parameters)
        self._state = tuple(np.zeros_like(self._parameters) for _ in self._outer.state_names())
        self._version = 0

    def merge(self) -> MergeResult:
        """Merge the nodes' deltas, take an outer step and load the result into all nodes."""
        self._version += 1
        contributions = [node.contribution(self._trial, self._layout, self._parameters) for node in self._nodes]
        merged = self._merge(contributions, self._layout)
        self._outer.step(self._parameters, merged.delta, self._state, self._version, len(contributions))
        for node in self._nodes:
            node.model.write(self._layout, self._parameters)
        return merged
