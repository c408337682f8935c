"""Finds the optimizers of a model, and what they train outside it, such as the parameters of a loss."""

import gc
import sys
from collections.abc import Iterable, Iterator

from torch import Tensor, nn
from torch.optim import Optimizer


def find_optimizers(module: nn.Module) -> list[Optimizer]:
    """Return the optimizers of this process that hold a parameter of ``module``."""
    wrapper = getattr(sys.modules.get("schedulefree"), "ScheduleFreeWrapper", Optimizer)  # no subclass
    classes = (*_subclasses(Optimizer), wrapper)
    kinds = {id(kind) for kind in classes}
    own = {id(parameter) for parameter in module.parameters()}
    # isinstance() would run the code of objects that override __class__.
    # gc.get_objects() would also hold tuples that other threads are still filling, which makes these threads fail.
    found = [item for item in gc.get_referrers(*classes) if id(type(item)) in kinds and hasattr(item, "param_groups")]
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


def _subclasses(kind: type) -> Iterator[type]:
    yield kind
    children: list[type] = type.__subclasses__(kind)
    for child in children:
        yield from _subclasses(child)
