"""Lets a step of PyTorch's optimizers stand for several of a shared job: with a higher rate and a shorter momentum.

The values are changed only inside ``optimizer.step()``, and not during its closure. So schedulers, logs and checkpoints
have the script's own. :mod:`gradientmail_core.algorithms.job_rate` chooses them.
"""

import functools
import re
import sys
import threading
from collections.abc import Callable, Iterator
from typing import Any, Final
from weakref import WeakSet

import torch
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from gradientmail_core.algorithms.job_rate import UNSCALED, Scaling

_ADAM: Final = re.compile(r"_?(Fused|Paged|DeepSpeedCPU)?AdamW?(\d+bit|Fp8)?")
"""Those of PyTorch, DeepSpeed, bitsandbytes and torchao. Others, such as schedule-free ones, use betas differently."""
_OWN_RATE_KEYS: Final = frozenset({"d", "lr_max", "line_search_fn", "etas"})
"""Prodigy, D-Adaptation, schedule-free optimizers, L-BFGS and Rprop find their own rates, or keep them in a state."""


class _Step(threading.local):
    """The step that a thread is training, and the changed values: each with its group, its name and the script's."""

    def __init__(self) -> None:
        self.scaling = UNSCALED
        self.changed: list[tuple[dict[str, Any], str, object, object]] = []


_step = _Step()
_guarded: "WeakSet[Optimizer]" = WeakSet()


def set_scaling(scaling: Scaling = UNSCALED) -> None:
    """Scale each optimizer step on this thread from now on."""
    _restore()  # a step that raises doesn't get to that
    _step.scaling = scaling if scaling.is_active else UNSCALED
    # Each optimizer loads PyTorch's compiler. Until there is one, the hooks would only stop training for that import.
    if _step.scaling != UNSCALED and "torch._dynamo" in sys.modules:
        _register_hooks()


@functools.cache
def _register_hooks() -> None:
    # Hooks for all optimizers, because a plain loop doesn't name its own. A compiled step must not trace into them.
    register_optimizer_step_pre_hook(torch.compiler.disable(_begin_step))  # type: ignore[no-untyped-call]
    register_optimizer_step_post_hook(torch.compiler.disable(_restore))  # type: ignore[no-untyped-call]


def _begin_step(
    optimizer: Optimizer, args: tuple[object, ...], kwargs: dict[str, object]
) -> tuple[tuple[object, ...], dict[str, object]] | None:
    if _step.scaling == UNSCALED:
        return None
    if optimizer not in _guarded:  # a checkpoint may be saved in a hook, or after an error
        _guarded.add(optimizer)
        optimizer.register_state_dict_pre_hook(_restore)
    _scale(optimizer)
    if callable(closure := kwargs.get("closure")):
        return args, kwargs | {"closure": functools.partial(_run_unscaled, optimizer, closure)}
    if len(args) == 2 and callable(closure := args[1]):
        return (args[0], functools.partial(_run_unscaled, optimizer, closure)), kwargs
    return None


def _run_unscaled(optimizer: Optimizer, closure: Callable[..., object], *args: object, **kwargs: object) -> object:
    """Run a closure, such as Lightning's ``training_step``, which may log the rate or set it."""
    _restore()
    loss = closure(*args, **kwargs)
    _scale(optimizer)
    return loss


def _scale(optimizer: Optimizer) -> None:
    _restore()  # the step of a subclass may call that of its base, and the hooks with it
    for group in optimizer.param_groups:
        for name, value in _choose_values(optimizer, group, _step.scaling):
            _step.changed.append((group, name, value, group[name]))
            group[name] = value


def _choose_values(optimizer: Optimizer, group: dict[str, Any], scaling: Scaling) -> Iterator[tuple[str, object]]:
    momentum, *others = group.get("betas") or (group.get("momentum") or group.get("beta1") or 0.0,)
    if "betas" in group and _ADAM.fullmatch(type(optimizer).__name__):
        momentum = scaling.fade_momentum(momentum)
        yield "betas", (momentum, *others)
    if scaling.nodes > 1 and group.get("lr") is not None and _OWN_RATE_KEYS.isdisjoint(group):
        yield "lr", group["lr"] * scaling.choose_rate_factor(momentum if isinstance(momentum, int | float) else None)


def _restore(*_: object) -> None:
    changed, _step.changed = _step.changed, []
    for group, name, value, own in changed:
        if group[name] is value:  # otherwise a hook has set a new one
            group[name] = own
