"""Finds and updates the moving averages of PyTorch and diffusers that a script's loop updates in each step."""

import ast
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from gradientmail_core.adapters.script_reader.expression import compute


@dataclass(frozen=True, slots=True)
class LoopAverage:
    """A moving average of weights that a script's loop updates, with one interface for PyTorch's and diffusers'.

    Attributes:
        average: PyTorch's ``AveragedModel``, or the ``EMAModel`` of diffusers.
        source: The model, or the list of parameters, that is averaged.
    """

    average: Any
    source: Any

    def count_updates(self) -> int:
        """Return how often the moving average has been updated so far."""
        return int(self.average.n_averaged if hasattr(self.average, "n_averaged") else self.average.optimization_step)

    def update(self, times: int) -> None:
        """Update the moving average ``times`` times with the model's current weights."""
        for _ in range(times):
            if hasattr(self.average, "n_averaged"):
                self.average.update_parameters(self.source)
            else:  # it may be offloaded between its updates
                self.average.step([parameter.to(shadow.device) for parameter, shadow in self._pair_parameters()])

    def list_trained(self) -> list[Any]:
        """Return the moving average's tensors that belong to trainable parameters."""
        return [shadow for parameter, shadow in self._pair_parameters() if parameter.requires_grad]

    def _pair_parameters(self) -> Iterator[tuple[Any, Any]]:
        """Return pairs of a model's parameter and the tensor that holds its moving average."""
        holders = self.source, getattr(self.average, "shadow_params", self.average)
        parameters, shadows = (holder.parameters() if hasattr(holder, "parameters") else holder for holder in holders)
        return zip(parameters, shadows, strict=False)


def find_averages(loop: ast.AST, values: Mapping[str, object]) -> Iterator[LoopAverage]:
    """Yield the moving averages that a loop's source updates with ``update_parameters(model)`` or ``step(...)``.

    Updates in an inner loop, or under a test with ``%``, are left out.

    Args:
        values: The script's variables by name.
    """
    for node in ast.iter_child_nodes(loop):
        match node:
            case ast.For() | ast.While():
                pass
            case ast.If(test=test) if "%" in ast.unparse(test):
                pass
            case ast.Call(func=ast.Attribute(value=owner, attr="update_parameters" | "step"), args=[argument]):
                source = ast.parse(ast.unparse(argument).removesuffix(".parameters()"), mode="eval").body
                with suppress(Exception):  # it may exist only with some flag
                    average = LoopAverage(compute(owner, values.__getitem__), compute(source, values.__getitem__))
                    average.count_updates()  # raises for other objects that have a step(), such as a gradient scaler
                    yield average
            case _:
                yield from find_averages(node, values)
