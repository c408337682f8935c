"""Lets a script call ``optimizer.step()`` where no update may happen."""

import math
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch import Tensor

from gradientmail_core.adapters.torch.optimizer_step_hooks import reports_steps


@contextmanager
def empty_updates(optimizers: Sequence[Any]) -> Iterator[None]:
    """Within this context, steps of these optimizers change nothing, because they see no gradient.

    Clipping and a gradient scaler work as usual, although the script has made no backward pass.
    """
    hidden: list[tuple[Tensor, Tensor]] = []

    def hide_gradients(optimizer: Any, *_: object) -> None:
        for parameter in _list_parameters(optimizer):
            if parameter.grad is not None:
                hidden.append((parameter, parameter.grad))
                parameter.grad = None

    def show_gradients(*_: object) -> None:
        while hidden:
            parameter, gradient = hidden.pop()
            parameter.grad = gradient

    with ExitStack() as stack:
        for optimizer in filter(reports_steps, optimizers):
            stack.enter_context(optimizer.register_step_pre_hook(hide_gradients))
            stack.enter_context(optimizer.register_step_post_hook(show_gradients))
            stack.enter_context(_with_some_gradient(_list_parameters(optimizer)))
        yield


@contextmanager
def gradients_set_aside(optimizers: Sequence[Any]) -> Iterator[None]:
    """Within this context, the parameters have no gradients, so ``zero_grad()`` can't discard those that they had."""
    parameters = {parameter for optimizer in optimizers for parameter in _list_parameters(optimizer)}
    gradients = {parameter: parameter.grad for parameter in parameters}
    for parameter in parameters:
        parameter.grad = None
    try:
        yield
    finally:
        for parameter, gradient in gradients.items():
            parameter.grad = gradient


def has_pending_gradients(optimizers: Sequence[Any]) -> bool:
    """Return whether an update would use gradients: they are finite, and not all zero. This waits for the GPU."""
    parameters = [parameter for optimizer in optimizers for parameter in _list_parameters(optimizer)]
    gradients = [parameter.grad for parameter in parameters if parameter.grad is not None]
    return 0 < sum(float(gradient.abs().sum()) for gradient in gradients) < math.inf


@contextmanager
def _with_some_gradient(parameters: list[Tensor]) -> Iterator[None]:
    """Give one parameter a gradient of zero if none has any, because a gradient scaler refuses to step otherwise."""
    if not parameters or any(parameter.grad is not None for parameter in parameters):
        yield
        return
    smallest = min(parameters, key=Tensor.numel)
    smallest.grad = torch.zeros_like(smallest)
    try:
        yield
    finally:
        smallest.grad = None


def _list_parameters(optimizer: Any) -> list[Tensor]:
    return [parameter for group in optimizer.param_groups for parameter in group["params"] if parameter.requires_grad]
