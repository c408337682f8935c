"""Notices a loop that runs its model to make its own training data, as in reinforcement learning."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

import torch
from torch import Tensor, nn
from torch.nn.modules.module import register_module_forward_pre_hook

from gradientmail_core.adapters.instances import find_instances

ACTING_STEPS: Final = 3
"""The watched steps in which a model must act to count. An evaluation at intervals may hit two by chance."""


class ActingWatch:
    """Watches a few steps for a model that *acts*: it runs without gradients first, on other inputs than it trains on.

    A DQN chooses an action for one state in this way, and then trains on a batch from its memory. An evaluation comes
    after the training, or only now and then. A teacher's or a generator's pass has the shapes of the training's.
    """

    def __init__(self, module: nn.Module) -> None:
        self._module = module
        self._steps = 0
        self._trained_shapes: set[object] = set()
        self._acted_shapes: list[object] = []
        """For each watched step that began without gradients, the shapes of the model's first inputs."""
        compiler = sys.modules.get("torch._dynamo.eval_frame")
        self._is_compiled = compiler is not None and bool(find_instances(compiler.OptimizedModule))
        """A compiled model isn't watched, because PyTorch warns of hooks there."""

    @property
    def acts(self) -> bool:
        """Whether the model has acted in enough steps to be sure."""
        return sum(shapes not in self._trained_shapes for shapes in self._acted_shapes) >= ACTING_STEPS

    @contextmanager
    def step(self) -> Iterator[None]:
        """Enclose a step of the loop. Steps 3, 5, 9, 17 and so on are watched: an agent acts at random at first."""
        self._steps += 1
        if self._is_compiled or self._steps < 3 or (self._steps - 1).bit_count() != 1:
            yield
            return
        calls = 0

        def note_call(module: nn.Module, inputs: tuple[object, ...]) -> None:
            nonlocal calls
            if module is not self._module:
                return
            calls += 1
            shapes = tuple(tuple(value.shape) for value in inputs if isinstance(value, Tensor))
            if torch.is_grad_enabled():
                self._trained_shapes.add(shapes)
            elif calls == 1:
                self._acted_shapes.append(shapes)

        with register_module_forward_pre_hook(note_call):
            yield
