"""The plugins with which tests are parametrized."""

from collections.abc import Sequence
from importlib import import_module
from importlib.util import find_spec
from typing import Any

import pytest

TORCH_TRAINERS = ["hf", "lightning"]
TRAINERS = [*TORCH_TRAINERS, "mlx"] if find_spec("mlx_lm") else TORCH_TRAINERS
TORCH = ["plain", *TORCH_TRAINERS]
PLUGINS = ["plain", *TRAINERS]

# What is imported during the collection is hidden from each session's search of the heap.
for _plugin in TORCH:
    import_module(f"tests.toys.{_plugin}_training")


def soak(*values: object) -> Any:
    return pytest.param(*values, marks=pytest.mark.soak)


def soak_except(quick: str, plugins: Sequence[str]) -> list[Any]:
    return [plugin if plugin == quick else soak(plugin) for plugin in plugins]
