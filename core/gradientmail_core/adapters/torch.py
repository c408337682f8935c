"""The adapter for PyTorch modules.

Only trainable parameters are merged, and tied weights only once. The others are frozen; their fingerprint must be the
same on all nodes. New values are copied into the existing parameters, so optimizers, tied weights and compiled code
keep working.

A parameter has the same name with ``torch.compile``, DDP, FSDP2, PEFT and Lightning, so nodes may wrap the model
differently. Of the names of a tied weight, the one in an ``nn.Embedding`` is used, otherwise the first in alphabetical
order. A Lightning module usually contains the model in one attribute; that attribute is removed from the names, so that
another node can train the model without Lightning.

With sharded parameters (``DTensor``), reading and writing are collective operations: all ranks must call them with the
same layouts in the same order.
"""

import gc
import weakref
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Final, TypeGuard, get_args

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.distributed.tensor import DTensor, distribute_tensor

from gradientmail_core.adapters import torch_optimizer
from gradientmail_core.adapters.torch_fingerprint import fingerprint, wraps_tensors
from gradientmail_core.adapters.torch_names import (
    TensorLocation,
    common_attribute,
    find_buffers,
    find_parameters,
    is_a,
    strip_attribute_prefix,
    unwrap,
)
from gradientmail_core.adapters.torch_staging import StagingBuffers, as_tensor
from gradientmail_core.errors import ConfigurationError
from gradientmail_core.protocol.saved_state import SavedState
from gradientmail_core.tensors.kernels import SPAN
from gradientmail_core.tensors.model import FlatArray
from gradientmail_core.tensors.model_formats import ModelArray
from gradientmail_core.tensors.schema import (
    RUNNING_STATISTICS,
    BufferMode,
    FragmentLayout,
    Piece,
    Role,
    Schema,
    TensorSpec,
)

_TRAINABLE_DTYPES: Final = frozenset({torch.float16, torch.bfloat16, torch.float32, torch.float64})
_EMBEDDINGS: Final = (nn.Embedding, nn.EmbeddingBag)


@dataclass(frozen=True, slots=True)
class ModelTensor:
    """A tensor of the model: its name, its other names if it is tied, and all its locations.

    The parameter is looked up at each use, because functions like ``fully_shard`` and ``to_empty`` replace it.
    """

    name: str
    aliases: tuple[str, ...]
    locations: tuple[TensorLocation, ...]

    @property
    def parameter(self) -> nn.Parameter:
        """The current parameter."""
        return self.locations[0].parameter


