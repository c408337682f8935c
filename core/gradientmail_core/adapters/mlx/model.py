"""The adapter for MLX modules: reads and writes the arrays that ``parameter_selection.py`` chooses.

The fingerprint of the frozen ones must be the same on all nodes. mlx-lm uses the same names and shapes as Hugging Face
Transformers for models like Llama, so a Mac and a CUDA machine can be in the same run. Its adapters get PEFT's names in
the schema's ``view``. A layout may name a tensor in either way.

MLX evaluates arrays lazily, on the thread that needs them. This adapter evaluates every array that it reads or writes,
so that no other thread has to.
"""

import weakref
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import cached_property, partial
from typing import Final, TypeAlias, get_args

import mlx.core as mx
import numpy as np
from mlx import nn
from mlx.optimizers import MultiOptimizer, Optimizer
from numpy.typing import NDArray

from gradientmail_core.adapters.description.compared_configuration import select_fields
from gradientmail_core.adapters.description.frozen_fingerprint import (
    Chunks,
    HashedTensor,
    combined_digest,
    describe_tensors,
)
from gradientmail_core.adapters.description.mlx_output import compute_output
from gradientmail_core.adapters.description.output_probe import probe_or_skip
from gradientmail_core.adapters.mlx.parameter_selection import (
    ArrayLocation,
    Tree,
    TreePath,
    get_array,
    is_running_statistic,
    select_arrays,
)
from gradientmail_core.adapters.mlx.peft_view import choose_peft_names, rename_schema
from gradientmail_core.errors import ConfigurationError
from gradientmail_core.protocol.description_record import Description, FrozenTensor
from gradientmail_core.protocol.model_output import ModelOutput
from gradientmail_core.tensors.batchnorm_buffers import DEFAULT_BUFFERS, BufferMode
from gradientmail_core.tensors.codec_float import round_to_bf16, widen_bf16
from gradientmail_core.tensors.kernels import for_blocks
from gradientmail_core.tensors.lora_names import Renamed
from gradientmail_core.tensors.model import FlatArray
from gradientmail_core.tensors.model_formats import ModelArray
from gradientmail_core.tensors.schema import FragmentLayout, Piece, Role, Schema, TensorSpec

HostArray: TypeAlias = NDArray[np.generic]
"""An array in host memory: bit patterns (uint16) for bf16, and otherwise numbers of its own type."""

_CHUNK_ELEMENTS: Final = 1 << 22


