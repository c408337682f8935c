"""Checks that a joining node's model computes the same logits as the model of the run's creator.

MLX and PyTorch share few configuration fields that could show a difference.
"""

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Final

import numpy as np

from gradientmail_core.membership.difference import Difference
from gradientmail_core.protocol.description_record import Description
from gradientmail_core.protocol.model_output import ModelOutput, is_number, measure_gaps
from gradientmail_core.tensors.lora_names import split_block

ROUNDINGS: Final = 3
"""The tolerance, in multiples of the gap that rounding the weights to bf16 causes. A processor that multiplies in bf16
also rounds the other factor, which gives 1.4 on one node and 2 between two. Half as much again is for chance."""
MAX_TOLERANCE: Final = 0.25
"""Another activation makes a gap of 0.1 to 0.5. If rounding can do that too, the logits prove nothing."""
_FIRST_TOKEN_SHARE: Final = 0.1
"""The first token agrees if its gap is below this share of the median gap.

RoPE doesn't change the first token at all, and another activation gives a third or more.
"""

_SCALE_CAUSE: Final = (
    "mlx-lm's scale, by default 20, must be PEFT's lora_alpha / r, or lora_alpha / sqrt(r) with use_rslora. Set scale "
    "under lora_parameters, or change lora_alpha."
)
_POSITION_CAUSE: Final = (
    "The first token agrees, so the positions or the attention differ: probably the RoPE base (rope_theta) or its "
    "scaling."
)
_ROPE_FIELDS_CAUSE: Final = (
    "transformers 5 saves these under rope_parameters, which mlx-lm may not read. Copy them to rope_theta and "
    "rope_scaling at the top level of config.json."
)
_LAYER_CAUSE: Final = (
    "Even the first token differs, so the layers do: probably the activation function (hidden_act), a norm, or a "
    "constant factor."
)
_TIED_CAUSE: Final = "If the embedding is also the head, mlx-lm adapts both and PEFT only one: leave it out."
_NOT_COMPARED: Final = Difference(
    "one uses MLX and the other doesn't, and what they compute couldn't be compared",
    "Check yourself that both give the same loss for one batch, with the same weights.",
    is_fatal=False,
)


@dataclass(frozen=True, slots=True)
class OutputGap:
    """The relative distance between the logits that two models compute for the same input.

    Attributes:
        median: The median over all token positions.
        first: The distance at the first token.
        tolerance: The largest distance that rounding explains.
    """

    median: float
    first: float
    tolerance: float

    @classmethod
    def between(cls, own: ModelOutput | None, run: ModelOutput | None) -> "OutputGap | None":
        """Measure the gap between two models' logits. Return None if one is missing or they aren't comparable.

        They are comparable if they have the same input tokens, as far as both go, and as many logits per token.
        """
        if own is None or run is None:
            return None
        # A script may have shortened the model's context. No position depends on later ones.
        length = min(len(own.tokens), len(run.tokens))
        if own.tokens[:length] != run.tokens[:length] or len(own.logits[0]) != len(run.logits[0]):
            return None
        # In a mixture of experts, rounding sends a few tokens to another expert. The median overlooks these.
        gaps = measure_gaps(own.logits[:length], run.logits[:length])
        return cls(float(np.median(gaps)), float(gaps[0]), ROUNDINGS * max(own.rounding, run.rounding))


def compare_computations(own: Description, run: Description) -> Iterator[Difference]:
    """Yield at most one difference in what this node's model and the run's compute with equal weights.

    It compares the LoRA scales and the logits for a fixed input. Between MLX and PyTorch, it also compares the scaling
    of RoPE, and yields a warning if the logits couldn't be compared.
    """
    is_mixed = own.is_mlx != run.is_mlx
    if scale_difference := _compare_lora_scales(own, run, is_mixed=is_mixed):
        yield scale_difference
        return  # the logits differ too, and would suggest another cause
    gap = OutputGap.between(own.output, run.output)
    if gap is not None and gap.tolerance > MAX_TOLERANCE:
        gap = None
    if gap is not None and gap.median > gap.tolerance:
        text = (
            f"the logits for equal weights and input differ by {gap.median:.1%}, "
            f"and rounding explains {gap.tolerance:.1%}"
        )
        yield Difference(text, _find_cause(gap, own, is_mixed=is_mixed), is_fatal=True)
    elif is_mixed and (rope_difference := _compare_rope_scaling(own, run)):
        yield rope_difference
    elif is_mixed and gap is None:
        yield _NOT_COMPARED


def _find_cause(gap: OutputGap, own: Description, *, is_mixed: bool) -> str:
    """Return the likely cause of differing logits: the positions if the first token agrees, else the layers.

    Args:
        is_mixed: Whether only one of the two models uses MLX, which adds hints on mlx-lm.
    """
    if gap.first < _FIRST_TOKEN_SHARE * gap.median:
        return f"{_POSITION_CAUSE} {_ROPE_FIELDS_CAUSE}" if is_mixed else _POSITION_CAUSE
    adapts_embedding_or_head = any(split_block(path)[0] is None for path in own.find_lora_scales())
    return f"{_LAYER_CAUSE} {_TIED_CAUSE}" if is_mixed and adapts_embedding_or_head else _LAYER_CAUSE


def _compare_lora_scales(own: Description, run: Description, *, is_mixed: bool) -> Difference | None:
    """Return a fatal difference for the first LoRA layer whose scale isn't the run's; None if all agree.

    The scales show smaller differences than the logits do, and also those in blocks that the logits' probe skips.

    Args:
        is_mixed: Whether only one of the two models uses MLX, which changes the advice.
    """
    run_scales = run.find_lora_scales()
    for path, scale in sorted(own.find_lora_scales().items()):
        # One side may have written a fraction, such as that of rsLoRA, with three digits.
        if path in run_scales and not math.isclose(scale, run_scales[path], rel_tol=0.005):
            text = f"the LoRA scale of {path}: {scale:.4g} here, {run_scales[path]:.4g} in the run"
            cause = _SCALE_CAUSE if is_mixed else "The script probably configures the adapter differently."
            return Difference(text, cause, is_fatal=True)
    return None


def _compare_rope_scaling(own: Description, run: Description) -> Difference | None:
    """Return a fatal difference if the two models have other RoPE scaling factors; None if equal or unknown.

    Llama 3's scaling changes only the lowest frequencies, which need thousands of tokens to show in the logits.
    """
    here = _find_rope_factor(own)
    there = _find_rope_factor(run)
    if here is None or there is None or here == there:
        return None
    text = f"the factor of RoPE's scaling: {here:g} here, {there:g} in the run"
    return Difference(text, _ROPE_FIELDS_CAUSE, is_fatal=True)


def _find_rope_factor(description: Description) -> float | None:
    """Return the RoPE scaling factor in a model's configuration, which is 1 for a model without scaling.

    Returns None if the configuration has no field for it, or several factors.
    """
    config = description.model.get("args" if description.is_mlx else "config")
    if not isinstance(config, Mapping) or not config.keys() & {"rope_scaling", "rope_parameters"}:
        return None
    scaling = config.get("rope_scaling") or config.get("rope_parameters") or {}
    if not isinstance(scaling, Mapping) or any(isinstance(value, Mapping | list) for value in scaling.values()):
        return None
    factor = scaling.get("factor") or 1
    return float(factor) if is_number(factor) else None
