"""The names of LoRA's tensors in PEFT and in mlx-lm.

A run stores them as PEFT holds them. mlx-lm has other names, and its two matrices are transposed.
"""

import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Final

import numpy as np
from numpy.typing import NDArray

MAGNITUDE: Final = "lora_magnitude_vector.default.weight"
"""DoRA's vector, in PEFT."""


@dataclass(frozen=True, slots=True)
class Renamed:
    """The ``name`` of a tensor in the other library, and whether it ``is_transposed`` there."""

    name: str
    is_transposed: bool = False


@dataclass(frozen=True, slots=True)
class LayerKind:
    """PEFT's names for the matrices of an adapted layer, and the attribute in which mlx-lm keeps the ``base`` layer."""

    down: str
    up: str
    base: str

    def rename_for_peft(self, name: str) -> Renamed:
        """Return PEFT's name for a tensor of mlx-lm. Both are relative to the layer."""
        adapter = {"lora_a": Renamed(self.down, True), "lora_b": Renamed(self.up, True), "m": Renamed(MAGNITUDE)}
        return adapter.get(name, Renamed(name.removeprefix(f"{self.base}.")))

    def rename_for_mlx(self, name: str) -> Renamed:
        """Return mlx-lm's name for a tensor of PEFT. Both are relative to the layer."""
        adapter = {self.down: Renamed("lora_a", True), self.up: Renamed("lora_b", True), MAGNITUDE: Renamed("m")}
        return adapter.get(name, Renamed(f"{self.base}.{name}"))


LINEAR: Final = LayerKind("lora_A.default.weight", "lora_B.default.weight", "linear")
EMBEDDING: Final = LayerKind("lora_embedding_A.default", "lora_embedding_B.default", "embedding")

_IN_BLOCK: Final = re.compile(r".*?\.(\d{1,6})\.(.+)")


def find_peft_layers(names: Collection[str]) -> dict[str, LayerKind]:
    """Return the adapted layers by their paths, given PEFT's ``names`` of the trained tensors."""
    return {
        name.removesuffix(f".{kind.down}"): kind
        for name in names
        for kind in (LINEAR, EMBEDDING)
        if name.endswith(f".{kind.down}")
    }


def find_layer(name: str, layers: Collection[str]) -> str | None:
    """Return the path of the layer that holds the tensor ``name``, or None if it isn't in ``layers``."""
    path = name
    while path := path.rpartition(".")[0]:
        if path in layers:
            return path
    return None


def rename_for_peft(names: Collection[str], layers: Mapping[str, LayerKind]) -> dict[str, Renamed]:
    """Return PEFT's name for each of mlx-lm's ``names``. Tensors outside the adapted ``layers`` keep theirs."""
    renamed = {name: Renamed(name) for name in names}
    for name in names:
        if (path := find_layer(name, layers)) is not None:
            inner = layers[path].rename_for_peft(name.removeprefix(f"{path}."))
            renamed[name] = Renamed(f"{path}.{inner.name}", inner.is_transposed)
    return renamed


def rename_for_mlx(names: Collection[str]) -> dict[str, Renamed]:
    """Return mlx-lm's name for each of PEFT's ``names`` of the trained tensors."""
    layers = find_peft_layers(names)
    renamed = {name: Renamed(name) for name in names}
    for name in names:
        if (path := find_layer(name, layers)) is not None:
            inner = layers[path].rename_for_mlx(name.removeprefix(f"{path}."))
            renamed[name] = Renamed(f"{path}.{inner.name}", inner.is_transposed)
    return renamed


def rename_tensors(
    tensors: Mapping[str, NDArray[np.float32]], renamed: Mapping[str, Renamed]
) -> dict[str, NDArray[np.float32]]:
    """Return the ``tensors`` as the other library holds them."""
    return {
        renamed[name].name: np.ascontiguousarray(values.T) if renamed[name].is_transposed else values
        for name, values in tensors.items()
    }


def split_block(path: str) -> tuple[int | None, str]:
    """Return the number of the block that contains ``path``, and the path within it. Others have no number."""
    match = _IN_BLOCK.fullmatch(path)
    return (int(match[1]), match[2]) if match else (None, path)
