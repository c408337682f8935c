"""Computes a language model's logits for known weights and a known input, in any framework.

The nodes' own weights differ, and a new adapter adds nothing. So a copy of the model's structure gets weights that
depend only on their names and shapes. What remains is what the code and the configuration compute.

Runs store the result, so a change to any number here needs a new format.

Special cases (Models):

* Logits are compared for 64 tokens, so a sliding window isn't seen. The tolerance is three times the effect of rounding
  to bf16: about 3 % for a Llama, and up to 16 % for a Gemma.
* Logits aren't compared for models other than causal language models, for quantized ones, subclasses with their own
  ``forward``, models that need a GPU or a tolerance above 25 %, or in runs from before 0.10.0. A machine that resumes
  from a checkpoint is only warned.
"""

import hashlib
import math
import zlib
from collections.abc import Callable, Sequence
from typing import Any, Final, TypeAlias

import numpy as np
from numpy.typing import NDArray

from gradientmail_core.events import logger
from gradientmail_core.protocol.model_output import ModelOutput, measure_gaps
from gradientmail_core.tensors.codec_float import round_to_bf16, widen_bf16

Floats: TypeAlias = NDArray[np.float32]

POSITIONS: Final = 64
"""The length of the input. It is enough for most of RoPE's frequencies to matter."""
COLUMNS: Final = 32
"""The logits that are kept of each position. They give its gap to another node's within about a fifth."""
_TOKENS: Final = 256
"""The input uses only token numbers below this."""
_LARGE_VOCABULARY: Final = 1 << 14
"""A larger one is cut to the tokens of the input, which saves gigabytes. A smaller one may equal another dimension."""
_FIRST_BLOCKS: Final = 6
_LAST_BLOCKS: Final = 2
"""Only these run, which takes a quarter of the time for 8B. Patterns of blocks, as in Gemma 3, repeat after six."""
_PERIOD: Final = 65537
"""The number of values after which the known weights repeat. It is prime, so the rows of a matrix differ."""
_ADAPTER_SIZE: Final = 1 / 32
"""For LoRA's second matrix. With usual scales, from 1 to 32, the adapter then matters without drowning its layer."""


class KnownWeights:
    """Makes the fixed test weights for one forward pass, which depend only on each tensor's name and shape.

    They are arrays of a framework. Tensors of one shape share their memory.

    Args:
        convert: Returns the framework's array for a flat NumPy array.
        vocabulary: The rows of the model's embedding.
        is_rounded: Whether the values are rounded to bf16.
    """

    def __init__(self, convert: Callable[[Floats], Any], vocabulary: int, *, is_rounded: bool) -> None:
        self._convert = convert
        self._vocabulary = vocabulary
        self._is_rounded = is_rounded
        self._pools: dict[tuple[int, float, float], Any] = {}

    def make(self, name: str, shape: Sequence[int]) -> Any:
        """Return the fixed pseudo-random values of the tensor that has this name and shape in PEFT or transformers.

        A dimension of the size of a large vocabulary is cut to the 256 tokens that the input uses.
        """
        if self._vocabulary > _LARGE_VOCABULARY:
            shape = [_TOKENS if length == self._vocabulary else length for length in shape]
        size = math.prod(shape)
        key = (size, *_choose_distribution(name, shape))
        if key not in self._pools:
            self._pools[key] = self._convert(self._make_pool(*key))
        start = zlib.crc32(name.encode()) % _PERIOD
        return self._pools[key][start : start + size].reshape(tuple(shape))

    def _make_pool(self, size: int, mean: float, deviation: float) -> Floats:
        """Return a flat array of uniform pseudo-random values with this ``mean`` and standard ``deviation``.

        It is long enough for a slice of ``size`` values from any start within the first period.
        """
        uniform = _draw_numbers("weights", _PERIOD) / 2**15 - 1
        values = (mean + deviation * math.sqrt(3) * uniform).astype(np.float32)
        if self._is_rounded:
            bits = np.empty(_PERIOD, np.uint16)
            round_to_bf16(values, bits)
            widen_bf16(bits, values)
        return np.tile(values, size // _PERIOD + 2)


def _choose_distribution(name: str, shape: Sequence[int]) -> tuple[float, float]:
    """Return the mean and standard deviation of a test weight, such that its layer keeps the scale of its input."""
    if len(shape) <= 1:
        return (0.0, 0.1) if name.endswith("bias") else (1.0, 0.1)  # the others are mostly the scales of norms
    is_adapter = ".lora_B." in name or ".lora_embedding_B." in name
    return 0.0, (_ADAPTER_SIZE if is_adapter else 1.0) / math.sqrt(max(shape[-1], 1))


def _draw_numbers(seed: str, count: int) -> NDArray[np.uint16]:
    """Return ``count`` pseudo-random 16-bit integers from a hash of ``seed``.

    NumPy's generators may give other numbers in another version, and a hash doesn't.
    """
    return np.frombuffer(hashlib.shake_128(seed.encode()).digest(2 * count), "<u2")


def skip_middle_blocks(blocks: Sequence[Callable[..., object]]) -> list[Callable[..., object]]:
    """Return a function to call in place of each of a model's ``blocks``. Only the first six and the last two run.

    A skipped block returns the result of the last block that has run.
    """
    results: list[object] = [None]

    def wrap(index: int, block: Callable[..., object]) -> Callable[..., object]:
        def call(*arguments: object, **keywords: object) -> object:
            if index < _FIRST_BLOCKS or index >= len(blocks) - _LAST_BLOCKS:
                results[0] = block(*arguments, **keywords)
            return results[0]

        return call

    return [wrap(index, block) for index, block in enumerate(blocks)]


def probe_output(
    forward: Callable[[KnownWeights, Sequence[int]], Floats],
    convert: Callable[[Floats], Any],
    vocabulary: int,
    positions: int = POSITIONS,
) -> ModelOutput | None:
    """Run a model with fixed test weights and tokens, once exactly and once with the weights rounded to bf16.

    Args:
        forward: Returns the logits of each position, for these weights and tokens.
        convert: Returns the framework's array for a flat NumPy array.
        vocabulary: The rows of the model's embedding.
        positions: The length of the input.

    Returns:
        The tokens, some logits of each position, and how much rounding changes them. None if the logits aren't finite,
        or if there isn't one row of them for each token.
    """
    tokens = tuple(int(number) % min(vocabulary, _TOKENS) for number in _draw_numbers("tokens", positions))
    exact, rounded = (
        forward(KnownWeights(convert, vocabulary, is_rounded=is_rounded), tokens)[:, :COLUMNS].astype(np.float64)
        for is_rounded in (False, True)
    )
    if not (np.isfinite(exact).all() and np.isfinite(rounded).all() and len(exact) == len(tokens)):
        return None
    logits = tuple(tuple(float(f"{value:.5g}") for value in row) for row in exact)  # far finer than bf16
    return ModelOutput(tokens, logits, rounding=float(np.median(measure_gaps(exact, rounded))))


def probe_or_skip(probe: Callable[[], ModelOutput | None]) -> ModelOutput | None:
    """Return the result of ``probe``; None if it fails."""
    try:
        return probe()
    except Exception as error:  # a model may need other inputs or a GPU, and must still train
        logger.debug("The model's output can't be compared with that of other nodes: %r", error)
        return None
