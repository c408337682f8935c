"""The description of a run: what gives its parameters their meaning, as the node that created the run saw it.

It is written once, just before the manifest. Runs of earlier versions have none, and these versions ignore it.
"""

import json
import math
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, replace
from typing import Final, Literal, TypeAlias, cast

from gradientmail_core.protocol.model_output import ModelOutput, is_number, parse_output

DESCRIPTIONS: Final = "descriptions/"
MAX_DESCRIPTION_BYTES: Final = 32 << 20
"""Enough for about 60,000 frozen tensors."""

Settings: TypeAlias = Mapping[str, object]
"""Plain JSON. Only fields that two nodes both have are compared, because libraries add fields with each version."""

FrozenKind: TypeAlias = Literal["base", "extra", "copy"]
"""A ``copy`` has the values of a trained tensor, as a moving average has at first. An ``extra`` tensor has the name and
shape of such a copy, or is part of an inactive adapter."""


@dataclass(frozen=True, slots=True)
class FrozenTensor:
    """A parameter that isn't merged. ``values`` has some of its values, its smallest and its largest, if it has any."""

    shape: tuple[int, ...]
    dtype: str
    digest: str
    values: tuple[float, ...] = ()
    kind: FrozenKind = "base"

    @property
    def is_quantized(self) -> bool:
        """Whether it holds codes: those of MLX, of bitsandbytes or of a subclass of PyTorch's tensors."""
        return self.dtype in ("quantized", "uint32", "uint8", "int8") or self.dtype.startswith("float8")


@dataclass(frozen=True, slots=True)
class Description:
    """What nodes compare when they join. They must agree on all but ``training``, and should on that."""

    frozen: Mapping[str, FrozenTensor] = field(default_factory=dict)
    model: Settings = field(default_factory=dict)
    training: Settings = field(default_factory=dict)
    node: str = ""
    tokenizer: object = field(default=None, compare=False)
    """The trainer's tokenizer or processor. It is stored with the model's files, not here."""
    lora_scales: Mapping[str, float] = field(default_factory=dict)
    """The factor of each LoRA layer of PEFT, by its path. From format 12 on."""
    output: ModelOutput | None = None

    @property
    def is_mlx(self) -> bool:
        """Whether this describes a module of MLX. Only these have ``args``, even if they are empty."""
        return "args" in self.model

    @property
    def is_quantized(self) -> bool:
        """Whether some frozen weights are quantized."""
        return any(tensor.is_quantized for tensor in self.frozen.values())

    def find_lora_scales(self) -> Mapping[str, float]:
        """Return the factor of each LoRA layer, in either library."""
        adapters = self.model.get("adapters")
        is_in_settings = self.is_mlx and isinstance(adapters, Mapping)
        return _parse_scales(cast(Settings, adapters).get("scale")) if is_in_settings else self.lora_scales

    def has_frozen_base(self, trained: int) -> bool:
        """Return whether the ``trained`` values are the smaller part of the model, as an adapter or a new head is."""
        return sum(math.prod(one.shape) for one in self.frozen.values() if one.kind == "base") > trained

    def encode(self) -> bytes:
        """Return the stored form."""
        fields = asdict(replace(self, tokenizer=None))
        del fields["tokenizer"]
        if not self.lora_scales:
            del fields["lora_scales"]
        if self.output is None:
            del fields["output"]
        return json.dumps(fields, separators=(",", ":"), sort_keys=True).encode()


def description_key(run: str) -> str:
    """Return the key of the description of the run with this id."""
    return f"{DESCRIPTIONS}{run}.json"


def parse_description(body: bytes) -> Description | None:
    """Return the description that is stored as ``body``; None if that is something else."""
    try:
        match fields := json.loads(body):
            case {"frozen": dict(frozen), "model": dict(model), "training": dict(training), "node": str(node)}:
                tensors = {name: _parse_tensor(raw) for name, raw in frozen.items()}
                scales = _parse_scales(fields.get("lora_scales"))
                output = parse_output(fields.get("output"))
                return Description(tensors, model, training, node, lora_scales=scales, output=output)
    except (ValueError, TypeError, OverflowError, RecursionError):
        pass
    return None


def _parse_scales(raw: object) -> dict[str, float]:
    scales = raw.items() if isinstance(raw, Mapping) else ()
    return {path: float(scale) for path, scale in scales if is_number(scale)}


def _parse_tensor(raw: object) -> FrozenTensor:
    match raw:
        case {"shape": list(shape), "dtype": str(dtype), "digest": str(digest), "values": list(values), "kind": kind}:
            known: FrozenKind = kind if kind in ("extra", "copy") else "base"
            return FrozenTensor(tuple(map(int, shape)), dtype, digest, tuple(map(float, values)), known)
    raise ValueError("not a frozen tensor")
