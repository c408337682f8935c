"""Raises the learning rate and shortens the momentum of MLX's optimizers when nodes share a job's steps.

One step of a node then stands for several of the job. A compiled step would keep the numbers of its first call. So the
factors are an array in the optimizer's state, which is an input of such a step. They are there only during the step,
and the script's own values stay where they are.
"""

from collections.abc import Iterable
from typing import Any, Final
from weakref import WeakKeyDictionary, WeakSet

import mlx.core as mx
from mlx.nn import Module
from mlx.optimizers import SGD, Adam, MultiOptimizer, Optimizer
from mlx.utils import tree_flatten

from gradientmail_core.adapters.instances import find_instances
from gradientmail_core.algorithms.job.rate import Scaling, compute_moment_factor
from gradientmail_core.protocol.update_checks import Rate

KEY: Final = "gradientmail_scaling"
"""The entry of an optimizer's state that holds the result of :func:`_choose_factors` during a step."""
UNCORRECTED_RATE_FACTOR: Final = 5.0
"""MLX's optimizers correct no bias by default, so the steps of a fresh one are about this multiple of its rate."""


class ScaledOptimizers:
    """Patches MLX optimizers, so that they step with a higher learning rate and a shorter momentum in a shared job.

    The session calls :meth:`begin_step` and :meth:`end_step` around each training step, on the training thread.

    Args:
        named: The trainer's optimizers. A plain loop names none, and then the heap is searched.
        module: The model. Of the optimizers that the search finds, only those that train it are scaled. With None, all
            are.
    """

    def __init__(self, named: Iterable[Optimizer], module: Module | None = None) -> None:
        self._optimizers = WeakSet(named)
        self._module = module
        # Optimizers from the heap that haven't stepped yet. None while the search is still to come.
        self._candidates: WeakSet[Optimizer] | None = WeakSet() if self._optimizers else None
        self._powers: WeakKeyDictionary[Optimizer, int] = WeakKeyDictionary()

    def begin_step(self, scaling: Scaling) -> None:
        """Apply ``scaling`` to each optimizer step until :meth:`end_step`.

        If Adam's ``beta1`` changes, its first moments are rescaled, so that its bias correction stays right.
        """
        if self._candidates is None and scaling.is_active:
            self._candidates = WeakSet(
                candidate for candidate in find_instances(Optimizer) if not isinstance(candidate, MultiOptimizer)
            )
        self.end_step()
        power = scaling.momentum_power if scaling.nodes > 1 else 1
        for optimizer in self._optimizers:
            old_power = self._powers.get(optimizer, power)
            self._powers[optimizer] = power
            if old_power != power and isinstance(optimizer, Adam) and optimizer.bias_correction:
                factor = compute_moment_factor(optimizer.betas[0], mx.maximum(optimizer.step, 1), old_power, power)
                _rescale_moments(optimizer.state, factor)
            if scaling.nodes > 1 and "learning_rate" in optimizer.state:
                _patch_step(optimizer, scaling)

    def end_step(self, *, is_last: bool = False) -> None:
        """Remove the scaling from the optimizers, and adopt newly found optimizers that turn out to train the model.

        ``is_last`` makes no difference in MLX.
        """
        if self._candidates:  # only their first step shows what they train
            stepped = set(filter(_has_stepped, self._candidates))
            self._optimizers.update(
                candidate for candidate in stepped if self._module is None or _trains(candidate, self._module)
            )
            self._candidates -= stepped
            self._powers.update(dict.fromkeys(stepped, 1))
        for optimizer in self._optimizers:
            if optimizer.state.pop(KEY, None) is not None:
                vars(optimizer).pop("apply_single", None)

    def find_rate(self) -> Rate | None:
        """Return the highest learning rate of the step that was just made, after scaling; None if it is unknown.

        The rate of an optimizer without bias correction is multiplied by ``UNCORRECTED_RATE_FACTOR``.
        """
        optimizers = list(self._optimizers)
        if not optimizers or any("learning_rate" not in optimizer.state for optimizer in optimizers):
            return None
        fastest = max(optimizers, key=_read_rate)
        is_adaptive = not any(isinstance(optimizer, SGD) for optimizer in optimizers)
        return Rate(_read_rate(fastest), is_adaptive)

    def find_learning_rate(self) -> float | None:
        """Return the optimizers' highest learning rate, after scaling; None if none has one.

        Unlike :meth:`find_rate`, this doesn't allow for a missing bias correction.
        """
        rates = (_read_learning_rate(optimizer) for optimizer in self._optimizers if "learning_rate" in optimizer.state)
        return max(rates, default=None)


def _has_stepped(optimizer: Optimizer) -> bool:
    """Return whether an optimizer holds state for single parameters, which it gets at its first step."""
    return any(isinstance(value, dict | list) for value in optimizer.state.values())