class TorchModel:
    """A PyTorch module as a :class:`~gradientmail_core.tensors.model.Model`.

    * ``strip_attribute``: remove the attribute that contains all trainable parameters from their names. By default this
      is done only for Lightning modules.
    * ``buffers``: ``"statistics"`` averages the running statistics of BatchNorm and similar layers over all nodes.
      ``"mean"`` averages all floating-point buffers. With ``"local"``, each node keeps its own. All nodes must use the
      same setting.
    * ``trained``: names of parameters that are merged even if they are frozen by now, because they were trained before
      and may differ between nodes.

    Raises :class:`ConfigurationError` if there are no trainable parameters, or if some can't be merged: quantized,
    complex or integer tensors, tensors on the ``meta`` device, and the shards of FSDP1 and DeepSpeed.
    """

    def __init__(
        self,
        module: nn.Module,
        *,
        strip_attribute: bool | None = None,
        buffers: BufferMode = "statistics",
        trained: Collection[str] = (),
    ) -> None:
        if buffers not in get_args(BufferMode):
            raise ConfigurationError(f"buffers={buffers!r} is not supported.", "Use 'statistics', 'mean' or 'local'.")
        root = unwrap(module)
        self.module = module
        self._strip = is_a(root, "LightningModule") if strip_attribute is None else strip_attribute
        self._optimizers: weakref.WeakSet[torch.optim.Optimizer] = weakref.WeakSet()
        self._staging: dict[torch.device, StagingBuffers] = {}
        _refuse_unusable_module(module)
        tensors, self._attribute = _collect_tensors(module, self._strip)
        trainable = [tensor for tensor in tensors if tensor.parameter.requires_grad or tensor.name in trained]
        if not trainable:
            raise ConfigurationError(
                f"{type(root).__name__} has no trainable parameters.",
                "Set requires_grad=True on the parameters to train before you join the run.",
            )
        for tensor in trainable:
            _refuse_untrainable(tensor)
        self._buffers = _collect_buffers(module, self._attribute, buffers)
        _refuse_equal_names([*trainable, *self._buffers])
        self._trainable: Mapping[str, ModelTensor] = {tensor.name: tensor for tensor in [*trainable, *self._buffers]}
        self._frozen = tuple(tensor for tensor in tensors if tensor.name not in self._trainable)
        self._schema = Schema.of([*_specs(module, trainable), *_buffer_specs(self._buffers)], self._attribute)

    @property
    def schema(self) -> Schema:
        """The trainable parameters, and the buffers if they are merged."""
        return self._schema

    @cached_property
    def frozen_fingerprint(self) -> str | None:
        """Fingerprint of the frozen parameters; None if there are none.

        The first call takes about a second for each 2 GB and CPU core.
        """
        return fingerprint([(tensor.name, tensor.parameter.detach()) for tensor in self._frozen])

    @property
    def fingerprint(self) -> str | None:
        """Fingerprint of the merged parameters. Takes as long as :attr:`frozen_fingerprint`."""
        return fingerprint([(tensor.name, tensor.parameter.detach()) for tensor in self._trainable.values()])

    @property
    def aliases(self) -> Mapping[str, tuple[str, ...]]:
        """The other names of each tied parameter."""
        return {name: tensor.aliases for name, tensor in self._trainable.items() if tensor.aliases}

    @property
    def unmerged_buffers(self) -> list[str]:
        """Names of the floating-point buffers that are not merged."""
        merged = {id(tensor.parameter) for tensor in self._buffers}
        return [
            tensor.name for tensor in _collect_buffers(self.module, None, "mean") if id(tensor.parameter) not in merged
        ]

    @property
    def is_sharded(self) -> bool:
        """True if reading and writing are collective operations."""
        _reshard(self.module)
        return any(isinstance(tensor.parameter, DTensor) for tensor in self._trainable.values())

    @property
    def parameter_names(self) -> frozenset[str]:
        """Names of the parameters that are merged."""
        return frozenset(tensor.name for tensor in self._schema.tensors if tensor.role != "buffer")

    def parameter(self, name: str) -> nn.Parameter:
        """Return the parameter with that name."""
        return self._trainable[name].parameter

    def read(self, layout: FragmentLayout, out: FlatArray) -> None:
        """Copy the fragment's current values into ``out``."""
        self._read(layout, out)

    def read_bf16(self, layout: FragmentLayout, out: NDArray[np.uint16]) -> None:
        """Copy the bit patterns of a fragment whose parameters are all in bf16."""
        self._read(layout, out)

    @torch.no_grad()
    def _read(self, layout: FragmentLayout, out: ModelArray) -> None:
        _reshard(self.module)
        for piece in layout.pieces:
            source = _gather(self.parameter(piece.name))
            target = out[piece.offset : piece.offset + piece.elements]
            if source.device.type == "cuda":
                self._staging_for(source.device).download(_rows(source, piece).reshape(-1), target)
            else:
                as_tensor(target).view(piece.shape).copy_(_rows(source, piece))
        for staging in self._staging.values():
            staging.wait_for_downloads()

    @torch.no_grad()
    def add(self, layout: FragmentLayout, change: ModelArray) -> None:
        """Add a flat array, in fp32 or of bf16 bit patterns, to the fragment's parameters."""
        _reshard(self.module)
        for piece in layout.pieces:
            parameter = self.parameter(piece.name).detach()
            part = change[piece.offset : piece.offset + piece.elements]
            values = self._copy_to_device(part, parameter.device).view(piece.shape)
            if isinstance(parameter, DTensor):
                _scatter(parameter, piece, _rows(parameter.full_tensor(), piece) + values)
            else:
                _add(*_without_repetition(_rows(parameter, piece), values))

    @torch.no_grad()
    def write(self, layout: FragmentLayout, values: FlatArray) -> None:
        """Overwrite the fragment's parameters with ``values``."""
        _reshard(self.module)
        for piece in layout.pieces:
            flat = values[piece.offset : piece.offset + piece.elements]
            self._write_piece(piece, self._copy_to_device(flat, self.parameter(piece.name).device))

    @torch.no_grad()
    def write_tensor(self, layout: FragmentLayout, values: Tensor) -> None:
        """Overwrite the fragment's parameters with a flat fp32 tensor on any device."""
        _reshard(self.module)
        for piece in layout.pieces:
            self._write_piece(piece, values[piece.offset : piece.offset + piece.elements])

    @torch.no_grad()
    def backup(self) -> Mapping[str, Tensor]:
        """Return a copy of the trainable parameters in host memory; if they are sharded, of this process's shards."""
        _reshard(self.module)
        return {name: _local_shard(tensor.parameter).to("cpu", copy=True) for name, tensor in self._trainable.items()}

    @torch.no_grad()
    def restore(self, saved: object) -> None:
        """Write back the result of :meth:`backup`."""
        assert isinstance(saved, dict)
        _reshard(self.module)
        for name, values in saved.items():
            _overwrite(_local_shard(self.parameter(name)), values)

    def track_optimizer(self, optimizer: torch.optim.Optimizer) -> None:
        """Include an optimizer in :meth:`reset_optimizer`. Only a weak reference to it is kept."""
        self._optimizers.add(getattr(optimizer, "_optimizer", optimizer))

    def reset_optimizer(self) -> None:
        """Clear the state of all tracked optimizers. If none is tracked, find the ones that train this module.

        This is needed after NaN or infinity, which would otherwise return from the optimizer's state at the next step.
        """
        for optimizer in self._own_optimizers():
            _clear_state(optimizer)

    def optimizer_bytes(self) -> Mapping[str, int]:
        """Return the size of the optimizer's state for each parameter. Empty before the first step, and for shards."""
        if any(isinstance(tensor.parameter, DTensor) for tensor in self._trainable.values()):
            return {}
        return torch_optimizer.count_bytes(self._own_optimizers(), self._names_by_parameter())

    def read_optimizer(self, names: Collection[str]) -> SavedState:
        """Return a copy of the optimizer's state for these parameters, in host memory. Any thread may call this."""
        return torch_optimizer.read_states(self._own_optimizers(), self._names_by_parameter(), names)

    def write_optimizer(self, state: SavedState) -> bool:
        """Continue with what :meth:`read_optimizer` returned on another node; return False if there is no optimizer.

        Raises :class:`ConfigurationError` if it belongs to another optimizer.
        """
        optimizers = self._own_optimizers()
        torch_optimizer.write_states(optimizers, self._names_by_parameter(), state)
        return bool(optimizers)

    def _own_optimizers(self) -> list[torch.optim.Optimizer]:
        return list(self._optimizers) or self._find_optimizers()

    def _names_by_parameter(self) -> Mapping[Tensor, str]:
        return {tensor.parameter: name for name, tensor in self._trainable.items()}

    def _find_optimizers(self) -> list[torch.optim.Optimizer]:
        own = {id(parameter) for parameter in self.module.parameters()}
        return [item for item in gc.get_objects() if _is_optimizer(item) and _optimizes_any(item, own)]

    def find_newly_trainable(self) -> list[str]:
        """Return the names of parameters that became trainable after this adapter was created."""
        known = {id(location.parameter) for tensor in self._trainable.values() for location in tensor.locations}
        if all(id(parameter) in known for parameter in self.module.parameters() if parameter.requires_grad):
            return []
        tensors, _ = _collect_tensors(self.module, self._strip, self._attribute)
        return [
            tensor.name for tensor in tensors if tensor.parameter.requires_grad and id(tensor.parameter) not in known
        ]

    def _write_piece(self, piece: Piece, values: Tensor) -> None:
        parameter = self.parameter(piece.name).detach()
        incoming = values.to(parameter.device).view(piece.shape)
        if isinstance(parameter, DTensor):
            _scatter(parameter, piece, incoming)
        else:
            _overwrite(_rows(parameter, piece), incoming)

    def _staging_for(self, device: torch.device) -> StagingBuffers:
        if device not in self._staging:
            self._staging[device] = StagingBuffers(device)
        return self._staging[device]

    def _copy_to_device(self, values: ModelArray, device: torch.device) -> Tensor:
        if device.type == "cuda":
            return self._staging_for(device).upload(values)
        return as_tensor(values if values.flags.writeable else values.copy()).to(device)


