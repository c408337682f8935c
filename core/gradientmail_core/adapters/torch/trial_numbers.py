"""The fixed weights of a trial step, and the numbers that describe its result.

Runs store the result, so a change to any number here needs a new format.
"""

import hashlib
import math
import platform
import re
import zlib
from collections.abc import Iterable, Mapping
from functools import cache
from typing import Final

import torch
from torch import Tensor, nn
from torch.nn.modules.dropout import _DropoutNd

from gradientmail_core.protocol.step_result import BFLOAT16, FLOAT16, FLOAT32, SKETCH_SIZE
from gradientmail_core.utils.arithmetic import ceil_div

PERIOD: Final = 65537
"""The fixed numbers repeat after this many. It is prime, so the rows of a matrix differ."""
LAYER_GAIN: Final = 0.5
"""A layer's output is this share of its input. At 1, attention without a scale, as T5's, would amplify rounding."""
ADAPTER_GAIN: Final = 1 / 32
"""The same for LoRA's second matrix. With usual scales, the adapter then matters without drowning its layer."""
NUDGED_EVERY: Final = 61
"""A nudge moves every such weight. That changes the rounding of all that follows, and hardly the exact result."""
RELU_SHARPNESS: Final = 4.0
"""With it, the smooth ReLU bends within about the spread of a layer's outputs."""
_DROPOUT: Final = re.compile(r"dropout|pdrop|layerdrop|drop_(prob|rate|path)|attn_drop")
_PRECISIONS: Final = {torch.bfloat16: BFLOAT16, torch.float16: FLOAT16}


def turn_off_dropout(model: nn.Module) -> None:
    """Set the model's rates of dropout to 0. Its evaluation mode would also change norms, losses and checkpointing."""
    for module in model.modules():
        rates = [name for name, value in vars(module).items() if type(value) is float and _DROPOUT.search(name)]
        vars(module).update(dict.fromkeys(["p"] if isinstance(module, _DropoutNd) else rates, 0.0))


def smooth_relu(input: Tensor, inplace: bool = False) -> Tensor:
    """Stand in for ``functional.relu``. At its kink, a rounding switches a unit's whole gradient on or off."""
    return nn.functional.softplus(input, beta=RELU_SHARPNESS)


def updates_in_backward(trained: Iterable[Tensor]) -> bool:
    """Return whether an optimizer may step during the backward pass, as the layer-wise ones do."""
    return any(tensor._post_accumulate_grad_hooks for tensor in trained)


@cache
def _draw_bytes() -> Tensor:
    """Return ``PERIOD`` numbers from -128 to 127. A hash gives the same ones in every version, unlike a generator."""
    return torch.frombuffer(bytearray(hashlib.shake_128(b"trial step").digest(PERIOD)), dtype=torch.int8)


def _draw(name: str, count: int, device: torch.device) -> Tensor:
    """Return ``count`` numbers from -128 to 127 that depend only on a name."""
    numbers = _draw_bytes().to(device).roll(zlib.crc32(name.encode()) % PERIOD)
    return numbers.repeat(ceil_div(count, PERIOD))[:count]


def make_weights(name: str, tensor: Tensor, nudge: float) -> Tensor:
    """Return the trial's values for a trained tensor. Without a ``nudge``, every precision holds them exactly."""
    numbers = _draw(name, tensor.numel(), tensor.device)
    if tensor.ndim > 1:
        gain = ADAPTER_GAIN if re.search(r"lora_(embedding_)?B", name) else LAYER_GAIN
        deviation = gain / math.sqrt(max(math.prod(tensor.shape[1:]), 1))
        values = numbers.to(tensor.dtype) * 2.0 ** round(math.log2(deviation / 74))  # the deviation of the numbers
    else:  # a bias, or mostly the scale of a norm
        values = (numbers // 16).to(tensor.dtype) / 64 + (0 if name.endswith("bias") else 1)
    values[::NUDGED_EVERY] *= 1 + nudge
    return values.view(tensor.shape)


def sketch_gradients(trained: Mapping[str, Tensor]) -> Tensor:
    """Cut all gradients into rows of ``SKETCH_SIZE``, and return the sum of these rows with fixed random signs."""
    sketch = torch.zeros(SKETCH_SIZE, dtype=torch.float64, device="cpu")
    for name, tensor in trained.items():
        if tensor.grad is not None:
            flat = tensor.grad.to_dense().reshape(-1)
            rows = nn.functional.pad(flat, (0, -len(flat) % SKETCH_SIZE)).view(-1, SKETCH_SIZE)
            signs = (_draw(f"signs of {name}", len(rows), rows.device) >= 0).to(rows.dtype) * 2 - 1
            folded = rows.mul_(signs[:, None]).sum(0, dtype=torch.float32)
            sketch += folded.cpu().roll(zlib.crc32(name.encode()) % SKETCH_SIZE)
    return sketch


def find_precision(dtypes: set[torch.dtype], device: torch.device) -> float:
    """Return the coarsest precision of a step that has computed with tensors of these ``dtypes``."""
    products = {"high": FLOAT16, "medium": BFLOAT16}.get(torch.get_float32_matmul_precision(), FLOAT32)
    convolutions = FLOAT16 if device.type == "cuda" else FLOAT32  # cuDNN uses TF32 by default
    return max(products, convolutions, *(_PRECISIONS.get(dtype, FLOAT32) for dtype in dtypes))


def describe_device(device: torch.device) -> str:
    """Return a text that is equal for two machines only if one seed gives them the same random numbers."""
    name = torch.cuda.get_device_name(device) if device.type == "cuda" else device.type
    return f"{name}, {platform.machine()}, PyTorch {torch.__version__}"
