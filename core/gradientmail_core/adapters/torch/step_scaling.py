"""Raises the learning rate and shortens the momentum of PyTorch's optimizers when nodes share a job's steps.

One step of a node then stands for several of the job. The values are changed only inside ``optimizer.step()``, and not
during its closure. So schedulers, logs and checkpoints have the script's own.
:mod:`gradientmail_core.algorithms.job.rate` chooses them.

Special cases (Devices):

* Prodigy's rate is scaled for the number of machines, and a machine that joins begins a new estimate of its step size.
  Other optimizers that find their own rate, and schedule-free ones, aren't scaled.
"""

import math
import numbers
import re
import sys
import threading
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import cache
from typing import Any, Final, NamedTuple, cast
from weakref import WeakKeyDictionary

import torch
from torch import Tensor
from torch.optim import SGD, Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook
from torch.utils.hooks import RemovableHandle

from gradientmail_core.adapters.torch.games import GameWatch
from gradientmail_core.adapters.torch.optimizer_step_hooks import reports_steps
from gradientmail_core.adapters.torch.optimizers import ModelOptimizers, is_wrapper, list_nested_optimizers
from gradientmail_core.algorithms.job.rate import UNSCALED, Scaling, compute_moment_factor
from gradientmail_core.events import logger
from gradientmail_core.protocol.update_checks import Rate

_ADAM: Final = re.compile(r"_?(Fused|Paged|DeepSpeedCPU)?AdamW?(\d+bit|Fp8)?")
"""The names of Adam in PyTorch, DeepSpeed, bitsandbytes and torchao.

Other optimizers, such as schedule-free ones, use betas differently.
"""
_OWN_RATE_KEYS: Final = frozenset({"d", "lr_max", "line_search_fn", "etas"})
"""Prodigy, D-Adaptation, schedule-free optimizers, L-BFGS and Rprop find their own rates, or keep them in a state."""
_untraced: Final[Callable[..., Any]] = torch.compiler.disable  # a compiled step must not trace into the hooks

JUMP_FACTOR: Final = 1.2
"""While Prodigy searches, its estimate ``d`` grows by more than this factor in a few steps. Later it only creeps."""
SETTLING_STEPS: Final = 10
"""After a jump, the second moment is nearly empty. Ten steps later, a step is only a third as long."""

_BIAS_CORRECTION_KEYS: Final = ("bias_correction", "correct_bias", "use_bias_correction")
"""With these keys of a parameter group, DeepSpeed, transformers and Prodigy turn the bias correction off."""
_BIASED_STEPS: Final = 1000
"""After this many steps, no bias is left even with a ``beta1`` of 0.99. A change then needs no rescaling."""


class FirstMoments:
    """Rescales Adam's first moments when ``beta1`` changes during training, so that the bias correction stays right.

    A shared job raises ``beta1`` to a power that depends on the number of nodes. This class remembers the power of each
    parameter's last step. A loaded state is assumed to have the power of the first step here.
    """

    def __init__(self) -> None:
        self._powers: dict[int, int] = {}  # by parameter, because ZeRO 3 steps a group in parts
        self._steps: dict[int, int] = {}
        self._first_power = 0

    def prepare_step(self, optimizer: Optimizer, group: dict[str, Any], power: int) -> None:
        """Before a step of a parameter group, rescale its first moments in place if the power of ``beta1`` changes.

        Args:
            group: The parameter group, which still has the script's own ``betas``.
            power: The power to which ``beta1`` is raised in the coming step.
        """
        self._first_power = self._first_power or power
        has_changed = self._powers or power != self._first_power
        if not (has_changed and all(group.get(name, True) for name in _BIAS_CORRECTION_KEYS)):
            return
        for parameter in group["params"]:
            key = id(parameter)
            state = optimizer.state.get(parameter, {})
            old_power = self._powers.get(key, self._first_power)
            self._powers[key] = power
            self._steps[key] = self._steps.get(key, 0) + 1 if state else 0
            if old_power == power or self._steps[key] > _BIASED_STEPS:
                continue
            moment = _find_moment(state)
            steps = state.get("step", group.get("step"))
            if moment is not None and steps is not None:
                # A fused optimizer has a state without a step after an overflow.
                steps = steps.clamp(min=1) if isinstance(steps, Tensor) else max(steps, 1)
                moment.detach().mul_(compute_moment_factor(group["betas"][0], steps, old_power, power))