def _collect_tensors(
    module: nn.Module, strip: bool, attribute: str | None = None
) -> tuple[list[ModelTensor], str | None]:
    """Return all parameters in name order, and the attribute that was removed from their names."""
    groups: dict[object, list[TensorLocation]] = {}
    for location in find_parameters(module):
        groups.setdefault(_identity(location.parameter), []).append(location)
    tied = list(groups.values())
    if strip and attribute is None:
        attribute = common_attribute([[location.path for location in group] for group in tied if _is_trainable(group)])
    tensors = [_name_tensor(group, attribute) for group in tied]
    return sorted(tensors, key=lambda tensor: tensor.name), attribute


def _collect_buffers(module: nn.Module, attribute: str | None, mode: BufferMode) -> list[ModelTensor]:
    """Return the buffers to merge, in name order: only those in ``attribute`` that checkpoints contain."""
    groups: dict[int, list[TensorLocation]] = {}
    for location in find_buffers(module):
        inside = attribute is None or location.path.startswith(f"{attribute}.")
        is_chosen = mode == "mean" or (mode == "statistics" and location.attribute in RUNNING_STATISTICS)
        if inside and is_chosen and location.parameter.dtype in _TRAINABLE_DTYPES:
            groups.setdefault(id(location.parameter), []).append(location)
    return sorted((_name_tensor(group, attribute) for group in groups.values()), key=lambda tensor: tensor.name)


