"""Finds the optimizers of a model, and what they train outside it, such as the parameters of a loss."""

import gc
import sys
from collections.abc import Iterable, Iterator

from torch import Tensor, nn
from torch.optim import Optimizer

from gradientmail_core.adapters.instances import find_instances


def find_optimizers(module: nn.Module) -> list[Optimizer]:
    """Return the optimizers of this process that hold a parameter of ``module``."""
    wrapper = getattr(sys.modules.get("schedulefree"), "ScheduleFreeWrapper", Optimizer)  # no subclass
    own = {id(parameter) for parameter in module.parameters()}
    found = [one for one in find_instances(Optimizer, wrapper) if hasattr(one, "param_groups")]
    return [one for one in found if any(id(parameter) in own for parameter in _parameters([one]))]


def find_current_optimizers(module: nn.Module) -> list[Optimizer]:
    """As :func:`find_optimizers`, in an order that all nodes share, and without garbage that would add parameters."""
    if find_outside(module, found := find_optimizers(module)):
        found.clear()
        gc.collect()
        found = find_optimizers(module)
    return sorted(found, key=lambda one: (type(one).__name__, [tuple(held.shape) for held in _parameters([one])]))


def find_outside(module: nn.Module, optimizers: Iterable[Optimizer]) -> list[Tensor]:
    """Return the tensors that ``optimizers`` train besides those of ``module``, in their order.

    There are none if they hold no parameter of the module: then they train copies of them.
    """
    own = {id(parameter) for parameter in module.parameters()}
    held = {id(parameter): parameter for parameter in _parameters(optimizers)}
    if own.isdisjoint(held):
        return []
    return [parameter for key, parameter in held.items() if key not in own and parameter.requires_grad]


def _parameters(optimizers: Iterable[Optimizer]) -> Iterator[Tensor]:
    return (parameter for one in optimizers for group in one.param_groups for parameter in group["params"])
