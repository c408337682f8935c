"""Copies the state that a script's training step can read and change, so that it can be put back.

That is the attributes of the script's own objects, the variables that their methods name, and the tensors in all of
these. The attributes of a library's modules are copied too, but only their containers are entered.
"""

import functools
import itertools
import sys
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from types import CellType, FunctionType, ModuleType
from typing import Any, Final

import torch
from torch import Tensor, nn

from gradientmail_core.adapters.data.random_states import is_generator
from gradientmail_core.adapters.torch.parameter_names import is_a
from gradientmail_core.utils.loaded_files import is_library

SMALL_ELEMENTS: Final = 1 << 16
"""A tensor of up to this size is copied unless it is trained. Of any other, a sample shows a change."""
SAMPLED_ELEMENTS: Final = 256
MOST_ITEMS: Final = 1000
"""Only so many items of a container are entered. Longer ones hold samples, or the losses of all steps."""
MOST_OBJECTS: Final = 5000
"""Besides the modules and their tensors, so many objects are visited, nearest first."""
_CONTAINERS: Final = (dict, list, set, deque)
_MODULE_ATTRIBUTES: Final = frozenset(vars(nn.Module()))


@dataclass(frozen=True, slots=True)
class _TensorCopy:
    """A tensor as it was: its ``data``, its ``values``, and its version. Without ``data``, the values are a sample."""

    tensor: Tensor
    data: Tensor | None
    values: Tensor
    version: int
    requires_grad: bool

    @classmethod
    def of(cls, tensor: Tensor, *, is_whole: bool) -> "_TensorCopy":
        data = tensor.data
        is_small = data.numel() <= SMALL_ELEMENTS and not tensor.requires_grad
        if is_small or is_whole:
            values = data.to(data.device if is_small else "cpu", copy=True)
            return cls(tensor, data, values, tensor._version, tensor.requires_grad)
        return cls(tensor, None, sample_values(data).clone(), tensor._version, tensor.requires_grad)

    def has_changed(self) -> bool:
        if self.data is None:  # a sample misses the few new entries of a memory bank
            is_written = self.tensor._version != self.version and not isinstance(self.tensor, nn.Parameter)
            return is_written or not are_equal(sample_values(self.tensor.data), self.values)
        return not are_equal(self.tensor.data, self.values)

    def restore(self) -> None:
        if self.data is not None:
            if self.requires_grad or not are_equal(self.data, self.values):  # a dataset's memory may be read-only
                self.data.copy_(self.values)
            if not self.tensor.is_set_to(self.data):  # it was resized, or has got other data
                self.tensor.data = self.data
        if self.tensor.is_leaf and self.tensor.requires_grad != self.requires_grad:
            self.tensor.requires_grad_(self.requires_grad)