def _find_moment(state: dict[str, Any]) -> Tensor | None:
    """Return Adam's first moment from a parameter's state, or its scales if bitsandbytes or torchao has quantized it.

    Returns None if the state has no such floating-point tensor.
    """
    moment = next((state[name] for name in ("absmax1", "max1", "state1", "exp_avg") if name in state), None)
    moment = getattr(moment, "_local_tensor", moment)  # the shard of a DTensor
    moment = getattr(moment, "scale", moment)
    return moment if type(moment) is Tensor and moment.is_floating_point() else None


@dataclass(frozen=True, slots=True)
class ProdigyScaling:
    """Follows the step size estimate of a Prodigy optimizer, and chooses its settings for a shared job's step.

    Prodigy is Adam with the learning rate ``lr`` times its own estimate ``d``.

    Attributes:
        estimate: The value of ``d`` at its last jump, which is a growth by more than ``JUMP_FACTOR``.
        jumped_at: The optimizer's step at that jump.
        step: The optimizer's current step.
    """

    estimate: float = 0.0
    jumped_at: int = 0
    step: int = 0

    def observe(self, group: Mapping[str, Any]) -> "ProdigyScaling":
        """Return a copy with the step of Prodigy's parameter ``group``, and with its ``d`` if that has jumped."""
        step = int(group.get("k", group.get("step", self.step + 1)))  # packages name it differently, or have none
        has_jumped = group["d"] > JUMP_FACTOR * self.estimate or step < self.step
        return ProdigyScaling(group["d"], step, step) if has_jumped else replace(self, step=step)

    def choose_values(self, group: Mapping[str, Any], scaling: Scaling) -> dict[str, object]:
        """Return the ``betas``, ``lr`` and ``d_coef`` that replace those of Prodigy's ``group`` during one step."""
        momentum, beta2 = group["betas"]
        d_coef = group["d_coef"]
        factor = scaling.choose_rate_factor()
        if not group.get("use_bias_correction"):
            # Its steps are longer until the second moment has filled, which must take as many of the job's as alone.
            beta2 **= scaling.stride
            # On stale weights, the longest ones overshoot. So they begin by cancelling the merge's factor.
            settled = min((self.step - self.jumped_at) / SETTLING_STEPS, 1.0)
            factor = settled * factor + (1 - settled) / math.sqrt(scaling.nodes)
            if group.get("safeguard_warmup"):  # the estimate would shrink with the factor
                d_coef = d_coef / factor
        return {"betas": (scaling.fade_momentum(momentum), beta2), "lr": group["lr"] * factor, "d_coef": d_coef}


def is_prodigy(optimizer: object, group: Mapping[str, Any]) -> bool:
    """Return whether the optimizer is of a class named ``Prodigy``, and the parameter group has Prodigy's settings."""
    has_settings = {"betas", "d", "d_coef"} <= group.keys()
    return has_settings and any(cls.__name__ == "Prodigy" for cls in type(optimizer).__mro__)


class _Change(NamedTuple):
    """A setting of a parameter group, such as ``lr``, that is replaced during an optimizer step."""

    group: dict[str, Any]
    name: str
    scaled_value: object
    script_value: object