def _buffer_specs(buffers: Iterable[ModelTensor]) -> list[TensorSpec]:
    return [TensorSpec(tensor.name, tuple(tensor.parameter.shape), "buffer") for tensor in buffers]


def _is_trainable(group: Sequence[TensorLocation]) -> bool:
    return any(location.parameter.requires_grad for location in group)


def _identity(parameter: nn.Parameter) -> object:
    """Return a key that is equal for tied parameters: the same object, or another view of the same memory."""
    if isinstance(parameter, DTensor) or parameter.layout != torch.strided or wraps_tensors(parameter):
        return id(parameter)
    if parameter.numel() == 0 or parameter.device.type == "meta":
        return id(parameter)
    return parameter.data_ptr(), parameter.device, parameter.dtype, parameter.shape, parameter.stride()


def _name_tensor(group: Sequence[TensorLocation], attribute: str | None) -> ModelTensor:
    inside = [location for location in group if attribute is None or location.path.startswith(f"{attribute}.")] or list(
        group
    )
    ordered = sorted(inside, key=lambda location: (not isinstance(location.owner, _EMBEDDINGS), location.path))
    paths = list(dict.fromkeys(strip_attribute_prefix(attribute, location.path) for location in ordered))
    return ModelTensor(paths[0], tuple(paths[1:]), tuple(ordered))


def _specs(module: nn.Module, tensors: Iterable[ModelTensor]) -> list[TensorSpec]:
    vocabularies = {tuple(child.weight.shape) for child in module.modules() if isinstance(child, _EMBEDDINGS)}
    return [TensorSpec(tensor.name, tuple(tensor.parameter.shape), _role(tensor, vocabularies)) for tensor in tensors]


def _role(tensor: ModelTensor, vocabularies: set[tuple[int, ...]]) -> Role:
    # A head is a linear layer with the shape of an embedding that is not in a numbered block.
    shape = tuple(tensor.parameter.shape)
    if len(shape) <= 1:
        return "vector"
    if any(isinstance(location.owner, _EMBEDDINGS) for location in tensor.locations):
        return "embedding"
    in_block = any(part.isdigit() for part in tensor.name.split("."))
    is_linear = isinstance(tensor.locations[0].owner, nn.Linear)
    return "head" if is_linear and not in_block and shape in vocabularies else "matrix"


def _add(target: Tensor, values: Tensor) -> None:
    """Compute ``target += values``."""
    if target.device.type != "cpu" or not target.is_contiguous():
        target.add_(values)
        return
    if target.dtype == values.dtype:
        target.addcmul_(values, torch.ones((), dtype=target.dtype))  # the same as add_, but faster in bf16
        return
    # PyTorch converts whole tensors first, which takes longer and needs memory.
    target, values = target.view(-1), values.view(-1)
    for start in range(0, target.numel(), SPAN):
        target[start : start + SPAN].add_(values[start : start + SPAN])


def _rows(tensor: Tensor, piece: Piece) -> Tensor:
    return tensor if piece.rows is None else tensor[piece.rows[0] : piece.rows[1]]


