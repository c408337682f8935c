"""The adapter for PyTorch modules: reads and writes the tensors that ``parameter_selection.py`` chooses.

New values are copied into the existing parameters, so optimizers, tied weights and compiled code keep working.

A parameter has the same name with ``torch.compile``, DDP, FSDP2, PEFT and Lightning, so nodes may wrap the model
differently. A Lightning module usually contains the model in one attribute; that attribute is removed from the names,
so that another node can train the model without Lightning.

With sharded parameters (``DTensor``, DeepSpeed), reading and writing are collective operations: all ranks must call
them with the same layouts in the same order.
"""

import logging
import sys
import weakref
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import cached_property, partial
from typing import Final, NamedTuple, get_args

import torch
from torch import Tensor, nn

from gradientmail_core.adapters.description.frozen_fingerprint import combined_digest
from gradientmail_core.adapters.description.output_probe import probe_or_skip
from gradientmail_core.adapters.description.torch_description import describe_learning_rates, describe_module
from gradientmail_core.adapters.description.torch_fingerprint import describe_tensors, fingerprint
from gradientmail_core.adapters.description.torch_output import compute_output
from gradientmail_core.adapters.torch import deepspeed as torch_deepspeed
from gradientmail_core.adapters.torch import optimizer_state as torch_optimizer_state
from gradientmail_core.adapters.torch import shards as torch_shards
from gradientmail_core.adapters.torch.changing_buffers import ChangingBuffers
from gradientmail_core.adapters.torch.device_copies import HOST, FragmentCopies, is_thread_safe, overwrite, to_device
from gradientmail_core.adapters.torch.moving_averages import LateAverages, find_copies, find_lookalikes
from gradientmail_core.adapters.torch.optimizers import ModelOptimizers, find_outside, is_wrapper
from gradientmail_core.adapters.torch.parameter_names import is_a, unwrap
from gradientmail_core.adapters.torch.parameter_selection import (
    EMBEDDINGS,
    ModelTensor,
    collect_buffers,
    collect_tensors,
    name_outside,
    refuse_equal_names,
    refuse_untrainable,
    refuse_unusable_module,
    select_merged,
)
from gradientmail_core.adapters.torch.schedule_free import ScheduleFreeViews
from gradientmail_core.adapters.torch.shards import gather, is_sharded_parameter, shape_of, without_repetition
from gradientmail_core.adapters.torch.staging import STAGING_ELEMENTS
from gradientmail_core.adapters.torch.undone_merges import WriteWatch
from gradientmail_core.errors import ConfigurationError
from gradientmail_core.protocol.description_record import Description
from gradientmail_core.protocol.model_output import ModelOutput
from gradientmail_core.protocol.saved_state import SavedState
from gradientmail_core.tensors.batchnorm_buffers import DEFAULT_BUFFERS, BufferMode
from gradientmail_core.tensors.kernels import SPAN
from gradientmail_core.tensors.model import FlatArray
from gradientmail_core.tensors.model_formats import ModelArray, ModelFormat
from gradientmail_core.tensors.schema import FragmentLayout, Piece, Role, Schema, TensorSpec

logger = logging.getLogger("gradientmail")

_PACKAGES_WITHOUT_WEIGHT_COPIES: Final = (
    "torch.optim.",
    "transformers.",
    "bitsandbytes.",
    "accelerate.",
    "lightning",
    "pytorch_lightning.",
)
"""Packages whose optimizers, and wrappers of optimizers, keep no copy of the weights."""
_FSDP_PACKAGES: Final = ("torch.distributed.fsdp", "torch.distributed._composable.fsdp")
"""Where FSDP2 is since PyTorch 2.6, and where it was before."""
_FORMATS: Final[Mapping[torch.dtype, ModelFormat]] = {
    torch.float32: "F32",
    torch.float16: "F16",
    torch.bfloat16: "BF16",
}


class _PieceGroup(NamedTuple):
    """Neighboring pieces of a fragment that one call can copy.

    Attributes:
        pieces: The pieces. Each is a tensor, or some of its rows.
        parameters: The model's tensor for each piece.
        span: Where the pieces are in the fragment's flat array.
    """

    pieces: list[Piece]
    parameters: list[Tensor]
    span: slice


