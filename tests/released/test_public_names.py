"""Everything in ``public_names.txt`` exists."""

import inspect
import pkgutil
from pathlib import Path

import pytest

from gradientmail_core.session.runtime.environment_variables import _ENV_ARGUMENTS, _ENV_FIELDS
from gradientmail_core.tools.cli.main import build_app

LINES = Path(__file__).with_name("public_names.txt").read_text(encoding="utf-8").splitlines()


def list_words(owner):
    """Return the variables, the flags of a command, or the arguments of a Python name."""
    if owner == "variables":
        return {name.upper() for name in (*_ENV_ARGUMENTS, *_ENV_FIELDS)}
    if owner.startswith("gradientmail "):
        app = build_app()
        arguments = app[owner.split()[1]].assemble_argument_collection(default_parameter=app.default_parameter)
        return {flag for argument in arguments for flag in argument.names}
    if "mlx" in owner:
        pytest.importorskip("mlx_lm")
    value = pkgutil.resolve_name(owner)
    function = value.__init__ if isinstance(value, type) else value
    return set(inspect.signature(function).parameters) if callable(function) else set()


@pytest.mark.parametrize("line", [line for line in LINES if line and not line.startswith("#")])
def test_public_name_exists(line):
    owner, _, words = line.partition(":")
    assert set(words.split()) - list_words(owner) == set()
