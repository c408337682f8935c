"""Finds the optimizers of a PyTorch model, by asking its trainer, or by searching the heap in a plain loop."""

import gc
import sys
from collections.abc import Callable, Iterable
from functools import cached_property
from typing import Any
from weakref import WeakSet

from torch import Tensor, nn
from torch.optim import Optimizer

from gradientmail_core.adapters.instances import find_instances
from gradientmail_core.adapters.torch.deepspeed import Untyped, find_engines
from gradientmail_core.adapters.torch.parameter_names import is_a


class ModelOptimizers:
    """Finds the optimizers that train a module. ``optimizer in model_optimizers`` tests a single optimizer.

    Args:
        ask_trainer: Returns the trainer's current objects: its model, its optimizers, and the holder of its gradient
            scaler. Without it, the heap is searched.

    Attributes:
        known: The optimizers that the model's adapter was given, or has found earlier.
        attached: The optimizers that the script has passed to ``Session.attach``. They may train copies of the module's
            parameters.
    """

    def __init__(self, module: nn.Module, ask_trainer: Callable[[], Iterable[object]] | None = None) -> None:
        self._module = module
        self.ask_trainer = ask_trainer
        self.known: WeakSet[Optimizer] = WeakSet()
        self.attached: WeakSet[object] = WeakSet()

    def find(self) -> list[Optimizer]:
        """Return the module's optimizers, including wrappers such as Accelerate's.

        Without a trainer, this searches the heap for optimizers that hold a parameter of the module.
        """
        if self.ask_trainer is not None:
            return list_nested_optimizers(
                part for part in self.ask_trainer() if part is not None and not isinstance(part, nn.Module)
            )
        # ScheduleFreeWrapper isn't a subclass of Optimizer.
        wrapper_class = getattr(sys.modules.get("schedulefree"), "ScheduleFreeWrapper", Optimizer)
        module_parameters = set(self._module.parameters())
        return [
            optimizer
            for optimizer in find_instances(Optimizer, wrapper_class)
            if not module_parameters.isdisjoint(_list_parameters([optimizer]))
        ]

    def find_in_order(self) -> list[Optimizer]:
        """Return the module's optimizers in an order that is the same on all nodes: by class name and shapes.

        If they train tensors outside the module, garbage is collected first, so that no discarded optimizer adds any.
        """
        optimizers = self.find()
        if find_outside(self._module, optimizers):
            optimizers.clear()  # the list would keep the garbage alive
            gc.collect()
            optimizers = self.find()

        def sort_key(optimizer: Optimizer) -> tuple[str, list[tuple[int, ...]]]:
            return type(optimizer).__name__, [tuple(parameter.shape) for parameter in _list_parameters([optimizer])]

        return sorted(optimizers, key=sort_key)

    def find_engines(self) -> list[Untyped]:
        """Return the DeepSpeed engines that train the module."""
        if self.ask_trainer is not None:
            return [part for part in self.ask_trainer() if is_a(part, "DeepSpeedEngine")]
        return [
            engine for engine in find_engines() if not set(self._module.parameters()).isdisjoint(engine.parameters())
        ]

    def __contains__(self, optimizer: object) -> bool:
        """Return whether ``optimizer``, or an optimizer inside it, trains the module or copies of its parameters."""
        nested = list_nested_optimizers([optimizer])
        named = list_nested_optimizers([*self.attached, *self._engine_optimizers])
        if any(inner in named for inner in nested):
            return True
        return not set(self._module.parameters()).isdisjoint(_list_parameters(nested))

    @cached_property
    def _engine_optimizers(self) -> list[Optimizer]:
        """The optimizers of the module's DeepSpeed engines. They hold copies of its parameters."""
        return [engine.optimizer for engine in self.find_engines()]


def list_nested_optimizers(optimizers: Iterable[object]) -> list[Optimizer]:
    """Return ``optimizers``, followed by the optimizers that they wrap, at any depth.

    A wrapper may keep them in an attribute, a list or a dictionary. Objects without ``param_groups`` are left out.
    """
    found: list[Any] = list(optimizers)
    for optimizer in found:  # the list grows during the loop
        for value in list(getattr(optimizer, "__dict__", {}).values()):
            if type(value) is dict:
                parts = list(value.values())
            elif type(value) in (list, tuple):
                parts = value
            else:
                parts = [value]
            found += [part for part in parts if hasattr(type(part), "step") and _has_groups(part) and part not in found]
    return list(filter(_has_groups, found))


def read_defaults(optimizer: Optimizer) -> dict[str, Any]:
    """Return the settings that ``optimizer`` was made with. DeepSpeed's wrappers leave them in the inner optimizer."""
    return next((inner.defaults for inner in list_nested_optimizers([optimizer]) if hasattr(inner, "defaults")), {})


def is_wrapper(optimizer: Optimizer) -> bool:
    """Return whether ``optimizer`` leaves its steps to inner optimizers, as with Accelerate or layer-wise GaLore.

    DeepSpeed's optimizers do so too. An optimizer that trains only other parameters than its inner ones is no wrapper.
    """
    inner = list_nested_optimizers([optimizer])[1:]
    trained = {parameter for parameter in _list_parameters([optimizer]) if parameter.requires_grad}
    if not inner:
        return False
    return not trained or not trained.isdisjoint(_list_parameters(inner))


def find_outside(module: nn.Module, optimizers: Iterable[Optimizer]) -> list[Tensor]:
    """Return the tensors that ``optimizers`` train and that aren't parameters of ``module``, in the optimizers' order.

    The result is empty if the optimizers hold no parameter of the module: then they train copies of its parameters.
    """
    module_parameters = set(module.parameters())
    optimized = dict.fromkeys(_list_parameters(optimizers))
    if module_parameters.isdisjoint(optimized):
        return []
    return [tensor for tensor in optimized if tensor not in module_parameters and tensor.requires_grad]


def _has_groups(optimizer: object) -> bool:
    """Return whether the object has ``param_groups``, as optimizers and their wrappers do."""
    return hasattr(optimizer, "param_groups")


def _list_parameters(optimizers: Iterable[Optimizer]) -> list[Tensor]:
    return [
        parameter
        for optimizer in filter(_has_groups, optimizers)
        for group in optimizer.param_groups
        for parameter in group["params"]
    ]