class ScriptState:
    """The state of a script at one moment.

    Args:
        owners: The objects whose code runs in a training step. Their attributes are copied, even a library's.
        is_copied: Returns whether to copy a large tensor, so that it can be restored.

    Attributes:
        tensors: All plain tensors that were found, by their ids.
        generators: The random generators that were found. Their states aren't copied.
    """

    def __init__(self, owners: Sequence[object], is_copied: Callable[[Tensor], bool] = lambda tensor: False) -> None:
        self._containers: list[tuple[Any, Any]] = []
        self._entries: list[tuple[dict[str, object], str, object]] = []
        self._cells: list[tuple[CellType, object]] = []
        self.tensors: dict[int, Tensor] = {}
        self.generators: list[object] = []
        self._owner_ids = {id(owner) for owner in owners}
        seen: dict[int, object] = {}
        queue = deque(owners)
        budget = MOST_OBJECTS
        while queue:
            value = queue.popleft()
            is_free = isinstance(value, nn.Module)
            if id(value) not in seen and not isinstance(value, int | float | str | None) and (is_free or budget > 0):
                seen[id(value)] = value
                budget -= not is_free
                queue.extend(self._copy(value))
        self._copies = [_TensorCopy.of(tensor, is_whole=is_copied(tensor)) for tensor in self.tensors.values()]

    def list_changed(self) -> list[Tensor]:
        """Return the tensors that have other values now."""
        return [copy.tensor for copy in self._copies if copy.has_changed()]

    def list_lost(self) -> list[Tensor]:
        """Return the tensors that have changed, and are too large to be restored."""
        return [copy.tensor for copy in self._copies if copy.data is None and copy.has_changed()]

    @contextmanager
    def restored(self) -> Iterator[None]:
        """Return a context in which the script has this state. Afterwards, all that this has replaced is back."""
        present = ScriptState([])
        present._containers = [(container, _copy_items(container)) for container, _ in self._containers]
        present._entries = [(space, name, space[name]) for space, name, _ in self._entries if name in space]
        present._cells = [(cell, cell.cell_contents) for cell, _ in self._cells]
        present._copies = [_TensorCopy.of(copy.tensor, is_whole=copy.data is not None) for copy in self._copies]
        try:
            self.restore()
            yield
        finally:
            present.restore()

    def restore(self) -> None:
        """Put all that was copied back, in place."""
        for container, items in self._containers:
            if isinstance(container, dict):
                for key in container.keys() - items.keys():
                    del container[key]
                for key, item in items.items():  # a Counter's update would add
                    container[key] = item
            else:
                container.clear()
                (container.update if isinstance(container, set) else container.extend)(items)
        for namespace, name, value in self._entries:
            namespace[name] = value
        for cell, value in self._cells:
            cell.cell_contents = value
        for copy in self._copies:
            copy.restore()

    def _copy(self, value: Any) -> Iterable[object]:
        """Copy the state that one object holds itself, and return the objects that it leads to."""
        if isinstance(value, Tensor):
            if is_plain(value):
                self.tensors[id(value)] = value
            return ()
        if isinstance(value, _CONTAINERS) and type(value).__module__ in ("builtins", "collections"):
            items = _copy_items(value)
            self._containers.append((value, items))
            return itertools.islice(items.values() if isinstance(items, dict) else items, MOST_ITEMS)
        if is_generator(value):
            self.generators.append(value)
            return ()
        if isinstance(value, tuple):
            return value[:MOST_ITEMS]
        if isinstance(value, FunctionType):
            return list(self._copy_variables(value))
        attributes = getattr(value, "__dict__", None)
        if type(attributes) is not dict or isinstance(value, ModuleType | torch.optim.Optimizer):
            return ()

        kind: type = type(value)
        classes = _list_script_classes(kind)
        is_module = isinstance(value, nn.Module)
        children = self._copy_module(value) if is_module else []
        if id(value) in self._owner_ids or classes or is_a(value, "Metric") or (not is_module and _has_tensors(value)):
            self._containers.append((attributes, dict(attributes)))
            children += [item for name, item in attributes.items() if name not in _MODULE_ATTRIBUTES]
            children += [member for cls in classes for member in vars(cls).values() if isinstance(member, FunctionType)]
        return children

    def _copy_module(self, module: nn.Module) -> list[object]:
        """Copy a module's attributes and tensors, and return its children."""
        attributes = vars(module)
        tensors = [tensor for tensor in (*module._parameters.values(), *module._buffers.values()) if tensor is not None]
        if any(map(_is_packed, tensors)):  # its attributes may say how its first pass has packed them
            self._entries.append((attributes, "training", module.training))
        else:
            self._containers += [(attributes, dict(attributes)), (module._buffers, dict(module._buffers))]
        self.tensors.update({id(tensor): tensor for tensor in tensors if not _is_packed(tensor)})
        containers = (value for name, value in attributes.items() if name not in _MODULE_ATTRIBUTES)
        return [*module._modules.values(), *(value for value in containers if isinstance(value, _CONTAINERS))]

    def _copy_variables(self, function: FunctionType) -> Iterator[object]:
        """Copy the global and enclosed variables that one of the script's functions names, and yield their values."""
        if is_library(function.__code__.co_filename):
            return
        for name in function.__globals__.keys() & function.__code__.co_names:
            self._entries.append((function.__globals__, name, function.__globals__[name]))
            yield function.__globals__[name]
        for cell in function.__closure__ or ():
            with suppress(ValueError):  # it has no value yet
                self._cells.append((cell, cell.cell_contents))
                yield cell.cell_contents


def is_plain(tensor: Tensor) -> bool:
    """Return whether a tensor's values can simply be read and written."""
    is_dense = tensor.layout == torch.strided and not (tensor.is_meta or tensor.is_nested or tensor.is_quantized)
    return type(tensor) in (Tensor, nn.Parameter) and is_dense and not tensor.is_inference()


def _copy_items(container: Any) -> Any:
    return dict(container) if isinstance(container, dict) else list(container)


def _is_packed(tensor: Tensor) -> bool:
    """Return whether a tensor may hold quantized or offloaded weights."""
    return not is_plain(tensor) or (
        tensor.numel() > SMALL_ELEMENTS and tensor.dtype in (torch.int8, torch.uint8, torch.int32)
    )


def sample_values(tensor: Tensor, count: int = SAMPLED_ELEMENTS) -> Tensor:
    """Return up to ``count`` evenly spaced values of a tensor."""
    return tensor.reshape(-1)[:: tensor.numel() // count + 1]


def are_equal(tensor: Tensor, other: Tensor) -> bool:
    """Return whether two tensors on any devices have the same shape and bits. So NaN equals itself."""
    if tensor.shape != other.shape or tensor.dtype != other.dtype:
        return False
    own, others = (
        part.reshape(-1).clone(memory_format=torch.contiguous_format) for part in (tensor, other.to(tensor.device))
    )
    return torch.equal(own.view(torch.uint8), others.view(torch.uint8))


def _has_tensors(value: object) -> bool:
    """Return whether a library's object has tensors in its attributes, as a moving average has."""
    if any(cls.__module__.startswith("gradientmail_") for cls in type(value).__mro__):
        return False
    for item in list(vars(value).values()):
        items = item.values() if type(item) is dict else item if type(item) is list else [item]
        if isinstance(next(iter(items), None), Tensor):
            return True
    return False


@functools.lru_cache(maxsize=1000)
def _list_script_classes(cls: type) -> tuple[type, ...]:
    """Return a class and its bases, as far as the script defines them. None do if GradientMail defines one."""
    if any(base.__module__.startswith("gradientmail_") for base in cls.__mro__):
        return ()
    files = ((base, getattr(sys.modules.get(base.__module__), "__file__", None)) for base in cls.__mro__)
    return tuple(base for base, file in files if (not is_library(file) if file else base.__module__ == "__main__"))
