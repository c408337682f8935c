"""Tells the recorder about gradients and the optimizers' steps. In a still run, those steps change nothing."""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable
from typing import Any

from .hooks import MLX_LOOP, TORCH_LOOP, around, wrapped
from .loop_probes import LoopProbes
from .recorder import Recorder, find_numbers
from .trainer_probes import count_iterations

SETTINGS = ("weight_decay", "momentum", "beta1", "beta2", "eps")
"""Besides the rate, a script may change these from step to step."""


class OptimizerProbes:
    """Patches PyTorch and MLX to log each optimizer step with its learning rate, and updates of moving averages.

    In a still run, a step logs its gradient and leaves the weights unchanged. ``changes`` maps a module's name to the
    function that patches it.
    """

    def __init__(self, recorder: Recorder, loops: LoopProbes) -> None:
        self._recorder = recorder
        self._loops = loops
        self._has_gradients = False
        self.changes: dict[str, Callable[[Any], None]] = {
            "torch": self._watch_torch,
            "torch.amp.grad_scaler": self._watch_loss_scale,
            "mlx.nn": self._watch_mlx_gradients,
            "mlx.optimizers.optimizers": self._watch_mlx_optimizers,
            "diffusers.training_utils": lambda module: self._log_calls(module.EMAModel, "step", "average"),
            "lightning.pytorch": self._watch_swa,
            "pytorch_lightning": self._watch_swa,
        }

    def _watch_torch(self, torch: Any) -> None:
        """Patch PyTorch to log optimizer steps, a loop's backward passes, plateau cuts and weight averaging."""
        self._recorder.memory.watch_resets(torch)
        self._watch_optimizers(torch)
        self._log_calls(torch.optim.lr_scheduler.ReduceLROnPlateau, "_reduce_lr", "plateau")
        self._log_calls(torch.optim.swa_utils.AveragedModel, "update_parameters", "average")

        @around(torch.autograd, "backward")
        def backward(original_fn: Any, tensors: Any, *args: Any, **kwargs: Any) -> Any:
            self._has_gradients = True
            self._loops.note_gradient(getattr(tensors, "_unscaled", tensors))
            return original_fn(tensors, *args, **kwargs)

    def _watch_optimizers(self, torch: Any) -> None:
        """Patch the ``step`` of all PyTorch optimizers to log an update. In a still run, it only logs the gradient.

        The logged rates are the script's. A job may raise them within a step, but only for the model that it merges.
        """
        recorder = self._recorder
        make_hooked_environment = torch.optim.Optimizer.profile_hook_step
        has_stepped_model = False
        rates_in_step: list[float] = []

        def within_hooks(original_fn: Any, optimizer: Any, *args: Any, **kwargs: Any) -> Any:
            """Run inside the optimizer's step hooks: read the rates, then step, or only log the gradient."""
            rates_in_step[:] = _read_rates(optimizer)
            if not recorder.orders.is_still or recorder.model is None:
                return original_fn(optimizer, *args, **kwargs)
            closure = args[0] if args else kwargs.get("closure")
            with torch.enable_grad():
                loss = closure() if callable(closure) else None
            if _find_stepped_ids(optimizer) and not self._loops.is_idling:
                self._loops.note_gradient()
                recorder.note_gradient(recorder.weights.describe_torch(optimizer))
            return loss

        def around_hooks(original_fn: Any, optimizer: Any, *args: Any, **kwargs: Any) -> Any:
            """Run outside of the optimizer's step hooks, and log the update afterwards."""
            if self._has_gradients:  # FSDP and DeepSpeed make a step with zeros to create the optimizer's state
                self._require_training(TORCH_LOOP)
            # A plain loop's position goes back in a hook, if a lost machine's steps turn up after its last one.
            step = recorder.find_step() if self._loops.is_training else None
            try:
                return original_fn(optimizer, *args, **kwargs)
            finally:  # after SIGTERM, a hook exits when the step is made
                log_update(optimizer, step)

        def log_update(optimizer: Any, step: int | None) -> None:
            nonlocal has_stepped_model
            if recorder.model is None or self._loops.is_idling:
                return
            stepped_ids = _find_stepped_ids(optimizer)
            if not stepped_ids:
                return
            steps_model = not stepped_ids.isdisjoint(map(id, getattr(recorder.model, "parameters", tuple)()))
            has_stepped_model |= steps_model  # otherwise it may step master weights
            rates = rates_in_step if has_stepped_model and not steps_model else _read_rates(optimizer)
            self._note_update(rates, _read_settings(optimizer), "initial_lr" in optimizer.param_groups[0], step)

        torch.optim.Optimizer.profile_hook_step = staticmethod(
            lambda step: wrapped(make_hooked_environment(wrapped(step, within_hooks)), around_hooks)
        )

    def _watch_loss_scale(self, module: Any) -> None:
        """Patch ``GradScaler`` to log the steps that it skips after an overflow, and to keep the unscaled loss."""
        recorder = self._recorder

        @around(module.GradScaler, "scale")
        def scale(original_fn: Any, scaler: Any, outputs: Any) -> Any:
            scaled = original_fn(scaler, outputs)
            if scaler.is_enabled() and hasattr(scaled, "detach"):
                recorder.weights.is_scaled = True
                scaled._unscaled = outputs.detach()
            return scaled

        @around(module.GradScaler, "step")
        def step(original_fn: Any, scaler: Any, optimizer: Any, *args: Any, **kwargs: Any) -> Any:
            if recorder.model is None or not scaler.is_enabled():
                return original_fn(scaler, optimizer, *args, **kwargs)
            number = recorder.find_step()
            result = original_fn(scaler, optimizer, *args, **kwargs)
            if any(scaler._found_inf_per_device(optimizer).values()):
                self._loops.note_step()
                recorder.note("overflow", step=number, rates=_read_rates(optimizer), settings=_read_settings(optimizer))
            return result

    def _watch_mlx_gradients(self, module: Any) -> None:
        """Patch MLX's ``nn.value_and_grad``, so that the function that it returns logs each batch and loss."""
        recorder = self._recorder

        def compute(original_fn: Any, *args: Any, **kwargs: Any) -> Any:
            self._loops.note_gradient()
            if recorder.model is not None and not self._loops.is_training:
                batch = tuple(argument for argument in (*args, kwargs) if not isinstance(argument, module.Module))
                recorder.note_batch(batch, count_iterations()[1])
            value, gradients = original_fn(*args, **kwargs)
            if recorder.model is not None:
                recorder.note_loss(value[0] if isinstance(value, tuple) else value)
            return value, gradients

        around(module, "value_and_grad")(
            lambda original_fn, *args, **kwargs: functools.partial(compute, original_fn(*args, **kwargs))
        )

    def _watch_mlx_optimizers(self, module: Any) -> None:
        """Patch MLX's optimizers to log each update. In a still run, they log the gradient and keep the old weights."""
        recorder = self._recorder

        @around(module.Optimizer, "apply_gradients")
        def step(original_fn: Any, optimizer: Any, gradients: Any, parameters: Any) -> Any:
            self._require_training(MLX_LOOP)
            if recorder.model is None or self._loops.is_idling:
                return original_fn(optimizer, gradients, parameters)
            if recorder.orders.is_still:
                self._loops.note_gradient()
                recorder.note_gradient(recorder.weights.describe_mlx(gradients))
            recorder.mlx_optimizers[id(optimizer)] = optimizer
            result = original_fn(optimizer, gradients, parameters)  # it also advances the schedule
            self._note_update([float(optimizer.state.get("learning_rate", 0))], {}, bool(optimizer._schedulers))
            if recorder.orders.is_still:
                return sys.modules["mlx.utils"].tree_map(lambda _, old: old, result, parameters)
            return result

    def _note_update(
        self, rates: list[float], settings: dict[str, list[float]], has_scheduler: bool, step: int | None = None
    ) -> None:
        """Log an optimizer step as an ``update`` event.

        Args:
            rates: The learning rate of each parameter group.
            settings: Weight decay, momentum and similar values of the groups, by name.
            step: The step's number. By default the one in progress.
        """
        self._loops.note_step()
        step = step or self._recorder.find_step()
        is_catching_up = self._loops.is_catching_up or self._loops.guesses_rate
        self._recorder.note(
            "update",
            step=step,
            rates=rates,
            settings=settings,
            has_scheduler=has_scheduler,
            is_catching_up=is_catching_up,
        )

    def _require_training(self, lines: str) -> None:
        """Exit the stock run's process if an optimizer steps in a loop that GradientMail can't share.

        Args:
            lines: The code that the user must add, for the error message.
        """
        if not self._recorder.may_step and not self._recorder.orders.is_shared:
            self._recorder.stop(
                "An optimizer began to step in a loop that can't join a run by itself. "
                f"Add these lines to it, and compare again:\n\n{lines}"
            )

    def _watch_swa(self, module: Any) -> None:
        """Patch Lightning's ``StochasticWeightAveraging`` to log each update of its average."""
        swa = module.callbacks.StochasticWeightAveraging
        self._log_calls(swa, "update_parameters", "average")
        swa.update_parameters = staticmethod(swa.update_parameters)

    def _log_calls(self, owner: object, name: str, kind: str) -> None:
        """Patch ``owner.name`` to log an event of this ``kind`` at each call during a training."""

        @around(owner, name)
        def count(original_fn: Any, *args: Any, **kwargs: Any) -> Any:
            if self._recorder.model is not None:
                self._recorder.note(kind, step=self._recorder.find_step())
            return original_fn(*args, **kwargs)


def _find_stepped_ids(optimizer: Any) -> set[int]:
    """Return the ``id`` of each parameter that an optimizer's step updates: those with a gradient."""
    if getattr(optimizer, "found_inf", None):  # a fused optimizer is called despite an overflow, and skips the step
        return set()
    return {
        id(parameter) for group in optimizer.param_groups for parameter in group["params"] if parameter.grad is not None
    }


def _read_rates(optimizer: Any) -> list[float]:
    """Return the learning rate of each parameter group of a PyTorch optimizer, or 0 for a group without one."""
    return [float(group.get("lr") or 0) for group in optimizer.param_groups]


def _read_settings(optimizer: Any) -> dict[str, list[float]]:
    """Return the weight decay, momentum, betas and eps of an optimizer, each as a list over the groups that have it."""
    settings: dict[str, list[float]] = {}
    for group in optimizer.param_groups:
        values = {**group, **{f"beta{number}": beta for number, beta in enumerate(group.get("betas") or (), 1)}}
        for name, value in find_numbers({name: values.get(name) for name in SETTINGS}).items():
            settings.setdefault(name, []).append(value)
    return settings