class MlxModel:
    """Copies the trainable parameters of an MLX module to flat arrays and back, so that nodes can merge them.

    It implements :class:`~gradientmail_core.tensors.model.Model`. A session or a trainer's plugin creates it before the
    node joins the run. Call its methods on the training thread. Most work on a *fragment*, a part of the model that is
    merged separately.

    Args:
        buffers: The running statistics of BatchNorm layers are averaged over all nodes, unless this is ``"local"``.

    Attributes:
        written_names: The names of the arrays that were replaced, so that other processes can repeat the change.
        was_reset: Whether the optimizer was reset, for the same purpose.

    Raises:
        ConfigurationError: If there are no trainable parameters, or if some can't be merged, such as the packed
            integers of quantized layers.
    """

    def __init__(self, module: nn.Module, *, buffers: BufferMode = DEFAULT_BUFFERS) -> None:
        if buffers not in get_args(BufferMode):
            raise ConfigurationError(f"buffers={buffers!r} is not supported.", "Use 'statistics', 'mean' or 'local'.")
        self.module = module
        self.written_names: set[str] = set()
        self.was_reset = False
        self._optimizers: weakref.WeakSet[Optimizer] = weakref.WeakSet()
        self._trainable, self._frozen = select_arrays(module, buffers)
        self._schema = Schema.of(self._list_specs())
        self._peft_names = choose_peft_names(module, self._trainable, [location.name for location in self._frozen])
        self._own_names = {name: Renamed(name) for name in self._trainable}
        """MLX's name for each name that a layout may have, which is MLX's or PEFT's."""
        if self._peft_names:
            self._schema = replace(self._schema, view=rename_schema(self._schema, self._peft_names))
            for name in self._trainable:
                peft_name = self._peft_names[name]
                self._own_names[peft_name.name] = Renamed(name, peft_name.is_transposed)

    @property
    def schema(self) -> Schema:
        """The names and shapes of the trainable parameters, and of the running statistics if they are merged."""
        return self._schema

    @cached_property
    def frozen_fingerprint(self) -> str | None:
        """Fingerprint of the frozen parameters; None if there are none.

        It is the same for a PyTorch module with the same names and values.
        """
        return combined_digest(self.description.frozen)

    @cached_property
    def description(self) -> Description:
        """The frozen parameters, and mlx-lm's model arguments and LoRA scales, which nodes compare when they join."""
        modules = self.module.named_modules()
        scales = {name: part.scale for name, part in modules if "lora_a" in part and hasattr(part, "scale")}
        arguments = getattr(self.module, "args", None)
        settings = {"args": arguments if type(arguments).__module__.startswith("mlx_lm.") else {}}
        settings |= {"adapters": {"scale": scales}} if scales else {}
        frozen = describe_tensors([self._make_hashed(location, Renamed(location.name)) for location in self._frozen])
        return Description(frozen, select_fields(settings))

    @cached_property
    def probed_output(self) -> ModelOutput | None:
        """The output of a language model of mlx-lm for known weights, which nodes compare.

        None for other models, for quantized models, and if the forward pass fails.
        """
        return None if self.description.is_quantized else probe_or_skip(partial(compute_output, self.module))

    @cached_property
    def frozen_in_view(self) -> Mapping[str, FrozenTensor] | None:
        """The digests of the frozen parameters under PEFT's names, for comparison with a PyTorch node.

        None if the model isn't offered under PEFT's names, as without LoRA layers.
        """
        if not self._peft_names:
            return None
        # A digest covers the name, so a tensor with another one is hashed again.
        names = self._peft_names
        unchanged = {name: tensor for name, tensor in self.description.frozen.items() if names[name].name == name}
        renamed = [location for location in self._frozen if location.name not in unchanged]
        return unchanged | describe_tensors([self._make_hashed(location, names[location.name]) for location in renamed])

    def array(self, name: str) -> mx.array:
        """Return the current array of the merged parameter or running statistic with this MLX name."""
        return get_array(self.module, self._trainable[name][0].keys)

    def read(self, layout: FragmentLayout, out: ModelArray) -> None:
        """Copy the fragment's current values into ``out``: in fp32, or as bit patterns if all are in bf16."""
        arrays = {piece.name: self._array_of(piece) for piece in layout.pieces}
        mx.eval(list(arrays.values()))
        for piece in layout.pieces:
            rows = self._select_rows(_to_host(arrays[piece.name]), piece)
            target = out[piece.offset : piece.offset + piece.elements]
            if out.dtype == np.uint16:
                np.copyto(target, np.ravel(rows).view(np.uint16))
            else:
                _copy_as_fp32(rows, target.view(np.float32))

    read_bf16 = read

    def write(self, layout: FragmentLayout, values: FlatArray) -> None:
        host_arrays: dict[str, HostArray] = {}
        for piece in layout.pieces:
            flat = values[piece.offset : piece.offset + piece.elements]
            name = self._own_names[piece.name].name
            if name not in host_arrays:
                host_arrays[name] = self._make_host_array(piece)
            host = host_arrays[name]
            self._select_rows(host, piece)[...] = _round_to_dtype(flat, host.dtype).reshape(piece.shape)
        self.set_arrays({name: _to_mlx(host, self.array(name).dtype) for name, host in host_arrays.items()})

    def set_arrays(self, arrays: Mapping[str, mx.array]) -> None:
        """Replace the module's arrays that have these names, and add the names to ``written_names``."""
        mx.eval(list(arrays.values()))
        self.written_names |= arrays.keys()
        self.module.update(
            _build_update(self.module, {self._trainable[name][0].keys: new for name, new in arrays.items()})
        )

    def backup(self) -> Mapping[str, mx.array]:
        """Return the trainable parameters by name. They need no copy, because MLX never changes arrays in place."""
        arrays = {name: self.array(name) for name in self._trainable}
        mx.eval(list(arrays.values()))
        return arrays

    def restore(self, saved: object) -> None:
        """Replace the trainable parameters with the arrays that :meth:`backup` has returned."""
        assert isinstance(saved, dict)
        self.set_arrays(saved)

    def track_optimizer(self, optimizer: Optimizer) -> None:
        """Include an optimizer in :meth:`reset_optimizer` and in a job's scaling. Only a weak reference is kept."""
        parts = optimizer.optimizers if isinstance(optimizer, MultiOptimizer) else [optimizer]
        self._optimizers.update(parts)

    def reset_optimizer(self) -> None:
        """Reset the state of all tracked optimizers, and their step count unless a learning rate schedule uses it."""
        # The state is changed in place, because compiled training steps keep references to its dictionaries.
        self.was_reset = True
        for optimizer in list(self._optimizers):
            _reset_state(optimizer, self.module.trainable_parameters())

    def _array_of(self, piece: Piece) -> mx.array:
        """Return the model's whole array that a piece of a fragment belongs to. The piece may have PEFT's name."""
        return self.array(self._own_names[piece.name].name)

    def _select_rows(self, host: HostArray, piece: Piece) -> HostArray:
        """Return a view of the part of the whole array ``host`` that a piece covers, transposed if the piece is."""
        whole = host.T if self._own_names[piece.name].is_transposed else host
        return whole if piece.rows is None else whole[piece.rows[0] : piece.rows[1]]

    def _make_host_array(self, piece: Piece) -> HostArray:
        """Return a new numpy array for the whole tensor that ``piece`` belongs to, to write the piece into.

        If the piece is only some rows, the array has the tensor's current values. Otherwise it is uninitialized.
        """
        current = self._array_of(piece)
        if piece.rows is None:
            return np.empty(tuple(current.shape), _host_dtype(current))
        mx.eval(current)
        return np.array(_to_host(current))

    def _list_specs(self) -> list[TensorSpec]:
        """Return each merged array's entry for the model's schema: its name, its shape and its role."""
        embeddings = [module for module in self.module.modules() if isinstance(module, nn.Embedding)]
        embedding_shapes = {tuple(module.weight.shape) for module in embeddings}
        names = self._trainable
        return [
            TensorSpec(name, tuple(self.array(name).shape), self._choose_role(name, embedding_shapes)) for name in names
        ]

    def _choose_role(self, name: str, embedding_shapes: set[tuple[int, ...]]) -> Role:
        """Classify an array as ``"buffer"``, ``"vector"``, ``"embedding"``, ``"head"`` or ``"matrix"``.

        A head is a linear layer that has the shape of an embedding, and is not in a numbered block.
        """
        location = self._trainable[name][0]
        shape = tuple(self.array(name).shape)
        if is_running_statistic(location):
            return "buffer"
        if len(shape) <= 1:
            return "vector"
        if isinstance(location.owner, nn.Embedding):
            return "embedding"
        in_block = any(str(key).isdigit() for key in location.keys)
        return (
            "head" if isinstance(location.owner, nn.Linear) and not in_block and shape in embedding_shapes else "matrix"
        )

    def _make_hashed(self, location: ArrayLocation, renamed: Renamed) -> HashedTensor:
        """Prepare the array at ``location`` for hashing, with the name and the transposition that ``renamed`` gives.

        The array is evaluated here, so that any thread can hash it. 16-bit floats are hashed as fp32.
        """
        array = get_array(self.module, location.keys)
        array = array.T if renamed.is_transposed else array
        mx.eval(array)
        host = _to_host(array)
        is_half = array.dtype in (mx.float16, mx.bfloat16)
        dtype = str(array.dtype).rpartition(".")[2]
        return HashedTensor(renamed.name, tuple(array.shape), partial(_iterate_chunks, host, is_half), dtype)


