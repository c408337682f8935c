"""Checks that a joining node has the same model as its run: tensors, configuration and frozen weights."""

import logging
import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

import numpy as np

from gradientmail_core.algorithms.setting_conflicts import MAX_SHOWN_CHARACTERS
from gradientmail_core.errors import RunMismatch, SchemaMismatch
from gradientmail_core.membership.difference import Difference as Difference  # a name of this module, too
from gradientmail_core.membership.run import Host
from gradientmail_core.membership.same_output import compare_computations
from gradientmail_core.membership.tensor_advice import advise_on_tensors
from gradientmail_core.protocol.create_once import bounded_get
from gradientmail_core.protocol.description_record import (
    MAX_DESCRIPTION_BYTES,
    Description,
    FrozenTensor,
    description_key,
    parse_description,
)
from gradientmail_core.protocol.fragment_plan import manifest_schema
from gradientmail_core.protocol.model_files import ModelFiles
from gradientmail_core.protocol.records import Manifest
from gradientmail_core.tensors.batchnorm_buffers import matches_without_statistics
from gradientmail_core.tensors.schema import Schema, schema_difference

logger = logging.getLogger("gradientmail")

JOIN_ANYWAY: Final = "GRADIENTMAIL_JOIN_ANYWAY"
MAX_LINES: Final = 8  # more differences say nothing new about their cause

_ROUNDING: Final = {"bfloat16": 2.0**-8, "float16": 2.0**-11, "float32": 2.0**-24, "float64": 0.0}
"""The largest relative error of rounding to each dtype."""
_COMPUTING_ERROR: Final = 1e-4
"""As a share of a tensor's largest value. PiSSA's SVD differs by about a hundredth of that with other threads."""
_MAX_FLIPS: Final = 2
"""In 16 bits, such an error moves few of the stored values to the next number. Fine-tuning moves most."""
_SCALE_ROUNDING: Final = 0.02
"""Scales that are quantized themselves, to 8 bits, are off by up to about 1 %."""

_CAUSES: Final = {
    "label": "The labels are probably numbered differently, as list(set(labels)) does in each process: sort them.",
    "tokenizer": "The tokenizer was probably built on each machine, or tokens were added in another order.",
    "adapters": "The script probably configures the adapter differently.",
    "config": "This is probably another revision of the model, or the script changes its configuration.",
}
_QUANTIZED_CAUSE: Final = (
    "This is another base model, revision or quantization. Quantized bases must be exactly equal, and those of MLX and "
    "PyTorch never are: load the same quantized files on every node, or a base that isn't quantized."
)


@dataclass(frozen=True, slots=True)
class ModelView:
    """An mlx-lm model with its tensors renamed as PEFT names them, so that PyTorch nodes can share its run.

    Attributes:
        schema: The trained tensors.
        frozen: The frozen tensors by name.
        fingerprint: The fingerprint of the frozen tensors.
    """

    schema: Schema
    frozen: Mapping[str, FrozenTensor]
    fingerprint: str | None


@dataclass(frozen=True, slots=True)
class JoiningModel:
    """A node's model, as far as it is needed to compare it with a run's model or to create a run.

    Attributes:
        description: The configuration, the frozen tensors and the training settings.
        is_resumed: Whether the node continues from a checkpoint, which explains some differences.
        joins_anyway: Whether differences that would refuse the node only cause a warning.
        files: The files that the node stores for exports if it creates the run.
        view: The same model with PEFT's names, if it is an mlx-lm model that has such a view.
    """

    description: Description
    is_resumed: bool = False
    joins_anyway: bool = False
    files: ModelFiles | None = None
    view: ModelView | None = None

    def describe_new_run(self) -> Description:
        """Return the description to store in a new run. With a ``view``, its frozen tensors have PEFT's names."""
        return self.description if self.view is None else replace(self.description, frozen=self.view.frozen)