def _trains(optimizer: Optimizer, module: Module) -> bool:
    """Return whether ``optimizer`` seems to train ``module``, or a part of it.

    MLX's optimizers hold no parameters, so the names in their state are compared with the module's. A state without
    such names counts as a match.
    """
    suffixes = tuple({f".{key.rpartition('.')[0]}" for key in dict(tree_flatten(optimizer.state)) if "." in key})
    return not suffixes or any(f".{name}".endswith(suffixes) for name in dict(tree_flatten(module.parameters())))


def _read_learning_rate(optimizer: Any) -> float:
    """Return the optimizer's learning rate, times the job's factor if the optimizer is being scaled."""
    factor = optimizer.state[KEY].tolist()[0] if KEY in optimizer.state else 1.0
    return float(factor * optimizer.state["learning_rate"].item())


def _read_rate(optimizer: Any) -> float:
    """Return the optimizer's scaled learning rate, times ``UNCORRECTED_RATE_FACTOR`` if it corrects no bias."""
    rate = _read_learning_rate(optimizer)
    return rate if getattr(optimizer, "bias_correction", False) else UNCORRECTED_RATE_FACTOR * rate


def without_scaling(state: Any) -> Any:
    """Return an optimizer's state without the scaling factors that it holds during a step of a shared job.

    The dictionaries and lists are new, and the arrays are shared.
    """
    if isinstance(state, dict):
        return {name: without_scaling(value) for name, value in state.items() if name != KEY}
    return list(map(without_scaling, state)) if isinstance(state, list) else state


def _rescale_moments(state: object, factor: mx.array) -> None:
    """Multiply all first moments in Adam's nested ``state`` by ``factor``.

    The dictionaries are changed in place, because a compiled step holds them.
    """
    if isinstance(state, dict) and isinstance(state.get("m"), mx.array):
        state["m"] = (state["m"] * factor).astype(state["m"].dtype)
    elif isinstance(state, dict | list | tuple):
        for part in state.values() if isinstance(state, dict) else state:
            _rescale_moments(part, factor)


def _choose_factors(optimizer: Any, scaling: Scaling) -> list[float]:
    """Return the numbers with which one step of the optimizer is scaled.

    Returns:
        The factor of the learning rate. For Adam, its two new betas follow. For SGD with momentum, its new momentum and
        the weight of the gradient follow.
    """
    factor = scaling.choose_rate_factor()
    if isinstance(optimizer, SGD) and 0 < optimizer.momentum < 1:
        return [factor, scaling.fade_momentum(optimizer.momentum), scaling.weigh_gradient(optimizer.momentum)]
    if not isinstance(optimizer, Adam):
        return [factor]
    faded_beta1 = scaling.fade_momentum(optimizer.betas[0])
    beta2 = optimizer.betas[1]
    # MLX's Adam takes longer steps until its second moment has filled, which must take as many of the job's as alone.
    faded_beta2 = beta2**scaling.stride
    if not optimizer.bias_correction:
        return [factor, faded_beta1, faded_beta2]
    if not getattr(optimizer, "_schedulers", None):  # its counter has only this node's steps, and corrects for them
        return [factor, faded_beta1, beta2]
    step = int(optimizer.step.item()) + 1
    return [factor * ((1 - beta2**step) / (1 - faded_beta2**step)) ** 0.5, faded_beta1, faded_beta2]


def _fade_velocity(optimizer: Any, velocity: mx.array, gradient: mx.array) -> Any:
    """Return the velocity to give SGD, so that its unchanged update rule acts as with the shortened momentum.

    SGD's momentum itself can't be replaced, because it can't be an array.
    """
    _, faded, weight = optimizer.state[KEY]
    return (faded * velocity + (weight - 1) * (1 - optimizer.dampening) * gradient) / optimizer.momentum


def _patch_step(optimizer: Any, scaling: Scaling) -> None:
    """Put the scaling factors into the optimizer's state, and replace its ``apply_single`` with one that uses them."""
    optimizer.state[KEY] = mx.array(_choose_factors(optimizer, scaling))
    original_apply_single = optimizer.apply_single

    def apply_single(gradient: mx.array, parameter: mx.array, state: dict[str, Any]) -> mx.array:
        """Update one parameter with the scaled learning rate and momentum, and restore the script's own values."""
        rate = optimizer.state["learning_rate"]
        betas = getattr(optimizer, "betas", None)
        factor, *faded = optimizer.state[KEY]
        dtypes = {name: value.dtype for name, value in state.items()} if faded else {}
        if faded and isinstance(optimizer, SGD):
            state["v"] = _fade_velocity(optimizer, state["v"], gradient + optimizer.weight_decay * parameter)
            faded = []  # SGD has no betas to replace

        optimizer.state["learning_rate"] = rate * factor
        if faded:
            vars(optimizer)["betas"] = faded
        try:
            stepped: mx.array = original_apply_single(gradient, parameter, state)
        finally:
            optimizer.state["learning_rate"] = rate
            if faded:
                vars(optimizer)["betas"] = betas

        # The factors are fp32, and would widen the state and the parameter.
        state.update({name: state[name].astype(dtype) for name, dtype in dtypes.items()})
        return stepped.astype(parameter.dtype)

    optimizer.apply_single = apply_single