def _reshard(module: nn.Module) -> None:
    # After a forward pass without a backward pass, FSDP2 leaves complete parameters in place of the shards.
    for child in module.modules():
        if is_a(child, "FSDPModule"):
            child.reshard()  # type: ignore[operator]  # FSDPModule has this method


def _gather(parameter: nn.Parameter) -> Tensor:
    tensor = parameter.detach()
    return tensor.full_tensor() if isinstance(tensor, DTensor) else tensor


def _local_shard(parameter: nn.Parameter) -> Tensor:
    tensor = parameter.detach()
    return tensor.to_local() if isinstance(tensor, DTensor) else tensor


def _overwrite(target: Tensor, values: Tensor) -> None:
    target, values = _without_repetition(target, values)
    target.copy_(values)


def _without_repetition(target: Tensor, values: Tensor) -> tuple[Tensor, Tensor]:
    """Return the part of ``target`` that exists in memory, and its new values.

    An expanded dimension (stride 0) has only one row in memory, which gets the first row's values.
    """
    for dimension, (stride, size) in enumerate(zip(target.stride(), target.shape, strict=True)):
        if stride == 0 and size > 1:
            target, values = target.narrow(dimension, 0, 1), values.narrow(dimension, 0, 1)
    return target, values


def _scatter(parameter: DTensor, piece: Piece, values: Tensor) -> None:
    """Distribute the values of the first rank to the shards of all ranks."""
    if piece.rows is None:
        full = values.to(parameter.dtype)
    else:
        full = parameter.full_tensor().clone()
        _rows(full, piece).copy_(values)
    parameter.copy_(distribute_tensor(full, parameter.device_mesh, parameter.placements))


def _is_optimizer(item: object) -> TypeGuard[torch.optim.Optimizer]:
    # isinstance() would run the code of objects that override __class__.
    return issubclass(type(item), torch.optim.Optimizer) and hasattr(item, "param_groups")


def _optimizes_any(optimizer: torch.optim.Optimizer, parameters: Collection[int]) -> bool:
    return any(id(parameter) in parameters for group in optimizer.param_groups for parameter in group["params"])


def _clear_state(optimizer: torch.optim.Optimizer) -> None:
    if not isinstance(optimizer, torch.optim.Adagrad):  # Adagrad creates its state in the constructor
        optimizer.state.clear()
        return
    for group in optimizer.param_groups:
        for parameter in group["params"]:
            state = optimizer.state[parameter]
            state["step"].zero_()
            state["sum"].fill_(group["initial_accumulator_value"])


def _refuse_unusable_module(module: nn.Module) -> None:
    if any(is_a(child, "FullyShardedDataParallel") for child in module.modules()):
        raise ConfigurationError(
            "The model is wrapped with FSDP1, whose flat parameters have neither names nor shapes.",
            "Use FSDP2: torch.distributed.fsdp.fully_shard, or Lightning's ModelParallelStrategy.",
        )
    if any(hasattr(parameter, "ds_id") for parameter in module.parameters()):
        raise ConfigurationError(
            "The model is partitioned by DeepSpeed, which would overwrite merged parameters.",
            "Train with DDP or FSDP2.",
        )
    if any(isinstance(parameter, nn.parameter.UninitializedParameter) for parameter in module.parameters()):
        raise ConfigurationError(
            "The model has lazy parameters without a shape.", "Pass one batch through it before you join the run."
        )


def _refuse_equal_names(tensors: Iterable[ModelTensor]) -> None:
    for name, count in Counter(tensor.name for tensor in tensors).items():
        if count > 1:
            raise ConfigurationError(
                f"Without the model's wrappers, {count} tensors have the name {name}.", "Rename one of them."
            )


def _refuse_untrainable(tensor: ModelTensor) -> None:
    parameter = tensor.parameter
    if parameter.device.type == "meta":
        raise ConfigurationError(
            f"{tensor.name} is on the meta device.", "Materialize the model before you join the run."
        )
    is_quantized = wraps_tensors(parameter) and not isinstance(parameter, DTensor)
    if is_quantized or getattr(parameter, "quant_state", None) is not None or parameter.dtype not in _TRAINABLE_DTYPES:
        raise ConfigurationError(
            f"{tensor.name} is trainable, but a {type(parameter.data).__name__} of {parameter.dtype} can't be merged.",
            "Use float16, bfloat16, float32 or float64, or freeze it and train adapters such as LoRA.",
        )
