"""Chooses which parameters of a PyTorch model are merged, and refuses models that can't be merged.

Only trainable parameters are merged, such as those of LoRA, and tied weights only once. Nodes compare the frozen ones
when they join. Of the names of a tied weight, the one in an ``nn.Embedding`` is used, otherwise the first in
alphabetical order.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from typing import Final, cast

import torch
from torch import Tensor, nn

from gradientmail_core.adapters.description.torch_fingerprint import wraps_tensors
from gradientmail_core.adapters.torch.parameter_names import (
    TensorLocation,
    common_attribute,
    find_buffers,
    find_parameters,
    is_a,
    strip_attribute_prefix,
)
from gradientmail_core.adapters.torch.shards import is_dtensor
from gradientmail_core.errors import ConfigurationError
from gradientmail_core.tensors.batchnorm_buffers import RUNNING_STATISTICS, BufferMode
from gradientmail_core.tensors.schema import OUTSIDE_MODEL

_TRAINABLE_DTYPES: Final = frozenset({torch.float16, torch.bfloat16, torch.float32, torch.float64})

EMBEDDINGS: Final = (nn.Embedding, nn.EmbeddingBag)


@dataclass(frozen=True, slots=True)
class ModelTensor:
    """A tensor of the model: its name, and all its locations, of which a tied one has several.

    The parameter is looked up at each use, because functions like ``fully_shard`` and ``to_empty`` replace it.
    """

    name: str
    locations: tuple[TensorLocation, ...]

    @property
    def parameter(self) -> nn.Parameter:
        """The current parameter."""
        return self.locations[0].parameter


def select_merged(root: nn.Module, tensors: Sequence[ModelTensor], trained: Collection[str]) -> list[ModelTensor]:
    """Return the tensors to merge: the trainable ones, and those named in ``trained``, which were trained earlier.

    Raises :class:`ConfigurationError`, with the class name of the model ``root``, if there are none.
    """
    merged = [tensor for tensor in tensors if tensor.parameter.requires_grad or tensor.name in trained]
    if not merged:
        raise ConfigurationError(
            f"{type(root).__name__} has no trainable parameters.",
            "Set requires_grad=True on the parameters to train before you join the run.",
        )
    return merged


def collect_tensors(
    module: nn.Module, strip: bool, attribute: str | None = None
) -> tuple[list[ModelTensor], str | None]:
    """List the parameters of ``module``, trainable or not. Tied parameters become one entry.

    Args:
        strip: Whether to look for a top-level attribute that contains all trainable parameters, and remove it from the
            names.
        attribute: The attribute to remove from the names, if it is known already.

    Returns:
        The parameters in name order, and the attribute that was removed, or None.
    """
    groups: dict[object, list[TensorLocation]] = {}
    for location in find_parameters(module):
        groups.setdefault(_make_tie_key(location.parameter), []).append(location)
    tied = list(groups.values())
    if strip and attribute is None:
        attribute = common_attribute([[location.path for location in group] for group in tied if _is_trainable(group)])
    tensors = [_name_tensor(group, attribute) for group in tied]
    return sorted(tensors, key=lambda tensor: tensor.name), attribute


def name_outside(tensors: Sequence[Tensor]) -> list[ModelTensor]:
    """Name tensors that an optimizer trains outside the model by their index, so that they can be merged too."""
    owner = nn.Module()  # a location needs a module that holds the tensor
    owner._parameters.update(
        {f"{OUTSIDE_MODEL}{index}": cast(nn.Parameter, tensor) for index, tensor in enumerate(tensors)}
    )
    return [ModelTensor(name, (TensorLocation(name, owner, name),)) for name in owner._parameters]


def collect_buffers(module: nn.Module, attribute: str | None, mode: BufferMode) -> list[ModelTensor]:
    """Return the persistent floating-point buffers that are merged, in name order.

    Args:
        attribute: If given, only buffers inside this top-level attribute count, and it is removed from their names.
        mode: ``"mean"`` chooses all buffers, ``"statistics"`` only running statistics, and ``"local"`` none.
    """
    groups: dict[int, list[TensorLocation]] = {}
    for location in find_buffers(module):
        inside = attribute is None or location.path.startswith(f"{attribute}.")
        is_chosen = mode == "mean" or (mode == "statistics" and location.attribute in RUNNING_STATISTICS)
        if inside and is_chosen and location.parameter.dtype in _TRAINABLE_DTYPES:
            groups.setdefault(id(location.parameter), []).append(location)
    return sorted((_name_tensor(group, attribute) for group in groups.values()), key=lambda tensor: tensor.name)


def _is_trainable(group: Sequence[TensorLocation]) -> bool:
    """Return whether any parameter in a group of tied parameters requires a gradient."""
    return any(location.parameter.requires_grad for location in group)


def _make_tie_key(parameter: nn.Parameter) -> object:
    """Return a key that is equal for tied parameters: the same object, or another view of the same memory."""
    if is_dtensor(parameter) or parameter.layout != torch.strided or wraps_tensors(parameter):
        return id(parameter)
    if parameter.numel() == 0 or parameter.device.type == "meta":
        return id(parameter)
    return parameter.data_ptr(), parameter.device, parameter.dtype, parameter.shape, parameter.stride()


def _name_tensor(group: Sequence[TensorLocation], attribute: str | None) -> ModelTensor:
    """Combine the locations of one tensor into a :class:`ModelTensor`, and choose its name.

    A location inside the top-level ``attribute`` is preferred, and ``attribute`` is removed from the name. Then a
    location in an embedding wins, and then the first in alphabetical order.
    """
    inside = [location for location in group if attribute is None or location.path.startswith(f"{attribute}.")]
    ordered = sorted(inside or group, key=lambda location: (not isinstance(location.owner, EMBEDDINGS), location.path))
    return ModelTensor(strip_attribute_prefix(attribute, ordered[0].path), tuple(ordered))


def refuse_unusable_module(module: nn.Module) -> None:
    """Raise :class:`ConfigurationError` if parameters have no names or shapes: with FSDP1, or in lazy layers."""
    if any(is_a(child, "FullyShardedDataParallel") for child in module.modules()):
        raise ConfigurationError(
            "The model is wrapped with FSDP1, whose flat parameters have neither names nor shapes.",
            "Use FSDP2: fsdp_version: 2 in the configuration of Accelerate or the Trainer, "
            "torch.distributed.fsdp.fully_shard, or Lightning's ModelParallelStrategy.",
        )
    if any(isinstance(parameter, nn.parameter.UninitializedParameter) for parameter in module.parameters()):
        raise ConfigurationError(
            "The model has lazy parameters without a shape.", "Pass one batch through it before you join the run."
        )


def refuse_equal_names(tensors: Iterable[ModelTensor]) -> None:
    """Raise :class:`ConfigurationError` if several tensors have one name."""
    for name, count in Counter(tensor.name for tensor in tensors).items():
        if count > 1:
            raise ConfigurationError(
                f"Without the model's wrappers, {count} tensors have the name {name}.", "Rename one of them."
            )


def refuse_untrainable(tensor: ModelTensor) -> None:
    """Raise :class:`ConfigurationError` if a trainable tensor is quantized, on the ``meta`` device, or not a float."""
    parameter = tensor.parameter
    if parameter.device.type == "meta":
        raise ConfigurationError(
            f"{tensor.name} is on the meta device.", "Materialize the model before you join the run."
        )
    is_quantized = wraps_tensors(parameter) and not is_dtensor(parameter)
    if is_quantized or getattr(parameter, "quant_state", None) is not None or parameter.dtype not in _TRAINABLE_DTYPES:
        raise ConfigurationError(
            f"{tensor.name} is trainable, but a {type(parameter.data).__name__} of {parameter.dtype} can't be merged.",
            "Use float16, bfloat16, float32 or float64, or freeze it and train adapters such as LoRA.",
        )