class TorchModel:
    """Copies the trainable parameters of a PyTorch module to flat arrays and back, so that nodes can merge them.

    It implements :class:`~gradientmail_core.tensors.model.Model`. A session or a trainer's plugin creates it before the
    node joins the run. Call its methods on the training thread, unless they say otherwise. Most work on a *fragment*, a
    part of the model that is merged separately.

    Args:
        module: The model, with or without wrappers such as DDP.
        buffers: ``"statistics"`` averages the running statistics of BatchNorm and similar layers over all nodes.
            ``"mean"`` averages all floating-point buffers. With ``"local"``, each node keeps its own. All nodes must
            use the same setting.
        trained: Names of parameters that are merged even if they are frozen by now, because they were trained before
            and may differ between nodes.
        optimizers: The tensors that these optimizers train outside the module, such as the parameters of a loss, are
            merged too. None stands for all optimizers that hold a parameter of the module.

    Raises:
        ConfigurationError: If there are no trainable parameters, or if some can't be merged: quantized, complex or
            integer tensors, tensors on the ``meta`` device, and the shards of FSDP1.
    """

    def __init__(
        self,
        module: nn.Module,
        *,
        buffers: BufferMode = DEFAULT_BUFFERS,
        trained: Collection[str] = (),
        optimizers: Sequence[torch.optim.Optimizer] | None = (),
        _ask_trainer: Callable[[], Iterable[object]] | None = None,
    ) -> None:
        if buffers not in get_args(BufferMode):
            raise ConfigurationError(f"buffers={buffers!r} is not supported.", "Use 'statistics', 'mean' or 'local'.")
        root = unwrap(module)
        self.module = module
        self.root = root
        self._strips_attribute = is_a(root, "LightningModule")
        self._tracked_optimizers: weakref.WeakSet[torch.optim.Optimizer] = weakref.WeakSet()
        self._optimizers = ModelOptimizers(module, _ask_trainer)
        self._copies = FragmentCopies()
        self._optimizer_copy: dict[str, SavedState] = {}
        self._frozen_copies: Mapping[str, str] = {}
        self._averages: LateAverages | None = None
        self.trainer_description = Description()
        """The settings that only the trainer knows. Integrations set them before :attr:`description` is read."""
        self._steps = 0
        self.unmerged_notice = ""
        """The warning about trained tensors that no merge contains, once there are any."""

        # Choose the module's parameters.
        refuse_unusable_module(module)
        torch_deepspeed.check_engines(self._optimizers.find_engines())
        tensors, self._attribute = collect_tensors(module, self._strips_attribute)
        trainable = select_merged(root, tensors, trained)

        # Add the tensors that the optimizers train outside the module.
        self._awaits_optimizer = optimizers is None
        optimizers = self._optimizers.find_in_order() if optimizers is None else optimizers
        self._optimizers.known = weakref.WeakSet(optimizers)
        if not any(torch_deepspeed.is_managed(tensor.parameter) for tensor in trainable):
            ScheduleFreeViews(optimizers)  # raises for 16-bit parameters, before the first step
            trainable += name_outside(find_outside(module, optimizers))
        for tensor in trainable:
            refuse_untrainable(tensor)

        # Add the buffers. All other tensors count as frozen.
        self._keeps_own_buffers = buffers == "local"
        self._buffers = collect_buffers(module, self._attribute, buffers)
        refuse_equal_names([*trainable, *self._buffers])
        self._trainable: Mapping[str, ModelTensor] = {tensor.name: tensor for tensor in [*trainable, *self._buffers]}
        # A bound method here would be a reference cycle, which keeps the model alive.
        self._write_watch = WriteWatch(partial(_find_parameter, self._trainable), len(self._trainable))
        self._frozen = tuple(tensor for tensor in tensors if tensor.name not in self._trainable)
        self._schema = Schema.of([*_parameter_specs(module, trainable), *_buffer_specs(self._buffers)], self._attribute)

    @property
    def schema(self) -> Schema:
        """The names and shapes of the merged tensors: the trainable parameters, and the buffers if they are merged."""
        return self._schema

    @cached_property
    def frozen_fingerprint(self) -> str | None:
        """Fingerprint of the frozen parameters; None if there are none.

        The first call takes about a second for each 2 GB and CPU core.
        """
        return combined_digest(self.description.frozen)

    @cached_property
    def description(self) -> Description:
        """The frozen tensors, model settings and learning rates, which nodes compare when they join a run.

        The first access is collective if parameters are sharded. It also notes which frozen tensors are copies of
        trained ones, for :meth:`note_joined`.
        """
        frozen = {tensor.name: tensor.parameter for tensor in self._frozen}
        trained = {name: self.parameter(name) for name in sorted(self.parameter_names)}
        tensors = describe_tensors(list(frozen.items()), self._load_offloaded)
        self._frozen_copies = find_copies(frozen, trained)
        lookalikes = find_lookalikes(frozen, trained)
        module_description = describe_module(
            self.module, self._attribute, tensors, copies=self._frozen_copies, lookalikes=lookalikes
        )

        optimizers = self._optimizers.known if self._optimizers.ask_trainer else self._tracked_optimizers
        rates = describe_learning_rates(optimizers)
        return replace(
            module_description,
            model={**module_description.model, **self.trainer_description.model},
            training={**rates, **self.trainer_description.training},
        )

    @cached_property
    def probed_output(self) -> ModelOutput | None:
        """The output of a causal language model for known weights, which nodes compare. Not collective.

        None for other models, for quantized models, and if the forward pass fails.
        """
        return None if self.description.is_quantized else probe_or_skip(partial(compute_output, self.module))

    def note_joined(self) -> None:
        """Start to watch the model's moving averages, so that they can restart from the run's parameters.

        Call this after the run's parameters were loaded into the model.
        """
        tensors = {tensor.name: tensor for tensor in (*self._frozen, *self._trainable.values())}
        self._averages = LateAverages(self._frozen_copies, lambda name: tensors[name].parameter)

    def list_frozen_copies(self) -> list[tuple[Tensor, Tensor]]:
        """Return each frozen tensor that began as a copy of a trained one, together with that one."""
        frozen = self.frozen_parameters
        return [(frozen[name], self.parameter(source)) for name, source in self._frozen_copies.items()]

    def watch_buffers(self, *, has_trained: bool) -> ChangingBuffers | None:
        """Begin to watch the buffers that aren't merged. None if there are none, or each node keeps its own."""
        merged = {id(tensor.parameter) for tensor in self._buffers}
        return (
            None if self._keeps_own_buffers else ChangingBuffers(self.module, merged, has_trained=has_trained) or None
        )

    def load_buffers(self, body: bytes, prefix: str) -> None:
        """Write the buffers that a job has stored into the model. Their names may have a ``prefix``."""
        ChangingBuffers(self.module, (), has_trained=False).load(body, prefix)

    def find_obstacle(self) -> str:
        """Return why several machines can't train this model, and what to change; an empty text if they can."""
        if any(is_a(part, "AdaLoraModel") for part in _list_modules(self.module)):
            return "AdaLoRA would choose other ranks on each machine. To share the job, use LoRA."
        return ""

    @property
    def fingerprint(self) -> str | None:
        """Fingerprint of the merged parameters. Takes as long as :attr:`frozen_fingerprint`."""
        return fingerprint([(tensor.name, tensor.parameter) for tensor in self._trainable.values()])

    @property
    def unmerged_buffers(self) -> list[str]:
        """Names of the floating-point buffers that are not merged."""
        merged = {id(tensor.parameter) for tensor in self._buffers}
        return [
            tensor.name for tensor in collect_buffers(self.module, None, "mean") if id(tensor.parameter) not in merged
        ]

    @property
    def is_sharded(self) -> bool:
        """Whether the parameters are divided among processes, so that reading and writing are collective operations."""
        _reshard(self.module)
        if self.uses_deepspeed:
            return torch.distributed.get_world_size() > 1
        return any(torch_shards.is_dtensor(tensor.parameter) for tensor in self._trainable.values())

    @property
    def uses_deepspeed(self) -> bool:
        """True if DeepSpeed has divided the parameters or their master weights."""
        return any(torch_deepspeed.is_managed(tensor.parameter) for tensor in self._trainable.values())

    @property
    def parameter_names(self) -> frozenset[str]:
        """Names of the parameters that are merged."""
        return frozenset(tensor.name for tensor in self._schema.tensors if tensor.role != "buffer")

    @property
    def frozen_parameters(self) -> dict[str, nn.Parameter]:
        """The parameters that aren't merged, by name."""
        return {tensor.name: tensor.parameter for tensor in self._frozen}

    def parameter(self, name: str) -> nn.Parameter:
        """Return the merged parameter or buffer with this name."""
        return self._trainable[name].parameter

    def list_formats(self, layout: FragmentLayout) -> Sequence[ModelFormat] | None:
        """Return the number format, such as ``"BF16"``, of each tensor in a fragment.

        Returns None unless all are plain, unsharded tensors in fp32, fp16 or bf16. Other tensors may keep their values
        elsewhere.
        """
        tensors = [self.parameter(piece.name) for piece in layout.pieces]
        is_plain = all(
            type(tensor) in (nn.Parameter, Tensor) and not is_sharded_parameter(tensor) for tensor in tensors
        )
        if not is_plain or any(tensor.dtype not in _FORMATS for tensor in tensors):
            return None
        return [_FORMATS[tensor.dtype] for tensor in tensors]

    @torch.no_grad()
    def read(self, layout: FragmentLayout, out: ModelArray) -> None:
        """Copy the fragment's current values into ``out``: in fp32, or as bit patterns if all are in bf16."""
        _reshard(self.module)
        views = self._find_views()
        for pieces, parameters, span in self._group_pieces(layout):
            if len(pieces) > 1:
                self._copies.download_together([views.average(parameter) for parameter in parameters], out[span])
            else:
                self._copies.download(_select_rows(gather(views.average(parameters[0])), pieces[0]), out[span])
        self._copies.wait_for_downloads()
        self._write_watch.note_read(_parameter_names(layout))

    read_bf16 = read

    @torch.no_grad()
    def add(self, layout: FragmentLayout, change: ModelArray) -> None:
        """Add ``change`` to the fragment's parameters, in place. It is a flat array of fp32, or of bf16 bits."""
        with self._writing(_parameter_names(layout)):
            for pieces, parameters, span in self._group_pieces(layout):
                piece = pieces[0]
                parameter = parameters[0]
                values = self._copies.upload(change[span], parameter.device)
                if len(pieces) > 1:
                    _add_together(parameters, values)
                elif is_sharded_parameter(parameter):
                    current = _select_rows(gather(parameter), piece)
                    _scatter(parameter, piece, current + to_device(values.view(piece.shape), current.device))
                else:
                    _add(*without_repetition(_select_rows(parameter.detach(), piece), values.view(piece.shape)))

    def _group_pieces(self, layout: FragmentLayout) -> list[_PieceGroup]:
        """Split a fragment's pieces (tensors, or rows of tensors) into groups of neighbors that one call can copy.

        A LoRA adapter has hundreds of tensors, and a call for each would take longer than its copy. A group of several
        has only whole, plain parameters of one dtype on the CPU or one CUDA device, and fits into a staging buffer.
        """
        groups: list[tuple[list[Piece], list[Tensor]]] = []
        group_key = None
        group_limit = 0
        for piece in layout.pieces:
            parameter = self.parameter(piece.name)
            is_whole_parameter = type(parameter) is nn.Parameter and piece.rows is None
            is_plain = is_whole_parameter and parameter.is_contiguous() and not is_sharded_parameter(parameter)
            # A piece without a key is copied alone.
            key = (parameter.device, parameter.dtype) if is_plain and is_thread_safe(parameter.device) else None
            if key is None or key != group_key or piece.offset + piece.elements > group_limit:
                groups.append(([], []))
                group_key = key
                group_limit = piece.offset + STAGING_ELEMENTS
            pieces, parameters = groups[-1]
            pieces.append(piece)
            parameters.append(parameter)
        return [
            _PieceGroup(pieces, parameters, slice(pieces[0].offset, pieces[-1].offset + pieces[-1].elements))
            for pieces, parameters in groups
        ]

    @torch.no_grad()
    def write(self, layout: FragmentLayout, values: FlatArray) -> None:
        with self._writing(_parameter_names(layout)):
            for piece in layout.pieces:
                flat = values[piece.offset : piece.offset + piece.elements]
                self._write_piece(piece, self._copies.upload(flat, self.parameter(piece.name).device))

    @torch.no_grad()
    def write_tensor(self, layout: FragmentLayout, values: Tensor) -> None:
        """Overwrite the fragment's parameters with a flat fp32 tensor on any device."""
        with self._writing(_parameter_names(layout)):
            for piece in layout.pieces:
                self._write_piece(piece, values[piece.offset : piece.offset + piece.elements])

    @torch.no_grad()
    def backup(self) -> Mapping[str, tuple[Tensor, ...]]:
        """Return a copy of the trainable parameters in host memory; if they are sharded, of this process's shards."""
        _reshard(self.module)
        views = self._find_views()
        return {name: torch_shards.copy_local_parts(views.average(self.parameter(name))) for name in self._trainable}

    @torch.no_grad()
    def restore(self, saved: object) -> None:
        """Overwrite the trainable parameters with a copy that :meth:`backup` has returned."""
        assert isinstance(saved, dict)
        with self._writing(sorted(self.parameter_names)):
            for name, parts in saved.items():
                torch_shards.restore_local_parts(self.parameter(name), parts)

    @contextmanager
    def _writing(self, names: Sequence[str]) -> Iterator[None]:
        """Context for a write into the parameters with these ``names``.

        It reshards an FSDP2 model first, moves the extra weights of a schedule-free optimizer along with the write, and
        samples the parameters, so that :meth:`check_step` notices if the optimizer undoes the write.
        """
        _reshard(self.module)
        views = self._find_views()
        with self._write_watch.writing(names), views.writing(map(self.parameter, names if views else ())):
            yield

    def _find_views(self) -> ScheduleFreeViews:
        """Return access to the weights of the model's schedule-free optimizers; falsy if there are none."""
        if self._optimizers.ask_trainer:
            return ScheduleFreeViews(self._optimizers.find())
        if "schedulefree" in sys.modules and not self._tracked_optimizers and not self._optimizers.known:
            self._optimizers.known.update(self._optimizers.find())
        return ScheduleFreeViews(self._tracked_optimizers or self._optimizers.known)

    def end_training(self) -> None:
        """Set all weights of a schedule-free optimizer to their average, so that the last merge is the result.

        The model then is the same in training and evaluation mode. With other optimizers, this does nothing.
        """
        self._find_views().unite()

    def _warn_about_unmerged(self) -> None:
        """Count a step, and warn once if an optimizer trains tensors that are outside the model and not merged.

        An optimizer may get such tensors after the node has joined. The check runs at steps 1, 2, 4, 8 and so on.
        """
        self._steps += 1
        if self._steps == 1 and self._awaits_optimizer and not self._optimizers.known:
            self._optimizers.known.update(self._optimizers.find())  # the script may have made it after joining
        is_power_of_two = self._steps.bit_count() == 1
        if not is_power_of_two or self.unmerged_notice or self.uses_deepspeed:
            return

        merged = self._names_by_parameter()
        unmerged = [tensor for tensor in find_outside(self.module, self._optimizers.known) if tensor not in merged]
        if unmerged:
            self.unmerged_notice = (
                f"The optimizer trains tensors that are not in the model and not merged, such as one of shape "
                f"{tuple(unmerged[0].shape)}. Give them to the optimizer before the run is joined, or make them part "
                "of the model."
            )
            logger.warning("%s", self.unmerged_notice)

    def check_step(self) -> None:
        """Check that the training can be merged. Call this after each optimizer step.

        It also restarts moving averages that still have the weights from before the node joined, and warns about
        trained tensors that aren't merged.

        Raises:
            ConfigurationError: If the step is being captured in a CUDA graph, or if the optimizer has undone a merge.
        """
        if torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing():  # type: ignore[no-untyped-call]  # torch leaves it unannotated
            raise ConfigurationError(
                "The step is being captured in a CUDA graph, and the session wouldn't hear of its replays.",
                "Join with session.join() instead of attach(), and call session.step() after each replay.",
            )
        if self._averages is not None:
            self._averages.note_step()
        self._warn_about_unmerged()
        undone = self._write_watch.check_step()
        if undone and not self._optimizers_keep_no_copy and not self._find_views():
            raise ConfigurationError(
                f"The optimizer has undone a merge: after its step, {undone[0]} is back at its earlier values. "
                "It probably trains its own copy of the weights.",
                "Use an optimizer that updates the model itself (no master weights, no offloading), or DeepSpeed ZeRO.",
            )

    @torch.no_grad()
    def note_values(self) -> None:
        """Sample a few parameters, so that :meth:`has_unreported_changes` notices changes until the next step."""
        self._write_watch.note_read([tensor.name for tensor in self.schema.tensors if tensor.role != "buffer"])

    def has_unreported_changes(self) -> bool:
        """Return whether parameters have changed since they were read or written, although no step was reported.

        Only samples are compared. Always False with a schedule-free optimizer.
        """
        return self._write_watch.has_changed() and not self._find_views()  # optimizer.eval() changes them, too

    @cached_property
    def _optimizers_keep_no_copy(self) -> bool:
        """Whether the model has optimizers, and all come from packages that keep no copy of the weights.

        A step that seems to undo a merge then is an ordinary step.
        """
        optimizers = self._optimizers.find()
        packages = (type(optimizer).__module__ for optimizer in optimizers)
        return bool(optimizers) and all(package.startswith(_PACKAGES_WITHOUT_WEIGHT_COPIES) for package in packages)

    def _load_offloaded(self, name: str) -> Tensor:
        """Return the values of a frozen parameter that Accelerate has offloaded, and that is on the ``meta`` device.

        Raises :class:`ConfigurationError` if no hook of Accelerate has its values.
        """
        tensor = next(tensor for tensor in self._frozen if tensor.name == name)
        for location in tensor.locations:
            hook = getattr(location.owner, "_hf_hook", None)
            for part in getattr(hook, "hooks", [hook]):
                if getattr(part, "weights_map", None) is not None:
                    values: Tensor = part.weights_map[location.attribute]
                    return values
        raise ConfigurationError(f"{name} is on the meta device.", "Materialize the model before you join the run.")

    def track_optimizer(self, optimizer: torch.optim.Optimizer) -> None:
        """Include an optimizer in :meth:`reset_optimizer`. Only a weak reference to it is kept."""
        self._tracked_optimizers.add(getattr(optimizer, "_optimizer", optimizer))

    def reset_optimizer(self) -> None:
        """Clear the state of all tracked optimizers. If none is tracked, find the ones that train this module.

        This is needed after NaN or infinity, which would otherwise return from the optimizer's state at the next step.
        """
        if self.uses_deepspeed:
            torch_deepspeed.reset_optimizer(self._optimizers.find_engines())
            return
        optimizers = self._tracked_optimizers or self._optimizers.find()
        innermost_by_state = {id(optimizer.state): optimizer for optimizer in optimizers}  # wrappers share a state
        for optimizer in innermost_by_state.values():
            _clear_state(optimizer)

    def optimizer_bytes(self) -> Mapping[str, int]:
        """Return the bytes of optimizer state for each parameter name. Empty before the first step, and for shards.

        On a device such as MPS, it is also empty until :meth:`prepare_handover`.
        """
        if any(is_sharded_parameter(tensor.parameter) for tensor in self._trainable.values()):
            return {}
        if not self._is_thread_safe:
            states = self._optimizer_copy.items()
            return {name: sum(array.nbytes for array in state.arrays.values()) for name, state in states}
        return torch_optimizer_state.count_bytes(self._find_stepping_optimizers(), self._names_by_parameter())

    def prepare_handover(self) -> None:
        """Copy the optimizer's state to host memory, so that another thread can call :meth:`read_optimizer`.

        This is needed only on a device such as MPS, which only the training thread may use. On others it does nothing.
        """
        if not self._is_thread_safe:
            optimizers = self._find_stepping_optimizers()
            names = self._names_by_parameter()
            trained = torch_optimizer_state.count_bytes(optimizers, names)
            self._optimizer_copy = {
                name: torch_optimizer_state.read_states(optimizers, names, [name]) for name in trained
            }

    def read_optimizer(self, names: Collection[str]) -> SavedState:
        """Return a copy of the optimizer's state for these parameters, in host memory. Any thread may call this."""
        if not self._is_thread_safe:
            states = [state for name, state in self._optimizer_copy.items() if name in names]
            arrays = {key: array for state in states for key, array in state.arrays.items()}
            return SavedState(arrays, {key: value for state in states for key, value in state.plain.items()})
        return torch_optimizer_state.read_states(self._find_stepping_optimizers(), self._names_by_parameter(), names)

    @property
    def _is_thread_safe(self) -> bool:
        """Whether all merged tensors are on devices that any thread may use: the CPU or CUDA."""
        return all(is_thread_safe(tensor.parameter.device) for tensor in self._trainable.values())

    def write_optimizer(self, state: SavedState) -> bool:
        """Load optimizer state that :meth:`read_optimizer` has returned on another node.

        Returns:
            False if the model has no optimizer.

        Raises:
            ConfigurationError: If the state belongs to another optimizer, or if DeepSpeed trains the model.
        """
        if self.uses_deepspeed:
            raise ConfigurationError("DeepSpeed keeps its optimizer's state in another form.")
        optimizers = self._find_stepping_optimizers()
        torch_optimizer_state.write_states(optimizers, self._names_by_parameter(), state)
        return bool(optimizers)

    def _find_stepping_optimizers(self) -> list[torch.optim.Optimizer]:
        """Return the optimizers given to :meth:`track_optimizer`, or else the model's, without wrappers."""
        return list(self._tracked_optimizers) or [
            optimizer for optimizer in self._optimizers.find() if not is_wrapper(optimizer)
        ]

    def _names_by_parameter(self) -> Mapping[Tensor, str]:
        return {tensor.parameter: name for name, tensor in self._trainable.items()}

    def find_newly_trainable(self) -> list[str]:
        """Return the names of parameters that became trainable after this adapter was created."""
        known = {id(location.parameter) for tensor in self._trainable.values() for location in tensor.locations}
        # A quick check first, because building the names of all parameters is slow.
        parameters = (parameter for module in _list_modules(self.module) for parameter in module._parameters.values())
        if all(parameter is None or id(parameter) in known or not parameter.requires_grad for parameter in parameters):
            return []
        tensors, _ = collect_tensors(self.module, self._strips_attribute, self._attribute)
        return [
            tensor.name for tensor in tensors if tensor.parameter.requires_grad and id(tensor.parameter) not in known
        ]

    def _write_piece(self, piece: Piece, values: Tensor) -> None:
        """Overwrite one tensor, or some of its rows, with the flat ``values``. Collective if the tensor is sharded."""
        parameter = self.parameter(piece.name)
        incoming = to_device(values, parameter.device).view(piece.shape)
        if is_sharded_parameter(parameter):
            _scatter(parameter, piece, incoming)
        else:
            overwrite(*without_repetition(_select_rows(parameter.detach(), piece), incoming))