class ScaledOptimizers:
    """Hooks PyTorch optimizers, so that they step with a higher learning rate and a shorter momentum in a shared job.

    The session calls :meth:`begin_step` and :meth:`end_step` around each training step, on the training thread. The
    script's own values are restored after each ``optimizer.step()``.

    Args:
        optimizers: The model's optimizers, which are hooked whichever thread steps them. With None, all optimizers that
            step on the training thread are hooked.
    """

    def __init__(self, optimizers: ModelOptimizers | None) -> None:
        self._optimizers = optimizers
        self._scaling = UNSCALED
        self._thread = threading.get_ident()
        self._hooks: WeakKeyDictionary[object, list[RemovableHandle]] = WeakKeyDictionary()
        # By the id of a parameter group, because DeepSpeed steps one at a time.
        self._changes: dict[int, list[_Change]] = {}
        self._rates: dict[int, Rate | None] = {}
        self._has_warned = False
        self._learning_rates: dict[int, float] = {}
        self._prodigies: WeakKeyDictionary[Optimizer, ProdigyScaling] = WeakKeyDictionary()
        self._moments = FirstMoments()
        self._games = GameWatch()

    def begin_step(self, scaling: Scaling) -> None:
        """Apply ``scaling`` to each optimizer step until :meth:`end_step`. Installs the hooks that are missing."""
        self._scaling = scaling
        self._rates = {}
        self._thread = threading.get_ident()
        if self._optimizers is not None and self._optimizers.ask_trainer is not None:
            self._add_hooks(self._optimizers.find())
        # A plain loop may make an optimizer at any time. The first one loads the compiler, so we needn't wait for that.
        elif self not in self._hooks and "torch._dynamo" in sys.modules:
            # This hook sees the steps of all optimizers. It is stored under this object, to be removed with the others.
            self._hooks[self] = [register_optimizer_step_pre_hook(_untraced(self._hook_if_own))]

    def end_step(self, *, is_last: bool = False) -> None:
        """Stop scaling, and restore the script's optimizer settings, also after a step that has raised.

        Args:
            is_last: Also remove all hooks from the optimizers.
        """
        self._scaling = UNSCALED
        self._rates = {}
        self._games.end_step()
        self._restore()
        while is_last and self._hooks:
            for hook in self._hooks.popitem()[1]:
                hook.remove()

    def find_rate(self) -> Rate | None:
        """Return the highest learning rate that the optimizers have used since :meth:`begin_step`, after scaling.

        Returns None if no optimizer has stepped, or if one doesn't show its rate, as Prodigy. Warns once if a step on
        CUDA has bypassed the hooks.
        """
        self._warn_if_unscaled()
        known = [rate for rate in self._rates.values() if rate is not None]
        if not known or len(known) < len(self._rates):
            return None
        return Rate(max(rate.value for rate in known), all(rate.is_adaptive for rate in known), self._games.is_game)

    def find_learning_rate(self) -> float | None:
        """Return the highest scaled ``lr`` since :meth:`begin_step`; None if no optimizer has shown a rate.

        Unlike :meth:`find_rate`, this doesn't allow for the longer steps of RMSprop.
        """
        return max((self._learning_rates[key] for key, rate in self._rates.items() if rate is not None), default=None)

    def _warn_if_unscaled(self) -> None:
        """Warn once if CUDA is in use and a step should have been scaled, but no hook has run, as in a CUDA graph."""
        if self._rates or self._has_warned or not self._scaling.is_active:
            return
        if torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
            self._has_warned = True
            logger.warning(
                "GradientMail: A step was made without the optimizer's hooks, as in a CUDA graph. So its learning rate "
                "doesn't follow the number of machines, and the model may end worse. Call optimizer.step() outside "
                "the graph."
            )

    def _hook_if_own(self, optimizer: Optimizer, *_: object) -> None:
        """Add the scaling hooks to an optimizer at its first step, if it trains this model.

        PyTorch calls this before each step of any optimizer. If the model's optimizers are unknown, an optimizer counts
        if it steps on the training thread.
        """
        if optimizer in self._hooks:
            return
        is_own = (optimizer in self._optimizers) if self._optimizers else (threading.get_ident() == self._thread)
        if is_own:
            self._add_hooks(list_nested_optimizers([optimizer]))
        self._hooks.setdefault(optimizer, [])  # so that it isn't examined again

    def _add_hooks(self, optimizers: list[Optimizer]) -> None:
        """Register hooks that scale an optimizer's settings before its step, and restore them afterwards.

        They are also restored before ``state_dict()``. Wrappers, optimizers that take no hooks, and those that have
        these hooks already are skipped.
        """
        for optimizer in optimizers:
            if reports_steps(optimizer) and not self._hooks.get(optimizer) and not is_wrapper(optimizer):
                self._games.add(optimizer)
                before = optimizer.register_step_pre_hook(_untraced(self._before_step))
                after = optimizer.register_step_post_hook(_untraced(self._after_step))
                self._hooks[optimizer] = [before, after, optimizer.register_state_dict_pre_hook(self._restore)]
                for hook in self._hooks[optimizer]:  # ahead of the script's, which may step a scheduler
                    cast(Any, hook.hooks_dict_ref()).move_to_end(hook.id, last=False)

    def _before_step(self, optimizer: Optimizer, args: tuple[object, ...], kwargs: dict[str, object]) -> object:
        """Pre-hook of ``optimizer.step()``: scale the optimizer's settings, except while the step's closure runs.

        Returns:
            New ``(args, kwargs)`` for the step with a wrapped closure, or None to leave the arguments unchanged.
        """
        self._scale(optimizer)
        has_positional_closure = len(args) == 2  # the first argument is the optimizer
        closure = args[1] if has_positional_closure else kwargs.get("closure")
        if not (self._scaling.is_active and callable(closure)):
            return None

        def run_unscaled(*args: object, **kwargs: object) -> object:
            self._restore(optimizer)  # a closure, such as Lightning's training_step, may log the rate or set it
            loss = closure(*args, **kwargs)
            self._scale(optimizer)
            return loss

        if has_positional_closure:
            return (args[0], run_unscaled), kwargs
        return args, kwargs | {"closure": run_unscaled}

    def _after_step(self, optimizer: Optimizer, *_: object) -> None:
        self._restore(optimizer)
        self._games.note_update(optimizer)

    def _scale(self, optimizer: Optimizer) -> None:
        """Put the scaled settings into each parameter group, and note the script's values and the resulting rate.

        Adam's first moments are rescaled too if its ``beta1`` changes.
        """
        self._restore(optimizer)  # the step of a subclass may call that of its base, and the hooks with it
        is_captured = torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing()  # type: ignore[no-untyped-call]
        for group in optimizer.param_groups:
            if not is_captured and (_is_adam(optimizer, group) or is_prodigy(optimizer, group)):
                self._moments.prepare_step(optimizer, group, self._scaling.momentum_power)
            values = self._choose_group_values(optimizer, group)
            self._changes[id(group)] = [_Change(group, name, value, group[name]) for name, value in values.items()]
            group.update(values)
            # Reading a rate that is on the GPU would end the capture of a CUDA graph.
            if not is_captured:
                rate = _read_rate(group)
                self._rates[id(group)] = rate
                self._learning_rates[id(group)] = 0.0 if rate is None else float(group["lr"])

    def _choose_group_values(self, optimizer: Optimizer, group: dict[str, Any]) -> dict[str, object]:
        """Return the settings that replace those of a parameter group in this step; empty if nothing is scaled.

        For Prodigy, this also notes the optimizer's current estimate.
        """
        if not is_prodigy(optimizer, group):
            return dict(_choose_standard_values(optimizer, group, self._scaling)) if self._scaling.is_active else {}
        first_group = optimizer.param_groups[0]  # Prodigy reads only its estimate, and needs the same lr in all groups
        prodigy = self._prodigies.get(optimizer, ProdigyScaling()).observe(first_group)
        self._prodigies[optimizer] = prodigy
        return prodigy.choose_values(group, self._scaling) if self._scaling.is_active else {}

    def _restore(self, optimizer: Optimizer | None = None, *_: object) -> None:
        """Put the script's own settings back into the parameter groups of ``optimizer``, or of all optimizers."""
        group_ids = list(self._changes) if optimizer is None else map(id, optimizer.param_groups)
        for group_id in group_ids:
            for group, name, scaled_value, script_value in self._changes.pop(group_id, ()):
                if group[name] is scaled_value:  # otherwise a hook has set a new one
                    group[name] = script_value


