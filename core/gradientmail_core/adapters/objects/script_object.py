"""An object that a script has handed over with ``split(state=...)``, such as a moving average or an early stopper."""

import sys
from collections import deque
from collections.abc import Iterator, Mapping, MutableMapping
from pathlib import PurePath
from typing import Any, Final

import numpy as np

from gradientmail_core.adapters.objects.packed_state import (
    Packed,
    is_torch_tensor,
    map_leaves,
    map_tensors,
    pack,
    unpack,
)
from gradientmail_core.adapters.plain_values import encode_value
from gradientmail_core.errors import ConfigurationError

PROBED_TENSORS: Final = 4
"""How many tensors show whether a copy of the weights has moved. Each look waits for the GPU."""


class ScriptObject:
    """Reads the state of one of the script's objects as bytes, and writes such bytes back into it.

    The state is the result of ``state_dict()``. An object without that method stands for its attributes that are
    numbers, tensors, containers of these, or objects with a ``state_dict``. Texts and paths among the attributes belong
    to the machine. A list or a dictionary stands for its items.

    Tensors of the trained model are never copied, also not if the object's state contains the whole model.

    Args:
        name: Tells the object from the others, in the run and in messages.
        model: The trained module.

    Raises:
        ConfigurationError: The object has no state, or one that can't be stored.
    """

    def __init__(self, name: str, value: object, model: object) -> None:
        self.name = name
        self.value = value
        self._model = model
        if isinstance(value, type) or not (_is_read_whole(value) or any(_list_attributes(value, model))):
            raise ConfigurationError(
                f"state= has {value!r:.60}, which has no state that can be changed in place.",
                'Hand over objects, lists or dictionaries. Name a variable that holds a number: keep="name".',
            )

    def pack(self) -> Packed:
        """Return a copy of the object's state. Raises :class:`ConfigurationError` if that can't be stored."""
        try:
            return pack(_read(self.value, self._model), self._list_model_tensors())
        except (ValueError, RecursionError) as error:
            raise ConfigurationError(
                f"The run can't keep {self.name}: {error}.",
                "Let its state_dict() return only numbers, texts, tensors, lists and dictionaries.",
            ) from None

    def load(self, packed: Packed) -> None:
        """Write a result of :meth:`pack` into the object, which may go on using the memory of ``packed``.

        Raises:
            ValueError: The bytes are malformed, or from another kind of object.
        """
        on_gpu: set[int] = set()

        def note_gpu(tensor: object) -> object:
            on_gpu.add(id(tensor))
            return tensor

        model_tensors = self._list_model_tensors()
        state = unpack(packed, model_tensors, note_gpu)
        try:
            _Writer(self._model, model_tensors, on_gpu).write(self.value, state)
        except (TypeError, LookupError, RuntimeError, AttributeError) as error:
            raise ValueError(f"{type(error).__name__}: {error!s:.200}") from error

    def probe_weights(self) -> list[object]:
        """Return some values of the object's own tensors that have the shape of a trained parameter."""
        trained = [tensor for tensor in self._list_model_tensors() if tensor.requires_grad]
        if not trained:
            return []
        from gradientmail_core.adapters.torch.moving_averages import probe

        shapes = {tensor.shape for tensor in trained}
        addresses = {tensor.data_ptr() for tensor in trained}
        tensors: list[Any] = []
        map_tensors(_read(self.value, self._model), tensors.append)
        copies = [
            tensor
            for tensor in filter(is_torch_tensor, tensors)
            if tensor.shape in shapes and tensor.data_ptr() not in addresses
        ]
        return [str(probe(tensor)) for tensor in copies[:: len(copies) // PROBED_TENSORS + 1]]  # NaN equals NaN

    def _list_model_tensors(self) -> list[Any]:
        """Return the parameters and buffers of a PyTorch model. Other models have none that an object could share."""
        model: Any = self._model
        return [*model.parameters(), *model.buffers()] if _is_instance(model, "torch.nn", "Module") else []


def list_script_objects(state: object, model: object) -> list[ScriptObject]:
    """Return the objects in the argument ``state`` of ``split``: a list of them, a dictionary by name, or a single one.

    None is left out. So are the model, optimizers, schedulers and gradient scalers, which the session looks after.
    """
    if isinstance(state, Mapping):
        named = [(f"state[{key!r}]", value) for key, value in state.items()]
    else:
        values = state if isinstance(state, list | tuple) else [state]
        named = [(f"state[{index}]", value) for index, value in enumerate(values)]
    return [
        ScriptObject(f"{name} ({type(value).__name__})", value, model)
        for name, value in named
        if value is not None and not _is_looked_after(value, model)
    ]


def _read(value: Any, model: object) -> object:
    """Return the state of a handed-over object, without copying its tensors."""
    if _is_read_whole(value):
        return _expand(value, model)
    return {name: _expand(attribute, model) for name, attribute in _list_attributes(value, model)}


def _expand(value: Any, model: object) -> object:
    """Return ``value`` with the state of each object in it that has a ``state_dict``, as in a list of modules.

    An object that the session looks after becomes None.
    """

    def read(leaf: Any) -> object:
        if not _has_state_dict(leaf):
            return leaf
        return None if _is_looked_after(leaf, model) else leaf.state_dict()

    return read(value) if _has_state_dict(value) else map_leaves(value, read)


def _list_attributes(holder: object, model: object) -> Iterator[tuple[str, Any]]:
    """Yield the names and values of the attributes that make up the state of an object without a ``state_dict``."""
    for name, attribute in getattr(holder, "__dict__", {}).items():
        if isinstance(attribute, str | PurePath) or _is_looked_after(attribute, model):
            continue
        if _has_state_dict(attribute) or _is_data(_expand(attribute, model)):
            yield name, attribute


class _Writer:
    """Writes an unpacked state into an object. Each tensor goes to the device on which the object has it now.

    Args:
        on_gpu: The ids of the unpacked tensors that were on a GPU. If the object has none in such a tensor's place yet,
            that goes to the model's device.
    """

    def __init__(self, model: object, model_tensors: list[Any], on_gpu: set[int]) -> None:
        self._model = model
        self._model_tensors = model_tensors
        self._model_addresses = {tensor.data_ptr() for tensor in model_tensors}
        self._on_gpu = on_gpu

    def write(self, target: Any, state: Any) -> None:
        """Give a handed-over object the ``state``."""
        if _is_instance(target, "torch.nn", "Module"):  # it copies the tensors, so they needn't be on its device
            target.load_state_dict(state)
        elif _has_state_dict(target):
            target.load_state_dict(self._place(state, target.state_dict(), is_in_place=False))
        elif _is_read_whole(target):
            if self._place(state, target, is_in_place=True) is not target:
                raise TypeError(f"the stored state is no such {type(target).__name__}")
        else:
            self._write_attributes(target, state)

    def _write_attributes(self, target: object, state: Mapping[str, object]) -> None:
        """Set the attributes of an object without a ``state_dict``. Those that are no part of its state stay."""
        current = dict(_list_attributes(target, self._model))
        for name, value in state.items():
            if name in current or not hasattr(target, name):
                setattr(target, name, self._place(value, current.get(name), is_in_place=True))

    def _place(self, value: Any, current: Any, *, is_in_place: bool) -> Any:
        """Return ``value`` with its tensors on their devices.

        Args:
            current: What the object has in the place of ``value``; None if it has nothing.
            is_in_place: Whether to fill and return ``current`` where it fits, because the script may refer to it.
        """
        if is_in_place and _has_state_dict(current):
            if not _is_looked_after(current, self._model):
                self.write(current, value)
            return current
        if is_torch_tensor(value):
            return self._place_tensor(value, current, is_in_place=is_in_place)
        if isinstance(value, np.ndarray):
            if not (is_in_place and isinstance(current, np.ndarray) and current.shape == value.shape):
                return value
            current[...] = value
            return current
        if isinstance(value, dict):
            known = current if isinstance(current, Mapping) else {}
            pairs = {key: self._place(item, known.get(key), is_in_place=is_in_place) for key, item in value.items()}
            if not (is_in_place and isinstance(current, MutableMapping)):
                return pairs
            current.clear()
            for key, item in pairs.items():  # a module of MLX is a dictionary with another update()
                current[key] = item
            return current
        if not isinstance(value, list | tuple | deque):
            return value
        known_items = iter(current if isinstance(current, list | tuple | deque) else ())
        items = [self._place(item, next(known_items, None), is_in_place=is_in_place) for item in value]
        if not (is_in_place and isinstance(current, list | deque)):
            return deque(items, value.maxlen) if isinstance(value, deque) else type(value)(items)
        current.clear()
        current.extend(items)
        return current

    def _place_tensor(self, value: Any, current: Any, *, is_in_place: bool) -> Any:
        """Return one PyTorch tensor on its device. The arguments are those of :meth:`_place`."""
        from gradientmail_core.adapters.torch.device_copies import overwrite, to_device

        if value.data_ptr() in self._model_addresses:
            return current if is_torch_tensor(current) and current.data_ptr() == value.data_ptr() else value
        if not is_torch_tensor(current):
            is_for_gpu = id(value) in self._on_gpu and self._model_tensors
            return to_device(value, self._model_tensors[0].device) if is_for_gpu else value
        if not is_in_place or current.shape != value.shape or current.data_ptr() in self._model_addresses:
            return to_device(value, current.device)
        overwrite(current.detach(), value)
        return current


def _is_looked_after(value: object, model: object) -> bool:
    """Return whether the session keeps this object right by itself, so that another machine's state mustn't replace it.

    That holds for the model, and for each machine's own optimizers, schedulers and gradient scalers.
    """
    optimizer = getattr(value, "optimizer", None)
    is_wrapper = _is_instance(optimizer, "torch.optim", "Optimizer") and (
        _is_instance(value, "torch.optim.lr_scheduler", "LRScheduler")
        or _is_instance(value, "accelerate.scheduler", "AcceleratedScheduler")
    )
    is_own = _is_instance(value, "torch.optim", "Optimizer") or _is_instance(value, "torch.amp", "GradScaler")
    return value is model or is_wrapper or is_own


def _is_instance(value: object, module_name: str, class_name: str) -> bool:
    """Return whether ``value`` has a class of a module that the script may not have imported."""
    return module_name in sys.modules and isinstance(value, getattr(sys.modules[module_name], class_name))


def _has_state_dict(value: object) -> bool:
    return all(callable(getattr(value, name, None)) for name in ("state_dict", "load_state_dict"))


def _is_read_whole(value: object) -> bool:
    """Return whether an object has a ``state_dict``, or is itself a container or a tensor that can be overwritten."""
    is_mutable = isinstance(value, MutableMapping | list | deque | np.ndarray) or is_torch_tensor(value)
    return is_mutable or _has_state_dict(value)


def _is_data(value: object) -> bool:
    """Return whether ``value`` consists of numbers, texts, tensors and containers."""
    try:
        encode_value(map_tensors(value, lambda _: None))
    except (ValueError, RecursionError):
        return False
    return True