def _build_update(node: Tree, new: Mapping[TreePath, mx.array]) -> Tree:
    """Return the nested dictionaries and lists with which ``Module.update`` replaces some arrays below ``node``.

    Args:
        new: The new arrays, by the keys that lead to them from ``node``.
    """
    if () in new:
        return new[()]
    by_key: dict[str | int, dict[TreePath, mx.array]] = {}
    for keys, array in new.items():
        by_key.setdefault(keys[0], {})[keys[1:]] = array
    if not isinstance(node, list):
        return {key: _build_update(node[key], child_arrays) for key, child_arrays in by_key.items()}
    return [
        _build_update(child, by_key[index]) if index in by_key else _build_unchanged(child)
        for index, child in enumerate(node)
    ]


def _build_unchanged(child: Tree) -> Tree:
    """Return the entry of a list with which ``Module.update`` leaves ``child`` as it is."""
    return child if isinstance(child, mx.array) else {}


def _host_dtype(array: mx.array) -> np.dtype[np.generic]:
    """Return the numpy dtype that holds the array's values: the same float type, or uint16 for the bits of bf16."""
    numpy_types = {mx.bfloat16: np.uint16, mx.float16: np.float16, mx.float32: np.float32, mx.float64: np.float64}
    return np.dtype(numpy_types[array.dtype])


