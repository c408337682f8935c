"""Lets Adam's momentum fade with the steps of a shared job, as the learning rate schedule follows them.

With ``beta1=0.9``, Adam averages the gradients of its last ten steps. If four nodes share a job, those lie forty of the
job's steps apart, so each node would follow directions that the merged model has long left. A step that stands for
``n`` of the job's therefore uses ``beta1**n``, as the scaling rule for larger batches does (arXiv 2205.10287).

The value is changed only inside ``optimizer.step()``, so schedulers and checkpoints have the script's own.
"""

import functools
import re
import sys
import threading
from typing import Any, Final
from weakref import WeakSet

import torch
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

MAX_STRIDE: Final = 4
"""A ``beta1`` of 0.9 then becomes 0.66. A lower one would hardly smooth the gradients any more."""

_ADAM: Final = re.compile(r"_?(Fused|Paged|DeepSpeedCPU)?AdamW?(\d+bit|Fp8)?")
"""Those of PyTorch, DeepSpeed, bitsandbytes and torchao. Others, such as schedule-free ones, use betas differently."""


class _Step(threading.local):
    """The step that a thread is training, and the parameter groups whose betas are changed, with the script's."""

    def __init__(self) -> None:
        self.stride = 1
        self.changed: list[tuple[dict[str, Any], Any]] = []


_step = _Step()
_guarded: "WeakSet[Optimizer]" = WeakSet()


def set_stride(stride: int) -> None:
    """Say for how many steps of a job each optimizer step on this thread stands from now on. 1 changes nothing."""
    _restore_betas()  # a step that raises doesn't get to that
    _step.stride = min(stride, MAX_STRIDE)
    # Each optimizer loads PyTorch's compiler. Until there is one, the hooks would only stop training for that import.
    if stride > 1 and "torch._dynamo" in sys.modules:
        _register_hooks()


@functools.cache
def _register_hooks() -> None:
    # Hooks for all optimizers, because a plain loop doesn't name its own. A compiled step must not trace into them.
    register_optimizer_step_pre_hook(torch.compiler.disable(_shorten_momentum))  # type: ignore[no-untyped-call]
    register_optimizer_step_post_hook(torch.compiler.disable(_restore_betas))  # type: ignore[no-untyped-call]


def _shorten_momentum(optimizer: Optimizer, *_: object) -> None:
    _restore_betas()  # the step of a subclass may call that of its base, and the hooks with it
    if _step.stride > 1 and _ADAM.fullmatch(type(optimizer).__name__):
        if optimizer not in _guarded:  # a checkpoint may be saved in a hook, or after an error in a closure
            _guarded.add(optimizer)
            optimizer.register_state_dict_pre_hook(_restore_betas)
        _step.changed = [(group, group["betas"]) for group in optimizer.param_groups if "betas" in group]
        for group, (first, *others) in _step.changed:
            group["betas"] = (first**_step.stride, *others)


def _restore_betas(*_: object) -> None:
    changed, _step.changed = _step.changed, []
    for group, betas in changed:
        group["betas"] = betas