def has_same_tensors(manifest: Manifest, schema: Schema) -> bool:
    """Return whether the trainable tensors have the names and shapes of the run's."""
    run_schema = manifest_schema(manifest)
    schema = schema.choose_view(run_schema)
    return run_schema.digest == schema.digest or matches_without_statistics(run_schema, schema)


def check_same_tensors(manifest: Manifest, schema: Schema, url: str, *, is_mixed: bool = False) -> None:
    """Raise :class:`SchemaMismatch` unless the trainable tensors have the names and shapes of the run's.

    Args:
        url: The mailbox's address, for the error message, which also lists the differences.
        is_mixed: Whether only one of node and run uses MLX. That changes the advice in the message.
    """
    if not has_same_tensors(manifest, schema):
        lines = schema_difference(schema, manifest_schema(manifest))
        hidden_count = len(lines) - MAX_LINES
        more = f"\n  and {hidden_count} more" if hidden_count > 0 else ""
        raise SchemaMismatch(
            f"The trainable tensors of this model differ from those of the run at {url}:\n  "
            + "\n  ".join(lines[:MAX_LINES])
            + more
            + "\n",
            advise_on_tensors(schema, manifest_schema(manifest), is_mixed=is_mixed)
            + "Build the same model on every node. For a new run, use another mailbox.",
        )


def check_same_fingerprint(manifest: Manifest, frozen: str | None, url: str) -> None:
    """Raise :class:`RunMismatch` unless the parameters that aren't trained have the run's fingerprint."""
    if manifest.frozen_fingerprint != frozen:
        raise RunMismatch(
            f"The frozen parameters of this model differ from those of the run at {url}.",
            "Load the same base model on every node.",
        )


async def read_description(host: Host, manifest: Manifest) -> Description | None:
    """Download the description of the model with which the run was created; None if it is missing or invalid."""
    body = await bounded_get(host.mailbox, description_key(manifest.run), MAX_DESCRIPTION_BYTES)
    return parse_description(body) if body else None


async def compare_models(
    host: Host, manifest: Manifest, own: JoiningModel, fingerprint: str | None
) -> list[Difference]:
    """Download the run's model description, and return the ways in which this node's model differs from it.

    It compares the settings, the frozen parameters and, if these show nothing fatal, what the models compute.

    Args:
        own: This node's model.
        fingerprint: The fingerprint of this node's frozen parameters.
    """
    run = await read_description(host, manifest)
    if own.view is not None and has_same_tensors(manifest, own.view.schema):
        fingerprint = own.view.fingerprint
        own = replace(own, description=own.describe_new_run())

    differences: list[Difference] = []
    if run is not None:
        is_compared_by_job = host.splits_work and own.description.is_mlx == run.is_mlx
        differences += compare_settings(own.description, replace(run, training={}) if is_compared_by_job else run)
        differences += compare_scales(own.description, run)
    if fingerprint != manifest.frozen_fingerprint:
        if run is not None and _can_compare_frozen(run, manifest.frozen_fingerprint, own.description, fingerprint):
            differences += compare_frozen(own, run)
        else:
            cause = "Load the same base model on every node, in the same dtype and with the same quantization."
            differences.append(Difference("the frozen parameters have other names or values", cause, is_fatal=True))

    # Any other refusal names its cause more exactly.
    if run is not None and not any(difference.is_fatal for difference in differences):
        # Training may change what a model computes, as a schedule for a gate does, and a checkpoint restores that.
        may_have_changed = own.is_resumed and own.description.is_mlx == run.is_mlx
        for difference in compare_computations(own.description, run):
            differences.append(replace(difference, is_fatal=False) if may_have_changed else difference)
    return differences


