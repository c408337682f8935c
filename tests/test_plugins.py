"""Each plugin takes the arguments that the API's page promises for all three."""

import ast
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parent.parent
SHARED_OPTIONS = ("core/gradientmail_core/plugin/options.py", "TrainerOptions")
PLUGINS = {
    "Lightning": ("gradientmail_lightning/strategy.py", "GradientMailMixin"),
    "Trainer": ("gradientmail_hf/callback.py", "GradientMailCallback"),
    "mlx-lm": ("gradientmail_mlx/training.py", "train"),
}
MISSING_OPTIONS = {"mlx-lm": {"follow_run"}}  # its new nodes follow the run whenever others train


def find_definition(path: str, name: str) -> ast.ClassDef | ast.FunctionDef:
    body = ast.parse((ROOT / path).read_text("utf-8")).body
    return next(node for node in body if isinstance(node, ast.ClassDef | ast.FunctionDef) and node.name == name)


def list_arguments(path: str, name: str) -> set[str]:
    """What the function or the class's constructor takes, but ``self`` and ``**rest``."""
    found = find_definition(path, name)
    if isinstance(found, ast.ClassDef):
        found = next(node for node in found.body if isinstance(node, ast.FunctionDef) and node.name == "__init__")
    return {argument.arg for argument in (*found.args.args, *found.args.kwonlyargs)} - {"self"}


def list_explained(path: str, name: str) -> set[str]:
    """The names that begin an item of the docstring, in a list or below ``Args:``."""
    docstring = ast.get_docstring(find_definition(path, name)) or ""
    return set(re.findall(r"^(?:\* ``|    )(\w+)(?:``)?: ", docstring, re.MULTILINE))


@pytest.mark.parametrize("plugin", PLUGINS)
def test_plugin_takes_the_shared_options(plugin: str) -> None:
    assert list_explained(*SHARED_OPTIONS) - list_arguments(*PLUGINS[plugin]) == MISSING_OPTIONS.get(plugin, set())
