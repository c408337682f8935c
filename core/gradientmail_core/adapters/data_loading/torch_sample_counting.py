"""How many tokens or samples a batch counts for, unless the script says so itself."""

from collections.abc import Mapping, Sequence
from typing import Final

from torch import Tensor

_TOKENS: Final = "input_ids"


def count_samples(batch: object) -> int:
    """Return the number of tokens in ``batch`` if it has ``input_ids``, and otherwise its number of samples.

    That is the length of its first tensor or list; 1 if there is none. Only shapes are read, so this doesn't wait for
    the GPU.
    """
    tokens = batch.get(_TOKENS) if isinstance(batch, Mapping) else getattr(batch, _TOKENS, None)
    if isinstance(tokens, Tensor):
        return tokens.numel()
    size = _first_length(batch)
    return 1 if size is None else size


def _first_length(batch: object) -> int | None:
    if isinstance(batch, Tensor):
        return batch.shape[0] if batch.ndim else None
    if isinstance(batch, str | bytes):
        return None
    if isinstance(batch, Mapping):
        parts: Sequence[object] = list(batch.values())
    else:
        parts = batch if isinstance(batch, Sequence) else list(getattr(batch, "__dict__", {}).values())
    lengths = (_first_length(part) for part in parts)
    items = len(batch) if isinstance(batch, Sequence) and batch else None
    return next((length for length in lengths if length is not None), items)