def _read_rate(group: dict[str, Any]) -> Rate | None:
    """Return a parameter group's learning rate, and whether the optimizer is adaptive.

    RMSprop's rate is raised to the length of its steps. Returns None if the group has no numeric ``lr``, or if the
    optimizer finds its own rate.
    """
    if not isinstance(group.get("lr"), numbers.Real | torch.Tensor) or not _OWN_RATE_KEYS.isdisjoint(group):
        return None
    rate = float(group["lr"])
    if {"alpha", "centered", "momentum"} <= group.keys():  # RMSprop corrects no bias, and adds up its momentum
        rate /= max(math.sqrt(abs(1 - group["alpha"])) * (1 - group["momentum"]), 1e-6)
    return Rate(rate, is_adaptive="betas" in group or "eps" in group)


def _is_adam(optimizer: Optimizer, group: dict[str, Any]) -> bool:
    """Return whether the optimizer is a known variant of Adam or AdamW, and the parameter group has ``betas``."""
    return "betas" in group and _is_adam_class(cast(type, type(optimizer)))


@cache
def _is_adam_class(kind: type) -> bool:
    return any(_ADAM.fullmatch(cls.__name__) for cls in kind.__mro__)


def _choose_standard_values(
    optimizer: Optimizer, group: dict[str, Any], scaling: Scaling
) -> Iterator[tuple[str, object]]:
    """Yield the name and the scaled value of each setting that changes in a parameter group, except for Prodigy.

    Adam gets a shorter ``beta1``, and SGD a shorter momentum. The learning rate is raised if the nodes together are
    faster than one, unless the optimizer finds its own rate.
    """
    if _is_adam(optimizer, group):
        momentum, *others = group["betas"]
        yield "betas", (scaling.fade_momentum(momentum), *others)
    if scaling.nodes <= 1 or group.get("lr") is None or not _OWN_RATE_KEYS.isdisjoint(group):
        return
    factor = scaling.choose_rate_factor()
    if isinstance(optimizer, SGD) and 0 < group["momentum"] < 1:
        faded = scaling.fade_momentum(group["momentum"])
        yield "momentum", faded
        yield "dampening", 1 - (1 - group["dampening"]) * scaling.weigh_gradient(group["momentum"])
        if group["nesterov"]:  # its step has the momentum as a factor once more
            factor /= 1 - group["momentum"] + faded
    yield "lr", group["lr"] * factor