async def check_same_model(host: Host, manifest: Manifest, own: JoiningModel, fingerprint: str | None) -> None:
    """Raise :class:`RunMismatch` if the node's model differs fatally from the run's; log other differences.

    With ``own.joins_anyway``, fatal differences are only logged too.

    Args:
        fingerprint: The fingerprint of this node's frozen parameters.
    """
    differences = await compare_models(host, manifest, own, fingerprint)
    fatal = [difference for difference in differences if difference.is_fatal]
    if fatal and not own.joins_anyway:
        raise RunMismatch(
            f"This model differs from that of the run at {host.mailbox.url}:{_format_differences(fatal)}",
            f"For a new run, use another mailbox. If you know that this doesn't matter, set {JOIN_ANYWAY}=1.",
        )
    if differences:
        ordered = sorted(differences, key=lambda difference: not difference.is_fatal)
        logger.warning("This node differs from the one that created the run:%s", _format_differences(ordered))


def _can_compare_frozen(
    run: Description, run_fingerprint: str | None, own: Description, fingerprint: str | None
) -> bool:
    """Return whether both descriptions list their frozen tensors, so that these can be compared one by one.

    A model of the user's own class has only a fingerprint. A model without frozen tensors has neither, and passes.
    """
    return bool(run.frozen) == bool(run_fingerprint) and bool(own.frozen) == bool(fingerprint)


def _format_differences(differences: Sequence[Difference]) -> str:
    """Return the text for an error or a warning: a line for each of the first differences, then their causes."""
    lines = [difference.text for difference in differences[:MAX_LINES]]
    if len(differences) > MAX_LINES:
        lines.append(f"and {len(differences) - MAX_LINES} more")
    causes = dict.fromkeys(difference.cause for difference in differences)
    return "".join(f"\n  {line}" for line in lines) + "\n" + " ".join(causes)


def compare_settings(own: Description, run: Description) -> Iterator[Difference]:
    """Yield the differences between two models' configurations (fatal) and training settings (not fatal)."""
    for path, text in compare_fields("", own.model, run.model):
        cause = next((cause for word, cause in _CAUSES.items() if word in path), _CAUSES["config"])
        yield Difference(text, cause, is_fatal=True)
    for path, text in compare_fields("", own.training, run.training):
        if path.startswith("held_out"):
            cause = "Other nodes may train on this node's validation data: split it with a fixed seed."
            yield Difference(text, cause, is_fatal=False)
        elif own.node != run.node:  # a node may continue its own run with another schedule
            yield Difference(text, "Unless you want that, use the same arguments on every node.", is_fatal=False)


def compare_fields(path: str, own: object, run: object) -> Iterator[tuple[str, str]]:
    """Compare two nested settings, and yield the dotted path and a message for each value that differs.

    Fields that only one side has are ignored. ``path`` is the name of the two values, and empty at the top.
    """
    if isinstance(own, Mapping) and isinstance(run, Mapping):
        for name in own:
            if name in run:
                yield from compare_fields(f"{path}.{name}" if path else name, own[name], run[name])
    elif own != run and repr(own) != repr(run):  # NaN differs from itself
        yield path, f"{path}: {own!r:.{MAX_SHOWN_CHARACTERS}} here, {run!r:.{MAX_SHOWN_CHARACTERS}} in the run"


def compare_frozen(own: JoiningModel, run: Description) -> Iterator[Difference]:
    """Yield the differences between this node's frozen parameters and the run's.

    Differences from rounding are left out, and so are moving averages that a checkpoint has restored.
    """
    tensors = own.description.frozen
    for name in sorted(tensors.keys() | run.frozen.keys()):
        here = tensors.get(name)
        there = run.frozen.get(name)
        kinds = {tensor.kind for tensor in (here, there) if tensor is not None}
        if here is None or there is None:
            if kinds == {"base"}:
                place = "the run" if here is None else "this model"
                cause = "Build the same model, with the same adapters and quantization, on every node."
                yield Difference(f"frozen {name}: only in {place}", cause, is_fatal=True)
            continue
        mismatch = _describe_value_difference(here, there)
        if mismatch is None or _is_recomputed(name, here, there) or (own.is_resumed and kinds != {"base"}):
            continue
        # A checkpoint with adapters has no base model, so it can't have changed that.
        is_restored = own.is_resumed and not _has_adapters(own.description.model)
        if here.is_quantized or there.is_quantized:
            yield Difference(f"frozen {name}: {mismatch}", _QUANTIZED_CAUSE, is_fatal="copy" not in kinds)
            continue
        if "copy" in kinds:
            cause = "That is fine for a moving average, but a reference model should be the same on every node."
        elif is_restored:
            cause = "That is fine if your training changes these parameters without the optimizer."
        else:
            cause = "This is probably another base model, revision or quantization, or a layer with random values."
        yield Difference(f"frozen {name}: {mismatch}", cause, is_fatal="copy" not in kinds and not is_restored)


