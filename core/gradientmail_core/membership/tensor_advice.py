"""Writes the advice for a node whose trainable tensors differ from its run's: which options make them equal."""

import json
from collections.abc import Collection
from dataclasses import dataclass
from typing import Final

from gradientmail_core.tensors.lora_names import MAGNITUDE, find_peft_layers, split_block
from gradientmail_core.tensors.schema import Schema

_MAX_NAMES: Final = 12  # a block has about seven layers, and the schema comes from the store


@dataclass(frozen=True, slots=True)
class AdapterShape:
    """The rank of a LoRA adapter and the layers that it adapts, for advice in error messages.

    Attributes:
        ranks: The distinct ranks of its layers, sorted.
        blocks: The numbers of the transformer blocks that have adapted layers.
        keys: The paths of the adapted layers within their block, or in the model for layers outside of blocks.
        is_dora: Whether it is a DoRA adapter.
    """

    ranks: tuple[int, ...]
    blocks: tuple[int, ...]
    keys: tuple[str, ...]
    is_dora: bool

    @classmethod
    def of(cls, schema: Schema) -> "AdapterShape | None":
        """Return the shape of the LoRA adapter among tensors with PEFT's names; None if they contain none."""
        shapes = {tensor.name: tensor.shape for tensor in schema.tensors}
        layers = find_peft_layers(shapes)
        if not layers:
            return None
        places = [split_block(path) for path in layers]
        return cls(
            ranks=tuple(sorted({rank for path, kind in layers.items() for rank in shapes[f"{path}.{kind.down}"][:1]})),
            blocks=tuple(sorted({block for block, _ in places if block is not None})),
            keys=tuple(sorted({key for _, key in places})),
            is_dora=any(name.endswith(MAGNITUDE) for name in shapes),
        )

    def __str__(self) -> str:
        ranks = " and ".join(map(str, self.ranks[:_MAX_NAMES]))
        place = f" in {len(self.blocks)} blocks ({self.blocks[0]} to {self.blocks[-1]})" if self.blocks else ""
        return f"{'DoRA' if self.is_dora else 'LoRA'} of rank {ranks} on {', '.join(self._modules)}{place}"

    @property
    def _modules(self) -> list[str]:
        """The distinct last parts of the adapted layers' paths, such as ``q_proj``; sorted, and at most twelve."""
        return sorted({key.rpartition(".")[2] for key in self.keys})[:_MAX_NAMES]

    def name_options(self) -> str:
        """Return advice on the options that create this adapter in PEFT and in mlx-lm.

        The text is empty if the adapter has several ranks, or is in no block.
        """
        if len(self.ranks) != 1 or not self.blocks:
            return ""
        first = self.blocks[0]
        last = self.blocks[-1]
        is_range = len(self.blocks) == last - first + 1
        blocks = f"list(range({first}, {last + 1}))" if is_range else str(list(self.blocks))
        peft = f"r={self.ranks[0]}, target_modules={json.dumps(self._modules)}, layers_to_transform={blocks}"
        peft += ", use_dora=True" if self.is_dora else ""
        mlx = f"--fine-tune-type {'dora' if self.is_dora else 'lora'} --num-layers {len(self.blocks)}"
        return (
            f"To train the run's adapter with PEFT, use LoraConfig({peft}). With mlx-lm, which counts blocks from the "
            f"last one, pass {mlx}, and set rank: {self.ranks[0]} and keys: {json.dumps(self.keys[:_MAX_NAMES])} under "
            "lora_parameters in the file for --config. mlx-lm's scale is PEFT's lora_alpha / r. "
        )


def advise_on_tensors(own: Schema, run: Schema, *, is_mixed: bool) -> str:
    """Return advice on how a node can train the same tensors as its run; empty if there is none.

    Each sentence has a space after it.

    Args:
        own: The node's tensors, with PEFT's names if it has them.
        run: The run's tensors.
        is_mixed: Whether one of the two uses MLX, and the other doesn't.
    """
    own_adapter = AdapterShape.of(own)
    run_adapter = AdapterShape.of(run)
    if run_adapter is not None and own_adapter != run_adapter:
        here = "no such adapter" if own_adapter is None else own_adapter
        return f"The run trains {run_adapter}, and this model has {here}. {run_adapter.name_options()}"
    if not is_mixed:
        return ""
    if _has_mlx_adapter(own.names | run.names):
        return (
            "PEFT can't train an adapter with mlx-lm's names. They remain in runs from before version 0.10.0, for DoRA "
            "on an embedding, and for a mixture of experts. "
        )
    if own_adapter is None and (own.names < run.names or run.names < own.names):
        return (
            "mlx-lm's --fine-tune-type full trains only the last --num-layers blocks (-1 for all), and freezes the "
            "embedding, the last norm and the head. Freeze the same in PyTorch with requires_grad_(False), or pass an "
            "unfrozen model to gradientmail_mlx.train. "
        )
    return ""


def _has_mlx_adapter(names: Collection[str]) -> bool:
    """Return whether any tensor is named like a LoRA matrix of mlx-lm."""
    return any(name.endswith((".lora_a", ".lora_b")) for name in names)