def _find_parameter(tensors: Mapping[str, ModelTensor], name: str) -> Tensor:
    """Return the current PyTorch tensor of the entry with this name."""
    return tensors[name].parameter


def _parameter_names(layout: FragmentLayout) -> list[str]:
    """Return the names of the parameters in a fragment, in order, without duplicates and without buffers."""
    return list(dict.fromkeys(piece.name for piece in layout.pieces if piece.role != "buffer"))


def _buffer_specs(buffers: Iterable[ModelTensor]) -> list[TensorSpec]:
    """Return each buffer's entry for the model's schema: its name, its shape and the role ``"buffer"``."""
    return [TensorSpec(tensor.name, tuple(tensor.parameter.shape), "buffer") for tensor in buffers]


def _parameter_specs(module: nn.Module, tensors: Iterable[ModelTensor]) -> list[TensorSpec]:
    """Return each parameter's entry for the model's schema: its name, its unsharded shape and its role."""
    embedding_shapes = {shape_of(child.weight) for child in module.modules() if isinstance(child, EMBEDDINGS)}
    return [
        TensorSpec(tensor.name, shape_of(tensor.parameter), _choose_role(tensor, embedding_shapes))
        for tensor in tensors
    ]


def _choose_role(tensor: ModelTensor, embedding_shapes: set[tuple[int, ...]]) -> Role:
    """Classify a parameter as ``"vector"``, ``"embedding"``, ``"head"`` or ``"matrix"``.

    A head is a linear layer that has the shape of an embedding, and is not in a numbered block.
    """
    shape = shape_of(tensor.parameter)
    if len(shape) <= 1:
        return "vector"
    if any(isinstance(location.owner, EMBEDDINGS) for location in tensor.locations):
        return "embedding"
    in_block = any(part.isdigit() for part in tensor.name.split("."))
    is_linear = isinstance(tensor.locations[0].owner, nn.Linear)
    return "head" if is_linear and not in_block and shape in embedding_shapes else "matrix"


