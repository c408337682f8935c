"""A job with the trained tensors of a large model, in which sleep stands for the GPU."""

import random
import time
from collections.abc import Iterable
from typing import Any, Final

import torch
from torch import Tensor, nn

from benchmarks.by_the_clock.script.job import Job
from benchmarks.by_the_clock.script.settings import BATCH, Settings

BACKWARD_SHARE: Final = 2 / 3
"""As for a whole model, or for LoRA with activation checkpointing."""
RATE: Final = 2e-4
UPDATE_SIZE: Final = 0.3
"""The root mean square of Adam's step, as a multiple of the learning rate, if gradients are mostly noise."""
WEIGHT_SIZE: Final = 0.02
NOISE_ELEMENTS: Final = 1 << 21
PIECE_ELEMENTS: Final = 1 << 18


class Gpu:
    """Sleeps until given times, so that Python's work between two sleeps adds nothing, as with queued kernels."""

    def __init__(self) -> None:
        self._done_at = 0.0
        self._refund = 0.0

    def begin_pass(self) -> None:
        self._done_at = time.monotonic() - self._refund
        self._refund = 0.0

    def compute(self, seconds: float) -> None:
        self._done_at += seconds
        time.sleep(max(self._done_at - time.monotonic(), 0.0))

    def refund(self, seconds: float) -> None:
        """Shorten the next pass by the time that the processor has spent on a GPU's work."""
        self._refund += seconds


class Noise:
    """Adds normal noise to tensors in one pass over them. Each piece gets another window of the same numbers."""

    def __init__(self) -> None:
        self._numbers = torch.randn(NOISE_ELEMENTS, generator=torch.Generator().manual_seed(0))

    def add(self, tensors: Iterable[Tensor], size: float, seed: int) -> None:
        draw = random.Random(seed).randrange
        for tensor in tensors:
            for piece in tensor.detach().view(-1).split(PIECE_ELEMENTS):  # type: ignore[no-untyped-call]
                start = draw(NOISE_ELEMENTS - PIECE_ELEMENTS)
                piece.add_(self._numbers[start : start + len(piece)], alpha=size)


class AdamW(torch.optim.AdamW):
    """Has the name and the settings by which GradientMail knows AdamW, but moves the weights by noise.

    Attributes:
        seed: Chooses the next step's noise. With None, the weights stay as they are.
    """

    def __init__(self, parameters: Iterable[nn.Parameter], noise: Noise, gpu: Gpu) -> None:
        super().__init__(parameters, RATE, weight_decay=0.0)
        self._noise = noise
        self._gpu = gpu
        self.seed: int | None = None

    def step(self, closure: object = None) -> None:  # type: ignore[override]
        if self.seed is not None:
            started_at = time.monotonic()
            (group,) = self.param_groups
            self._noise.add(group["params"], UPDATE_SIZE * group["lr"], self.seed)
            self._gpu.refund(time.monotonic() - started_at)

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Keep the gradients, which are views of DDP's buckets. Without them, DDP would clear these in each step."""


class _Layer(torch.autograd.Function):
    """Sleeps in the backward pass, and then tells DDP that a layer's gradients are ready, without computing any."""

    @staticmethod
    def forward(context: Any, signal: Tensor, gpu: Gpu, seconds: float, *parameters: Tensor) -> Tensor:
        context.gpu = gpu
        context.seconds = seconds
        return signal.clone()

    @staticmethod
    def backward(context: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        context.gpu.compute(context.seconds)
        return gradients[0], *[None] * (len(context.needs_input_grad) - 1)


class SleepingJob(Job):
    """Takes as long as ``settings`` say on a machine of this ``speed``."""

    def __init__(self, settings: Settings, speed: float) -> None:
        with torch.device("meta"):
            model = make_adapter(settings.layers) if settings.model == "lora" else make_whole_model(settings.layers)
        model.to_empty(device="cpu")
        noise = Noise()
        noise.add((parameter.detach().zero_() for parameter in model.parameters()), WEIGHT_SIZE, settings.steps)
        gpu = Gpu()
        optimizer = AdamW(model.parameters(), noise, gpu)
        super().__init__(model, optimizer, settings.steps)
        self._adam = optimizer
        self._gpu = gpu
        self._sample_seconds = settings.step_seconds / BATCH / speed
        self._has_updates = settings.method == "ours"  # no other method's time depends on the values
        self._layers = [list(layer.parameters()) for layer in model.get_submodule("layers").children()]
        # The gradient of a tied embedding is complete only at the end of the backward pass.
        self._layers[0] += [parameter for name, parameter in model.named_parameters() if not name.startswith("layers")]
        if settings.model == "lora" and settings.method == "ours":
            # GradientMail counts a model as LoRA only if most of it is frozen. No peer's time depends on a base.
            size = sum(parameter.numel() for parameter in model.parameters()) + 1
            model.register_parameter("base", nn.Parameter(torch.zeros(size, dtype=torch.bfloat16), requires_grad=False))

    def forward(self, step: int, samples: range) -> Tensor:
        self._gpu.begin_pass()
        self._adam.seed = step if self._has_updates else None
        seconds = len(samples) * self._sample_seconds
        signal = torch.zeros(())
        for parameters in self._layers:
            layer_seconds = BACKWARD_SHARE * seconds / len(self._layers)
            signal = _Layer.apply(signal, self._gpu, layer_seconds, *parameters)  # type: ignore[no-untyped-call]
        self._gpu.compute((1 - BACKWARD_SHARE) * seconds)
        return signal


def make_adapter(layers: int) -> nn.Module:
    """Return a 7B Llama's LoRA adapter of rank 16 on all linear layers. With 32 layers, it has 40M parameters."""
    shapes = dict.fromkeys(("q_proj", "k_proj", "v_proj", "o_proj"), (4096, 4096))
    shapes |= {"gate_proj": (4096, 11008), "up_proj": (4096, 11008), "down_proj": (11008, 4096)}

    def make_pair(inputs: int, outputs: int) -> nn.Module:
        return nn.ModuleDict({"lora_A": nn.Linear(inputs, 16, False), "lora_B": nn.Linear(16, outputs, False)})

    blocks = (nn.ModuleDict({name: make_pair(*shape) for name, shape in shapes.items()}) for _ in range(layers))
    return nn.ModuleDict({"layers": nn.ModuleList(blocks)})


def make_whole_model(layers: int) -> nn.Module:
    """Return the tensors of OPT. With 12 layers, it has 125M parameters."""
    width = 768

    def make_layer() -> nn.Module:
        attention = {name: nn.Linear(width, width) for name in ("q_proj", "k_proj", "v_proj", "out_proj")}
        norms = {name: nn.LayerNorm(width) for name in ("self_attn_layer_norm", "final_layer_norm")}
        mlp = {"fc1": nn.Linear(width, 4 * width), "fc2": nn.Linear(4 * width, width)}
        return nn.ModuleDict({**attention, **norms, **mlp})

    return nn.ModuleDict(
        {
            "embed_tokens": nn.Embedding(50272, width),
            "embed_positions": nn.Embedding(2050, width),
            "layers": nn.ModuleList(make_layer() for _ in range(layers)),
        }
    )