def _to_host(array: mx.array) -> HostArray:
    """Return an evaluated MLX array as a numpy array, without a copy if possible. bf16 becomes uint16 bit patterns."""
    return np.asarray(array.view(mx.uint16) if array.dtype == mx.bfloat16 else array)


def _to_mlx(host: HostArray, dtype: mx.Dtype) -> mx.array:
    """Return a numpy array as an MLX array of ``dtype``. For bf16, ``host`` must hold uint16 bit patterns."""
    return mx.array(host).view(mx.bfloat16) if dtype == mx.bfloat16 else mx.array(host, dtype=dtype)


def _copy_as_fp32(host: HostArray, out: FlatArray) -> None:
    """Convert ``host`` to fp32 into the flat array ``out``. A uint16 array is read as the bit patterns of bf16."""
    flat = np.ravel(host)
    if flat.dtype == np.uint16:
        for_blocks(out.size, lambda i, j: widen_bf16(flat[i:j].view(np.uint16), out[i:j]))
    else:
        for_blocks(out.size, lambda i, j: np.copyto(out[i:j], flat[i:j], casting="same_kind"))


def _round_to_dtype(values: FlatArray, dtype: np.dtype[np.generic]) -> HostArray:
    """Return ``values`` rounded to ``dtype``, where uint16 stands for the bit patterns of bf16.

    Values that are too large for fp16 become infinite.
    """
    if dtype == np.float32:
        return values
    out = np.empty(values.size, dtype)
    for_blocks(values.size, _make_rounder(values, out))
    return out


def _make_rounder(values: FlatArray, out: HostArray) -> Callable[[int, int], None]:
    """Return a function that rounds ``values[start:stop]`` into the same range of ``out``, where uint16 means bf16."""

    def block(start: int, stop: int) -> None:
        if out.dtype == np.uint16:
            round_to_bf16(values[start:stop], out[start:stop].view(np.uint16))
            return
        with np.errstate(over="ignore", under="ignore", invalid="ignore"):
            np.copyto(out[start:stop], values[start:stop], casting="same_kind")

    return block


def _iterate_chunks(host: HostArray, to_fp32: bool) -> Chunks:
    """Yield the array's values in flat, contiguous chunks. With ``to_fp32``, they are converted to fp32."""
    flat = np.ravel(host)
    for start in range(0, flat.size, _CHUNK_ELEMENTS):
        chunk = flat[start : start + _CHUNK_ELEMENTS]
        if to_fp32:
            wide = np.empty(chunk.size, np.float32)
            _copy_as_fp32(chunk, wide)
            chunk = wide
        yield np.ascontiguousarray(chunk)


def _reset_state(optimizer: Optimizer, parameters: Tree) -> None:
    """Initialize an optimizer's state for ``parameters`` again. Its step count becomes 0, unless a schedule uses it."""
    _reset_tree(optimizer.init_single, parameters, optimizer.state)
    if not optimizer._schedulers:
        optimizer.state["step"] = mx.zeros_like(optimizer.state["step"])
    mx.eval(optimizer.state)


def _reset_tree(init_state: Callable[[mx.array, Tree], object], parameters: Tree, state: Tree) -> None:
    """Walk ``parameters`` and an optimizer's ``state`` together, and call ``init_state`` for each array with state."""
    if isinstance(parameters, mx.array):
        if state:
            init_state(parameters, state)
        return
    keys = range(len(parameters)) if isinstance(parameters, list) else parameters
    for key in keys:
        has_state = (key < len(state)) if isinstance(state, list) else (key in state)
        if has_state:
            _reset_tree(init_state, parameters[key], state[key])