def _add(target: Tensor, values: Tensor) -> None:
    """Compute ``target += values`` in place, in the way that is fastest for their device and dtypes."""
    if target.device.type != "cpu" or not target.is_contiguous():
        target.add_(values)
        return
    if target.dtype == values.dtype:
        target.addcmul_(values, torch.ones((), dtype=target.dtype, device=HOST))  # as add_, but faster in bf16
        return
    # PyTorch converts whole tensors first, which takes longer and needs memory.
    target = target.view(-1)
    values = values.view(-1)
    for start in range(0, target.numel(), SPAN):
        target[start : start + SPAN].add_(values[start : start + SPAN])


def _add_together(targets: Sequence[Tensor], values: Tensor) -> None:
    """Add consecutive parts of the flat ``values`` to contiguous tensors of one dtype and device."""
    flat = [tensor.view(-1) for tensor in targets]
    parts = values.split_with_sizes([tensor.numel() for tensor in targets])
    if values.device.type != "cpu" or flat[0].dtype == values.dtype == torch.float32:
        torch._foreach_add_(flat, parts)
    else:
        for target, part in zip(flat, parts, strict=True):
            _add(target, part)


def _select_rows(tensor: Tensor, piece: Piece) -> Tensor:
    """Return a view of the rows of ``tensor`` that the piece covers, which may be the whole tensor."""
    return tensor if piece.rows is None else tensor[piece.rows[0] : piece.rows[1]]


