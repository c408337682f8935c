"""Tiny models that train from scratch. They are called like those of transformers, at a fraction of the time."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from torch import Tensor, nn
from torch.nn import functional

CHANNELS: Final = 16
CLASSES: Final = 10
LAST_PLACES: Final = 4 * 4  # of an image of 28 by 28 pixels, after three strides
LETTERS: Final = 128
CONTEXT: Final = 32
WIDTH: Final = 64
HEADS: Final = 2
LAYERS: Final = 2


@dataclass(frozen=True, slots=True)
class Output:
    logits: Tensor
    loss: Tensor | None = None


def _make_convolution(inputs: int, outputs: int, size: int, stride: int = 1) -> nn.Module:
    return nn.Sequential(nn.Conv2d(inputs, outputs, size, stride, size // 2, bias=False), nn.BatchNorm2d(outputs))


class ResidualBlock(nn.Module):
    """ResNet's basic block. A ``stride`` multiplies the channels."""

    def __init__(self, inputs: int, stride: int) -> None:
        super().__init__()
        outputs = stride * inputs
        self.first = _make_convolution(inputs, outputs, 3, stride)
        self.second = _make_convolution(outputs, outputs, 3)
        self.shortcut = _make_convolution(inputs, outputs, 1, stride) if stride > 1 else nn.Identity()

    def forward(self, hidden: Tensor) -> Tensor:
        return functional.relu(self.shortcut(hidden) + self.second(self.first(hidden).relu()))


class ResNet(nn.Module):
    """Classifies gray images."""

    def __init__(self) -> None:
        super().__init__()
        self.stem = _make_convolution(1, CHANNELS, 7, 4)
        self.blocks = nn.Sequential(ResidualBlock(CHANNELS, 1), ResidualBlock(CHANNELS, 2))
        self.head = nn.Linear(2 * CHANNELS, CLASSES)

    def forward(self, pixel_values: Tensor, labels: Tensor | None = None) -> Output:
        logits = self.head(self.blocks(self.stem(pixel_values).relu()).mean((2, 3)))
        return Output(logits, None if labels is None else functional.cross_entropy(logits, labels))


class CNN(nn.Module):
    """Classifies gray images, with three stages of ``depth`` convolutions with BatchNorm, and no shortcuts.

    Its head reads each channel's mean, or with ``is_flat`` all of its places. The latter bears only shorter steps.
    """

    def __init__(self, depth: int, *, is_flat: bool = False) -> None:
        super().__init__()
        self.is_flat = is_flat
        self.stages = nn.Sequential()
        inputs = 1
        for outputs in (CHANNELS, 2 * CHANNELS, 4 * CHANNELS):
            for stride in (2, *[1] * (depth - 1)):
                self.stages.extend([_make_convolution(inputs, outputs, 3, stride), nn.ReLU()])
                inputs = outputs
        self.head = nn.Linear(inputs * (LAST_PLACES if is_flat else 1), CLASSES)

    def forward(self, pixel_values: Tensor, labels: Tensor | None = None) -> Output:
        hidden = self.stages(pixel_values)
        logits = self.head(hidden.flatten(1) if self.is_flat else hidden.mean((2, 3)))
        return Output(logits, None if labels is None else functional.cross_entropy(logits, labels))


CLASSIFIERS: Final[Mapping[str, Callable[[], nn.Module]]] = {
    "resnet": ResNet,
    "cnn": partial(CNN, 1, is_flat=True),
    "deep cnn": partial(CNN, 2),
}


class DecoderBlock(nn.Module):
    """GPT-2's block."""

    def __init__(self) -> None:
        super().__init__()
        self.inputs = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 3 * WIDTH))
        self.output = nn.Linear(WIDTH, WIDTH)
        self.mlp = nn.Sequential(
            nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 4 * WIDTH), nn.GELU(), nn.Linear(4 * WIDTH, WIDTH)
        )

    def forward(self, hidden: Tensor) -> Any:
        query, key, value = self.inputs(hidden).unflatten(2, (3, HEADS, -1)).permute(2, 0, 3, 1, 4)
        attended = functional.scaled_dot_product_attention(query, key, value, is_causal=True)
        hidden = hidden + self.output(attended.transpose(1, 2).flatten(2))
        return hidden + self.mlp(hidden)


class Transformer(nn.Module):
    """Predicts the next letter in ``CONTEXT`` letters of ASCII."""

    def __init__(self) -> None:
        super().__init__()
        self.letters = nn.Embedding(LETTERS, WIDTH)
        self.places = nn.Embedding(CONTEXT, WIDTH)
        self.blocks = nn.Sequential(*(DecoderBlock() for _ in range(LAYERS)))
        self.norm = nn.LayerNorm(WIDTH)
        self.head = nn.Linear(WIDTH, LETTERS, bias=False)

    def forward(self, input_ids: Tensor, logits_to_keep: Tensor | None = None) -> Output:
        hidden = self.norm(self.blocks(self.letters(input_ids) + self.places.weight))
        return Output(self.head(hidden if logits_to_keep is None else hidden[:, logits_to_keep]))


class Recurrent(nn.Module):
    """Predicts the next letter with an LSTM."""

    def __init__(self) -> None:
        super().__init__()
        self.letters = nn.Embedding(LETTERS, WIDTH)
        self.cells = nn.LSTM(WIDTH, 2 * WIDTH, batch_first=True)
        self.head = nn.Linear(2 * WIDTH, LETTERS)

    def forward(self, input_ids: Tensor, logits_to_keep: Tensor | None = None) -> Output:
        hidden, _ = self.cells(self.letters(input_ids))
        return Output(self.head(hidden if logits_to_keep is None else hidden[:, logits_to_keep]))
