"""Lets a step of PyTorch's optimizers stand for several of a shared job: with a higher rate and a shorter momentum.

The values are changed only inside ``optimizer.step()``, and not during its closure. So schedulers, logs and checkpoints
have the script's own. :mod:`gradientmail_core.algorithms.job_rate` chooses them.
"""

import functools
import math
import numbers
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
from gradientmail_core.protocol.update_checks import Rate

_ADAM: Final = re.compile(r"_?(Fused|Paged|DeepSpeedCPU)?AdamW?(\d+bit|Fp8)?")
"""Those of PyTorch, DeepSpeed, bitsandbytes and torchao. Others, such as schedule-free ones, use betas differently."""
_OWN_RATE_KEYS: Final = frozenset({"d", "lr_max", "line_search_fn", "etas"})
"""Prodigy, D-Adaptation, schedule-free optimizers, L-BFGS and Rprop find their own rates, or keep them in a state."""


class _Step(threading.local):
    """The step that a thread is training, and the changed values: each with its group, its name and the script's."""

    def __init__(self) -> None:
        self.scaling = UNSCALED
        self.changed: list[tuple[dict[str, Any], str, object, object]] = []
        self.rates: dict[int, list[Rate | None]] | None = None
        """While they are watched: for each optimizer that has stepped, the rates of its groups."""


_step = _Step()
_guarded: "WeakSet[Optimizer]" = WeakSet()


def set_scaling(scaling: Scaling = UNSCALED) -> None:
    """Scale each optimizer step on this thread from now on."""
    _restore()  # a step that raises doesn't get to that
    _step.scaling = scaling if scaling.is_active else UNSCALED
    _step.rates = None
    # Each optimizer loads PyTorch's compiler. Until there is one, the hooks would only stop training for that import.
    if _step.scaling != UNSCALED and "torch._dynamo" in sys.modules:
        _register_hooks()


def watch_rates() -> None:
    """Note the rates of the optimizer steps on this thread, until the next :func:`set_scaling`."""
    _step.rates = {}
    if "torch._dynamo" in sys.modules:
        _register_hooks()


def find_rate() -> Rate | None:
    """Return the highest rate that was watched, with its scaling. None if some optimizer doesn't show its rate."""
    rates = [rate for groups in (_step.rates or {}).values() for rate in groups]
    known = [rate for rate in rates if rate is not None]
    if not known or len(known) < len(rates):
        return None
    return Rate(max(rate.value for rate in known), all(rate.is_adaptive for rate in known))


@functools.cache
def _register_hooks() -> None:
    # Hooks for all optimizers, because a plain loop doesn't name its own. A compiled step must not trace into them.
    register_optimizer_step_pre_hook(torch.compiler.disable(_begin_step))  # type: ignore[no-untyped-call]
    register_optimizer_step_post_hook(torch.compiler.disable(_restore))  # type: ignore[no-untyped-call]


def _begin_step(
    optimizer: Optimizer, args: tuple[object, ...], kwargs: dict[str, object]
) -> tuple[tuple[object, ...], dict[str, object]] | None:
    if _step.scaling == UNSCALED:
        _note_rates(optimizer)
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
    _note_rates(optimizer)


def _note_rates(optimizer: Optimizer) -> None:
    # Reading a rate that is on the GPU would end the capture of a CUDA graph.
    if _step.rates is not None and not (torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing()):  # type: ignore[no-untyped-call]
        _step.rates[id(optimizer)] = list(map(_read_rate, optimizer.param_groups))


def _read_rate(group: dict[str, Any]) -> Rate | None:
    if not isinstance(group.get("lr"), numbers.Real | torch.Tensor) or not _OWN_RATE_KEYS.isdisjoint(group):
        return None
    rate = float(group["lr"])
    if {"alpha", "centered", "momentum"} <= group.keys():  # RMSprop corrects no bias, and adds up its momentum
        rate /= max(math.sqrt(abs(1 - group["alpha"])) * (1 - group["momentum"]), 1e-6)
    return Rate(rate, is_adaptive="betas" in group or "eps" in group)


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