def _list_modules(root: nn.Module) -> list[nn.Module]:
    """Return ``root`` and all its submodules, each once, in any order.

    ``modules()`` takes several times as long, because it builds their names.
    """
    modules = [root]
    seen = {id(root)}
    for module in modules:
        for child in module._modules.values():
            if child is not None and id(child) not in seen:
                seen.add(id(child))
                modules.append(child)
    return modules


def _reshard(module: nn.Module) -> None:
    """Make all FSDP2 layers of ``module`` hold their shards again. Does nothing without FSDP2.

    After a forward pass without a backward pass, FSDP2 leaves complete parameters in place of the shards.
    """
    for fsdp_class in {getattr(sys.modules.get(package), "FSDPModule", None) for package in _FSDP_PACKAGES}:
        # fully_shard makes a subclass for each class that it shards.
        if fsdp_class is not None and fsdp_class.__subclasses__():
            for child in _list_modules(module):
                if isinstance(child, fsdp_class):
                    child.reshard()


def _scatter(parameter: Tensor, piece: Piece, values: Tensor) -> None:
    """Collective. Overwrite a sharded parameter, or the piece's rows of it, with ``values`` that all ranks have."""
    if piece.rows is not None:
        rows = values
        values = gather(parameter).clone()
        overwrite(_select_rows(values, piece), rows)
    torch_shards.scatter(parameter, values)


def _clear_state(optimizer: torch.optim.Optimizer) -> None:
    """Reset an optimizer's state, such as its moments, to how it was before the first step."""
    if not isinstance(optimizer, torch.optim.Adagrad):  # Adagrad creates its state in the constructor
        optimizer.state.clear()
        return
    for group in optimizer.param_groups:
        for parameter in group["params"]:
            state = optimizer.state[parameter]
            state["step"].zero_()
            state["sum"].fill_(group["initial_accumulator_value"])