def compare_scales(own: Description, run: Description) -> Iterator[Difference]:
    """Yield a fatal difference for each quantized frozen tensor that has the run's codes, but other scales.

    Fingerprints don't cover the scales.
    """
    for name, here in own.frozen.items():
        there = run.frozen.get(name)
        if there is None or here.digest != there.digest or not here.dtype == there.dtype == "quantized":
            continue
        for own_scale, run_scale in zip(here.values, there.values, strict=False):
            if not math.isclose(own_scale, run_scale, rel_tol=_SCALE_ROUNDING):
                text = f"frozen {name}: a scale is {own_scale:.4g} here, {run_scale:.4g} in the run"
                yield Difference(text, "This is probably another base model or revision.", is_fatal=True)
                break


def _has_adapters(model: Mapping[str, object]) -> bool:
    """Return whether a model's settings have an entry for adapters, such as LoRA."""
    return any(name.endswith("adapters") for name in model)


def _is_recomputed(name: str, here: FrozenTensor, there: FrozenTensor) -> bool:
    """Return whether two frozen tensors differ only as if each machine had computed them with its own rounding.

    That happens to base weights with PiSSA, for example. The decision uses a sample of each tensor's values.

    Args:
        name: The tensor's name.
        here: The tensor of this node.
        there: The tensor of the run, which has another digest.
    """
    if (here.shape, here.dtype, len(here.values)) != (there.shape, there.dtype, len(there.values)):
        return False
    if here.dtype not in _ROUNDING or not here.values:
        return False
    if here.values == there.values:  # a few others differ, which may also be the random row of an added token
        return ".base_layer." in name and "embed" not in name and "lm_head" not in name
    tolerance = _COMPUTING_ERROR * max(map(abs, here.values))
    flips = [pair for pair in zip(here.values, there.values, strict=True) if not abs(pair[0] - pair[1]) <= tolerance]
    return len(flips) <= _MAX_FLIPS and all(math.isclose(*pair, rel_tol=2 * _ROUNDING[here.dtype]) for pair in flips)


def _describe_value_difference(here: FrozenTensor, there: FrozenTensor) -> str | None:
    """Return a message on how this node's frozen tensor (``here``) differs from the run's (``there``).

    Returns None if they are the same, or were only rounded to different dtypes.
    """
    if here.digest == there.digest:
        return None
    if here.shape != there.shape:
        return f"{here.dtype} {list(here.shape)} here, {there.dtype} {list(there.shape)} in the run"
    is_converted = here.dtype != there.dtype and here.dtype in _ROUNDING and there.dtype in _ROUNDING
    rounding_error = _ROUNDING[here.dtype] + _ROUNDING[there.dtype] if is_converted else 0.0
    underflow = float(np.finfo(np.float16).smallest_subnormal) if is_converted else 0.0
    for own_value, run_value in zip(here.values, there.values, strict=False):
        if not math.isclose(own_value, run_value, rel_tol=rounding_error, abs_tol=underflow):
            return f"a value is {own_value:.8g} here ({here.dtype}), {run_value:.8g} in the run ({there.dtype})"
    if is_converted and here.values and there.values:
        return None
    return f"digest {here.digest:.8} here ({here.dtype}), {there.digest:.8} in the run ({there.dtype})"
